"""Extract the numeric thresholds of a rule from DuckDB's parse tree, for charts and advice.

For example, ``least(width, height) >= 256 AND clarity > 0.4`` has a threshold at 256 for
``least(width, height)``, and one at 0.4 for ``clarity``.
"""

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from nextscale.infra.sql.queries import connect_in_memory
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.values import Node, parse, to_sql, walk


class Side(NamedTuple):
    """A lower or upper limit that a rule sets on a score."""

    at: float
    above: bool  # Whether values above the limit pass.


class Threshold(NamedTuple):
    """An SQL expression over score columns, with any limits that the rule sets on it."""

    expression: str
    sides: tuple[Side, ...]


def thresholds(rule: Rule) -> list[Threshold]:
    """Return the expressions to plot for a valid rule, each with its numeric limits.

    Each comparison with a constant gives a limit, also if AND or OR combines it with others.
    Columns that occur only elsewhere, such as inside a NOT, follow without limits. A `top` rule has
    no limit here, because its cut-off depends on the data.
    """
    if rule.keep is None:
        return [Threshold(rule.expression, ())]

    con = connect_in_memory()
    statement = parse(rule.keep)
    sql_of = partial(to_sql, statement=statement)

    def evaluate(node: Node) -> float | None:
        """Compute a constant such as ``2 * 128``, or return None if it is not a number."""
        [(value,)] = con.execute(f"SELECT try_cast(({sql_of(node)}) AS DOUBLE)").fetchall()
        return None if value is None else float(value)

    [condition] = statement["node"]["select_list"]
    limits_by_expression: dict[str, set[Side]] = {}
    plotted_columns: set[str] = set()
    for term in _terms(condition):
        compared, limits = split_comparison(term)
        numeric_limits = []
        for constant, above in limits:
            value = evaluate(constant)
            if value is not None:
                numeric_limits.append(Side(value, above))
        if compared is not None and len(numeric_limits) == len(limits):
            limits_by_expression.setdefault(sql_of(compared), set()).update(numeric_limits)
            plotted_columns.update(sql_of(column) for column in _columns(term))

    for column in _columns(condition):
        name = sql_of(column)
        if name not in plotted_columns:
            limits_by_expression.setdefault(name, set())
    return [
        Threshold(expression, tuple(sorted(limits_by_expression[expression])))
        for expression in limits_by_expression
    ]


def _terms(node: Node) -> Iterator[Node]:
    """Split a parsed condition at its ANDs and ORs, so that ``a AND b`` yields a and b."""
    if node["type"] in ("CONJUNCTION_AND", "CONJUNCTION_OR"):
        for child in node["children"]:
            yield from _terms(child)
    else:
        yield node


def split_comparison(node: Node) -> tuple[Node | None, list[tuple[Node, bool]]]:
    """Split a parsed comparison into its column expression and its constant limits.

    Each limit comes with whether larger values pass, so ``x > 5`` gives ``(x, [(5, True)])``. The
    result is ``(None, [])`` unless the node compares columns with constants by size.
    """
    if node["type"] == "COMPARE_BETWEEN":
        scored = node["input"]
        limits = [(node["lower"], True), (node["upper"], False)]
    elif node["type"].startswith(("COMPARE_GREATERTHAN", "COMPARE_LESSTHAN")):
        above = node["type"].startswith("COMPARE_GREATERTHAN")
        scored = node["left"]
        constant = node["right"]
        if not _columns(scored):  # The constant comes first, as in `5 < x`.
            scored, constant = constant, scored
            above = not above
        limits = [(constant, above)]
    else:
        return None, []

    if not _columns(scored) or any(_columns(constant) for constant, _ in limits):
        return None, []
    return scored, limits


def _columns(tree: Node) -> list[Node]:
    """Return the column references in a tree, in order."""
    return [node for node in walk(tree) if node["class"] == "COLUMN_REF"]
