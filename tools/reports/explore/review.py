"""SQL for reviewing decisions: how doubtful a decision is, and which sample a copy duplicates.

A rule's *margin* is the distance of a sample's score from the threshold, in standard deviations of
the score. It is negative if the sample fails. AND takes the smaller margin and OR the larger one,
so a threshold only counts if crossing it would change the decision (the robustness degree of Donzé
and Maler, 2010). A condition without a threshold has an infinite margin.
"""

from functools import partial

import duckdb

from nextscale.infra.sql.queries import literal, quote
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.pipelines.decisions.columns import duplicates_in
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.decisions.thresholds import split_comparison
from nextscale.pipelines.decisions.values import Node, parse, to_sql, value_sql
from nextscale.pipelines.engine.table import load_existing

_COMBINE = {"CONJUNCTION_AND": "least", "CONJUNCTION_OR": "greatest"}


def closest_rule_sql(con: duckdb.DuckDBPyConnection, decided: Decided) -> str:
    """Return SQL for a struct with the smallest ``margin`` of a row, and its ``rule``."""
    record = load_existing(decided.storage, Tables.DECISIONS.of(decided.dataset))
    margins = ["{margin: 'inf'::DOUBLE, rule: ''}"]
    for rule in decided.config.rules:
        condition = rule.keep
        if condition is None:
            condition = rule.condition(record.metadata["cuts"]["quantiles"][rule.name])
        statement = parse(condition)
        [node] = statement["node"]["select_list"]
        margin = _margin_sql(con, node, statement)
        margins.append(f"{{margin: {margin}, rule: {literal(rule.name)}}}")
    return f"least({', '.join(margins)})"


def _margin_sql(con: duckdb.DuckDBPyConnection, node: Node, statement: Node) -> str:
    """Return SQL for the margin of a condition, which is a node of the parsed ``statement``."""
    if node["type"] in _COMBINE:
        margins = [_margin_sql(con, child, statement) for child in node["children"]]
        return f"{_COMBINE[node['type']]}({', '.join(margins)})"

    sql_of = partial(to_sql, statement=statement)
    distances = ["'inf'::DOUBLE"]
    compared, limits = split_comparison(node)
    if compared is not None:
        score = f"try_cast({value_sql(sql_of(compared))} AS DOUBLE)"
        query = f"SELECT stddev_pop({score}) FROM explored WHERE isfinite({score})"
        [(deviation,)] = con.execute(query).fetchall()
        if deviation:
            for constant, _ in limits:
                limit = f"try_cast({sql_of(constant)} AS DOUBLE)"
                # Without this cap, a few huge images would bring all others close to a size limit.
                unit = f"least({deviation}, nullif(abs({limit}) / 2, 0))"
                distances.append(f"abs({score} - {limit}) / {unit}")
    # `least` ignores NULL, so a missing score fails by an infinite margin.
    return f"if({value_sql(sql_of(node))}, 1, -1) * least({', '.join(distances)})"


def duplicate_condition(decided: Decided) -> str:
    """Return the condition of a rule that a sample duplicates another one, or "" without any."""
    kinds = [parse_table(record.table).group for record in decided.parts[0].duplicates]
    return f"({' OR '.join(f'{kind}_duplicate' for kind in kinds)})" if kinds else ""


def original_sql(decided: Decided, *, only_rejected: bool) -> str:
    """Return SQL for the id of the sample that a row duplicates, or else NULL.

    With ``only_rejected``, a rule about duplicates must have rejected the row.
    """
    rejected = []
    others = []
    # Later kinds of duplicates have larger groups, whose representatives are more likely kept.
    for record in reversed(decided.parts[0].duplicates):
        group = quote(f"{parse_table(record.table).group}_group")
        original = f"nullif({group}, sample_id)"
        others.append(original)
        for rule in decided.config.rules:
            if "representative" in duplicates_in(record, [rule.expression]):
                rejected.append(f"if(reason = {literal(rule.name)}, {original}, NULL)")
    originals = rejected if only_rejected else rejected + others
    return f"coalesce({', '.join(['NULL::VARCHAR', *originals])})"
