"""Rules of a recipe: SQL conditions over score columns, checked before they run.

Recipes are not trusted. DuckDB parses each expression, and only columns, constants, comparisons and
a list of pure functions are allowed. The expression is then bound to the typed columns. Therefore,
queries, table functions, further statements and unknown columns are rejected.
"""

import difflib
import json
import math
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, get_args

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import FORGOTTEN, LEFT_OUT, OVERRIDE, SOURCE_TEXTS, UNCERTAIN_COPY
from nextscale.infra.sql.queries import connect_in_memory, literal, quote
from nextscale.operators.operator import NamedOperator
from nextscale.pipelines.decisions.values import columns_of, unread_sql, value_sql, walk

NODES = frozenset(
    "COLUMN_REF CONSTANT COMPARISON CONJUNCTION OPERATOR FUNCTION CAST CASE BETWEEN TYPE".split()
)
FUNCTIONS = frozenset(
    """+ - * / // % ** ^ abs sign least greatest sqrt ln log log2 log10 exp pow power round floor
    ceil ceiling trunc isnan isfinite lower upper trim length strlen contains prefix suffix
    starts_with ends_with substr substring left right replace concat || ~~ !~~ ~~* !~~*
    regexp_matches regexp_full_match regexp_extract list_contains list_has len array_length
    json_extract json_extract_string ->> if nullif ifnull levenshtein bit_count hamming xor
    """.split()
)


MAX_EXPRESSION_CHARACTERS = 2_000
_MIN_SIMILARITY = 0.7  # With it, `aesthetic_score` resembles `aesthetic`.
_MISSPELLED_OPERATORS = {"=>": ">=", "=<": "<="}
_QUOTED = re.compile(r'"([^"]*)"')

REFERENCE_RULE = "reference_source"
"""The rule with which a recipe rejects the sources that only serve as a `Source.reference`."""
RULES_GATE = "rules"
"""The `gate` that lets the dataset's own rules select the rows."""
CAPTION_SCORES = ("caption_similarity", "caption_generality")
"""The scores that each of an image's captions has in `SOURCE_TEXT_SCORES`."""


@dataclass(frozen=True, kw_only=True)
class Rule:
    """A condition for kept rows (``keep``), or a quantile of a score (``top`` and ``by``)."""

    name: str  # Name of the rule, which is reported as the reason for the rows that it rejects.
    keep: str | None = None  # SQL condition that a row must meet to be kept.
    # Fraction of rows to keep, ranked by `by`, among the rows that passed all earlier rules.
    top: float | None = None
    by: str | None = None  # SQL expression that ranks rows for `top`. The highest values are kept.
    # SQL condition for the rows that pass a rule with `top` without being ranked, such as those
    # that another rule has judged by a given score.
    unless: str | None = None
    # SQL expression that divides the rows into groups, such as `topic`. `top` then keeps its
    # fraction of each group. Rows without a value form one group.
    within: str | None = None

    def __post_init__(self) -> None:
        reserved = ("balance", FORGOTTEN, UNCERTAIN_COPY, *LEFT_OUT, OVERRIDE)
        if not self.name or ":" in self.name or self.name in reserved:
            raise ConfigError(
                f"rule name {self.name!r}: use text without `:`, except {', '.join(reserved)}"
            )
        is_condition = self.keep is not None and self.top is None and self.by is None
        is_quantile = self.keep is None and self.top is not None and self.by is not None
        if not (is_condition or is_quantile):
            raise ConfigError(f"rule `{self.name}`: set either `keep`, or `top` and `by`")
        if self.unless is not None and is_condition:
            raise ConfigError(
                f"rule `{self.name}`: `unless` is for `top`: add it to `keep` with OR"
            )
        if self.within is not None and is_condition:
            raise ConfigError(f"rule `{self.name}`: `within` is for `top`: remove it")
        if self.top is not None and not 0 < self.top <= 1:
            raise ConfigError(f"rule `{self.name}`: top is {self.top}, use a fraction up to 1")

    @property
    def expression(self) -> str:
        """The rule's SQL: the condition ``keep``, or the ranking ``by``."""
        expression = self.keep if self.keep is not None else self.by
        assert expression is not None
        return expression

    @property
    def expressions(self) -> list[str]:
        """All SQL expressions that the rule evaluates."""
        return [self.expression, *filter(None, (self.unless, self.within))]

    @property
    def columns(self) -> frozenset[str]:
        """The lowercase names of the columns that a validated rule reads."""
        return frozenset().union(*map(columns_of, self.expressions))

    @property
    def judges_caption(self) -> bool:
        """Whether a validated rule is a condition that each caption of an image may meet or not."""
        return self.keep is not None and not self.columns.isdisjoint(("caption", *CAPTION_SCORES))

    @property
    def group_sql(self) -> str:
        """SQL for the name of the group in which ``top`` ranks a row."""
        return f"coalesce({value_sql(self.within)}::VARCHAR, '')" if self.within else "''"

    @property
    def text(self) -> str:
        """What the rule keeps, for people."""
        groups = f" within {self.within}" if self.within else ""
        exemption = f" unless {self.unless}" if self.unless else ""
        return self.keep or f"top {self.top:g} by {self.by}{groups}{exemption}"

    def condition(self, last_kept: Sequence[Sequence[Any]]) -> str:
        """Return the SQL condition for passing a rule with ``top``, given its `decide.Cuts`."""
        cut_off = f"'{float(last_kept[0][0] if last_kept else math.inf)!r}'::DOUBLE"
        if self.within and last_kept:
            cases = (f"WHEN {literal(row[1])} THEN '{row[0]!r}'::DOUBLE" for row in last_kept)
            cut_off = f"CASE coalesce(({self.within}\n)::VARCHAR, '') {' '.join(cases)} END"
        exemption = f" OR ({self.unless}\n)" if self.unless else ""
        return f"({self.by}\n) >= {cut_off}{exemption}"


def may_keep_sql(rules: Iterable[Rule], *, is_image: bool = False) -> str | None:
    """Return the SQL condition that a sample may be kept despite these rules. None means always.

    With ``is_image``, one of its further captions may pass instead of the first.
    """
    conditions = []
    for rule in rules:
        condition = f"({rule.keep}\n)"  # The newline ends any SQL comment in the rule.
        if is_image and rule.judges_caption:
            condition = f"({condition} OR len({SOURCE_TEXTS}) > 1)"
        conditions.append(condition)
    passes = " AND ".join(conditions)
    return f"({passes}) OR {OVERRIDE} = 'keep'" if passes else None


def check_rule(rule: Rule, columns: pa.Schema) -> None:
    """Raise ConfigError if a rule cannot be applied to these columns."""
    if rule.unless is not None:
        check_condition(rule.unless, columns, f"`unless` of rule `{rule.name}`")
    if rule.within is not None:
        check_topic(rule.within, columns, f"`within` of rule `{rule.name}`")
    kind = check_expression(rule.expression, columns, f"rule `{rule.name}`")
    if rule.keep is not None and kind != "BOOLEAN":
        raise ConfigError(
            f"rule `{rule.name}`: `{rule.expression}` is {kind}, expected a condition (true/false)"
        )
    if rule.top is not None and kind not in _NUMERIC_TYPES:
        raise ConfigError(f"rule `{rule.name}`: `{rule.expression}` is {kind}, expected a number")


_NUMERIC_TYPES = frozenset(
    "FLOAT DOUBLE TINYINT SMALLINT INTEGER BIGINT UTINYINT USMALLINT UINTEGER UBIGINT".split()
)


def check_condition(condition: str, columns: pa.Schema, place: str) -> None:
    """Raise ConfigError unless an untrusted SQL expression is a condition over ``columns``."""
    sql_type = check_expression(condition, columns, place)
    if sql_type != "BOOLEAN":
        raise ConfigError(f"{place}: `{condition}` is {sql_type}, expected a condition")


def check_topic(expression: str, columns: pa.Schema, place: str) -> None:
    """Raise ConfigError unless an untrusted SQL expression gives each row one text."""
    sql_type = check_expression(expression, columns, place)
    if sql_type != "VARCHAR":
        fix = f"use `({expression})::VARCHAR`"
        if sql_type.endswith("[]"):
            fix = f"choose one label, as in `{expression}[1]`"
        elif sql_type == "JSON":
            fix = "read the last field with `->>`"
        raise ConfigError(f"{place}: `{expression}` is {sql_type}, expected text: {fix}")


def check_expression(expression: str, columns: pa.Schema, place: str) -> str:
    """Validate an untrusted SQL expression over ``columns``, and return its SQL type.

    Raises a ConfigError whose message starts with ``place`` if the expression is invalid, is a
    whole query, or uses an unknown column or a function that is not allowed.
    """
    _check_text(expression, place)

    con = connect_in_memory()
    # The depth is limited, because this module and the json module process the tree recursively.
    con.execute("SET max_expression_depth = 50")
    [(serialized,)] = con.execute(
        "SELECT json_serialize_sql(?)", [f"SELECT {expression}\n"]
    ).fetchall()
    parsed = json.loads(serialized)
    if parsed["error"]:
        raise ConfigError(
            f"{place}: `{expression}` is invalid SQL ({_first_line(parsed['error_message'])})"
        )
    if len(parsed["statements"]) != 1:
        raise ConfigError(f"{place}: `{expression}` contains several statements: use one condition")

    node = parsed["statements"][0]["node"]
    clauses = ("where_clause", "having", "qualify", "sample", "group_expressions", "modifiers")
    is_single_expression = (
        node["type"] == "SELECT_NODE"
        and node["from_table"]["type"] == "EMPTY"
        and len(node["select_list"]) == 1
        and not node["cte_map"]["map"]
        and not any(node.get(clause) for clause in clauses)
    )
    if not is_single_expression:
        raise ConfigError(f"{place}: `{expression}` is a query: use a condition over the columns")

    for part in walk(node["select_list"][0]):
        _check_node(part, columns, expression, place)
    return _infer_type(con, expression, columns, place)


def _check_text(expression: str, place: str) -> None:
    """Raise ConfigError if an expression is too long, or is not valid Unicode."""
    if len(expression) > MAX_EXPRESSION_CHARACTERS:
        raise ConfigError(
            f"{place}: `{expression[:60]}…` has {len(expression):,} characters: use several rules"
        )
    try:
        expression.encode()
    except UnicodeEncodeError as error:
        raise ConfigError(f"{place}: {expression!r} is not valid text ({error.reason})") from None


def _check_node(node: dict[str, Any], columns: pa.Schema, expression: str, place: str) -> None:
    """Raise ConfigError if a node in the syntax tree of ``expression`` is not allowed."""
    kind = node["class"]
    if node.get("syntax_type") == "SINGLE_ARROW":
        return  # The parser calls `->` a lambda. No allowed function takes one, so it reads JSON.
    if kind not in NODES:
        raise ConfigError(
            f"{place}: `{expression}` contains a {kind.lower()}, which is not allowed"
        )
    if kind == "COLUMN_REF":
        _check_column(".".join(node["column_names"]), columns, expression, place)
    if kind != "FUNCTION":
        return

    function = node["function_name"]
    if function in _MISSPELLED_OPERATORS:
        correct = _MISSPELLED_OPERATORS[function]
        fixed = expression.replace(function, correct)
        raise ConfigError(f"{place}: SQL writes `{function}` as `{correct}`: use `{fixed}`")
    if function.lower() not in FUNCTIONS or node["schema"]:
        raise ConfigError(
            f"{place}: function `{function}` is not allowed: use one of "
            f"{', '.join(sorted(name for name in FUNCTIONS if name.isidentifier()))}"
        )


def _check_column(name: str, columns: pa.Schema, expression: str, place: str) -> None:
    """Raise ConfigError with a suggested fix if the column ``name`` does not exist."""
    known = {column.lower() for column in columns.names}
    if name.lower() in known:
        return

    # A double-quoted word after a comparison was probably meant as a string.
    if re.search(rf'(?i)([=<>,]|\b(LIKE|IN *\())\s*"{re.escape(name)}"', expression):
        fixed = _QUOTED.sub(
            lambda match: match[0] if match[1].lower() in known else literal(match[1]), expression
        )
        raise ConfigError(f'{place}: SQL reads "{name}" as a column: use single quotes, `{fixed}`')

    suggestions = difflib.get_close_matches(name, columns.names, n=1)
    writers = {
        column: operator for column, operator in _list_writers().items() if column not in known
    }
    unwritten = difflib.get_close_matches(name, writers, n=1, cutoff=_MIN_SIMILARITY)
    after_equals = rf"(=\s*){re.escape(name)}\b"
    if suggestions and name not in writers:
        hint = f"did you mean `{suggestions[0]}`?"
    elif unwritten:
        hint = f"the operator `{writers[unwritten[0]]}` writes `{unwritten[0]}`: add it to `scores`"
    elif re.search(after_equals, expression):
        fixed = re.sub(after_equals, lambda match: match[1] + literal(name), expression)
        hint = f"for a text, use single quotes, `{fixed}`"
    else:
        hint = f"choose one of {', '.join(columns.names)}"
    raise ConfigError(f"{place}: unknown column `{name}`: {hint}")


def _list_writers() -> dict[str, str]:
    """Return the name of a built-in operator for each column that one writes by default."""
    _, operators = get_args(NamedOperator)
    writers: dict[str, str] = {}
    # `web_text` and `web_images` repeat the columns of other operators, which are named instead.
    for name in sorted(operators.names(), key=lambda name: not name.startswith("web_")):
        with suppress(TypeError, ValueError):  # Some operators need parameters.
            writers |= dict.fromkeys(operators.find(name)().writes.names, name)
    return writers


def _infer_type(
    con: duckdb.DuckDBPyConnection, expression: str, columns: pa.Schema, place: str
) -> str:
    """Return the SQL type of an expression over ``columns``. Raises ConfigError for type errors."""
    # Evaluating one row of nulls also finds constants that do not fit the type of their column.
    # Arrow would import pandas to convert Python values.
    nulls = pa.table([pa.nulls(1, field.type) for field in columns], schema=columns)
    con.register("typed", nulls)
    try:
        con.execute(f"SELECT ({expression}\n) AS value FROM typed").fetchall()
    except duckdb.Error as error:
        raise ConfigError(f"{place}: `{expression}`: {_first_line(str(error))}") from None
    return str(con.description[0][1]) if con.description else ""


def _first_line(message: str) -> str:
    """Return the first line of a DuckDB error. The other lines only show the position."""
    return message.strip().splitlines()[0]


def failure_sql(rule: Rule, cut: str | None) -> str:
    """Return SQL for the reason why a row fails a rule, NULL if it passes.

    For a ``top`` rule, ``cut`` names a table with the last kept row of each group.
    """
    name = rule.name.replace("'", "''")
    value = value_sql(rule.expression)
    if cut is None:
        passes = value
    else:
        last_row = f"FROM {quote(cut)} WHERE _group = {rule.group_sql}"
        last_score = f"(SELECT _score {last_row})"
        last_id = f"(SELECT _id {last_row})"
        passes = f"({value} > {last_score} OR ({value} = {last_score} AND sample_id <= {last_id}))"
    exempt = ""
    if rule.unless:
        exempt = f"WHEN {value_sql(rule.unless)} AND NOT {unread_sql(rule.unless)} THEN NULL "
    return (
        f"CASE {exempt}WHEN {value} IS NULL OR {unread_sql(rule.expression)} "
        f"THEN '{name}:missing' WHEN {passes} THEN NULL ELSE '{name}' END"
    )
