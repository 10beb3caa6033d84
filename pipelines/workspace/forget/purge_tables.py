"""Remove samples from the files of all tables. An interrupted removal can run again."""

from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import digest
from nextscale.infra.store.part_files import part_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.former_samples import save_former_samples
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.decisions.duplicates.state import purge_state
from nextscale.pipelines.engine.id_search import (
    Ids,
    Rows,
    Wanted,
    find_rows,
    other_rows,
    read_without,
)
from nextscale.pipelines.engine.row_inputs import (
    INPUT_DIGEST,
    part_version,
    path_of,
    read_row_inputs,
    write_row_inputs,
)
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.source import listing_path
from nextscale.pipelines.workspace.forget.removal import SAMPLE_TABLES, Removal


def id_columns(removal: Removal, table: str) -> Wanted:
    """Return the columns that identify the samples in any file of a table, with their values."""
    kind, samples = parse_table(table).kind, Ids(removal.samples)
    wanted = {"sample_id": samples, "sample_ids": samples}
    # Statistics exclude most files of documents by their samples, but not by their own ids.
    if kind not in (Tables.DOCUMENTS, Tables.TOKENS):
        wanted["doc_id"] = Ids(removal.documents)
    if kind in SAMPLE_TABLES:
        # In files from before equal keys were numbered, a row may have the id of another one.
        wanted["content_hash"] = Ids(removal.blocked)
    # A group has the id of its representative. The next run finds the other duplicates again.
    return wanted | {"group": samples} if kind == Tables.DUPLICATES else wanted


def affected_files(storage: Storage, table: str, removal: Removal) -> dict[str, Rows]:
    """Return the rows of the samples in the Parquet files of a table, or of another folder."""
    paths, source = own_parquet_files(storage, table), f"{parse_table(table).name}/"
    listings = {path for path in paths if path.startswith(f"{table}/_files/")}
    uris = frozenset(file.removeprefix(source) for file in removal.files if file.startswith(source))
    found = find_rows(storage, [p for p in paths if p not in listings], id_columns(removal, table))
    return found | find_rows(storage, sorted(listings), {"uri": Ids(uris)})


def purge_table(
    storage: Storage, table: str, removal: Removal, affected: Mapping[str, Rows]
) -> dict[str, str | None]:
    """Write the `affected_files` again without the samples, in all settings of a table.

    Returns the files that still contain them, which no version of the table uses any more, and the
    parts that replace some of them.
    """
    versions = records.load_versions(storage, table)
    current = {path: record for path, record in versions.items() if "/_versions/" not in path}
    tasks = {
        file: (storage, table, record.key, part, affected[file], _lists_rows(record))
        for record in current.values()
        for part in record.parts
        if (file := f"{table}/{part.file}") in affected
    }
    new_parts = dict(zip(tasks, parallel_map(_write_without, tasks.values()), strict=True))
    for path, record in current.items():
        parts = [replace(p, **new_parts.get(f"{table}/{p.file}", {})) for p in record.parts]
        metadata = _write_listings(storage, record, affected)
        if "largest" in metadata:  # groups of duplicates
            largest = [group for group in metadata["largest"] if group[0] not in removal.samples]
            metadata = metadata | {"largest": largest}
        if cuts := metadata.get("cuts"):
            quantiles = {k: _shorten_ids(rows, removal) for k, rows in cuts["quantiles"].items()}
            cuts = cuts | {"quantiles": quantiles, "quota": _shorten_ids(cuts["quota"], removal)}
            metadata = metadata | {"cuts": cuts}
        new = replace(record, parts=tuple(parts), metadata=metadata)
        if new.parts != record.parts and _lists_rows(record):
            new = replace(new, fingerprint="")
        if new != record:
            storage.write_json(path, asdict(new))
    for path, record in versions.items():
        files = {record.path(number) for number in range(len(record.parts))}
        files |= set(record.metadata.get("files", []))
        if path not in current and not files.isdisjoint(affected):
            storage.remove(path)
    if Tables.DUPLICATES.includes(table):
        purge_state(storage, table, affected)
    save_former_samples(storage, table, affected, removal.samples)
    unused = dict.fromkeys(file for path in affected for file in (path_of(path), path))
    return unused | {old: f"{table}/{new['file']}" for old, new in new_parts.items()}


def _lists_rows(record: TableRecord) -> bool:
    """Return whether a table lists the samples in tables, tars or videos.

    The next run must index these files again, to write a tombstone for each removed sample.
    """
    if parse_table(record.table).kind not in SAMPLE_TABLES:
        return False
    has_clips = any(map(Tables.SHOTS.includes, record.inputs))
    return has_clips or record.metadata.get("kind") != "folder"


def _outdate_files(inputs: pa.Table, removed: Rows) -> pa.Table:
    """Return the digests of a part, so that no row of the removed rows' files is reused."""
    files = inputs[INPUT_DIGEST]
    is_affected = pc.is_in(files, files.take(removed).combine_chunks())
    outdated = pc.if_else(is_affected, pa.scalar(0, files.type), files)
    return inputs.set_column(inputs.column_names.index(INPUT_DIGEST), INPUT_DIGEST, outdated)


def _shorten_ids(cuts: list[list[Any]], removal: Removal) -> list[list[Any]]:
    """Return cut-offs, whose last value is an id, without the ids of the samples."""
    # An id only orders rows with equal scores, for which its start is enough.
    return [[*row, id_[:4] if id_ in removal.samples else id_] for *row, id_ in cuts]


def _write_without(
    storage: Storage, table: str, key: str, part: Part, removed: Rows, lists_rows: bool
) -> dict[str, Any]:
    """Write a part without some rows, and return the changed fields of its record."""
    old = f"{table}/{part.file}"
    rows = read_without(storage, old, removed)
    file = part_file(part.origin, digest(part.file, part.version, *map(str, removed)))
    path = f"{table}/{file}"
    version = storage.write_part(path, rows, rows.schema, key)
    num_failed = len(rows) - rows["error"].null_count if "error" in rows.column_names else 0
    if storage.exists(path_of(old)):
        inputs = read_row_inputs(storage, old)
        metadata = {k.decode(): v.decode() for k, v in inputs.schema.metadata.items()}
        if lists_rows:
            inputs = _outdate_files(inputs, removed)
        inputs = inputs.filter(other_rows(len(inputs), removed))
        version = part_version(version, inputs)
        counts = {"version": version, "num_failed": str(num_failed)}
        write_row_inputs(storage, path, inputs, metadata | counts)
    elif "status" in rows.column_names:
        num_failed = rows["status"].to_pylist().count("failed")
    changes = {"file": file, "num_rows": len(rows), "num_failed": num_failed, "version": version}
    return changes | {"fingerprint": ""} if lists_rows else changes


def _write_listings(
    storage: Storage, record: TableRecord, affected: Mapping[str, Rows]
) -> dict[str, Any]:
    """Write the lists of a source's files without those of the samples. Returns the metadata."""
    if record.metadata.get("kind") != "folder":  # files of other kinds contain other samples
        return record.metadata
    owner = next(iter(record.metadata["files"]), record.table).partition("/_files/")[0]
    if owner != record.table:  # clips have the files of their videos, which are purged before
        videos = records.load_record(storage, owner, record.inputs[owner])
        assert videos is not None
        return record.metadata | {name: videos.metadata[name] for name in ("files", "num_files")}
    files, num_removed = [], 0
    for part, old in enumerate(record.metadata["files"]):
        if old in affected:
            rows = read_without(storage, old, affected[old])
            num_removed += len(affected[old])
            entries = zip(rows["uri"].to_pylist(), rows["version"].to_pylist(), strict=True)
            old = listing_path(record.table, part, entries)
            storage.write_part(old, rows, rows.schema, "entry")
        files.append(old)
    num_files = record.metadata["num_files"] - num_removed
    return record.metadata | {"files": files, "num_files": num_files}
