"""A value that a rule cannot compute is missing, and never stops the query."""

import duckdb
import pytest

from nextscale.infra.sql.queries import KEEP_TRY
from nextscale.pipelines.decisions.rules import Rule, failure_sql
from nextscale.pipelines.decisions.values import value_sql

ROWS = """
    (0, 100, 0.5::FLOAT, '{"clip": NaN, "year": "x"}'),
    (5, 100, 'nan', '{"clip": 0.35, "year": "2020"}'),
    (20, 100, 'inf', '{"clip": "-inf"}'),
    (2, 100, 0.9, '{"year": "2021"}'),
    (NULL, 100, NULL, 'broken')
"""
SCORE = "(metadata->>'clip')::DOUBLE"
YEAR = "(metadata->>'year')::INTEGER"


@pytest.mark.parametrize(
    ("keep", "expected"),  # k: kept, r: rejected, m: missing
    [
        # An alternative that holds decides, in any order.
        ("num = 0 OR size // num > 10", "kkrkm"),
        ("size // num > 10 OR num = 0", "kkrkm"),
        ("num <> 0 AND size % num = 0", "rkkkm"),
        ("size / num > 10", "mkrkm"),
        # Scores that are not finite.
        ("clarity > 0.2", "kmmkm"),
        ("NOT (clarity < 0.2)", "kmmkm"),
        ("clarity IS NULL OR clarity > 0.6", "rkkkk"),
        ("coalesce(clarity, 1) > 0.6", "rkkkk"),
        ("isnan(clarity) OR clarity > 0.6", "rkmkm"),
        (f"{SCORE} > 0.3", "mkmmm"),
        (f"{SCORE} < 0.3", "mrmmm"),
        # Functions and casts that fail for single rows. DuckDB moves repeated parts out of a TRY.
        ("ln(num) < 5", "mkkkm"),
        ("sqrt(num - 3) < 100", "mkkmm"),
        ("pow(10.0, num * 100) - pow(10.0, num * 100) = 0", "kmmkm"),
        ("num * 9000000000000000000 >= 0", "kmmmm"),
        (f"{YEAR} BETWEEN 2020 AND 2021", "mkmkm"),
        (f"{YEAR} IN (2020, 2022)", "mkmrm"),
        (f"{YEAR} > 2000 AND {YEAR} < 2021", "mkmrm"),
        # These ignore NULL, or treat it as false.
        ("greatest(clarity, 0.1) < 0.6", "kmmrk"),
        ("least(num, size // num) > 1", "mkkkm"),
        ("if(clarity > 0.6, false, true)", "kmmrk"),
        ("CASE WHEN size // num < 10 THEN false ELSE true END", "mkrkk"),
    ],
)
def test_a_row_that_cannot_be_evaluated_counts_as_missing(keep: str, expected: str) -> None:
    """`expected` has one letter for each row of `ROWS`."""
    con = duckdb.connect(config=KEEP_TRY)
    failure = failure_sql(Rule(name="r", keep=keep), None)
    # The second rule repeats the expression in the same query. Its result is not checked.
    negated_failure = failure_sql(Rule(name="s", keep=f"NOT ({keep})"), None)
    rows = f"(VALUES {ROWS}) AS t(num, size, clarity, metadata)"
    results = con.execute(f"SELECT {failure}, {negated_failure} FROM {rows}").fetchall()
    letters = {None: "k", "r": "r", "r:missing": "m"}
    assert "".join(letters[reason] for reason, _ in results) == expected


@pytest.mark.parametrize(
    "expression",
    [
        "least(hash, 9007199254740993)",
        "greatest(clarity, 0.1) <= 0.6",
        "if(num > 1, hash, 0)",
        "0.5 * clarity + num / 3",
        "hash % 10 + num",
        "num * 0.1",
        "clarity = 0.6 AND 'b' IN topics AND topics[1] = 'a'",
        "CASE WHEN clarity > 0.5 THEN topics[1] ELSE 'none' END",
        "round(clarity, 2)::VARCHAR || left(topics[2], 1)",
    ],
)
def test_guarding_an_expression_does_not_change_valid_values_or_types(expression: str) -> None:
    con = duckdb.connect(config=KEEP_TRY)
    # 9007199254740993 is 2**53 + 1, which a conversion to DOUBLE would change.
    row = "(9007199254740993::UBIGINT, 0.6::FLOAT, 7::TINYINT, ['a', 'b'])"
    con.execute(f"CREATE TABLE t AS SELECT * FROM (VALUES {row}) AS t(hash, clarity, num, topics)")
    plain, guarded = (
        con.execute(f"SELECT {sql}, typeof({sql}) FROM t").fetchall()
        for sql in (f"({expression})", value_sql(expression))
    )
    assert guarded == plain


def test_unusual_names_and_deep_expressions_are_evaluated_correctly() -> None:
    con = duckdb.connect(config=KEEP_TRY)
    con.execute("CREATE TABLE t AS SELECT 1.5 AS value, 2::DOUBLE AS v, 'a' AS \"odd name\"")
    for expression in ("value + v > 3", "\"odd name\" = 'a'", "v > 1 -- comment", "'a''b' <> ''"):
        assert con.execute(f"SELECT {value_sql(expression)} FROM t").fetchall() == [(True,)]
    # The value is 2 + 48 = 50.
    deep_expression = "v" + " + 1" * 48
    assert con.execute(f"SELECT {value_sql(deep_expression)} FROM t").fetchall() == [(50.0,)]
