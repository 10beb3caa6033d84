"""The samples of a dataset with their scores and their status, for conditions of users."""

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql.queries import literal, quote
from nextscale.pipelines.decisions.columns import NOT_FOR_RULES
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.decisions.values import value_sql

OF_RESULTS = ("status", "reason", "repeats")


def samples_sql(con: duckdb.DuckDBPyConnection, decided: Decided) -> str:
    """Return a query for the columns of rules and `OF_RESULTS`. ``con`` has the catalog's views."""
    hidden = {*NOT_FOR_RULES, *OF_RESULTS, "tiny_thumbnail", "minhash"}
    names = [quote(name) for name in decided.columns(con).names if name not in hidden]
    own = f"FROM results WHERE dataset = {literal(decided.dataset)}"
    results = f"SELECT sample_id, {', '.join(OF_RESULTS)} {own}"
    return (
        f"SELECT {', '.join(['sample_id', *names, *OF_RESULTS])} "
        f"FROM ({decided.scores}) JOIN ({results}) USING (sample_id)"
    )


def columns_of(con: duckdb.DuckDBPyConnection, rows: str) -> pa.Schema:
    return con.sql(f"FROM ({rows}) LIMIT 0").to_arrow_table().schema


def condition_sql(where: str, columns: pa.Schema, place: str = "--where") -> str:
    """Return a user's condition for a query; "" is true. Raises ConfigError.

    It is checked like a rule, so that it can neither read other tables or files nor write.
    """
    if not where.strip():
        return "true"
    if (kind := check_expression(where, columns, place)) != "BOOLEAN":
        raise ConfigError(f"{place}: `{where}` is {kind}, expected a condition")
    return value_sql(where)
