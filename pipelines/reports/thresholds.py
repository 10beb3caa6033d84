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
    inclusive: bool  # whether the number itself passes


class Threshold(NamedTuple):
    """An SQL expression over score columns and its limits, if the rule shows any."""

    expression: str
    sides: tuple[Side, ...]


class Condition(NamedTuple):
    """One of the conditions that a rule joins with AND, as SQL."""

    text: str
    columns: tuple[str, ...]
    expression: str | None = None  # what is compared with numbers, if the condition does this
    sides: tuple[Side, ...] = ()  # two for BETWEEN
    doubles: bool = False  # a number is written as 1e-3, so DuckDB compares in 64 bits


def thresholds(rule: Rule) -> list[Threshold]:
    """Return what to draw for a checked rule.

    Each expression that every kept row must have above or below a number is one threshold. Columns
    that occur only in other conditions follow without limits. The limit of a quantile depends on
    the data.
    """
    if rule.keep is None:
        return [Threshold(rule.expression, ())]
    parts = conditions(rule.keep)
    sides: dict[str, set[Side]] = {}
    for part in parts:
        if part.expression is not None:
            sides.setdefault(part.expression, set()).update(part.sides)
    drawn = {name for part in parts if part.expression is not None for name in part.columns}
    for name in (name for part in parts for name in part.columns if name not in drawn):
        sides.setdefault(name, set())
    return [Threshold(expression, tuple(sorted(some))) for expression, some in sides.items()]


def conditions(keep: str) -> list[Condition]:
    """Return the conditions that a checked expression joins with AND, in order."""
    con, statement = connect_in_memory(), parse(keep)
    text = partial(to_sql, statement=statement)

    def evaluate(node: Node) -> tuple[float | None, str]:
        # DuckDB computes constants such as 2 * 128 or -0.5. A text is not a number.
        sql = text(node)
        [row] = con.execute(f"SELECT try_cast(({sql}) AS DOUBLE), typeof({sql})").fetchall()
        return row[0], row[1]

    parts = []
    for part in _conjuncts(statement["node"]["select_list"][0]):
        columns = tuple(text(column) for column in _columns(part))
        scored, limits = _limits(part)
        numbers = [evaluate(limit) for limit, _ in limits]
        if scored is None or any(value is None for value, _ in numbers):
            parts.append(Condition(text(part), columns))
            continue
        inclusive = part["type"].endswith(("BETWEEN", "OREQUALTO"))
        sides = tuple(
            Side(value, above, inclusive)
            for (value, _), (_, above) in zip(numbers, limits, strict=True)
            if value is not None
        )
        doubles = any(type_ == "DOUBLE" for _, type_ in numbers)
        parts.append(Condition(text(part), columns, text(scored), sides, doubles))
    return parts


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
