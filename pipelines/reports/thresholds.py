"""The thresholds in a rule, read from DuckDB's parse tree.

keep: least(width, height) >= 256 AND clarity > 0.4
->  least(width, height) at 256, clarity at 0.4
"""

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from nextscale.infra.sql.queries import connect_in_memory
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.values import Node, parse, to_sql, walk


class Side(NamedTuple):
    """A number that a comparison sets as a limit."""

    at: float
    above: bool  # whether larger values pass


class Threshold(NamedTuple):
    """An SQL expression over score columns and its limits, if the rule shows any."""

    expression: str
    sides: tuple[Side, ...]


def thresholds(rule: Rule) -> list[Threshold]:
    """Return what to draw for a checked rule.

    Each expression that every kept row must have above or below a number is one threshold. Columns
    that occur only in other conditions follow without limits. The limit of a quantile depends on
    the data.
    """
    if rule.keep is None:
        return [Threshold(rule.expression, ())]
    con, statement = connect_in_memory(), parse(rule.keep)
    text = partial(to_sql, statement=statement)

    def evaluate(node: Node) -> float | None:
        # DuckDB computes constants such as 2 * 128 or -0.5. A text is not a number.
        [(value,)] = con.execute(f"SELECT try_cast(({text(node)}) AS DOUBLE)").fetchall()
        return None if value is None else float(value)

    [condition] = statement["node"]["select_list"]
    sides: dict[str, set[Side]] = {}
    drawn: set[str] = set()
    for part in _conjuncts(condition):
        scored, limits = _limits(part)
        numbers = [Side(at, above) for node, above in limits if (at := evaluate(node)) is not None]
        if scored is not None and len(numbers) == len(limits):
            sides.setdefault(text(scored), set()).update(numbers)
            drawn.update(map(text, _columns(part)))
    for name in map(text, _columns(condition)):
        if name not in drawn:
            sides.setdefault(name, set())
    return [Threshold(expression, tuple(sorted(some))) for expression, some in sides.items()]


def _conjuncts(node: Node) -> Iterator[Node]:
    if node["type"] == "CONJUNCTION_AND":
        for child in node["children"]:
            yield from _conjuncts(child)
    else:
        yield node


def _limits(node: Node) -> tuple[Node | None, list[tuple[Node, bool]]]:
    """Return a comparison's scored expression and its constants, each with `Side.above`."""
    if node["type"] == "COMPARE_BETWEEN":
        scored = node["input"]
        limits = [(node["lower"], True), (node["upper"], False)]
    elif node["type"].startswith(("COMPARE_GREATERTHAN", "COMPARE_LESSTHAN")):
        above = node["type"].startswith("COMPARE_GREATERTHAN")
        scored, constant = node["left"], node["right"]
        if not _columns(scored):
            scored, constant, above = constant, scored, not above
        limits = [(constant, above)]
    else:
        return None, []
    if not _columns(scored) or any(_columns(constant) for constant, _ in limits):
        return None, []
    return scored, limits


def _columns(tree: Node) -> list[Node]:
    """Return the column references in a tree, in order."""
    return [node for node in walk(tree) if node["class"] == "COLUMN_REF"]
