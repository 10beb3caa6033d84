"""The version of each packed document, which shows when appended packs become outdated.

A stricter rule removes documents from the dataset. It may also change one that keeps its id, such
as a web page without one of its images.

A task compares each block of the tokens with its packed documents, and only returns the
differences. A block without any is *complete*, and is not read again until it changes.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.schema import digest
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.row_inputs import row_versions
from nextscale.pipelines.engine.tasks import each
from nextscale.pipelines.phases.pack.blocks import Block, is_in_split, split_blocks
from nextscale.pipelines.phases.pack.spec import PackComponent

VERSIONS = "versions"
"""The folder next to the plan of packs with a file for each block, sorted by doc_id."""
SCHEMA = pa.schema([("doc_id", pa.string()), ("version", pa.uint64())])
COMPLETE = "_complete.json"
"""The file in a table of packs with the digests of complete blocks. It only saves time."""
_WITHOUT_BLOCKS = re.compile(r"part-\d{6}\.parquet")  # the files of earlier releases


def write_versions(storage: Storage, folder: str, selected: str, component: PackComponent) -> None:
    """Write the versions of the documents in the folder of `selection.select_documents`."""
    existing = storage.names(f"{folder}/{VERSIONS}")
    missing = set(storage.names(selected)) - set(existing)
    tasks = (
        (storage, block, f"{selected}/{name}", f"{folder}/{VERSIONS}/{name}")
        for block in split_blocks(component)
        if (name := f"{block.name}.parquet") in missing
    )
    for _ in each(_write_block, tasks):
        pass
    for name in filter(_WITHOUT_BLOCKS.fullmatch, existing):  # or documents would be listed twice
        storage.remove(f"{folder}/{VERSIONS}/{name}")


def find_outdated(storage: Storage, packs: TableRecord, component: PackComponent) -> frozenset[str]:
    """Return the documents of packs that the tokens lack, or contain in another version.

    A document is also outdated if a new duplicate of one of its samples is held out.
    """
    with _compare(storage, packs, component) as con:
        rows = con.sql("""
            SELECT doc_id FROM only_packed ANTI JOIN only_tokens USING (doc_id, version)
            WHERE version IS NOT NULL
        """)
        return frozenset(id_ for (id_,) in rows.fetchall())


def find_new(
    storage: Storage, packs: TableRecord, component: PackComponent
) -> Iterator[tuple[Block, NDArray[np.int64]]]:
    """Yield the blocks with documents that the packs lack in any version, and their rows."""
    blocks = split_blocks(component)
    with _compare(storage, packs, component) as con:
        con.execute("""
            CREATE TEMP TABLE added AS
            SELECT block, row FROM only_tokens ANTI JOIN only_packed USING (doc_id) ORDER BY block
        """)
        for (number,) in con.sql("SELECT DISTINCT block FROM added ORDER BY block").fetchall():
            rows = con.sql(f"SELECT row FROM added WHERE block = {number}")
            yield blocks[number], rows.fetchnumpy()["row"]


def store_complete(storage: Storage, packs: TableRecord, component: PackComponent) -> None:
    """Store which blocks are complete, so that later runs do not read them."""
    with _compare(storage, packs, component):
        pass


@contextmanager
def _compare(
    storage: Storage, packs: TableRecord, component: PackComponent
) -> Iterator[duckdb.DuckDBPyConnection]:
    """Yield a database with the results of `_compare_block`, and update the file `COMPLETE`.

    Its tables are ``only_tokens`` and ``only_packed``. A document that has moved to another block
    is in both. The version is null if the packs were written without versions.
    """
    sizes, plans = _list_files(storage, packs)
    path = f"{packs.table}/{COMPLETE}"
    stored = set(storage.read_json(path)) if storage.exists(path) else set()
    complete, unknown = set(), []
    for number, block in enumerate(split_blocks(component)):
        files = sizes.pop(block.name, {})
        key = digest(block.version, str(files))  # `purge_packs` changes the sizes
        if key in stored:
            complete.add(key)
        else:
            unknown.append((number, key, (storage, block, list(files))))
    with catalog.connect(storage, views=False) as con:
        columns = "doc_id VARCHAR, version UBIGINT"
        con.execute(f"CREATE TEMP TABLE only_packed ({columns})")
        con.execute(f"CREATE TEMP TABLE only_tokens ({columns}, row BIGINT, block BIGINT)")
        results = each(_compare_block, (task for _, _, task in unknown))
        for (number, key, _), (only_tokens, only_packed) in zip(unknown, results, strict=True):
            if len(only_tokens) or len(only_packed):
                con.from_arrow(only_tokens).select(f"*, {number}").insert_into("only_tokens")
                con.from_arrow(only_packed).insert_into("only_packed")
            else:
                complete.add(key)
        without_block = [file for files in sizes.values() for file in files]
        for paths, version in ((without_block, "version"), (plans, "NULL")):
            if paths:
                rows = con.sql(f"SELECT doc_id, {version} FROM {scan_files(storage, paths)}")
                rows.insert_into("only_packed")
        if complete != stored:
            storage.write_json(path, sorted(complete))
        yield con


def _list_files(
    storage: Storage, packs: TableRecord
) -> tuple[dict[str, dict[str, int]], list[str]]:
    """Return path and size of each block's versions, and the plans of folders without versions."""
    sizes: dict[str, dict[str, int]] = defaultdict(dict)
    plans = []
    for number in range(len(packs.parts)):
        folder = packs.path(number).rpartition("/")[0]
        files = [f for f in storage.find(f"{folder}/{VERSIONS}") if f[0].endswith(".parquet")]
        for path, size, _ in files:
            sizes[path.rpartition("/")[2].removesuffix(".parquet")][path] = size
        if not files:
            plans += [path for path in packs.metadata["plan"] if path.startswith(folder)]
    return sizes, plans


def _compare_block(
    storage: Storage, block: Block, files: Sequence[str]
) -> tuple[pa.Table, pa.Table]:
    """Return the `_read_documents` that the files lack, and the rows that only the files have."""
    documents = _read_documents(storage, block)
    packed = pa.concat_tables([SCHEMA.empty_table(), *map(storage.read_table, files)])

    def subtract(left: pa.Table, right: pa.Table) -> pa.Table:
        return left.join(right, SCHEMA.names, join_type="left anti", use_threads=False)

    return subtract(documents, packed), subtract(packed, documents)


def _write_block(storage: Storage, block: Block, selected: str, path: str) -> None:
    rows = storage.read_table(selected, ["doc_id", "row"])
    versions = _read_versions(storage, block).take(rows["row"])
    storage.write_part(path, pa.table([rows["doc_id"], versions], SCHEMA.names), SCHEMA, "doc_id")


def _read_documents(storage: Storage, block: Block) -> pa.Table:
    """Return id, version and row of the documents that have not failed, and are not held out."""
    has_held_out = bool(block.component.held_out)
    rows = block.read(storage, ["doc_id", "error", *(["sample_ids"] if has_held_out else [])])
    is_valid = pc.is_null(rows["error"]).to_numpy()
    if has_held_out:
        is_valid &= is_in_split(storage, block.component, rows["sample_ids"])
    documents = pa.table([rows["doc_id"], _read_versions(storage, block)], schema=SCHEMA)
    return documents.append_column("row", pa.array(np.arange(len(rows)))).filter(is_valid)


def _read_versions(storage: Storage, block: Block) -> pa.Array:
    tokens = block.component.tokens
    return pa.concat_arrays([row_versions(storage, tokens, n) for n in range(len(tokens.parts))])
