"""Remove documents from existing packs, for takedowns and for outdated documents.

Only the affected shards are rewritten. All packs keep their numbers, so training can continue.
A rewritten shard keeps its name, so that lists of shards stay valid, and no file has the documents.
A shard that several folders share, as tags do, is rewritten once, and stays shared.
"""

import io
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from itertools import product
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import PackError
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import MIX, MIX_COUNTS, OUTDATED, TAG_MARK
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import (
    TableRecord,
    load_versions,
    run_of,
)
from nextscale.packing.cost import Coefficients
from nextscale.packing.index import INDEX, identify_affected, read_shard_index, replace_shards
from nextscale.packing.members import Document, decode_documents
from nextscale.packing.packs import METADATA, check_format_version, list_rewritten
from nextscale.packing.shards import (
    REWRITTEN,
    create_checksum,
    old_copy,
    split_members,
    write_shard,
)
from nextscale.packing.summary import MAX_RUNS, count_packs_per_run, measure_deviation
from nextscale.pipelines.engine.id_search import Ids, find_rows, read_matches
from nextscale.pipelines.engine.table import build_described, load_run
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.stages.pack.dataset_card import (
    SHARDS,
    write_card,
    write_table_card,
)
from nextscale.pipelines.stages.pack.packed_versions import VERSIONS

_LISTINGS = ("plan", VERSIONS)  # These subfolders list the packed documents.
NUM_REMOVED = "num_removed"
"""The key in the metadata of packs with the number of rows that their plan has lost."""
FirstRepeats = Mapping[str, int]
"""The number of the first repeat to remove, by doc_id. All later repeats are removed, too."""
_Edit = Callable[[pa.Table, pa.Array], pa.Table]  # It receives rows and a mask of those to remove.


def affected_packs(storage: Storage, folder: str, documents: frozenset[str]) -> set[int]:
    """Return the numbers of the packs in ``packs/<name>/v-…`` that contain any given doc_id."""
    return _find_packs(storage, folder, dict.fromkeys(documents, 0))


def _find_packs(storage: Storage, folder: str, documents: FirstRepeats) -> set[int]:
    """Search a folder's plan for the repeats to remove, and return the numbers of their packs."""
    plan = own_parquet_files(storage, f"{folder}/plan")
    wanted = {"doc_id": Ids(frozenset(documents))}
    rows = read_matches(storage, plan, wanted, ["pack", "doc_id", "repeat"])
    removed = (row for row in rows if _is_removed(documents, row["doc_id"], row["repeat"]))
    return {row["pack"] for row in removed if row["pack"] is not None}


def _is_removed(documents: FirstRepeats, doc_id: str, repeat: int) -> bool:
    """Return whether a repeat is at or after the first one to remove for its document."""
    return doc_id in documents and repeat >= documents[doc_id]


def records_by_folder(storage: Storage, table: str) -> dict[str, TableRecord]:
    """Map each folder with complete packs to the record of a table version that includes it."""
    records = {}
    for record in load_versions(storage, table).values():
        for part in record.parts:
            # A part's file is `<version folder>/<index file>`.
            folder_name = part.file.partition("/")[0]
            records[f"{table}/{folder_name}"] = record
    return records


def erase_documents(
    storage: Storage, table: str, folders: Sequence[str], documents: frozenset[str]
) -> None:
    """Remove all repeats of some documents from packs, and from the lists of outdated ones.

    Args:
        storage: The workspace.
        table: The pack table, ``packs/<name>``.
        folders: The table's folders to remove them from.
        documents: The doc_ids to remove.
    """
    all_repeats = dict.fromkeys(documents, 0)
    storage.remove(f"{table}/{MIX}")  # It also names the topics of samples that are not packed.
    _remove_repeats(storage, table, folders, all_repeats)
    for folder, listing in product(folders, _LISTINGS):
        _edit_listing(storage, f"{folder}/{OUTDATED}/{listing}", all_repeats, _drop_repeats)


def remove_outdated(storage: Storage, packs: TableRecord, documents: FirstRepeats) -> None:
    """Remove outdated documents from all folders of a pack table.

    ``documents`` maps each doc_id to the first repeat to remove (`packed_versions.find_outdated`).
    Each part of the table is the index file of one folder, and later folders have later repeats.
    """
    # The last repeats go first, so that an interruption leaves no gaps in their numbers.
    folders = [f"{packs.table}/{part.file.partition('/')[0]}" for part in reversed(packs.parts)]
    # First mark the repeats as outdated, by clearing their version hashes. If the removal is
    # interrupted, the next run then still finds them, even if the user has undone the change.
    for folder in folders:
        _edit_listing(storage, f"{folder}/{VERSIONS}", documents, _clear_versions)
    for folder, listing in product(folders, _LISTINGS):
        _save_outdated(storage, folder, listing, documents)
    _remove_repeats(storage, packs.table, folders, documents)


def _save_outdated(storage: Storage, folder: str, listing: str, documents: FirstRepeats) -> None:
    """Copy the documents' rows of a listing to `OUTDATED`, for the views of training runs."""
    wanted = {"doc_id": Ids(frozenset(documents))}
    for path in find_rows(storage, own_parquet_files(storage, f"{folder}/{listing}"), wanted):
        rows = storage.read_table(path)
        rows = rows.filter(_mask_repeats(rows, documents))
        target = f"{folder}/{OUTDATED}{path.removeprefix(folder)}"
        if storage.exists(target):
            saved = storage.read_table(target)
            # An interrupted removal may have saved the same rows.
            known = set(_list_repeats(saved))
            is_new = pa.array([pair not in known for pair in _list_repeats(rows)], pa.bool_())
            rows = pa.concat_tables([saved, rows.filter(is_new)])
        storage.write_rows(target, rows)


def coefficients_of(run: Mapping[str, Any]) -> Coefficients:
    """Return the cost model of packs, given the record of the run that has written them."""
    return build_described(Coefficients, run["config"]["coefficients"])


def _remove_repeats(
    storage: Storage, table: str, folders: Iterable[str], documents: FirstRepeats
) -> None:
    """Remove repeats from the shards, plans and stored versions in a table's ``folders``."""
    first_folders: dict[tuple[str, ...], str] = {}  # The key identifies a rewritten shard.
    records = records_by_folder(storage, table)
    for folder in folders:
        packs = _find_packs(storage, folder, documents)
        if packs:
            # The next run counts the mix again. Until then, the cards do not show one.
            storage.remove(f"{folder}/{MIX_COUNTS}")
            storage.remove(f"{table}/{MIX}")
            # The new index needs the cost model of the run that wrote this folder. Search all table
            # versions, because disabled validation packs have no current version.
            run = run_of(storage, records[folder])
            if not run:  # That run's record was removed, so use the current version's run.
                _, run = load_run(storage, table)
            coefficients = coefficients_of(run)
            origins = {
                shard: first_folders.setdefault((shard, identity, repr(coefficients)), folder)
                for shard, identity in identify_affected(storage, folder, packs).items()
            }
            _rewrite_shards(storage, folder, packs, documents, coefficients, origins)
        # The listings change last, because a retry needs them to find the documents.
        for listing in _LISTINGS:
            _edit_listing(storage, f"{folder}/{listing}", documents, _drop_repeats)

    for path, record in load_versions(storage, table).items():
        is_current = path == f"{table}/_table.json"
        if is_current or record.metadata.get("run", "").startswith(TAG_MARK):
            # With this flag, `verify` accepts that the packs no longer match their tokens.
            metadata = record.metadata | _count_remaining(storage, record) | {"purged": True}
            if metadata != record.metadata:
                storage.write_json(path, asdict(replace(record, metadata=metadata)))
        if is_current:
            write_table_card(storage, record)


def _count_remaining(storage: Storage, packs: TableRecord) -> dict[str, Any]:
    """Return the entries of the packs' metadata that removals have changed since the last count."""
    metadata = packs.metadata
    plan = scan_files(storage, metadata["plan"])
    with databases.borrow(storage) as con:
        [(num_rows,)] = con.execute(f"SELECT count(*) FROM {plan}").fetchall()
        num_removed = metadata["num_rows"] - num_rows
        if num_removed == metadata.get(NUM_REMOVED, 0):
            return {}
        query = f"""
            SELECT pack // {count_packs_per_run(packs.num_rows)}, component, sum(num_tokens)
            FROM {plan} WHERE pack IS NOT NULL GROUP BY ALL
        """
        run_tokens = np.zeros((MAX_RUNS, len(metadata["components"])), np.int64)
        for run, number, num_tokens in con.execute(query).fetchall():
            run_tokens[run, number] = num_tokens

    tokens = run_tokens.sum(axis=0).tolist()
    quotas = np.array([component["quota"] for component in metadata["components"]])
    deviations = measure_deviation(run_tokens, packs.num_rows, quotas).tolist()
    components = []
    for number, component in enumerate(metadata["components"]):
        share = tokens[number] / max(sum(tokens), 1)
        counted = {"num_tokens": tokens[number], "share": share, "deviation": deviations[number]}
        components.append(component | counted)
    return {"components": components, NUM_REMOVED: num_removed}


def _rewrite_shards(
    storage: Storage,
    folder: str,
    packs: set[int],
    documents: FirstRepeats,
    coefficients: Coefficients,
    origins: Mapping[str, str],
) -> None:
    """Rewrite the shards that contain ``packs`` without the documents.

    ``origins`` has for each shard this folder, or one in which an equal shard is already rewritten.

    Until the index is replaced, a copy has the bytes that it describes. A running reader uses that
    copy, and afterwards reads the index again (`packing.packs.fetch_pack`).
    """
    metadata = storage.read_json(f"{folder}/{METADATA}")
    check_format_version(metadata)
    num_codes = metadata["num_codes"]

    def rewrite(rows: pa.Table) -> pa.Table:
        """Write one shard again, given its index rows, and return its new index rows."""
        shard = rows["shard"][0].as_py()
        path = f"{folder}/{shard}"
        old_bytes = storage.read(path)
        if _has_packs(old_bytes, rows):
            storage.copy(path, old_copy(path))
        else:  # An interrupted removal has rewritten the shard, but not its index.
            old_bytes = _read_copy(storage, path, rows)
        if origins[shard] != folder:
            storage.copy(f"{origins[shard]}/{shard}", path)
            return read_shard_index(storage, origins[shard], shard)

        buffer = io.BytesIO()
        kept = _decode_without(old_bytes, rows, documents)
        rows = write_shard(buffer, shard, kept, coefficients, num_codes)
        storage.write(path, buffer.getvalue())
        return rows

    _mark_rewritten(storage, folder, packs)
    for shard in replace_shards(storage, folder, packs, rewrite, parallel_map):
        storage.remove(old_copy(f"{folder}/{shard}"))
    write_card(storage, folder, [SHARDS], num_codes)


def _mark_rewritten(storage: Storage, folder: str, packs: set[int]) -> None:
    """Let checkpoints accept other bytes in the shards of some packs (see `identify_shards`)."""
    if not storage.exists(f"{folder}/{INDEX}"):  # A list of shards keeps their first hashes.
        return
    index = storage.read_table(f"{folder}/{INDEX}", ["pack", "shard"]).to_pylist()
    shards = {row["shard"] for row in index if row["pack"] in packs}
    shards |= list_rewritten(storage, f"{folder}/")
    storage.write_json(f"{folder}/{REWRITTEN}", sorted(shards))


def _split_packs(shard: bytes, index: pa.Table) -> Iterator[tuple[dict[str, Any], bytes]]:
    """Yield each row of a shard's index with the bytes of its pack."""
    for row in index.to_pylist():
        yield row, shard[row["offset"] : row["offset"] + row["length"]]


def _has_packs(shard: bytes, index: pa.Table) -> bool:
    return all(create_checksum(data) == row["checksum"] for row, data in _split_packs(shard, index))


def _read_copy(storage: Storage, path: str, index: pa.Table) -> bytes:
    """Return the bytes that a shard had before its rewriting. Raises PackError if it is damaged."""
    copy = old_copy(path)
    old_bytes = storage.read(copy) if storage.exists(copy) else b""
    if not _has_packs(old_bytes, index):
        raise PackError(
            f"{storage.path(path)} differs from its index: restore it, or delete these packs"
        )
    return old_bytes


def _decode_without(
    shard: bytes, index: pa.Table, documents: FirstRepeats
) -> Iterator[tuple[int, Sequence[Document]]]:
    """Yield (pack number, remaining documents) for each pack that a shard's ``index`` lists.

    ``documents`` maps each doc_id to its first repeat to leave out, with all later repeats.
    """
    for row, data in _split_packs(shard, index):
        decoded = decode_documents(split_members(data, row["pack"]))
        kept = [doc for doc in decoded if not _is_removed(documents, doc.doc_id, doc.repeat)]
        yield row["pack"], kept


def _edit_listing(storage: Storage, folder: str, documents: FirstRepeats, edit: _Edit) -> None:
    """Apply ``edit`` to each Parquet file in ``folder`` that has rows of these documents.

    A document may be packed several times. In ``documents``, ``{doc_id: 2}`` selects all but the
    document's first two uses. ``edit`` receives a file's rows and a mask of the selected ones.
    """
    wanted = {"doc_id": Ids(frozenset(documents))}
    paths = find_rows(storage, own_parquet_files(storage, folder), wanted)
    tasks = ((storage, path, documents, edit) for path in paths)
    for _ in parallel_map(_edit_file, tasks):
        # The tasks rewrite the files, and have no results.
        pass


def _edit_file(storage: Storage, path: str, documents: FirstRepeats, edit: _Edit) -> None:
    """Rewrite a Parquet file as ``edit(rows, is_removed)``, if it lists a repeat to remove."""
    rows = storage.read_table(path)
    is_removed = _mask_repeats(rows, documents)
    if any(is_removed):
        storage.write_rows(path, edit(rows, pa.array(is_removed)).combine_chunks())


def _list_repeats(rows: pa.Table) -> Iterator[tuple[str, int]]:
    return zip(rows["doc_id"].to_pylist(), rows["repeat"].to_pylist(), strict=True)


def _mask_repeats(rows: pa.Table, documents: FirstRepeats) -> list[bool]:
    """Return for each row of a listing whether it is a repeat to remove."""
    return [_is_removed(documents, doc_id, repeat) for doc_id, repeat in _list_repeats(rows)]


def _drop_repeats(rows: pa.Table, is_removed: pa.Array) -> pa.Table:
    return rows.filter(pc.invert(is_removed))


def _clear_versions(rows: pa.Table, is_removed: pa.Array) -> pa.Table:
    """Set the version of the masked rows to null, so that they always count as outdated."""
    versions = pc.if_else(is_removed, None, rows["version"])
    return rows.set_column(rows.column_names.index("version"), "version", versions)
