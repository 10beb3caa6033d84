"""Rules of a recipe: SQL conditions over score columns, checked before they run.

Recipes are not trusted. DuckDB parses each expression, and only columns, constants, comparisons and
a list of pure functions are allowed. The expression is then bound to the typed columns. Therefore,
queries, table functions, further statements and unknown columns are rejected.
"""

import difflib
import json
import re
from dataclasses import dataclass
from typing import Any

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import FORGOTTEN
from nextscale.infra.sql.queries import connect_in_memory, literal, quote
from nextscale.pipelines.decisions.values import value_sql, walk

NODES = frozenset(
    "COLUMN_REF CONSTANT COMPARISON CONJUNCTION OPERATOR FUNCTION CAST CASE BETWEEN TYPE".split()
)
FUNCTIONS = frozenset(
    """+ - * / // % ** ^ abs sign least greatest sqrt ln log log2 log10 exp pow power round floor
    ceil ceiling trunc isnan isfinite lower upper trim length strlen contains prefix suffix
    starts_with ends_with substr substring left right replace concat || ~~ !~~ ~~* !~~*
    regexp_matches regexp_full_match regexp_extract list_contains list_has len array_length
    json_extract_string ->> if nullif ifnull levenshtein bit_count hamming xor
    """.split()
)


MAX_EXPRESSION_CHARACTERS = 2_000
_QUOTED = re.compile(r'"([^"]*)"')


@dataclass(frozen=True, kw_only=True)
class Rule:
    """A condition for kept rows (``keep``), or a quantile of a score (``top`` and ``by``)."""

    name: str  # the reason of rejected rows
    keep: str | None = None  # SQL condition
    top: float | None = None  # share of the rows that passed all earlier rules
    by: str | None = None  # SQL expression; rows with the highest values are kept

    def __post_init__(self) -> None:
        if not self.name or ":" in self.name or self.name in ("balance", FORGOTTEN):
            raise ConfigError(
                f"rule name {self.name!r}: use text without `:`, except `balance` and `forgotten`"
            )
        if (self.keep is None) == (self.top is None) or (self.top is None) != (self.by is None):
            raise ConfigError(f"rule `{self.name}`: set either `keep`, or `top` and `by`")
        if self.top is not None and not 0 < self.top <= 1:
            raise ConfigError(f"rule `{self.name}`: top is {self.top}, use a share up to 1")

    @property
    def expression(self) -> str:
        expression = self.keep if self.keep is not None else self.by
        assert expression is not None
        return expression


def check_rule(rule: Rule, columns: pa.Schema) -> None:
    """Raise ConfigError if a rule cannot be applied to these columns."""
    kind = check_expression(rule.expression, columns, f"rule `{rule.name}`")
    if rule.keep is not None and kind != "BOOLEAN":
        raise ConfigError(
            f"rule `{rule.name}`: `{rule.expression}` is {kind}, expected a condition (true/false)"
        )
    if rule.top is not None and kind not in _NUMBERS:
        raise ConfigError(f"rule `{rule.name}`: `{rule.expression}` is {kind}, expected a number")


_NUMBERS = frozenset(
    "FLOAT DOUBLE TINYINT SMALLINT INTEGER BIGINT UTINYINT USMALLINT UINTEGER UBIGINT".split()
)


def check_expression(expression: str, columns: pa.Schema, place: str) -> str:
    """Return the SQL type of an expression over ``columns``. Raises ConfigError."""
    _check_text(expression, place)
    # The parsed tree is processed by recursion, here and in the json module.
    con = connect_in_memory()
    con.execute("SET max_expression_depth = 50")
    [(serialized,)] = con.execute(
        "SELECT json_serialize_sql(?)", [f"SELECT {expression}\n"]
    ).fetchall()
    parsed = json.loads(serialized)
    if parsed["error"]:
        raise ConfigError(
            f"{place}: `{expression}` is invalid SQL ({_one_line(parsed['error_message'])})"
        )
    if len(parsed["statements"]) != 1:
        raise ConfigError(f"{place}: `{expression}` contains several statements: use one condition")
    node = parsed["statements"][0]["node"]
    clauses = ("where_clause", "having", "qualify", "sample", "group_expressions", "modifiers")
    plain = (
        node["type"] == "SELECT_NODE"
        and node["from_table"]["type"] == "EMPTY"
        and len(node["select_list"]) == 1
        and not node["cte_map"]["map"]
        and not any(node.get(clause) for clause in clauses)
    )
    if not plain:
        raise ConfigError(f"{place}: `{expression}` is a query: use a condition over the columns")
    for part in walk(node["select_list"][0]):
        _check_node(part, columns, expression, place)
    return _bind(con, expression, columns, place)


def _check_text(expression: str, place: str) -> None:
    if len(expression) > MAX_EXPRESSION_CHARACTERS:
        raise ConfigError(
            f"{place}: `{expression[:60]}…` has {len(expression):,} characters: use several rules"
        )
    try:
        expression.encode()
    except UnicodeEncodeError as error:
        raise ConfigError(f"{place}: {expression!r} is not valid text ({error.reason})") from None


def _check_node(node: dict[str, Any], columns: pa.Schema, expression: str, place: str) -> None:
    kind = node["class"]
    if kind not in NODES:
        raise ConfigError(
            f"{place}: `{expression}` contains a {kind.lower()}, which is not allowed"
        )
    if kind == "COLUMN_REF":
        name = ".".join(node["column_names"])
        known = {column.lower(): column for column in columns.names}
        if name.lower() not in known:
            if re.search(rf'(?i)([=<>,]|\b(LIKE|IN *\())\s*"{re.escape(name)}"', expression):
                fixed = _QUOTED.sub(
                    lambda text: text[0] if text[1].lower() in known else literal(text[1]),
                    expression,
                )
                raise ConfigError(
                    f'{place}: SQL reads "{name}" as a column: use single quotes, `{fixed}`'
                )
            near = difflib.get_close_matches(name, columns.names, n=1)
            hint = (
                f"did you mean `{near[0]}`?"
                if near
                else f"choose one of {', '.join(columns.names)}"
            )
            raise ConfigError(f"{place}: unknown column `{name}`: {hint}")
    if kind == "FUNCTION" and (reverse := node["function_name"]) in ("=>", "=<"):
        fixed = expression.replace(reverse, reverse[::-1])
        raise ConfigError(f"{place}: SQL writes `{reverse}` as `{reverse[::-1]}`: use `{fixed}`")
    if kind == "FUNCTION" and (node["function_name"].lower() not in FUNCTIONS or node["schema"]):
        raise ConfigError(
            f"{place}: function `{node['function_name']}` is not allowed: use one of "
            f"{', '.join(sorted(f for f in FUNCTIONS if f.isidentifier()))}"
        )


def _bind(con: duckdb.DuckDBPyConnection, expression: str, columns: pa.Schema, place: str) -> str:
    # Evaluating one row of nulls also finds constants that do not fit the type of their column.
    con.register("typed", pa.Table.from_pylist([{}], schema=columns))
    try:
        con.execute(f"SELECT ({expression}\n) AS value FROM typed").fetchall()
    except duckdb.Error as error:
        raise ConfigError(f"{place}: `{expression}`: {_one_line(str(error))}") from None
    return str(con.description[0][1]) if con.description else ""


def _one_line(message: str) -> str:
    # The other lines only mark the position.
    return message.strip().splitlines()[0]


def failure_sql(rule: Rule, cut: str | None) -> str:
    """Return SQL for the reason why a row fails a rule, NULL if it passes.

    ``cut`` is a one-row table (score, sample_id) with the last kept row of a quantile.
    """
    name = rule.name.replace("'", "''")
    value = value_sql(rule.expression)
    if cut is None:
        passes = value
    else:
        score, id_ = f"(SELECT score FROM {quote(cut)})", f"(SELECT sample_id FROM {quote(cut)})"
        passes = f"({value} > {score} OR ({value} = {score} AND sample_id <= {id_}))"
    return (
        f"CASE WHEN {value} IS NULL THEN '{name}:missing' WHEN {passes} THEN NULL ELSE '{name}' END"
    )
