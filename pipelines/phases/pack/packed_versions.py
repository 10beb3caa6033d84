"""The version and the samples of each packed repeat of a document.

The versions show when appended packs become outdated. A stricter rule removes documents from the
dataset, and balancing changes their number of repeats. A document may also change and keep its id,
such as a web page without one of its images. `forget` finds packed documents by their samples.

The packed repeats of a document always have the numbers from 0 on, without gaps.

A task compares each block of the tokens with its packed documents, and only returns the
differences. A block without any is *complete*, and is not read again until it changes.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import duckdb
import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.schema import digest
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.row_inputs import row_versions
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.phases.pack.blocks import Block, split_blocks
from nextscale.pipelines.phases.pack.selection import read_repeats
from nextscale.pipelines.phases.pack.spec import PackComponent

VERSIONS = "versions"
"""The folder next to the plan of packs with a file ``<component>-<block>.parquet`` for each block.

The files have the columns of `SCHEMA` and sample_ids, and are sorted by doc_id. For a mixture, they
list one epoch, including the documents beyond a component's share.
"""
SCHEMA = pa.schema([("doc_id", pa.string()), ("repeat", pa.int64()), ("version", pa.uint64())])
"""The columns that are compared. The version is null while a repeat is being removed."""
COMPLETE = "_complete.json"
"""The file in a table of packs with the digests of complete blocks. It only saves time."""


def write_versions(
    storage: Storage, folder: str, selected: str, component: PackComponent, number: int
) -> None:
    """Write the versions of the component with this ``number`` into a ``folder`` of packs.

    ``selected`` is the folder of `selection.select_documents`.
    """
    existing = set(storage.names(f"{folder}/{VERSIONS}"))
    with_repeats = set(storage.names(selected))
    tasks = []
    for block in split_blocks(component):
        name = f"{block.name}.parquet"
        target = f"{number:02d}-{name}"
        if name in with_repeats and target not in existing:
            tasks.append((storage, block, f"{selected}/{name}", f"{folder}/{VERSIONS}/{target}"))
    for _ in parallel_map(_write_block, tasks):
        pass


def block_name_of(path: str) -> str:
    """Return the name of the block whose versions are in a file."""
    name = path.rpartition("/")[2].removesuffix(".parquet")
    return name.partition("-")[2]


def find_outdated(storage: Storage, packs: TableRecord, component: PackComponent) -> dict[str, int]:
    """Return the number of the first outdated repeat of packed documents, by their doc_id.

    A repeat is outdated if the tokens lack its document or contain another version, if the decisions
    ask for fewer repeats, or if a new duplicate of one of its samples is held out.
    """
    with _compare(storage, packs, component) as con:
        rows = con.sql("""
            SELECT doc_id, min(repeat)
            FROM only_packed ANTI JOIN only_tokens USING (doc_id, repeat, version)
            GROUP BY doc_id
        """)
        return dict(rows.fetchall())


def find_new(
    storage: Storage, packs: TableRecord, component: PackComponent
) -> Iterator[tuple[Block, pa.Table]]:
    """Yield the `selection.Candidates` with the repeats that the packs lack in any version."""
    blocks = split_blocks(component)
    with _compare(storage, packs, component) as con:
        con.execute("""
            CREATE TEMP TABLE added AS
            SELECT block, row, min(repeat) AS first_repeat
            FROM only_tokens ANTI JOIN only_packed USING (doc_id, repeat)
            GROUP BY block, row ORDER BY block
        """)
        for (number,) in con.sql("SELECT DISTINCT block FROM added ORDER BY block").fetchall():
            rows = con.sql(
                f"SELECT row, first_repeat FROM added WHERE block = {number} ORDER BY row"
            )
            yield blocks[number], rows.to_arrow_table()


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
    is in both.
    """
    sizes = _list_files(storage, packs)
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
        columns = "doc_id VARCHAR, repeat BIGINT, version UBIGINT"
        con.execute(f"CREATE TEMP TABLE only_packed ({columns})")
        con.execute(f"CREATE TEMP TABLE only_tokens ({columns}, row BIGINT, block BIGINT)")
        results = parallel_map(_compare_block, (task for _, _, task in unknown))
        for (number, key, _), (only_tokens, only_packed) in zip(unknown, results, strict=True):
            if len(only_tokens) or len(only_packed):
                con.from_arrow(only_tokens).select(f"*, {number}").insert_into("only_tokens")
                con.from_arrow(only_packed).insert_into("only_packed")
            else:
                complete.add(key)
        without_block = [file for files in sizes.values() for file in files]
        if without_block:
            rows = con.sql(f"FROM {scan_files(storage, without_block)}")
            rows.select(*SCHEMA.names).insert_into("only_packed")
        if complete != stored:
            storage.write_json(path, sorted(complete))
        yield con


def _list_files(storage: Storage, packs: TableRecord) -> dict[str, dict[str, int]]:
    """Return the size of each file with versions, by block and path."""
    sizes: dict[str, dict[str, int]] = defaultdict(dict)
    for number in range(len(packs.parts)):
        folder = packs.path(number).rpartition("/")[0]
        for path, size, _ in storage.find(f"{folder}/{VERSIONS}"):
            if path.endswith(".parquet"):
                sizes[block_name_of(path)][path] = size
    return sizes


def _compare_block(
    storage: Storage, block: Block, files: Sequence[str]
) -> tuple[pa.Table, pa.Table]:
    """Return the repeats that the files lack, with their rows, and the files' other repeats."""
    decided = read_repeats(storage, block, ["doc_id"])
    index, repeat = _number_repeats(decided["repeats"].to_numpy() * block.component.repeats)
    decided = decided.take(index)
    versions = _read_versions(storage, block).take(decided["row"])
    documents = pa.table([decided["doc_id"], repeat, versions], schema=SCHEMA)
    documents = documents.append_column("row", decided["row"])
    stored = (storage.read_table(path, SCHEMA.names) for path in files)
    packed = pa.concat_tables([SCHEMA.empty_table(), *stored])

    def subtract(left: pa.Table, right: pa.Table) -> pa.Table:
        return left.join(right, SCHEMA.names, join_type="left anti", use_threads=False)

    return subtract(documents, packed), subtract(packed, documents)


def _write_block(storage: Storage, block: Block, selected: str, path: str) -> None:
    rows = storage.read_table(selected)
    index, repeat = _number_repeats(rows["repeats"].to_numpy())
    rows = rows.take(index)
    repeat += rows["first_repeat"].to_numpy()
    versions = _read_versions(storage, block).take(rows["row"])
    table = pa.table([rows["doc_id"], repeat, versions], schema=SCHEMA)
    table = table.append_column("sample_ids", rows["sample_ids"])
    storage.write_rows(path, table.sort_by("doc_id").combine_chunks())


def _number_repeats(counts: NDArray[np.int64]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the document and the number of each repeat: [0, 0, 1] and [0, 1, 0] for [2, 1]."""
    index = np.repeat(np.arange(len(counts)), counts)
    starts = np.cumsum(counts) - counts
    return index, np.arange(len(index)) - starts[index]


def _read_versions(storage: Storage, block: Block) -> pa.Array:
    tokens = block.component.tokens
    return pa.concat_arrays([row_versions(storage, tokens, n) for n in range(len(tokens.parts))])
