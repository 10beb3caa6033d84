"""``nextscale workspace diff``: how decisions and captions have changed since a time."""

from collections.abc import Iterator
from datetime import datetime

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import (
    TableRecord,
    load_record,
    oldest_replaced_record,
    record_at,
)

MAX_ROWS = 5  # Number of examples for each kind of change.
# The SQL value that is compared between two versions, for each kind of table.
VALUES = {
    "decisions": "status || coalesce(' ' || reason, '')",
    "captions": "coalesce(text, error.type)",
}


def parse_time(text: str, now_s: float, option: str = "--since") -> float:
    """Convert an age, such as "7d" or "12h", or an ISO 8601 time to a Unix time in seconds.

    An age counts back from ``now_s``. Invalid text raises a ConfigError that names ``option``.
    """
    hours_per_unit = {"h": 1, "d": 24}.get(text[-1:])
    try:
        if hours_per_unit is not None:
            return now_s - float(text[:-1]) * hours_per_unit * 3600
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        raise ConfigError(
            f"{option} is {text!r}: write 7d, 12h, or a time such as 2026-12-01T08:00"
        ) from None


def diff(storage: Storage, since_s: float) -> Iterator[str]:
    """Yield lines that describe how decisions and captions have changed since a Unix time."""
    with catalog.connect(storage, views=False) as con:
        samples = [
            record for record in catalog.records(storage) if Tables.SAMPLES.includes(record.table)
        ]
        for table in catalog.table_paths(storage):
            kind = parse_table(table).kind
            new = load_record(storage, table)
            is_comparable = kind in VALUES
            if not is_comparable or new is None:
                continue

            old = record_at(storage, table, since_s)
            if old is None:
                old = oldest_replaced_record(storage, table)
                if old is not None:
                    yield f"{table}: created since, compared with its first version"
            yield from _compare_versions(con, storage, samples, old, new)


def _compare_versions(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    samples: list[TableRecord],
    old: TableRecord | None,
    new: TableRecord,
) -> Iterator[str]:
    """Yield counts and examples of the rows that differ between two versions of a table.

    The ``samples`` tables provide readable keys for the examples.
    """
    if old is None:
        yield f"{new.table}: created since, {new.num_rows:,} rows"
        return

    value = VALUES[parse_table(new.table).kind]
    old_rows = f"SELECT sample_id, {value} AS value FROM {scan(storage, old)}"
    new_rows = f"SELECT sample_id, {value} AS value FROM {scan(storage, new)}"
    keys = " UNION ALL ".join(
        f"SELECT sample_id, key FROM {scan(storage, record)}" for record in samples
    )
    con.execute(f"""
        CREATE OR REPLACE TEMP TABLE changes AS
        SELECT
            CASE WHEN a.sample_id IS NULL THEN 'added'
                WHEN b.sample_id IS NULL THEN 'removed' ELSE 'changed' END AS change,
            coalesce(key, sample_id) AS name, a.value AS old, b.value AS new
        FROM ({old_rows}) AS a
        FULL JOIN ({new_rows}) AS b USING (sample_id)
        LEFT JOIN ({keys}) USING (sample_id)
        WHERE a.sample_id IS NULL OR b.sample_id IS NULL OR a.value IS DISTINCT FROM b.value
    """)

    counts = dict(con.execute("SELECT change, count(*) FROM changes GROUP BY change").fetchall())
    summary = ", ".join(
        f"{counts.get(change, 0):,} {change}" for change in ("added", "removed", "changed")
    )
    yield f"{new.table}: {summary}"

    for change in sorted(counts):
        rows = con.execute(
            "SELECT name, old, new FROM changes WHERE change = ? ORDER BY name LIMIT ?",
            [change, MAX_ROWS],
        ).fetchall()
        for name, before, after in rows:
            values = " -> ".join(str(value)[:60] for value in (before, after) if value is not None)
            yield f"  {change:<8} {name}: {values}"
        if counts[change] > MAX_ROWS:
            yield f"  {change:<8} … and {counts[change] - MAX_ROWS:,} more"
