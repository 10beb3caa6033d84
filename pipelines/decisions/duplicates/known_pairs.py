"""Store the pairs of similar rows, so that the next run only compares new rows with all others.

A row is identified by the hash of its key. The files contain two kinds of rows:

    a, NULL   the row a was compared with all others
    a, b      a and b are similar

The searches skip comparisons in crowds of similar rows. They report such a row as a pair with
itself, and the next run compares it again. Pairs of rows that have been removed are dropped.
"""

from collections.abc import Sequence
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.schema import make_schema
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage

FOLDER = "_pairs"
FILE_ROWS = 1 << 22
SCHEMA = make_schema(
    ("a", pa.uint64()),
    ("b", pa.uint64()),
    ("sample_ids", pa.list_(pa.string())),  # for `nextscale forget`
)


def mark_known_rows(
    con: duckdb.DuckDBPyConnection, storage: Storage, files: Sequence[str]
) -> tuple[int, int]:
    """Set ``is_new`` of the rows of ``nodes``. Returns the numbers of new rows and of all rows."""
    rows = f"SELECT a, b FROM {scan_files(storage, files)}" if files else "SELECT 0 a, 0 b LIMIT 0"
    con.execute(f"CREATE TABLE known AS {rows}")
    con.execute(
        "UPDATE nodes SET is_new = false WHERE hash(key) IN (SELECT a FROM known WHERE b IS NULL)"
    )
    [counts] = con.execute("SELECT count(*) FILTER (is_new), count(*) FROM nodes").fetchall()
    return counts


def collect_pairs(
    con: duckdb.DuckDBPyConnection, storage: Storage, paths: Sequence[str], column: str
) -> None:
    """Create ``pairs`` (a <= b: ranks) from stored pairs and the files of a search.

    The files contain values of a ``column`` of ``nodes``.
    """
    con.execute("""
        CREATE TABLE pairs AS
        SELECT least(x.rank, y.rank) AS a, greatest(x.rank, y.rank) AS b
        FROM known JOIN nodes AS x ON hash(x.key) = a JOIN nodes AS y ON hash(y.key) = b
        WHERE NOT x.is_new AND NOT y.is_new
    """)
    con.execute("DROP TABLE known")
    if paths:
        con.execute(f"""
            INSERT INTO pairs
            SELECT DISTINCT least(x.rank, y.rank), greatest(x.rank, y.rank)
            FROM {scan_files(storage, paths)} AS found
            JOIN nodes AS x ON x.{column} = found.a JOIN nodes AS y ON y.{column} = found.b
        """)


def write_pairs(
    con: duckdb.DuckDBPyConnection, storage: Storage, stem: str, num_searched: int
) -> None:
    """Write the ``pairs`` for the next run to files that start with ``stem``.

    Files that exist are kept.
    """
    finished = _list_files(storage, stem)
    if f"{stem}.parquet" in finished:
        return
    complete = (
        "SELECT rank, hash(nodes.key) AS id, sample_id FROM nodes JOIN members USING (rank) "
        "ANTI JOIN (SELECT a AS rank FROM pairs WHERE a = b) USING (rank)"
    )
    rows = con.sql(f"""
        WITH complete AS ({complete})
        SELECT id AS a, NULL::UBIGINT AS b, [sample_id] AS sample_ids FROM complete
        UNION ALL
        SELECT x.id, y.id, [x.sample_id, y.sample_id]
        FROM pairs JOIN complete AS x ON x.rank = a JOIN complete AS y ON y.rank = b
        ORDER BY a, b
    """)
    schema = SCHEMA.with_metadata({"searched": str(num_searched)})
    for number, batch in enumerate(rows.to_arrow_reader(FILE_ROWS)):
        path = f"{stem}-{number:05d}.parquet"
        if path not in finished:
            storage.write_rows(path, pa.Table.from_batches([batch]).cast(schema))
    storage.write_rows(f"{stem}.parquet", schema.empty_table())  # last: all files are complete


def pairs_metadata(storage: Storage, stem: str) -> dict[str, Any]:
    """Return the ``files`` of `write_pairs`, and how many rows were ``searched`` for."""
    with storage.open(f"{stem}.parquet") as file:
        searched = int(pq.read_schema(file).metadata[b"searched"])
    return {"files": _list_files(storage, stem), "searched": searched}


def _list_files(storage: Storage, stem: str) -> list[str]:
    folder = stem.rpartition("/")[0]
    paths = (f"{folder}/{name}" for name in storage.names(folder))
    return [path for path in paths if path.startswith(stem)]
