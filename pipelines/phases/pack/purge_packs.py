"""Remove documents from packs, which keep their numbers, so that trainers can continue."""

import io
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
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
from nextscale.pipelines.engine.id_search import Ids, find_rows, read_matches
from nextscale.pipelines.engine.table import build_described, load_run
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.phases.pack.packed_versions import VERSIONS

FirstRepeats = Mapping[str, int]
"""The number of the first repeat to remove, by doc_id. All later repeats are removed, too."""
_Edit = Callable[[pa.Table, pa.Array], pa.Table]  # It receives rows and a mask of those to remove.


def affected_packs(storage: Storage, folder: str, documents: frozenset[str]) -> set[int]:
    """Return the numbers of the packs in a folder ``packs/<name>/v-…`` that contain documents."""
    return _find_packs(storage, folder, dict.fromkeys(documents, 0))


def _find_packs(storage: Storage, folder: str, documents: FirstRepeats) -> set[int]:
    plan = own_parquet_files(storage, f"{folder}/plan")
    wanted = {"doc_id": Ids(frozenset(documents))}
    rows = read_matches(storage, plan, wanted, ["pack", "doc_id", "repeat"])
    removed = (row for row in rows if _is_removed(documents, row["doc_id"], row["repeat"]))
    return {row["pack"] for row in removed} - {None}


def _is_removed(documents: FirstRepeats, doc_id: str, repeat: int) -> bool:
    return doc_id in documents and repeat >= documents[doc_id]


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
    """Remove all repeats of the documents from these folders of a table."""
    _remove_repeats(storage, table, folders, dict.fromkeys(documents, 0))


def remove_outdated(storage: Storage, packs: TableRecord, documents: FirstRepeats) -> None:
    """Remove the repeats that `packed_versions.find_outdated` has found."""
    # The last repeats go first, so that an interruption leaves no gaps in their numbers.
    folders = [f"{packs.table}/{part.file.partition('/')[0]}" for part in reversed(packs.parts)]
    # After an interruption, the repeats must stay outdated even if the user undoes the change.
    for folder in folders:
        _edit_listing(storage, f"{folder}/{VERSIONS}", documents, _clear_versions)
    _remove_repeats(storage, packs.table, folders, documents)


def _remove_repeats(
    storage: Storage, table: str, folders: Iterable[str], documents: FirstRepeats
) -> None:
    """Write the shards in these folders of a table again without the repeats.

    The index is replaced before the old shards are deleted. A reader that has opened the packs
    before finds its shard missing and reads the index again (`packing.packs.fetch_pack`).
    """
    for folder in folders:
        packs = _find_packs(storage, folder, documents)
        if packs:
            # The table may have only earlier versions, such as validation packs that were disabled.
            run = run_of(storage, _records_by_folder(storage, table)[folder])
            run = run or load_run(storage, table)[1]
            coefficients = build_described(Coefficients, run["config"]["coefficients"])
            _write_shards_again(storage, folder, packs, documents, coefficients)
        for listing in ("plan", VERSIONS):  # last, because they list the documents
            _edit_listing(storage, f"{folder}/{listing}", documents, _drop_repeats)
    if record := load_record(storage, table):
        metadata = record.metadata | {"purged": True}  # `verify` accepts that the tokens changed
        storage.write_json(f"{table}/_table.json", asdict(replace(record, metadata=metadata)))


def _write_shards_again(
    storage: Storage,
    folder: str,
    packs: set[int],
    documents: FirstRepeats,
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

    for shard in replace_shards(storage, folder, packs, write_again, parallel_map):
        number, version = split_shard_name(shard)
        for earlier in range(version):
            storage.remove(f"{folder}/{shard_name(number, earlier)}")


def _read_without(
    storage: Storage, shard: str, index: pa.Table, documents: FirstRepeats
) -> Iterator[tuple[int, Sequence[Document]]]:
    """Yield the packs of a shard without these documents."""
    for row in index.to_pylist():
        data = storage.read(shard, row["offset"], row["length"])
        decoded = decode_documents(split_members(data, row["pack"]))
        yield (
            row["pack"],
            [doc for doc in decoded if not _is_removed(documents, doc.doc_id, doc.repeat)],
        )


def _edit_listing(storage: Storage, folder: str, documents: FirstRepeats, edit: _Edit) -> None:
    """Apply an edit to the files of a plan, or of versions, that list the repeats."""
    wanted = {"doc_id": Ids(frozenset(documents))}
    paths = find_rows(storage, own_parquet_files(storage, folder), wanted)
    for _ in parallel_map(_edit_file, ((storage, path, documents, edit) for path in paths)):
        pass


def _edit_file(storage: Storage, path: str, documents: FirstRepeats, edit: _Edit) -> None:
    rows = storage.read_table(path)
    repeats = zip(rows["doc_id"].to_pylist(), rows["repeat"].to_pylist(), strict=True)
    is_removed = [_is_removed(documents, doc_id, repeat) for doc_id, repeat in repeats]
    if any(is_removed):
        storage.write_rows(path, edit(rows, pa.array(is_removed)).combine_chunks())


def _drop_repeats(rows: pa.Table, is_removed: pa.Array) -> pa.Table:
    return rows.filter(pc.invert(is_removed))


def _clear_versions(rows: pa.Table, is_removed: pa.Array) -> pa.Table:
    versions = pc.if_else(is_removed, None, rows["version"])
    return rows.set_column(rows.column_names.index("version"), "version", versions)
