"""``nextscale workspace verify A B``: report how two tables, or two sets of packs, differ.

Use it for tables that were computed twice, on another class of device or by another version.
DuckDB joins a 64-bit hash of each value and reads only the rows that differ in full.
"""

import os
from collections.abc import Iterator
from dataclasses import dataclass, replace

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import quote, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord

MAX_DEPTH = 3  # of a table's name, such as scores/<source>/<group>
TOKEN_VALUES = ("text_ids", "input_codes", "target_codes")
BATCH_ROWS = 10_000


@dataclass(frozen=True)
class StoredTable:
    """Parquet files of a workspace whose rows have a unique ``key``."""

    storage: Storage
    record: TableRecord
    key: str
    files: tuple[str, ...]

    @property
    def scan(self) -> str:
        return scan_files(self.storage, self.files)


def verify_equal(first: str, second: str, workspace: str) -> int:
    """Print the differences and return the exit status: 1 if there are any, else 0.

    Raises ConfigError for a table that does not exist, and for two tables of different kinds.
    """
    left, right = (find_table(name, workspace) for name in (first, second))
    if left.key != right.key:
        raise ConfigError(
            f"{first} has the key {left.key}, {second} has {right.key}. Name two tables of the "
            "same kind"
        )
    differences = list(compare_facts(left.record, right.record))
    differences += compare_rows("rows", left, right)
    if "plan" in left.record.metadata and "plan" in right.record.metadata:
        plans = (
            replace(table, key="row", files=tuple(table.record.metadata["plan"]))
            for table in (left, right)
        )
        differences += compare_rows("rows of the plan", *plans)
    print(f"{first} and {second}: {'different' if differences else 'equal'}")
    for line in differences:
        print(f"  {line}")
    return 1 if differences else 0


def find_table(name: str, workspace: str) -> StoredTable:
    """Find a table by its name in the workspace (packs also without ``packs/``), or by its path.

    Raises ConfigError if it does not exist.
    """
    words = name.rstrip("/").split("/")
    candidates = [(workspace, name), (workspace, Tables.PACKS.of(name))]
    for depth in range(min(MAX_DEPTH, len(words) - 1), 0, -1):
        candidates.append(("/".join(words[:-depth]) or os.sep, "/".join(words[-depth:])))
    for root, table in candidates:
        storage = Storage(root)
        record = records.load_record(storage, table)
        if record is not None and record.table == table:
            files = tuple(record.path(part) for part in range(len(record.parts)))
            return StoredTable(storage, record, record.key, files)
    raise ConfigError(f"{name} is neither a table of the workspace {workspace} nor a table's path")


def compare_facts(left: TableRecord, right: TableRecord) -> Iterator[str]:
    """Yield the metadata that differ, except for file names and versions, which always do."""
    for name in sorted(left.metadata.keys() | right.metadata.keys()):
        values = left.metadata.get(name), right.metadata.get(name)
        if values[0] != values[1] and name not in ("plan", "components", "tokens_version"):
            yield f"{name}: {values[0]} and {values[1]}"


def compare_rows(label: str, left: StoredTable, right: StoredTable) -> list[str]:
    """Return what differs between the rows of two tables with the same key; [] if nothing does."""
    with (
        catalog.connect(left.storage, views=False) as con,
        catalog.connect(right.storage, views=False) as right_con,
    ):
        left_columns = con.sql(f"FROM {left.scan} LIMIT 0").columns
        right_columns = right_con.sql(f"FROM {right.scan} LIMIT 0").columns
        common = [name for name in left_columns if name in right_columns and name != left.key]
        hashes = "".join(f", hash({quote(name)}) AS {quote(name)}" for name in common)
        hashed = f"SELECT {quote(left.key)} AS key{hashes} FROM "
        con.execute(f"CREATE TABLE a AS {hashed} {left.scan}")
        _copy_rows(right_con, f"{hashed} {right.scan}", con, "b")
        num_left, num_right, left_example, right_example = con.execute("""
            SELECT
                count(*) FILTER (b.key IS NULL),
                count(*) FILTER (a.key IS NULL),
                min(a.key) FILTER (b.key IS NULL),
                min(b.key) FILTER (a.key IS NULL)
            FROM a
            FULL JOIN b ON a.key = b.key
        """).fetchall()[0]
        counts = "".join(f", count(*) FILTER (a.{quote(c)} <> b.{quote(c)})" for c in common)
        [(num_common, *num_changed)] = con.execute(
            f"SELECT count(*) {counts} FROM a JOIN b USING (key)"
        ).fetchall()
        changed = {name: n for name, n in zip(common, num_changed, strict=True) if n}

        lines = []
        for place, count, example, columns, others in (
            ("first", num_left, left_example, left_columns, right_columns),
            ("second", num_right, right_example, right_columns, left_columns),
        ):
            if count:
                lines.append(f"{label} only in the {place}: {count:,}, for example {example}")
            if only := [name for name in columns if name not in others]:
                lines.append(f"columns only in the {place}: {', '.join(only)}")
        for name, count in changed.items():
            lines.append(f"{name} differs in {count:,} of {num_common:,} {label}")
        if Tables.TOKENS.includes(left.record.table) and "segments" in changed:
            lines += _compare_token_values(con, right_con, left, right)
    return lines


def _copy_rows(
    source: duckdb.DuckDBPyConnection, query: str, target: duckdb.DuckDBPyConnection, table: str
) -> None:
    """Create ``table`` from a query of another workspace's connection, in batches."""
    target.register("batches", source.sql(query).to_arrow_reader(BATCH_ROWS))
    target.execute(f"CREATE TABLE {table} AS FROM batches")
    target.unregister("batches")


def _compare_token_values(
    con: duckdb.DuckDBPyConnection,
    right_con: duckdb.DuckDBPyConnection,
    left: StoredTable,
    right: StoredTable,
) -> Iterator[str]:
    """Yield how many text ids and codes differ in the documents whose segments differ."""
    changed = "SELECT key FROM a JOIN b USING (key) WHERE a.segments <> b.segments"
    _copy_rows(con, changed, right_con, "changed")
    rows = f"SELECT {quote(left.key)} AS key, segments FROM"
    _copy_rows(right_con, f"{rows} {right.scan} WHERE key IN (FROM changed)", con, "right_rows")
    for name in TOKEN_VALUES:
        [(count, total)] = con.execute(f"""
            WITH segments AS (
                SELECT unnest(list_zip(a.segments, b.segments)) AS pair
                FROM ({rows} {left.scan}) AS a
                JOIN right_rows AS b USING (key)
            ),
            pairs AS (
                SELECT unnest(list_zip(pair[1].{name}, pair[2].{name})) AS pair
                FROM segments
            )
            SELECT count(*) FILTER (pair[1] IS DISTINCT FROM pair[2]), count(*)
            FROM pairs
        """).fetchall()
        yield f"{name} in these documents: {count:,} of {total:,} differ"
