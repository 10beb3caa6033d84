"""The macro `count_concepts`, which counts the captions that mention each entry of a list."""

import re

from nextscale.infra.sql.queries import View, quote

NAME = "count_concepts"
# These scripts have no spaces, so each of their characters counts as a word.
_UNSPACED = r"\p{Han}\p{Hiragana}\p{Katakana}\p{Thai}"


class Macro(View):
    """The name and the query of a macro that takes the name of a table, ``concept_list``."""

    @property
    def statement(self) -> str:
        return f"CREATE OR REPLACE MACRO {self.name}(concept_list) AS TABLE\n{self.sql};\n"

    def in_schema(self, schema: str) -> "Macro":
        """Return the macro for a schema's views. Unlike a view, it would read the caller's."""
        sql = re.sub(r"FROM (samples|results|pack_plan)\b", rf"FROM {quote(schema)}.\1", self.sql)
        return Macro(self.name, sql)


def concepts_macro(*, has_packs: bool) -> Macro:
    """Return the macro, which needs `samples` and `results`, and `pack_plan` if it ``has_packs``.

    A caption mentions a concept if it has its words in their order. Each concept is only compared
    with the captions that have its rarest word, so that the cost does not grow with the list.
    """
    packed = (
        "doc_id IN (SELECT doc_id FROM pack_plan "
        "WHERE pack IS NOT NULL AND NOT ends_with(pack_set, '-validation'))"
    )
    return Macro(
        NAME,
        f"""WITH wanted AS (
  SELECT concept, {_words_sql("concept")} AS words
  FROM (SELECT DISTINCT #1::VARCHAR AS concept FROM query_table(concept_list))
  WHERE concept IS NOT NULL
), anchors AS (
  SELECT concept, any_value(phrase) AS phrase, arg_min(word, (uses, -length(word), word)) AS word
  FROM (
    SELECT *, count(*) OVER (PARTITION BY word) AS uses
    FROM (SELECT concept, ' ' || words || ' ' AS phrase, unnest(split(words, ' ')) AS word
      FROM wanted WHERE words <> ''))
  GROUP BY concept
), counted AS (
  SELECT {_words_sql("caption")} AS words, sum(source) AS source, sum(kept) AS kept,
    sum(packed) AS packed
  FROM (
    SELECT caption, 1 AS source, 0 AS kept, 0 AS packed FROM samples
    UNION ALL
    SELECT caption, 0, 1, ({packed if has_packs else "false"})::INT FROM results
    WHERE status = 'kept')
  GROUP BY caption
), found AS (
  SELECT concept, sum(source) AS source, sum(kept) AS kept, sum(packed) AS packed
  FROM (SELECT *, unnest(list_distinct(split(words, ' '))) AS word FROM counted)
  JOIN anchors USING (word)
  WHERE phrase = ' ' || word || ' ' OR contains(' ' || words || ' ', phrase)
  GROUP BY concept
)
SELECT concept, coalesce(source, 0)::BIGINT AS in_source, coalesce(kept, 0)::BIGINT AS kept,
  {"coalesce(packed, 0)" if has_packs else "NULL"}::BIGINT AS packed
FROM wanted LEFT JOIN found USING (concept)""",
    )


def _words_sql(text: str) -> str:
    """Return SQL for the words of a text in small letters, with one space between them."""
    spaced = rf"regexp_replace(nfc_normalize({text}), '[{_UNSPACED}]', ' \0 ', 'g')"
    # ASCII is much faster without these steps.
    spaced = f"lower(CASE WHEN strlen({text}) = length({text}) THEN {text} ELSE {spaced} END)"
    words = rf"regexp_replace({spaced}, '[^\pL\pM\pN ][^\pL\pM\pN]*| [^\pL\pM\pN]+', ' ', 'g')"
    return f"trim({words})"
