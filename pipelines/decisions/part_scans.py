"""Run queries over the parts of a dataset's scores, in this process or in tasks."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

import duckdb
import pyarrow as pa

from nextscale.infra.sql import databases
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.decisions.columns import (
    ScoredPart,
    scores_and_topic_sql,
)
from nextscale.pipelines.engine.tasks import parallel_map

MIN_PARTS_FOR_TASKS = 32  # Fewer parts are decided faster than workers can start.
# Opening a DuckDB connection takes longer than deciding a small part, so small parts share a task.
ROWS_PER_TASK = 50_000  # A task gets no further part once it has this many rows.
MAX_PARTS_PER_TASK = 16  # Many tiny parts still spread over several workers.


def map_parts[T](
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    work: Callable[..., T],
    arguments: Iterable[tuple[Any, ...]],
    sizes: Collection[int],
    tables: Iterable[str] = (),
) -> Iterator[T]:
    """Yield ``work(con, storage, *values)`` for the ``arguments`` of parts with these ``sizes``.

    Many parts are processed by tasks. Each task has its own DuckDB connection, with a copy of the
    small ``tables`` in ``con``.
    """
    if len(sizes) < MIN_PARTS_FOR_TASKS:
        return (work(con, storage, *values) for values in arguments)
    table_rows = {name: con.table(name).to_arrow_table() for name in tables}
    tasks = ((storage, table_rows, work, batch) for batch in batch_arguments(arguments, sizes))
    return chain.from_iterable(parallel_map(_run_task, tasks))


def count_rows(parts: Iterable[ScoredPart]) -> list[int]:
    return [part.num_rows for part in parts]


def batch_arguments[T](arguments: Iterable[T], sizes: Iterable[int]) -> Iterator[list[T]]:
    """Yield the parts' ``arguments`` in one batch per task. Small parts share a batch."""
    batch = []
    num_rows = 0
    for values, size in zip(arguments, sizes, strict=True):
        batch.append(values)
        num_rows += size
        if num_rows >= ROWS_PER_TASK or len(batch) == MAX_PARTS_PER_TASK:
            yield batch
            batch = []
            num_rows = 0
    if batch:
        yield batch


def _run_task[T](
    storage: Storage,
    tables: dict[str, pa.Table],
    work: Callable[..., T],
    batch: list[tuple[Any, ...]],
) -> list[T]:
    """Call ``work`` for a batch of parts, with a single-threaded connection that has ``tables``."""
    with databases.borrow(storage, threads=1) as con:
        for name, rows in tables.items():
            con.register(name, rows)
        return [work(con, storage, *values) for values in batch]


def fetch_rows(con: duckdb.DuckDBPyConnection, storage: Storage, query: str) -> pa.Table:
    """Return the result of a query. ``storage`` is unused, but `map_parts` passes it."""
    return con.sql(query).to_arrow_table()


def scan_parts(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    parts: tuple[ScoredPart, ...],
    columns: str,
    condition: str,
    cuts: Sequence[str],
    query: str,
    tables: Mapping[str, pa.Table],
) -> Iterator[pa.Table]:
    """Implement `Scan` for some ``columns`` of the rows that meet a condition with the ``cuts``."""

    def query_of(batch: tuple[ScoredPart, ...]) -> str:
        rows = f"SELECT {columns} FROM ({scores_and_topic_sql(storage, batch)}) WHERE {condition}"
        return (
            f"WITH ranked AS (FROM ({rows}) WHERE topic IS NOT NULL AND value IS NOT NULL) {query}"
        )

    for name, rows in tables.items():
        con.register(name, rows)
    # Planning the paper's rules takes as long as applying them to 5,000 rows.
    batches = list(map(tuple, batch_arguments(parts, count_rows(parts))))
    queries = ((query_of(batch),) for batch in batches)
    sizes = [sum(count_rows(batch)) for batch in batches]
    yield from map_parts(con, storage, fetch_rows, queries, sizes, [*cuts, *tables])
    for name in tables:
        con.unregister(name)
