"""Turn the grid's filter into rules for a recipe, if these select exactly the shown samples."""

import json
from typing import NamedTuple

import duckdb
import pyarrow as pa

from nextscale.infra.schema import digest
from nextscale.pipelines.decisions.values import columns_of, value_sql
from nextscale.tools.reports.explore.query import GridQuery
from nextscale.tools.reports.search.samples import RULE_NAMES, as_rules_see_sql


class FilterRules(NamedTuple):
    """The rules for a filter, or the reason why it has none."""

    lines: dict[str, str]  # The YAML that will "keep" only the shown samples, or "reject" them.
    obstacle: str = ""


def write_rules(
    con: duckdb.DuckDBPyConnection, selection: GridQuery, where: str, rule_columns: pa.Schema
) -> FilterRules:
    """Return the rules for the valid condition ``where`` over the table ``explored``."""
    if not where.strip():
        return FilterRules({})
    obstacle = _find_obstacle(con, selection, where, rule_columns)
    if obstacle:
        return FilterRules({}, obstacle)

    comment_end = "\n" if "--" in where else ""
    conditions = {"keep": where, "reject": f"({where}{comment_end}) IS NOT TRUE"}
    column = min(columns_of(where), default="filter")
    lines = {}
    for action, condition in conditions.items():
        rule = {"name": f"{column}_{digest(condition)[:4]}", "keep": condition}
        lines[action] = "- " + json.dumps(rule, ensure_ascii=False)
    return FilterRules(lines)


def _find_obstacle(
    con: duckdb.DuckDBPyConnection, selection: GridQuery, where: str, rule_columns: pa.Schema
) -> str:
    """Return why a rule would select other samples than the page shows, or ""."""
    if selection.is_search:
        return "rules cannot search"
    if selection.unlabelled:
        return "rules cannot read labels"
    used_names = columns_of(where)
    unknown = used_names - {name.lower() for name in rule_columns.names}
    if unknown:
        return f"rules cannot read {' or '.join(sorted(unknown))}"

    changed = sorted(used_names & RULE_NAMES.keys())
    if changed:
        shown, selected = (
            con.execute(
                f"SELECT count(*), bit_xor(hash(sample_id)) FROM ({rows}) WHERE {value_sql(where)}"
            ).fetchall()
            for rows in ("FROM explored", as_rules_see_sql("FROM explored", rule_columns))
        )
        if shown != selected:
            name = changed[0]
            return f"in a rule, {name} means {RULE_NAMES[name]}, which selects other samples"
    return ""
