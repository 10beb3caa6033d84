"""Find the row with a given rank in each topic, without collecting all rows in one process.

A pass over the parts counts the rows, and returns a random sample. The sample shows a narrow range
of values that very likely contains the wanted row, and the next pass only samples this range
(R. Floyd and R. Rivest, "Expected time bounds for selection", 1975). The last pass returns all rows
of the range, so the result is exact. A million rows need one pass, and a billion need three.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

MAX_SAMPLED_ROWS = 1_000_000
# A range has a margin of this many standard deviations. If it misses its row, the search restarts.
MARGIN_DEVIATIONS = 5.0
_MIN_RATE_GROWTH = 4  # The samples of very many small topics narrow nothing, and have to grow.

Scan = Callable[[str, Mapping[str, pa.Table]], Iterable[pa.Table]]
"""Runs a query for each batch of parts, with some named tables. It reads their rows as ``ranked``.

``ranked`` has the columns ``topic``, ``value`` and ``sample_id``, none of which is null.
"""
ChooseRanks = Callable[[Mapping[str, int]], Mapping[str, int]]
"""Maps the row counts of the topics to the wanted ranks, from 1 to the count, of some of them."""


class _Counts(NamedTuple):
    """The rows of a topic, relative to its range."""

    before: int
    inside: int
    sampled: int


def find_ranked_rows(
    con: duckdb.DuckDBPyConnection,
    scan: Scan,
    max_rows: int,
    choose_ranks: ChooseRanks,
    *,
    is_descending: bool = False,
) -> pa.Table:
    """Return the ``topic``, ``value`` and ``sample_id`` of the row at each topic's wanted rank.

    Args:
        con: The connection that receives the samples, in temporary tables.
        scan: Runs queries over the parts, of which there must be at least one.
        max_rows: An upper bound on the number of rows.
        choose_ranks: Returns the wanted ranks. It is called after the first pass.
        is_descending: Whether the largest value comes first. Equal values are ordered by their ids.
    """
    order = f"value {'DESC' if is_descending else 'ASC'}, sample_id"
    first_rate = min(1.0, MAX_SAMPLED_ROWS / max(1, max_rows))
    rate = first_rate
    deviations = MARGIN_DEVIATIONS
    ranges = None
    while True:
        counts = _sample_rows(con, scan, ranges, rate, is_descending)
        if ranges is None:
            ranks = choose_ranks({topic: count.inside for topic, count in counts.items()})
        inner_ranks = {topic: rank - counts[topic].before for topic, rank in ranks.items()}

        if not all(1 <= rank <= counts[topic].inside for topic, rank in inner_ranks.items()):
            rate = first_rate
            deviations *= 2
            ranges = None
        elif rate == 1 or not ranks:
            rows = _select_sampled(con, order, inner_ranks)
            con.execute("DROP TABLE scanned")
            return rows
        else:
            ranges, num_rows = _narrow_ranges(con, order, ranges, counts, inner_ranks, deviations)
            rate = min(1.0, max(_MIN_RATE_GROWTH * rate, MAX_SAMPLED_ROWS / num_rows))


def _sample_rows(
    con: duckdb.DuckDBPyConnection,
    scan: Scan,
    ranges: pa.Table | None,
    rate: float,
    is_descending: bool,
) -> dict[str, _Counts]:
    """Store a sample of the rows inside the ranges as the table ``scanned``, and count all rows.

    A range starts after the row (low, low_id), and ends with (high, high_id). Null means no bound.
    """
    located = "SELECT *, false AS is_before, true AS is_inside FROM ranked"
    if ranges is not None:
        precedes = ">" if is_descending else "<"
        is_up_to = f"(value {precedes} {{0}} OR (value = {{0}} AND sample_id <= {{0}}_id))"
        located = f"""
            SELECT topic, value, sample_id, coalesce({is_up_to.format("low")}, false) AS is_before,
                NOT is_before AND coalesce({is_up_to.format("high")}, true) AS is_inside
            FROM ranked JOIN ranges USING (topic)
        """
    # The rate is a part of the hash, so that the samples of different passes are independent.
    query = f"""
        SELECT topic, count(*) FILTER (is_before) AS num_before,
            count(*) FILTER (is_inside) AS num_inside,
            list({{'value': value, 'sample_id': sample_id}}) FILTER (
                is_inside AND hash(sample_id || '{rate}') / 2.0**64 <= {rate}::DOUBLE
            ) AS sampled
        FROM ({located}) GROUP BY topic
    """
    for number, rows in enumerate(scan(query, {} if ranges is None else {"ranges": ranges})):
        into = "INSERT INTO scanned" if number else "CREATE OR REPLACE TEMP TABLE scanned AS"
        con.register("scanned_part", rows)
        con.execute(f"{into} FROM scanned_part")
        con.unregister("scanned_part")

    totals = con.execute("""
        SELECT topic, sum(num_before), sum(num_inside), coalesce(sum(len(sampled)), 0)
        FROM scanned GROUP BY topic
    """)
    return {topic: _Counts(*numbers) for topic, *numbers in totals.fetchall()}


def _select_sampled(
    con: duckdb.DuckDBPyConnection, order: str, ranks: Mapping[str, int]
) -> pa.Table:
    """Return the sampled row with each topic's rank. A rank outside of the sample gives no row."""
    topics = pa.array(ranks.keys(), pa.string())
    con.register(
        "ranks", pa.table([topics, pa.array(ranks.values(), pa.int64())], ["topic", "rank"])
    )
    rows = con.sql(f"""
        SELECT topic, value, sample_id
        FROM (SELECT topic, unnest(sampled, recursive := true) FROM scanned)
        JOIN ranks USING (topic)
        QUALIFY row_number() OVER (PARTITION BY topic ORDER BY {order}) = rank
    """).to_arrow_table()
    con.unregister("ranks")
    return rows


def _narrow_ranges(
    con: duckdb.DuckDBPyConnection,
    order: str,
    ranges: pa.Table | None,
    counts: Mapping[str, _Counts],
    inner_ranks: Mapping[str, int],
    deviations: float,
) -> tuple[pa.Table, float]:
    """Return ranges around the rows with the ``inner_ranks``, and about how many rows they have."""
    low_ranks = {}
    high_ranks = {}
    num_rows = 0.0
    for topic, rank in inner_ranks.items():
        _, num_inside, num_sampled = counts[topic]
        expected = rank * num_sampled / num_inside
        # The number of sampled rows before the wanted one is binomial, with at most this deviation.
        margin = deviations * math.sqrt(num_sampled) / 2 + 1
        low_ranks[topic] = math.floor(expected - margin)
        high_ranks[topic] = math.ceil(expected + margin)
        num_rows += num_inside * min(1, 2 * margin / max(1, num_sampled))

    narrower = pa.table({"topic": pa.array(inner_ranks.keys(), pa.string())})
    for name, ranks in (("low", low_ranks), ("high", high_ranks)):
        bounds = _align(_select_sampled(con, order, ranks), narrower)
        for column, values in ((name, bounds["value"]), (f"{name}_id", bounds["sample_id"])):
            if ranges is not None:  # Near the end of a sample, the earlier bound stays.
                values = pc.coalesce(values, _align(ranges, narrower)[column])
            narrower = narrower.append_column(column, values)
    return narrower, num_rows


def _align(rows: pa.Table, topics: pa.Table) -> pa.Table:
    """Return the row of each of the topics in their order, or nulls if it has none."""
    return rows.take(pc.index_in(topics["topic"], rows["topic"].combine_chunks()))
