"""Show in each tag which samples a takedown has withdrawn.

The next run gives today's tables a tombstone for each removed sample, but no run changes a tag.
The takedown therefore writes them into the tag's samples and decisions itself. It also rejects the
held samples there, because the tag's packs lose them.
"""

from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import FORGOTTEN, UNCERTAIN_COPY, digest, sample_id
from nextscale.infra.store.part_files import part_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.names import TAG_MARK, Tables
from nextscale.infra.tables.records import Part, load_record, load_versions
from nextscale.infra.tables.versions import files_only_in
from nextscale.pipelines.engine.id_search import Ids, Rows, find_rows
from nextscale.pipelines.engine.pool import count_failed
from nextscale.pipelines.engine.row_inputs import (
    part_version,
    path_of,
    read_row_inputs,
    write_row_inputs,
)
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.tools.forget.removal import Removal

Row = dict[str, Any]


def mark_in_tags(
    storage: Storage, table: str, removal: Removal, affected: Mapping[str, Rows]
) -> None:
    """Give the tags of a table new parts, in which tombstones replace the removed samples.

    ``affected`` has the row numbers of these samples in each file. The caller deletes these files.
    """
    is_decisions = Tables.DECISIONS.includes(table)
    if not (is_decisions or Tables.SAMPLES.includes(table)):
        return
    pins = {
        path: record
        for path, record in load_versions(storage, table).items()
        if record.metadata.get("run", "").startswith(TAG_MARK)
    }
    parts = {f"{table}/{part.file}": part for record in pins.values() for part in record.parts}
    held = find_rows(storage, [*parts], {"sample_id": Ids(removal.held)}) if is_decisions else {}

    # Tags that share a part also share its replacement.
    tasks = {
        file: (storage, table, part, [*affected.get(file, ())], [*held.get(file, ())])
        for file, part in parts.items()
        if file in affected or file in held
    }
    new_parts = dict(zip(tasks, parallel_map(_write_marked, tasks.values()), strict=True))
    for path, record in pins.items():
        marked = tuple(new_parts.get(f"{table}/{part.file}", part) for part in record.parts)
        if marked != record.parts:
            storage.write_json(path, asdict(replace(record, parts=marked)))
    for file in files_only_in(storage, table, pins.values()):
        if file.path in held and file.path not in affected:
            storage.remove(file.path)


def _write_marked(
    storage: Storage, table: str, part: Part, removed: list[int], held: list[int]
) -> Part:
    """Write a part of samples or decisions again, given the numbers of the rows to change."""
    old_path = f"{table}/{part.file}"
    rows = storage.read_table(old_path)
    source = part.origin.partition("/")[0]
    is_listed = _lists_each_sample(storage, source)
    changed = {}
    for number, row in zip(held, rows.take(pa.array(held, "int64")).to_pylist(), strict=True):
        if row["status"] == "kept":
            changed[number] = row | _reject(UNCERTAIN_COPY)
    for number, row in zip(removed, rows.take(pa.array(removed, "int64")).to_pylist(), strict=True):
        changed[number] = _create_tombstone(storage, source, row, is_listed=is_listed)

    # Append the changed rows, and select each at the position of the row that it replaces.
    positions = list(range(len(rows)))
    for index, number in enumerate(changed):
        positions[number] = len(rows) + index
    added = pa.Table.from_pylist(list(changed.values()), rows.schema)
    rows = pa.concat_tables([rows, added]).take(positions)

    file = part_file(part.origin, digest(part.file, part.version, f"{removed} {held}"))
    path = f"{table}/{file}"
    version = storage.write_part(path, rows, rows.schema, "sample_id")
    num_failed = count_failed(rows)
    if "status" in rows.column_names:
        num_failed = rows["status"].to_pylist().count("failed")
    if storage.exists(path_of(old_path)):
        inputs = _erase_digests(read_row_inputs(storage, old_path), removed)
        metadata = {name.decode(): value.decode() for name, value in inputs.schema.metadata.items()}
        inputs = inputs.take(pc.sort_indices(rows["sample_id"]))
        version = part_version(version, inputs)
        counts = {"version": version, "num_failed": str(num_failed)}
        write_row_inputs(storage, path, inputs, metadata | counts)
    return replace(part, file=file, num_failed=num_failed, version=version)


def _reject(reason: str) -> Row:
    return {"status": "rejected", "reason": reason, "repeats": 0}


def _lists_each_sample(storage: Storage, source: str) -> bool:
    """Return whether each sample of a source is a file in the listing of a folder."""
    samples = load_record(storage, Tables.SAMPLES.of(source))
    if samples is None or any(map(Tables.SHOTS.includes, samples.inputs)):
        return False
    return samples.metadata.get("kind") == "folder"


def _create_tombstone(storage: Storage, source: str, row: Row, *, is_listed: bool) -> Row:
    """Return the anonymous row for a row of samples or decisions, with the id that a run gives."""
    key = forgotten.hide_name(storage, row["sample_id"])
    if is_listed:  # A run hides the name in the listing, and then again in the row.
        key = forgotten.hide_name(storage, sample_id(source, key))
    tombstone = {"sample_id": sample_id(source, key)}
    if "status" in row:
        # The rule shows that the tag once had the sample (see `State.erased`).
        return tombstone | _reject(FORGOTTEN) | {"failed_rules": [FORGOTTEN]}
    described = {"source": source, "media": row["media"], "key": key, "uri": key, "downloads": []}
    return tombstone | described | {"error": forgotten.ERROR}


def _erase_digests(inputs: pa.Table, removed: list[int]) -> pa.Table:
    """Return the digests of a part's rows, with zeros for the removed rows."""
    columns = [column.to_numpy().copy() for column in inputs.columns]
    for column in columns:
        column[removed] = 0
    return pa.table(columns, schema=inputs.schema)
