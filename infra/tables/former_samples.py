"""Remember what is known about samples after the tables have changed, so that takedowns find them.

Exports and packs may contain a sample long after its file was renamed or deleted, its caption was
edited, or its scores were hidden or replaced. Before an old file of a table is deleted, its rows
that the table no longer has are therefore copied to ``<table>/_former``, without their large
columns. `nextscale workspace gc` deletes these *former rows* once nothing else contains their
sample. They keep the thumbnails that the table no longer has, which still tell the copies of an
image from its lookalikes.
"""

from collections.abc import Collection, Iterable

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import IMAGE_THUMBNAILS, SIGNATURES
from nextscale.infra.store.part_files import PARTS, SUFFIX, encode
from nextscale.infra.store.storage import Storage, content_digest
from nextscale.infra.tables.names import Tables, Trait, parse_table
from nextscale.infra.tables.records import load_record

FORMER = "_former"
POSITIONS = ("table_row", "offset")
"""These columns of `samples` change whenever an earlier row of the source is deleted."""
_THUMBNAILS = ("tiny_thumbnail", "frame_changes", IMAGE_THUMBNAILS)
_LEFT_OUT = {*SIGNATURES, "downloads"} - {*_THUMBNAILS}
_FILE_ROWS = 100_000


def save_former_rows(
    storage: Storage, table: str, deleted: Iterable[str], forgotten: Collection[str] = ()
) -> None:
    """Save the rows that would be lost by deleting old files of a table.

    Args:
        storage: The workspace.
        table: Any table or folder. Only kinds with `Trait.KEEPS_FORMER_ROWS` have former rows.
        deleted: The paths of the table's files that the caller is going to delete.
        forgotten: The ids of samples that must not be remembered.
    """
    # Other files have no rows, or the rows of a killed run, from which nothing was derived.
    parts = [
        path for path in deleted if path.endswith(SUFFIX) and path.split("/")[-2] in (PARTS, FORMER)
    ]
    if not parts or parse_table(table).kind not in Tables.having(Trait.KEEPS_FORMER_ROWS):
        return

    record = load_record(storage, table)
    successors = {_without_digest(path): path for path in (record.paths() if record else ())}
    forgotten_ids = pa.array(forgotten, pa.string())
    with duckdb.connect() as con:
        for path in parts:
            old = _read_small_columns(storage, path)
            old = old.filter(pc.invert(pc.is_in(old["sample_id"], forgotten_ids)))
            # A row that has moved to another part is saved too. `gc` deletes such rows later.
            successor = successors.get(_without_digest(path))
            new = _read_small_columns(storage, successor) if successor else old.slice(0, 0)
            con.register("old_rows", old)
            con.register("new_rows", new)
            rows = select_former(con, "old_rows", "new_rows")
            # New settings change all rows, but hardly any thumbnail.
            for name in {*_THUMBNAILS} & {*old.column_names} & {*new.column_names}:
                is_present = f"(sample_id, {name}) IN (SELECT (sample_id, {name}) FROM new_rows)"
                rows = f"SELECT * REPLACE (if({is_present}, NULL, {name}) AS {name}) FROM ({rows})"
            write_former_rows(con, storage, table, rows)


def select_former(con: duckdb.DuckDBPyConnection, old: str, new: str) -> str:
    """Return a query for the rows of the SQL table ``old`` that the table ``new`` does not have."""
    old_columns = con.sql(f"FROM {old} LIMIT 0").to_arrow_table().schema
    new_columns = con.sql(f"FROM {new} LIMIT 0").to_arrow_table().schema
    rows = f"FROM {old}"
    if all(column in list(new_columns) for column in old_columns):
        skipped = (*POSITIONS, *_THUMBNAILS)
        names = (f'"{name}"' for name in old_columns.names if name not in skipped)
        is_equal = " AND ".join(f"old.{name} IS NOT DISTINCT FROM new.{name}" for name in names)
        rows = f"FROM {old} AS old ANTI JOIN {new} AS new ON {is_equal}"
    return rows


def write_former_rows(
    con: duckdb.DuckDBPyConnection, storage: Storage, table: str, query: str
) -> list[str]:
    """Write the distinct rows of a query to a table's former rows, and return the files' paths."""
    paths = []
    rows = con.sql(f"SELECT DISTINCT * FROM ({query}) ORDER BY ALL")
    for batch in rows.to_arrow_reader(_FILE_ROWS):
        data = encode(pa.Table.from_batches([batch]))
        paths.append(f"{table}/{FORMER}/{content_digest(data)}{SUFFIX}")
        storage.write(paths[-1], data)
    return paths


def _read_small_columns(storage: Storage, path: str) -> pa.Table:
    names = storage.read_rows(path, []).column_names
    return storage.read_table(path, [name for name in names if name not in _LEFT_OUT])


def _without_digest(path: str) -> str:
    """Return a part's file name without the trailing hash, so that all its versions match."""
    file_name = path.rpartition("/")[2]
    return file_name.rpartition("-")[0]
