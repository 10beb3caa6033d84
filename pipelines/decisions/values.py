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

from nextscale.infra.sql.queries import connect_in_memory, literal
from nextscale.operators.metadata_fields import OMITTED, SIDECAR_ERROR

Node = dict[str, Any]
VERSION = 2
"""Increase this number when expressions evaluate differently, so that tables are recomputed."""

_ARITHMETIC = frozenset(
    "+ - * / // % ** ^ sqrt ln log log2 log10 exp pow power array_extract".split()
)
_TEXT = re.compile(r"'((?:[^']|'')*)'")
_WHOLE_METADATA = re.compile(r"""(?i)\bmetadata\b(?!"?\s*(::\s*JSON\s*)?(->|\.|,\s*''))""")
_IGNORE_NULL = frozenset("least greatest concat if".split())


def _replace_invalid(value: str, replacement: str) -> str:
    """Return SQL that gives ``replacement`` if ``value`` is NaN or infinite, else ``value``."""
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
    """Rewrite a validated SQL expression so that errors, NaN and infinity become NULL.

    DuckDB parses the expression to a syntax tree in JSON. Its operations are wrapped in checks such
    as ``TRY(...)``, and the tree is converted back to SQL. Run the result on a connection with the
    settings `queries.KEEP_TRY`, which stop the optimizer from bypassing ``TRY``.
    """
    templates = {name: _parse_expression(sql) for name, sql in _TEMPLATES.items()}
    statement = parse(expression)
    [node] = statement["node"]["select_list"]

    # `_guard` wraps each operation in checks, so 19 additions exceed DuckDB 2.0.1's 256 levels of
    # JSON. To keep the tree shallow, each wrapped subtree becomes SQL and leaves a placeholder.
    prefix = f"part_{uuid.uuid4().hex}_"
    fragments: list[str] = []

    def convert(tree: Node) -> str:
        """Convert a tree to SQL, and replace its placeholders by their SQL fragments."""
        sql = to_sql(tree, statement)
        return re.sub(rf"{prefix}(\d+)", lambda match: fragments[int(match[1])], sql)

    def to_placeholder(tree: Node) -> Node:
        """Store a tree as an SQL fragment, and return a column reference that stands for it."""
        name = f"{prefix}{len(fragments)}"
        fragments.append(f"({convert(tree)})")
        column_reference = _parse_expression("any_column")
        return column_reference | {"column_names": [name]}

    guarded = _guard(node, templates, to_placeholder)
    return f"({convert(guarded)})"


def to_sql(node: Node, statement: Node) -> str:
    """Convert an expression node back to SQL, using the parsed SELECT ``statement`` as a frame."""
    changed = statement | {"node": statement["node"] | {"select_list": [node]}}
    tree = json.dumps({"error": False, "statements": [changed]})
    with connect_in_memory() as con:
        [(sql,)] = con.execute("SELECT json_deserialize_sql(?::JSON)", [tree]).fetchall()
    return str(sql).removeprefix("SELECT ")


def walk(tree: Any) -> Iterator[Node]:
    """Yield all expression nodes in a DuckDB syntax tree, with parents before their children."""
    if isinstance(tree, dict):
        if "class" in tree:
            yield tree
        tree = list(tree.values())
    if isinstance(tree, list):
        for value in tree:
            yield from walk(value)


@lru_cache(maxsize=1_000)
def columns_of(expression: str) -> frozenset[str]:
    """Return the lowercase names of the columns that an SQL expression refers to."""
    nodes = (node for node in walk(parse(expression)) if node["class"] == "COLUMN_REF")
    return frozenset(node["column_names"][0].lower() for node in nodes)


@lru_cache(maxsize=1_000)
def list_field_names(expression: str) -> tuple[str, ...]:
    """Return the texts in an expression that may name a field of `metadata`, also within a path."""
    if "metadata" not in columns_of(expression):
        return ()
    texts = [text.replace("''", "'") for text in _TEXT.findall(expression)]
    return tuple(dict.fromkeys([*texts, *re.findall(r'[^$./"\[\]]+', "/".join(texts))]))


def unread_sql(expression: str) -> str:
    """Return SQL for whether an expression needs metadata that its source could not store.

    A field must not pass as absent if it is too large, in a damaged file, or in other letter case.
    """
    if "metadata" not in columns_of(expression):
        return "false"
    fields = list_field_names(expression)
    omitted = f"TRY((metadata ->> '{OMITTED}')::JSON::VARCHAR[])"
    is_omitted = f"list_has_any({omitted}, [{', '.join(map(literal, fields))}])"
    if _WHOLE_METADATA.search(_TEXT.sub("''", expression)):
        is_omitted = f"len({omitted}) > 0"
    tests = {OMITTED: is_omitted, SIDECAR_ERROR: f"json_exists(metadata, '{SIDECAR_ERROR}')"}
    # The search for the name spares most rows the parsing. A rule that names it handles it itself.
    cases = [
        f"""CASE WHEN contains(metadata, '"{name}"') THEN {test} END"""
        for name, test in tests.items()
        if name not in fields
    ]
    cases += _other_case_sql(fields)
    return f"coalesce({' OR '.join(cases) or 'false'}, false)"


def _other_case_sql(fields: tuple[str, ...]) -> list[str]:
    """Return SQL for whether the metadata only has a field in a letter case that none names."""
    tests_by_key: dict[str, list[str]] = {}
    for field in fields:
        key = f'"{field}":'
        tests_by_key.setdefault(key.lower(), []).append(f"contains(metadata, {literal(key)})")
    return [
        f"CASE WHEN NOT ({' OR '.join(tests)}) THEN contains(lower(metadata), {literal(key)}) END"
        for key, tests in tests_by_key.items()
    ]


@lru_cache(maxsize=1_000)
def parse(sql: str) -> Node:
    """Parse the statement ``SELECT <sql>``, and return DuckDB's syntax tree as JSON values."""
    with connect_in_memory() as con:
        [(text,)] = con.execute("SELECT json_serialize_sql(?)", [f"SELECT {sql}\n"]).fetchall()
    [statement] = json.loads(text)["statements"]
    return dict(statement)


def _parse_expression(sql: str) -> Node:
    """Return the syntax tree of a single SQL expression."""
    node: Node = parse(sql)["node"]["select_list"][0]
    return node


def _guard(
    node: Node,
    templates: dict[str, Node],
    to_placeholder: Callable[[Node], Node],
    *,
    raises: bool = False,
) -> Node:
    """Recursively wrap an expression so that errors, NaN and infinity evaluate to NULL.

    Args:
        node: The expression's syntax tree.
        templates: The parsed `_TEMPLATES`, in which ``value`` stands for the wrapped node.
        to_placeholder: Replaces a finished subtree by a name, to keep the tree shallow.
        raises: Whether to produce an SQL error instead of NULL. Operands of functions that ignore
            NULL, such as ``least``, need this. An outer TRY then turns the whole call into NULL.
    """

    def wrap(name: str, inner: Node) -> Node:
        """Insert ``inner`` for ``value`` in the template ``name``."""

        def replace(part: Node) -> Node:
            is_value = part.get("column_names") == ["value"]
            return inner if is_value else _map_operands(part, replace)

        return to_placeholder(replace(templates[name]))

    kind = node["class"]
    function = node.get("function_name", "").lower()
    if kind in ("CONSTANT", "TYPE"):
        return node
    if kind == "COLUMN_REF":
        return wrap("column_or_error" if raises else "column", node)
    if function not in ("isnan", "isfinite"):  # These functions need the original value.
        operands_must_raise = raises or kind == "CASE" or function in _IGNORE_NULL
        node = _map_operands(
            node, lambda part: _guard(part, templates, to_placeholder, raises=operands_must_raise)
        )
    # TRY turns an error into NULL. AND and OR need none, because their operands are guarded.
    if not raises and kind != "CONJUNCTION":
        node = wrap("try", node)
    # Casts and arithmetic can produce NaN or infinity from valid operands.
    if kind == "CAST" or function in _ARITHMETIC:
        node = wrap("result_or_error" if raises else "result", node)
    return node


def _map_operands(node: Node, change: Callable[[Node], Node]) -> Node:
    """Return a copy of a syntax tree node with ``change`` applied to each direct operand."""

    def visit(value: Any) -> Any:
        if isinstance(value, list):
            return [visit(item) for item in value]
        if not isinstance(value, dict):
            return value
        if "class" in value:  # Only expression nodes have this key.
            return change(value)
        return {key: visit(item) for key, item in value.items()}

    return {key: visit(value) for key, value in node.items()}
