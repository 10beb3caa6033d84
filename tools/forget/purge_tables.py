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
from nextscale.infra.tables.former_samples import save_former_rows
from nextscale.infra.tables.names import Tables, Trait, parse_table
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.infra.tables.versions import files_only_in, remove_files
from nextscale.pipelines.engine.id_search import (
    Ids,
    Rows,
    Wanted,
    find_rows,
    other_rows,
    read_without,
)
from nextscale.pipelines.engine.pool import count_failed
from nextscale.pipelines.engine.row_inputs import (
    INPUT_DIGEST,
    part_version,
    path_of,
    read_row_inputs,
    write_row_inputs,
)
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.records import listing_path
from nextscale.tools.forget.removal import Removal


def id_columns(removal: Removal, table: str) -> Wanted:
    """Return the columns that identify removed samples in a table, with the values to look for."""
    kind = parse_table(table).kind
    samples = Ids(removal.samples)
    wanted = {"sample_id": samples, "sample_ids": samples}
    if kind not in Tables.having(Trait.SEARCHED_BY_SAMPLE):
        wanted["doc_id"] = Ids(removal.documents)
    if kind in Tables.having(Trait.LISTS_SAMPLES):
        # Rows with the same path or URL only get distinct ids in the last step of indexing. A file
        # from before that step may have a removed row under another id, so match its content too.
        wanted["content_hash"] = Ids(removal.blocked)
    if kind == Tables.DROPPED:  # It remembers files under names that they no longer have.
        wanted["content_hash"] = wanted["image"] = Ids(removal.hashes)
    if kind in (Tables.DROPPED, Tables.HELD_OUT):
        wanted["resembles"] = samples
    if kind == Tables.DUPLICATES:
        # `group` is the sample id of the group's representative. If that sample is removed, all
        # rows of the group are dropped, and the next run groups the remaining samples again.
        wanted["group"] = samples
    return wanted


def affected_files(storage: Storage, table: str, removal: Removal) -> dict[str, Rows]:
    """Return the row numbers of removed samples in each Parquet file of a table or other folder."""
    paths = own_parquet_files(storage, table)
    listings = {path for path in paths if path.startswith(f"{table}/_files/")}
    data_files = [path for path in paths if path not in listings]
    affected = find_rows(storage, data_files, id_columns(removal, table))

    # The listings of a source's files have no sample ids, so they are searched by URI.
    prefix = f"{parse_table(table).name}/"
    uris = frozenset(file.removeprefix(prefix) for file in removal.files if file.startswith(prefix))
    return affected | find_rows(storage, sorted(listings), {"uri": Ids(uris)})


def purge_table(
    storage: Storage, table: str, removal: Removal, affected: Mapping[str, Rows]
) -> dict[str, str | None]:
    """Rewrite a table's parts without the removed samples, and drop old versions that have them.

    This covers the table's current record for every recipe that uses it.

    Args:
        storage: The workspace.
        table: The table's name.
        removal: The samples to remove.
        affected: Their row numbers in each file, from `affected_files`.

    Returns:
        The files that still contain the samples, which are now unused and which the caller must
        delete. Each maps to the part that replaces it, or to None.
    """
    versions = records.load_versions(storage, table)
    # A record lists the parts of one table version. Replaced records are in `_versions`.
    current = {path: record for path, record in versions.items() if "/_versions/" not in path}
    # Rewrite each affected part once, even if several records use it.
    tasks = {}
    for record in current.values():
        for part in record.parts:
            file = f"{table}/{part.file}"
            if file in affected:
                tasks[file] = (
                    storage,
                    table,
                    record.key,
                    part,
                    affected[file],
                    _needs_reindexing(record) or bool(removal.returning),
                )
    part_changes = dict(zip(tasks, parallel_map(_write_without, tasks.values()), strict=True))

    # Point the current records to the new parts. An empty fingerprint makes a table outdated.
    for path, record in current.items():
        parts = [
            replace(part, **part_changes.get(f"{table}/{part.file}", {})) for part in record.parts
        ]
        metadata = _write_listings(storage, record, affected)
        metadata = _purge_metadata(metadata, removal)
        if removal.returning and tuple(parts) != record.parts:
            metadata = metadata | {records.LACKS_ROWS: True}
        purged = replace(record, parts=tuple(parts), metadata=metadata)
        if purged.parts != record.parts and _needs_reindexing(record):
            purged = replace(purged, fingerprint="")
        if purged != record:
            storage.write_json(path, asdict(purged))

    # Delete the records of earlier versions that refer to an affected file.
    deleted = []
    for path, record in versions.items():
        files = {*record.paths(), *record.metadata.get("files", [])}
        if path not in current and files.intersection(affected):
            storage.remove(path)
            deleted.append(record)

    # Later takedowns need the other samples' rows in the files that are deleted as a whole.
    save_former_rows(storage, table, affected.keys() - part_changes.keys(), removal.samples)

    replacements: dict[str, str | None] = {}
    for path in affected:
        replacements[path_of(path)] = None  # This file has the input digests of the part's rows.
        replacements[path] = None
    for path, changes in part_changes.items():
        replacements[path] = f"{table}/{changes['file']}"

    # Without a record, the other files of the deleted versions would never expire.
    unlisted = files_only_in(storage, table, deleted)
    remove_files(storage, table, [file for file in unlisted if file.path not in replacements])
    return replacements


def _purge_metadata(metadata: dict[str, Any], removal: Removal) -> dict[str, Any]:
    """Remove the counts of topics, and sample ids from the largest groups and the cut-offs."""
    if "largest" in metadata:
        # Each group is [its representative's sample id, its size].
        largest = [group for group in metadata["largest"] if group[0] not in removal.samples]
        metadata = metadata | {"largest": largest}

    # A topic may name a person. The next run counts the topics again.
    metadata = {name: metadata[name] for name in metadata if not name.startswith("topic_")}
    cuts = metadata.get("cuts")
    if cuts:
        quantiles = {name: _shorten_ids(rows, removal) for name, rows in cuts["quantiles"].items()}
        metadata = metadata | {"cuts": {"quantiles": quantiles, "held": cuts["held"]}}
    return metadata


def _needs_reindexing(record: TableRecord) -> bool:
    """Return whether a table indexes source files with several samples: tables, tars or videos.

    After a takedown, the next run must index them again, to write a tombstone per removed sample.
    """
    if parse_table(record.table).kind not in Tables.having(Trait.LISTS_SAMPLES):
        return False
    has_clips = any(Tables.SHOTS.includes(table) for table in record.inputs)
    return has_clips or record.metadata.get("kind") != "folder"


def _outdate_files(inputs: pa.Table, removed: Rows) -> pa.Table:
    """Zero the input digest of every row that comes from the same source file as a removed row.

    The next run then cannot reuse the rows, and indexes the file again.
    """
    digests = inputs[INPUT_DIGEST]
    is_affected = pc.is_in(digests, digests.take(removed).combine_chunks())
    outdated = pc.if_else(is_affected, pa.scalar(0, digests.type), digests)
    return inputs.set_column(inputs.column_names.index(INPUT_DIGEST), INPUT_DIGEST, outdated)


def _shorten_ids(cuts: list[list[Any]], removal: Removal) -> list[list[Any]]:
    """Truncate the ids of removed samples in rule cut-offs, each of which ends with a sample id."""
    shortened = []
    for *values, sample_id in cuts:
        has_group = len(values) > 1
        if has_group and sample_id in removal.samples:
            continue  # The group may name a person. A run ranks its other samples again.
        # The id only breaks ties between equal scores, for which a short prefix is enough.
        tie_breaker = sample_id[:4] if sample_id in removal.samples else sample_id
        shortened.append([*values, tie_breaker])
    return shortened


def _write_without(
    storage: Storage, table: str, key: str, part: Part, removed: Rows, must_update: bool
) -> dict[str, Any]:
    """Write a new file for a part without the ``removed`` rows. Return its changed `Part` fields.

    A sidecar file has a digest of each row's inputs, from which a run decides whether to reuse the
    row. The removed rows are also dropped from this file.
    With ``must_update``, the part is left outdated, so that the next run updates it.
    """
    old_path = f"{table}/{part.file}"
    rows = read_without(storage, old_path, removed)
    file = part_file(part.origin, digest(part.file, part.version, *map(str, removed)))
    path = f"{table}/{file}"
    version = storage.write_part(path, rows, rows.schema, key)
    num_failed = count_failed(rows)

    has_sidecar = storage.exists(path_of(old_path))
    if has_sidecar:
        inputs = read_row_inputs(storage, old_path)
        metadata = {name.decode(): value.decode() for name, value in inputs.schema.metadata.items()}
        if must_update:
            inputs = _outdate_files(inputs, removed)
        inputs = inputs.filter(other_rows(len(inputs), removed))
        version = part_version(version, inputs)
        counts = {"version": version, "num_failed": str(num_failed)}
        write_row_inputs(storage, path, inputs, metadata | counts)
    elif "status" in rows.column_names:  # Decision tables mark failed rows in `status`.
        num_failed = rows["status"].to_pylist().count("failed")

    changes = {"file": file, "num_rows": len(rows), "num_failed": num_failed, "version": version}
    if must_update:
        changes["fingerprint"] = ""
    return changes


def _write_listings(
    storage: Storage, record: TableRecord, affected: Mapping[str, Rows]
) -> dict[str, Any]:
    """Rewrite a folder source's file listings without removed files. Return the new metadata.

    ``affected`` maps the path of a listing to the numbers of the rows to remove from it.
    """
    # A tar or table file stays listed, because it also contains other samples.
    if record.metadata.get("kind") != "folder":
        return record.metadata

    listings = record.metadata["files"]
    # A listing's path is `<table>/_files/<name>`, and that table owns it.
    owner = listings[0].partition("/_files/")[0] if listings else record.table
    if owner != record.table:  # Clips use the listings of their videos, which were purged earlier.
        videos = records.load_record(storage, owner, record.inputs[owner])
        assert videos is not None
        return record.metadata | {name: videos.metadata[name] for name in ("files", "num_files")}

    files = []
    num_removed = 0
    for part, path in enumerate(listings):
        if path not in affected:
            files.append(path)
            continue
        rows = read_without(storage, path, affected[path])
        num_removed += len(affected[path])
        entries = zip(rows["uri"].to_pylist(), rows["version"].to_pylist(), strict=True)
        new_path = listing_path(record.table, part, entries)
        storage.write_part(new_path, rows, rows.schema, "entry")
        files.append(new_path)
    num_files = record.metadata["num_files"] - num_removed
    return record.metadata | {"files": files, "num_files": num_files}
