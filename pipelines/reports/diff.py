"""``nextscale workspace diff``: how decisions and captions have changed since a time."""

from collections.abc import Iterator
from pathlib import Path

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, oldest_replaced_record, record_at
from nextscale.pipelines.reports.sql import SUFFIXES, save_rows

MAX_ROWS = 5  # Number of examples for each kind of change.
_OUTCOME = "status || coalesce(' ' || reason, '')"
# The SQL value that is compared between two versions, for each kind of table.
VALUES = {
    "decisions": _OUTCOME,
    "captions": "coalesce(text, error.type)",
    "caption_decisions": _OUTCOME,
}
_CHANGES = """
    CREATE TEMP TABLE changes (
        "table" VARCHAR, dataset VARCHAR, sample_id VARCHAR, source VARCHAR, key VARCHAR,
        change VARCHAR, old VARCHAR, new VARCHAR)
"""


def diff(storage: Storage, since_s: float, output: str | None = None) -> Iterator[str]:
    """Yield lines that describe how decisions and captions have changed since a Unix time.

    ``output`` is a file for all changed rows, whose extension determines the format.

    Raises:
        ConfigError: A table's version at that time has been removed, or ``output`` is invalid.
    """
    if output and Path(output).suffix not in SUFFIXES:
        raise ConfigError(f"--output {output}: use a name that ends in {', '.join(SUFFIXES)}")
    earlier = {record.table: record for record in catalog.records(storage, set(VALUES), since_s)}
    current = catalog.records(storage, set(VALUES))

    with databases.borrow(storage) as con:
        con.execute(_CHANGES)
        for new in current:
            old = earlier.get(new.table)
            if old is None:
                old = oldest_replaced_record(storage, new.table)
                compared = ", compared with its oldest stored version" if old else ""
                yield f"{new.table}: created since{compared}"
            _add_changes(con, storage, old, new)
        _add_keys(con, storage, since_s)

        for new in current:
            yield from _describe_changes(con, new.table)
        if output:
            rows = con.sql('FROM changes ORDER BY "table", source, key, sample_id')
            save_rows(rows, output, SUFFIXES[Path(output).suffix])
            yield f"All changed rows are in {output}"


def _add_changes(
    con: duckdb.DuckDBPyConnection, storage: Storage, old: TableRecord | None, new: TableRecord
) -> None:
    """Insert the rows that differ between two versions of a table into ``changes``."""
    kind, dataset, _ = parse_table(new.table)

    def values_in(record: TableRecord | None) -> str:
        if record is None or not record.parts:
            return "SELECT '' AS sample_id, '' AS value WHERE false"
        return f"SELECT sample_id, {VALUES[kind]} AS value FROM {scan(storage, record)}"

    con.execute(f"""
        INSERT INTO changes BY NAME
        SELECT {literal(new.table)} AS "table", {literal(dataset)} AS dataset, sample_id,
            CASE WHEN a.sample_id IS NULL THEN 'added'
                WHEN b.sample_id IS NULL THEN 'removed' ELSE 'changed' END AS change,
            a.value AS old, b.value AS new
        FROM ({values_in(old)}) AS a FULL JOIN ({values_in(new)}) AS b USING (sample_id)
        WHERE a.sample_id IS NULL OR b.sample_id IS NULL OR a.value IS DISTINCT FROM b.value
    """)


def _add_keys(con: duckdb.DuckDBPyConnection, storage: Storage, since_s: float) -> None:
    """Fill in the missing sources and keys of ``changes``."""
    for current in catalog.records(storage, {Tables.SAMPLES}):
        # Only the earlier version has the samples that have left their source.
        table = current.table
        earlier = record_at(storage, table, since_s) or oldest_replaced_record(storage, table)
        for samples in (current, earlier):
            if samples is not None and samples.parts:
                con.execute(f"""
                    UPDATE changes SET source = s.source, key = s.key
                    FROM {scan(storage, samples)} AS s
                    WHERE changes.sample_id = s.sample_id AND changes.key IS NULL
                """)


def _describe_changes(con: duckdb.DuckDBPyConnection, table: str) -> Iterator[str]:
    """Yield counts and examples of one table's rows in ``changes``."""
    changes = f'FROM changes WHERE "table" = {literal(table)}'
    counts = dict(con.execute(f"SELECT change, count(*) {changes} GROUP BY change").fetchall())
    summary = ", ".join(
        f"{counts.get(change, 0):,} {change}" for change in ("added", "removed", "changed")
    )
    yield f"{table}: {summary}"

    for change in sorted(counts):
        rows = con.execute(
            f"SELECT coalesce(key, sample_id), old, new {changes} AND change = ? "
            f"ORDER BY ALL LIMIT {MAX_ROWS}",
            [change],
        ).fetchall()
        for name, before, after in rows:
            values = " -> ".join(str(value)[:60] for value in (before, after) if value is not None)
            yield f"  {change:<8} {name}: {values}"
        if counts[change] > MAX_ROWS:
            yield f"  {change:<8} … and {counts[change] - MAX_ROWS:,} more (-o FILE writes all)"
