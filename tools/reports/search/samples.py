"""Build SQL for a dataset's samples with scores and status, and validate users' filters on them."""

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql.queries import literal, quote
from nextscale.infra.sql.results import NOT_SCORES
from nextscale.pipelines.decisions.columns import NOT_FOR_RULES
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.decisions.values import value_sql

RESULT_COLUMNS = ("caption", "topic", "status", "reason", "not_packed", "repeats")
RULE_NAMES = {"caption": "source_caption", "topic": "score_topic"}
"""The columns that mean something else in rules than in `results`, and their other names."""


def samples_sql(con: duckdb.DuckDBPyConnection, decided: Decided) -> str:
    """Return a query for each sample's scores, together with its `RESULT_COLUMNS` of `results`.

    ``con`` must have the workspace's views.
    """
    hidden = {*NOT_FOR_RULES, *RESULT_COLUMNS, *NOT_SCORES}
    rule_names = decided.columns(con).names
    columns = [f"s.{quote(name)}" for name in rule_names if name not in hidden]
    columns += [f"r.{name}" for name in RESULT_COLUMNS]
    columns += [f"s.{name} AS {alias}" for name, alias in RULE_NAMES.items() if name in rule_names]
    results = (
        f"SELECT sample_id, {', '.join(RESULT_COLUMNS)} "
        f"FROM results WHERE dataset = {literal(decided.dataset)}"
    )
    return (
        f"SELECT sample_id, {', '.join(columns)} "
        f"FROM ({decided.scores}) AS s JOIN ({results}) AS r USING (sample_id)"
    )


def as_rules_see_sql(rows: str, rule_columns: pa.Schema) -> str:
    """Return rows of `samples_sql` with the values that the rules have read."""
    names = [name for name in RULE_NAMES if name in rule_columns.names]
    replaced = ", ".join(f"{RULE_NAMES[name]} AS {name}" for name in names)
    return f"SELECT * REPLACE ({replaced}) FROM ({rows})"


def columns_of(con: duckdb.DuckDBPyConnection, rows: str) -> pa.Schema:
    """Return the schema of the query ``rows``, without fetching any rows."""
    return con.sql(f"FROM ({rows}) LIMIT 0").to_arrow_table().schema


def condition_sql(where: str, columns: pa.Schema, place: str = "--where") -> str:
    """Validate a user's SQL condition, and return it for use in a WHERE clause.

    It is checked like a rule, so that it can neither read other tables or files nor write.

    Args:
        where: The condition. An empty one matches all rows.
        columns: The columns that it may use.
        place: The option's name, for error messages.

    Raises:
        ConfigError: If the condition is invalid or not Boolean.
    """
    if not where.strip():
        return "true"

    sql_type = check_expression(where, columns, place)
    if sql_type != "BOOLEAN":
        raise ConfigError(f"{place}: `{where}` is {sql_type}, expected a condition")
    return value_sql(where)
