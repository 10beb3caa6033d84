"""Choose and sort the samples of a page: by similarity, by doubt, or by a user's expression.

Each function receives the query ``rows`` over the table ``explored``, and skips ``start`` samples.
"""

import re
from typing import Any

import duckdb
import pyarrow as pa

from nextscale.infra.schema import OVERRIDE
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.decisions.values import value_sql
from nextscale.tools.reports.contact_sheets import PICK_ORDER, Choice
from nextscale.tools.reports.explore.query import PAGE_SAMPLES, GridQuery
from nextscale.tools.reports.explore.review import closest_rule_sql
from nextscale.tools.reports.search.samples import as_rules_see_sql
from nextscale.tools.reports.search.search import Searcher

_DIRECTION = re.compile(r"(?is)(.*?)((?:\s+(?:ASC|DESC))?(?:\s+NULLS\s+(?:FIRST|LAST))?)\s*")


def rank_by_similarity(
    searcher: Searcher, selection: GridQuery, allowed_ids: pa.Array | None, start: int
) -> list[Choice]:
    """Rank the allowed samples, or all of them, by their similarity to a text or a sample."""
    if selection.text:
        query = searcher.encode(selection.text)
    else:
        query = searcher.vector_of(selection.like)

    choices = []
    for match in searcher.nearest(query, start + PAGE_SAMPLES, allowed_ids)[start:].to_pylist():
        # For a clip or a web page, add the best frame's time or the best image's position.
        place = "" if match["place"] is None else f" at {match['place']:g}"
        choices.append(Choice(match["sample_id"], f"{match['similarity']:.3f}{place}"))
    return choices


def rank_by_doubt(
    con: duckdb.DuckDBPyConnection, decided: Decided, rule_columns: pa.Schema, rows: str, start: int
) -> list[Choice]:
    """Start with the closest decisions of rules."""
    decided.config.check(rule_columns)  # Stored rules are not trusted.
    is_settled = f"status = 'failed' OR reason IS NOT DISTINCT FROM '{OVERRIDE}'"
    result = con.execute(
        "SELECT sample_id, if(reason IS NULL, _closest.rule, '') "
        f"FROM (SELECT *, {closest_rule_sql(con, decided)} AS _closest "
        f"FROM ({as_rules_see_sql(rows, rule_columns)})) "
        f"ORDER BY {is_settled}, abs(_closest.margin), {PICK_ORDER} "
        f"LIMIT {PAGE_SAMPLES} OFFSET {start}"
    )
    return [Choice(id_, f"{rule}?" if rule else "") for id_, rule in result.fetchall()]


def rank_by_order(
    con: duckdb.DuckDBPyConnection, order: str, columns: pa.Schema, rows: str, start: int
) -> list[Choice]:
    """Sort by the user's expression, or at random if it is empty."""
    match = _DIRECTION.fullmatch(order)
    assert match is not None  # The pattern matches any text.
    expression, direction = match.groups(default="")
    if expression:
        check_expression(expression, columns, "order")
    value = value_sql(expression) if expression else "NULL"
    result = con.execute(
        f"SELECT sample_id, {value} AS _value FROM ({rows}) "
        f"ORDER BY _value {direction}, {PICK_ORDER} LIMIT {PAGE_SAMPLES} OFFSET {start}"
    )
    return [Choice(id_, format_value(value)) for id_, value in result.fetchall()]


def format_value(value: Any) -> str:
    """Format a value for the note below a thumbnail."""
    if value is None:
        return ""
    return f"{value:.4g}" if isinstance(value, float) else str(value)
