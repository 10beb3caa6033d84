"""Remove documents from packs, which keep their numbers, so that trainers can continue."""

import io
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, replace

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document, decode_documents
from nextscale.packing.packs import INDEX, METADATA, parse_index_file
from nextscale.packing.shards import PACK_INDEX, split_members, write_shard
from nextscale.pipelines.engine.table import build_described, load_run
from nextscale.pipelines.phases.pack.packed_versions import VERSIONS


def affected_packs(storage: Storage, folder: str, documents: frozenset[str]) -> set[int]:
    """Return the numbers of the packs in a folder ``packs/<name>/v-…`` that contain documents."""
    ids = pa.array(sorted(documents), pa.string())
    packs: set[int] = set()
    for name in storage.names(f"{folder}/plan"):
        plan = storage.read_table(f"{folder}/plan/{name}", ["doc_id", "pack"])
        packs.update(plan.filter(pc.is_in(plan["doc_id"], ids))["pack"].to_pylist())
    return packs - {None}


def pack_folders(storage: Storage, table: str) -> list[str]:
    """Return the folders with complete packs of a table, also of earlier versions."""
    folders = [f"{table}/{name}" for name in storage.names(table) if name.startswith("v-")]
    return [folder for folder in folders if storage.exists(f"{folder}/{INDEX}")]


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
            _, run = load_run(storage, table)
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
    index = parse_index_file(storage.read(f"{folder}/{INDEX}"))
    num_codes = storage.read_json(f"{folder}/{METADATA}")["num_codes"]
    is_affected = pc.is_in(index["pack"], pa.array(sorted(packs), pa.int64()))
    shards = pc.unique(index["shard"].filter(is_affected)).to_pylist()
    tables = [index.filter(pc.invert(pc.is_in(index["shard"], pa.array(shards, pa.string()))))]
    for shard in shards:
        rows = index.filter(pc.equal(index["shard"], shard))
        kept = list(_read_without(storage, f"{folder}/{shard}", rows, documents))
        if sum(len(pack) for _, pack in kept) == pc.sum(rows["num_documents"]).as_py():
            tables.append(rows)  # written again by an interrupted removal
            continue
        buffer, name = io.BytesIO(), _next_name(shard)
        tables.append(write_shard(buffer, name, kept, coefficients, num_codes))
        storage.write(f"{folder}/{name}", buffer.getvalue())
    new = pa.concat_tables([table.cast(tables[-1].schema) for table in tables])
    storage.write_part(f"{folder}/{INDEX}", new, PACK_INDEX, "pack")
    used = set(new["shard"].to_pylist())
    for name in storage.names(folder):
        if name.endswith(".tar") and name not in used:
            storage.remove(f"{folder}/{name}")


def _read_without(
    storage: Storage, shard: str, index: pa.Table, documents: frozenset[str]
) -> Iterator[tuple[int, Sequence[Document]]]:
    """Yield the packs of a shard without these documents."""
    for row in index.to_pylist():
        data = storage.read(shard, row["offset"], row["length"])
        decoded = decode_documents(split_members(data, row["pack"]))
        yield row["pack"], [doc for doc in decoded if doc.doc_id not in documents]


def _next_name(shard: str) -> str:
    """Return the name of the next version of a shard: ``shard-000003-1.tar`` is the second."""
    match = re.fullmatch(r"(shard-\d+)(?:-(\d+))?\.tar", shard)
    assert match is not None, shard
    return f"{match[1]}-{int(match[2] or 0) + 1}.tar"


def _purge_listing(storage: Storage, folder: str, documents: frozenset[str]) -> None:
    ids = pa.array(sorted(documents), pa.string())
    for name in storage.names(folder):
        rows = storage.read_table(f"{folder}/{name}")
        is_removed = pc.is_in(rows["doc_id"], ids)
        if pc.any(is_removed).as_py():
            kept = rows.filter(pc.invert(is_removed))
            storage.write_rows(f"{folder}/{name}", kept.combine_chunks())
