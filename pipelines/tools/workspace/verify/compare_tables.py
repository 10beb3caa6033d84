"""``nextscale workspace verify A B``: report how two tables, or two sets of packs, differ.

Use it for tables that were computed twice, on another class of device or by another version.
DuckDB joins a 64-bit hash of each value and reads only the rows that differ in full.
"""

import os
from collections.abc import Iterator
from dataclasses import dataclass, replace

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import quote, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord

MAX_DEPTH = 3  # The longest table names have three segments, as in scores/<source>/<group>.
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
        """The SQL expression that reads the table's files."""
        return scan_files(self.storage, self.files)


def verify_equal(first: str, second: str, workspace: str) -> int:
    """Print how two tables differ, and return the exit status: 1 if they do, else 0.

    Raises ConfigError for a table that does not exist, and for two tables of different kinds.
    """
    left = find_table(first, workspace)
    right = find_table(second, workspace)
    if left.key != right.key:
        raise ConfigError(
            f"{first} has the key {left.key}, {second} has {right.key}. Name two tables of the "
            "same kind"
        )

    differences = list(compare_metadata(left.record, right.record))
    differences += compare_rows("rows", left, right)
    if "plan" in left.record.metadata and "plan" in right.record.metadata:
        # Packs also have a plan, which assigns the documents to them.
        left_plan = replace(left, key="row", files=tuple(left.record.metadata["plan"]))
        right_plan = replace(right, key="row", files=tuple(right.record.metadata["plan"]))
        differences += compare_rows("rows of the plan", left_plan, right_plan)

    print(f"{first} and {second}: {'different' if differences else 'equal'}")
    for line in differences:
        print(f"  {line}")
    return 1 if differences else 0


def find_table(name: str, workspace: str) -> StoredTable:
    """Find a table by its name in the workspace (packs also without ``packs/``), or by its path.

    Raises ConfigError if it does not exist.
    """
    candidates = [(workspace, name), (workspace, Tables.PACKS.of(name))]
    # In a path, it is unknown where the workspace ends and the table begins, so try each split.
    segments = name.rstrip("/").split("/")
    for depth in range(min(MAX_DEPTH, len(segments) - 1), 0, -1):
        root = "/".join(segments[:-depth]) or os.sep
        table = "/".join(segments[-depth:])
        candidates.append((root, table))

    for root, table in candidates:
        storage = Storage(root)
        record = records.load_record(storage, table)
        if record is not None and record.table == table:
            return StoredTable(storage, record, record.key, tuple(record.paths()))
    raise ConfigError(f"{name} is neither a table of the workspace {workspace} nor a table's path")


def compare_metadata(left: TableRecord, right: TableRecord) -> Iterator[str]:
    """Yield a line per metadata value that differs, except file names and versions."""
    for name in sorted(left.metadata.keys() | right.metadata.keys()):
        left_value = left.metadata.get(name)
        right_value = right.metadata.get(name)
        if left_value != right_value and name not in ("plan", "components", "tokens_version"):
            yield f"{name}: {left_value} and {right_value}"


def compare_rows(label: str, left: StoredTable, right: StoredTable) -> list[str]:
    """Return a line for each kind of difference between two tables, whose rows are joined by key.

    ``label`` is what the lines call the rows. The list is empty if the tables are equal.
    """
    with (
        databases.borrow(left.storage) as con,
        databases.borrow(right.storage) as right_con,
    ):
        left_columns = con.sql(f"FROM {left.scan} LIMIT 0").columns
        right_columns = right_con.sql(f"FROM {right.scan} LIMIT 0").columns
        common = [name for name in left_columns if name in right_columns and name != left.key]

        # The SQL tables `a` and `b` get a hash of each value in the left and the right table.
        hashes = "".join(f", hash({quote(name)}) AS {quote(name)}" for name in common)
        hashed = f"SELECT {quote(left.key)} AS key{hashes} FROM "
        con.execute(f"CREATE TABLE a AS {hashed} {left.scan}")
        _copy_rows(right_con, f"{hashed} {right.scan}", con, "b")

        num_only_left, num_only_right, left_example, right_example = con.execute("""
            SELECT
                count(*) FILTER (b.key IS NULL),
                count(*) FILTER (a.key IS NULL),
                min(a.key) FILTER (b.key IS NULL),
                min(b.key) FILTER (a.key IS NULL)
            FROM a
            FULL JOIN b ON a.key = b.key
        """).fetchall()[0]

        counts = "".join(
            f", count(*) FILTER (a.{quote(name)} <> b.{quote(name)})" for name in common
        )
        [(num_common, *num_changed)] = con.execute(
            f"SELECT count(*) {counts} FROM a JOIN b USING (key)"
        ).fetchall()
        changed = {name: count for name, count in zip(common, num_changed, strict=True) if count}

        lines = []
        for side, count, example, columns, others in (
            ("first", num_only_left, left_example, left_columns, right_columns),
            ("second", num_only_right, right_example, right_columns, left_columns),
        ):
            if count:
                lines.append(f"{label} only in the {side}: {count:,}, for example {example}")
            extra_columns = [name for name in columns if name not in others]
            if extra_columns:
                lines.append(f"columns only in the {side}: {', '.join(extra_columns)}")
        for name, count in changed.items():
            lines.append(f"{name} differs in {count:,} of {num_common:,} {label}")
        if Tables.TOKENS.includes(left.record.table) and "segments" in changed:
            lines += _compare_token_values(con, right_con, left, right)
    return lines


def _copy_rows(
    source: duckdb.DuckDBPyConnection, query: str, target: duckdb.DuckDBPyConnection, table: str
) -> None:
    """Stream the result of a query from one DuckDB connection into a new table of another."""
    target.register("batches", source.sql(query).to_arrow_reader(BATCH_ROWS))
    target.execute(f"CREATE TABLE {table} AS FROM batches")
    target.unregister("batches")


def _compare_token_values(
    con: duckdb.DuckDBPyConnection,
    right_con: duckdb.DuckDBPyConnection,
    left: StoredTable,
    right: StoredTable,
) -> Iterator[str]:
    """Yield how many text ids and image codes differ between two token tables.

    Only the changed documents are read. They are found with the hash tables ``a`` and ``b``, which
    `compare_rows` has created in ``con``.
    """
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
