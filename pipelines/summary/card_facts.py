"""The licences and rules that the cards of exports and packs list."""

import itertools
import re

from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.sources.look_up import LICENCE_KEYS

# If a source is itself an export, the original fields are nested under the key `metadata`.
METADATA_FIELDS = (
    "coalesce(try_cast(try_cast(metadata AS JSON) ->> '$.metadata' AS JSON), "
    "try_cast(metadata AS JSON))"
)
_SPELLINGS = (str.lower, str.upper, str.title)
HIDDEN = "'<hidden>'"
CATEGORIES = frozenset(
    "source topic subtopic image_type language format kind edit_type edit_category style "
    "engine".split()
)
"""The values of these columns are categories, which cannot identify a person or a sample."""
# These tokens may contain private data. A quoted name may be a field of the metadata.
_SQL_TOKEN = re.compile(
    r"""(?P<name>"[^"]*")"""
    r"|(?P<comment>--[^\n]*|/\*.*\*/)"
    r"|(?P<string>\b[eE]'(?:[^'\\]|\\.|'')*'|'(?:[^']|'')*'|\$(?P<tag>\w*)\$.*?\$(?P=tag)\$)"
    r"|(?P<number>(?<![\w.])\d[\d_]{3,}(?![\w.]))",
    re.DOTALL,
)
_PLAIN_WORDS = re.compile(r"'(\$\.)?[\w. -]{0,40}'")
# The following patterns match the SQL before a token.
_FIELD_NAME = re.compile(r"\bmetadata\s*->>?\s*$", re.IGNORECASE)
_CATEGORY = re.compile(
    rf"(?<![\w.])({'|'.join(CATEGORIES)})\s*(==?|!=|<>|(NOT\s+)?IN\s*\((\s*'[^']*'\s*,)*)\s*$",
    re.IGNORECASE,
)
_INEQUALITY = re.compile(r"((?<![<>-])[<>]=?|\bBETWEEN(\s+[-\w.]+\s+AND)?)\s*-?$", re.IGNORECASE)


def licence_sql(fields: str) -> str:
    """Return SQL for the licence that the JSON value ``fields`` (`METADATA_FIELDS`) states."""
    names = (*LICENCE_KEYS, "licensename")
    keys = [spell(name) for name, spell in itertools.product(names, _SPELLINGS)]
    paths = [f"$.{key}" for key in keys]  # With a list of paths, DuckDB parses the JSON only once.
    licence = f"coalesce(list_any_value(json_extract_string({fields}, {paths})), 'not stated')"
    # A link to a licence loses its credentials and its query, which may be a signature.
    return rf"left(regexp_replace({licence}, '://(?:[^/\s]*@)?([^?\s]*)\S*', '://\1', 'g'), 200)"


def describe_rule(rule: Rule) -> str:
    """Return what a rule keeps, as Markdown."""
    if rule.keep:
        return quote_sql(rule.keep)
    exemption = f", and all with {quote_sql(rule.unless)}" if rule.unless else ""
    groups = f" within each {quote_sql(rule.within)}" if rule.within else ""
    return f"the best {rule.top:.0%} by {quote_sql(rule.expression)}{groups}{exemption}"


def quote_sql(sql: str) -> str:
    """Return SQL as Markdown, without anything that could name a person or a sample.

    Comments are removed. Strings are hidden unless they name a field of `metadata`, or a value of
    `CATEGORIES`.
    Long numbers may be ids, and are hidden unless they are bounds: ``<``, ``>`` or BETWEEN.
    """

    def redact(token: re.Match[str]) -> str:
        before = sql[: token.start()]
        if token["comment"]:
            return ""
        if token["number"]:
            return token[0] if _INEQUALITY.search(before) else HIDDEN
        if token["name"]:
            return HIDDEN if before.rstrip().endswith(".") else token[0]
        is_category = _FIELD_NAME.search(before) or _CATEGORY.search(before)
        is_harmless = token[0] == "''" or (is_category and _PLAIN_WORDS.fullmatch(token[0]))
        return token[0] if is_harmless else HIDDEN

    return f"`{_SQL_TOKEN.sub(redact, sql).strip()}`"
