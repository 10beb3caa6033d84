"""SQL for the value of a rule, in which everything that cannot be computed is missing (NULL).

DuckDB orders NaN above all numbers, so that a NaN would pass every `>`. One division by zero or
failed cast would stop the query, and TRY around a whole condition would also discard its other
alternatives, as in `num = 0 OR size // num > 10`. Therefore, each part of an expression is guarded:

    clarity              NULL if the score is NaN or infinite
    size // num          NULL if it fails, or if the result is NaN or infinite
    least(a, size / b)   NULL if an argument cannot be computed, because `least` ignores NULL
"""

import json
import re
import uuid
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any

from nextscale.infra.sql.queries import connect_in_memory

Node = dict[str, Any]
VERSION = 2
"""Changes when an expression gets other values, so that tables are recomputed."""

_ARITHMETIC = frozenset(
    "+ - * / // % ** ^ sqrt ln log log2 log10 exp pow power array_extract".split()
)
_IGNORE_NULL = frozenset("least greatest concat if".split())


def _replace_invalid(value: str, replacement: str) -> str:
    is_float = f"typeof({value}) IN ('FLOAT', 'DOUBLE')"
    is_invalid = f"{is_float} AND NOT isfinite(TRY_CAST({value} AS DOUBLE))"
    return f"CASE WHEN {is_invalid} THEN {replacement} ELSE {value} END"


# TRY does not accept the function `error`, but it catches a failed cast.
_ERROR = "[{0}][CAST({0}::VARCHAR || '!' AS INTEGER)]"
# `value` is replaced by a node. With a list, the node appears, and is computed, only once.
_ONCE = "list_transform([value], lambda v: {})[1]"
_TEMPLATES = {
    "try": "TRY(value)",
    "column": _replace_invalid("value", "NULL"),
    "column_or_error": _replace_invalid("value", _ERROR.format("value")),
    "result": _ONCE.format(_replace_invalid("v", "NULL")),
    "result_or_error": _ONCE.format(_replace_invalid("v", _ERROR.format("v"))),
}


@lru_cache(maxsize=1_000)
def value_sql(expression: str) -> str:
    """Return SQL for the value of a checked expression, which is NULL if it cannot be computed.

    It needs a connection with `queries.KEEP_TRY`.
    """
    templates = {name: parse(sql)["node"]["select_list"][0] for name, sql in _TEMPLATES.items()}
    statement = parse(expression)
    [node] = statement["node"]["select_list"]
    # DuckDB 2.0.1 reads 256 levels of JSON, which 19 guarded additions exceed. Guarded parts are
    # therefore converted one by one, and a name takes their place in the tree.
    prefix, parts = f"part_{uuid.uuid4().hex}_", list[str]()

    def convert(tree: Node) -> str:
        return re.sub(rf"{prefix}(\d+)", lambda name: parts[int(name[1])], to_sql(tree, statement))

    def shorten(tree: Node) -> Node:
        parts.append(f"({convert(tree)})")
        return parse("name")["node"]["select_list"][0] | {
            "column_names": [f"{prefix}{len(parts) - 1}"]
        }

    return f"({convert(_guard(node, templates, shorten))})"


def to_sql(node: Node, statement: Node) -> str:
    """Return SQL for an expression in the tree of ``statement``."""
    changed = statement | {"node": statement["node"] | {"select_list": [node]}}
    tree = json.dumps({"error": False, "statements": [changed]})
    with connect_in_memory() as con:
        [(sql,)] = con.execute("SELECT json_deserialize_sql(?::JSON)", [tree]).fetchall()
    return str(sql).removeprefix("SELECT ")


def walk(tree: Any) -> Iterator[Node]:
    """Yield all expressions in a tree."""
    if isinstance(tree, dict):
        if "class" in tree:
            yield tree
        tree = list(tree.values())
    if isinstance(tree, list):
        for value in tree:
            yield from walk(value)


@lru_cache(maxsize=1_000)
def parse(sql: str) -> Node:
    """Return the statement ``SELECT sql`` as DuckDB's tree."""
    with connect_in_memory() as con:
        [(text,)] = con.execute("SELECT json_serialize_sql(?)", [f"SELECT {sql}\n"]).fetchall()
    [statement] = json.loads(text)["statements"]
    return dict(statement)


def _guard(
    node: Node, templates: dict[str, Node], shorten: Callable[[Node], Node], raises: bool = False
) -> Node:
    """Return a node whose value is NULL if it cannot be computed, or with ``raises``, an error."""

    def wrap(name: str, inner: Node) -> Node:
        def replace(part: Node) -> Node:
            is_value = part.get("column_names") == ["value"]
            return inner if is_value else _change_parts(part, replace)

        return shorten(replace(templates[name]))

    kind, function = node["class"], node.get("function_name", "").lower()
    if kind in ("CONSTANT", "TYPE"):
        return node
    if kind == "COLUMN_REF":
        return wrap("column_or_error" if raises else "column", node)
    if function not in ("isnan", "isfinite"):  # they need the original value
        hides_null = raises or kind == "CASE" or function in _IGNORE_NULL
        node = _change_parts(node, lambda part: _guard(part, templates, shorten, hides_null))
    if not raises and kind != "CONJUNCTION":
        node = wrap("try", node)
    if kind == "CAST" or function in _ARITHMETIC:
        node = wrap("result_or_error" if raises else "result", node)
    return node


def _change_parts(node: Node, change: Callable[[Node], Node]) -> Node:
    """Return a copy of a node with changed operands."""

    def visit(value: Any) -> Any:
        if isinstance(value, dict):
            is_node = "class" in value
            return change(value) if is_node else {key: visit(item) for key, item in value.items()}
        return [visit(item) for item in value] if isinstance(value, list) else value

    return {key: visit(value) for key, value in node.items()}
