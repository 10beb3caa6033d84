"""The licences and rules that the cards of exports and packs list."""

import itertools
import re

from nextscale.infra.cards import URL_SECRETS
from nextscale.pipelines.sources.look_up import CREDIT_KEYS, LICENCE_KEYS

# If a source is itself an export, the original fields are nested under the key `metadata`.
METADATA_FIELDS = (
    "coalesce(try_cast(try_cast(metadata AS JSON) ->> '$.metadata' AS JSON), "
    "try_cast(metadata AS JSON))"
)
_SPELLINGS = (str.lower, str.upper, str.title)
_IDENTIFIERS = ("key", "id", "uri", "url", r"\w*hash", *CREDIT_KEYS)
_NAMES_SAMPLES = re.compile(rf"(\b|_)({'|'.join(_IDENTIFIERS)})\b", re.I)
_SQL_STRING = re.compile(r"(?P<arrow>->>?\s*)?'(?P<text>(?:[^']|'')*)'")


def licence_sql(fields: str) -> str:
    """Return SQL for the licence that the JSON value ``fields`` (`METADATA_FIELDS`) states."""
    names = (*LICENCE_KEYS, "licensename")
    keys = [spell(name) for name, spell in itertools.product(names, _SPELLINGS)]
    paths = [f"$.{key}" for key in keys]  # With a list of paths, DuckDB parses the JSON only once.
    licence = f"coalesce(list_any_value(json_extract_string({fields}, {paths})), 'not stated')"
    # A link to a licence loses its credentials and its query, which may be a signature.
    return rf"left(regexp_replace({licence}, '://(?:[^/\s]*@)?([^?\s]*)\S*', '://\1', 'g'), 200)"


def describe_rule(keep: str | None, top: float | None, by: str | None) -> str:
    """Return what a rule keeps, as Markdown."""
    return quote_sql(keep) if keep else f"the best {top:.0%} by {quote_sql(by or '')}"


def quote_sql(sql: str) -> str:
    """Return SQL as Markdown. If it refers to keys, URLs or authors, its strings are hidden."""
    names_samples = bool(_NAMES_SAMPLES.search(sql))

    def redact(string: re.Match[str]) -> str:
        if string["arrow"]:  # This string is the name of a JSON field.
            return string[0]
        return "'<hidden>'" if names_samples else f"'{URL_SECRETS.sub('', string['text'])}'"

    return f"`{_SQL_STRING.sub(redact, sql)}`"
