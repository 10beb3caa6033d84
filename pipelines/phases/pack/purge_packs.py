"""Remove documents from packs, which keep their numbers, so that trainers can continue."""

import io
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, replace

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.own_files import own_files, own_parquet_files
from nextscale.infra.tables.records import TableRecord, load_record, load_versions, run_of
from nextscale.packing.cost import Coefficients
from nextscale.packing.index import replace_shards
from nextscale.packing.members import Document, decode_documents
from nextscale.packing.packs import METADATA
from nextscale.packing.shards import shard_name, split_members, split_shard_name, write_shard
from nextscale.pipelines.engine.id_search import Ids, drop_rows, find_rows, read_matches
from nextscale.pipelines.engine.table import build_described, load_run
from nextscale.pipelines.engine.tasks import each
from nextscale.pipelines.phases.pack.packed_versions import VERSIONS


def affected_packs(storage: Storage, folder: str, documents: frozenset[str]) -> set[int]:
    """Return the numbers of the packs in a folder ``packs/<name>/v-…`` that contain documents."""
    plan = own_parquet_files(storage, f"{folder}/plan")
    rows = read_matches(storage, plan, {"doc_id": Ids(documents)}, ["pack"])
    return {row["pack"] for row in rows} - {None}


def unfinished_files(storage: Storage, table: str) -> Iterator[str]:
    """Yield the files that a killed run or `gc` has left. They may contain any document."""
    complete = pack_folders(storage, table)
    for folder in (f"{table}/{name}" for name in storage.names(table) if name.startswith("v-")):
        for name in ("/_shuffle", "/_units", "/_plan") if folder in complete else ("",):
            yield from own_files(storage, folder + name)


def pack_folders(storage: Storage, table: str) -> list[str]:
    """Return the folders with complete packs of a table, also of earlier versions."""
    return sorted(_records_by_folder(storage, table))


def _records_by_folder(storage: Storage, table: str) -> dict[str, TableRecord]:
    records = load_versions(storage, table).values()
    return {f"{table}/{part.file.partition('/')[0]}": r for r in records for part in r.parts}


def purge_packs(
    storage: Storage, table: str, folders: Iterable[str], documents: frozenset[str]
) -> None:
    """Write the shards in these folders of a table again without the documents.

    The index is replaced before the old shards are deleted. A reader that has opened the packs
    before finds its shard missing and reads the index again (`packing.packs.fetch_pack`).
    """
    for folder in folders:
        packs = affected_packs(storage, folder, documents)
        if packs:
            # The table may have only earlier versions, such as validation packs that were disabled.
            run = run_of(storage, _records_by_folder(storage, table)[folder])
            run = run or load_run(storage, table)[1]
            coefficients = build_described(Coefficients, run["config"]["coefficients"])
            _write_shards_again(storage, folder, packs, documents, coefficients)
        for listing in ("plan", VERSIONS):  # last, because they list the documents
            _purge_listing(storage, f"{folder}/{listing}", documents)
    if record := load_record(storage, table):
        metadata = record.metadata | {"purged": True}  # `verify` accepts that the tokens changed
        storage.write_json(f"{table}/_table.json", asdict(replace(record, metadata=metadata)))


def _write_shards_again(
    storage: Storage,
    folder: str,
    packs: set[int],
    documents: frozenset[str],
    coefficients: Coefficients,
) -> None:
    num_codes = storage.read_json(f"{folder}/{METADATA}")["num_codes"]

    def write_again(rows: pa.Table) -> pa.Table:
        """Write a shard without the documents, and return its new rows of the index."""
        shard = rows["shard"][0].as_py()
        kept = list(_read_without(storage, f"{folder}/{shard}", rows, documents))
        if sum(len(pack) for _, pack in kept) == pc.sum(rows["num_documents"]).as_py():
            return rows  # written again by an interrupted removal
        number, version = split_shard_name(shard)
        buffer, name = io.BytesIO(), shard_name(number, version + 1)
        rows = write_shard(buffer, name, kept, coefficients, num_codes)
        storage.write(f"{folder}/{name}", buffer.getvalue())
        return rows

    for shard in replace_shards(storage, folder, packs, write_again, each):
        number, version = split_shard_name(shard)
        for earlier in range(version):
            storage.remove(f"{folder}/{shard_name(number, earlier)}")


def _read_without(
    storage: Storage, shard: str, index: pa.Table, documents: frozenset[str]
) -> Iterator[tuple[int, Sequence[Document]]]:
    """Yield the packs of a shard without these documents."""
    for row in index.to_pylist():
        data = storage.read(shard, row["offset"], row["length"])
        decoded = decode_documents(split_members(data, row["pack"]))
        yield row["pack"], [doc for doc in decoded if doc.doc_id not in documents]


def _purge_listing(storage: Storage, folder: str, documents: frozenset[str]) -> None:
    wanted = {"doc_id": Ids(documents)}
    drop_rows(storage, find_rows(storage, own_parquet_files(storage, folder), wanted), wanted)
