"""The version of each packed document, which shows when appended packs become outdated.

A stricter rule removes documents from the dataset. It may also change one that keeps its id, such
as a web page without one of its images.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.row_inputs import row_versions

VERSIONS = "versions"
"""The folder next to the plan of packs with the columns doc_id and version."""
SCHEMA = pa.schema([("doc_id", pa.string()), ("version", pa.uint64())])
FILE_ROWS = 1 << 20


def write_versions(storage: Storage, folder: str, plan: Sequence[str], tokens: TableRecord) -> None:
    """Write the versions of the documents in the files of a plan."""
    with _connect(storage, tokens) as con:
        rows = con.sql(f"FROM tokens SEMI JOIN {scan_files(storage, plan)} USING (doc_id)")
        for number, batch in enumerate(rows.order("doc_id").to_arrow_reader(FILE_ROWS)):
            path = f"{folder}/{VERSIONS}/part-{number:06d}.parquet"
            storage.write_part(path, pa.Table.from_batches([batch]), SCHEMA, "doc_id")


def find_outdated(
    storage: Storage, folders: Sequence[str], tokens: TableRecord, held_out: Sequence[TableRecord]
) -> frozenset[str]:
    """Return the documents of packs that the tokens lack, or contain in another version.

    A document is also outdated if a new duplicate of one of its samples is ``held_out``.
    """
    files = [
        f"{folder}/{VERSIONS}/{name}"
        for folder in folders
        for name in storage.names(f"{folder}/{VERSIONS}")
    ]
    if not files:
        return frozenset()
    with _connect(storage, tokens) as con:
        for record in held_out if tokens.parts else ():
            samples = f"SELECT doc_id, unnest(sample_ids) AS sample_id FROM {scan(storage, tokens)}"
            documents = f"({samples}) SEMI JOIN {scan(storage, record)} USING (sample_id)"
            con.execute(f"DELETE FROM tokens WHERE doc_id IN (SELECT doc_id FROM {documents})")
        outdated = f"{scan_files(storage, files)} ANTI JOIN tokens USING (doc_id, version)"
        return frozenset(id_ for (id_,) in con.sql(f"SELECT doc_id FROM {outdated}").fetchall())


@contextmanager
def _connect(storage: Storage, tokens: TableRecord) -> Iterator[duckdb.DuckDBPyConnection]:
    """Yield a database with the table ``tokens``: the id and version of rows that did not fail."""
    with catalog.connect(storage, views=False) as con:
        con.execute("CREATE TEMP TABLE tokens (doc_id VARCHAR, version UBIGINT)")
        for part in range(len(tokens.parts)):
            rows = storage.read_table(tokens.path(part), ["doc_id", "error"])
            versions = pa.table([rows["doc_id"], row_versions(storage, tokens, part)], SCHEMA.names)
            con.from_arrow(versions.filter(pc.is_null(rows["error"]))).insert_into("tokens")
        yield con
