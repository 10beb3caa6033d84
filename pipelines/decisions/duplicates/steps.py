"""The tasks of a search for duplicates. `update` describes their order.

A task returns JSON values, and writes the same files whenever it runs.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import DUPLICATES
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.part_files import encode
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.decisions.duplicates.buckets import (
    NO_PAIRS,
    PART_SHIFT,
    Integers,
    Mask,
    Search,
    find_components,
    to_slots,
)
from nextscale.pipelines.decisions.duplicates.embeddings import add_embeddings
from nextscale.pipelines.decisions.duplicates.groups import form_groups
from nextscale.pipelines.decisions.duplicates.sorted_runs import SlotRange, SortedRun, encode_run
from nextscale.pipelines.decisions.duplicates.state import MAX_LARGEST, select_parts
from nextscale.pipelines.engine.whole_table import WholeTable

TASK_FRACTION = 16  # a task's memory, relative to the rows that it reads


@dataclass(frozen=True)
class Job:
    """What all tasks of a search know. It does not grow with the dataset."""

    storage: Storage
    search: Search
    units: str  # the folder of temporary files
    folder: str  # of the files that stay
    key: str  # SQL over scores, like the next two
    is_member: str  # whether a row is compared
    details: str  # the columns of `form_groups` that come from the scores
    max_difference: float | None  # of tiny thumbnails; with None, they are not compared
    memory_bytes: int

    @property
    def task_bytes(self) -> int:
        return self.memory_bytes // TASK_FRACTION

    def connect(self) -> duckdb.DuckDBPyConnection:
        return catalog.connect(self.storage, f"{self.memory_bytes >> 21}MiB", 1, views=False)

    def write(self, path: str, data: bytes) -> None:
        """Write a file, unless an interrupted task has written it."""
        if not self.storage.exists(path):
            self.storage.write(path, data)

    def write_run(self, path: str, tables: Sequence[pa.Table]) -> SortedRun | None:
        """Write the rows of the tables as a run, if there are any."""
        if not sum(map(len, tables)):
            return None
        rows = pa.concat_tables(tables)
        self.write(path, encode_run(rows))
        parts = np.flatnonzero(np.bincount(rows["row"].to_numpy() >> PART_SHIFT))
        return SortedRun([path], rows.nbytes, parts.tolist())


class PartInput(NamedTuple):
    """A part of the dataset, as a task needs it."""

    origin: str
    inputs: str  # digest of the settings and of the versions of its scores
    num_rows: int  # with those that are not compared
    scores: str  # SQL
    embeddings: str  # a file, for semantic duplicates
    earlier_origins: tuple[str, ...] = ()  # Some of its rows have moved here from these parts.
    number: int = 0  # see `state`
    slot: int = 0  # of the rows that are sent to this part
    rows: str = ""  # a file with the sorted ids that are compared, and their groups if known
    results: tuple[str, ...] = ()  # the files of the previous result that may contain its rows


def index_parts(
    job: Job, name: str, parts: Sequence[PartInput], known: Sequence[str]
) -> dict[str, Any]:
    """Write the ids of changed parts, and entries for those whose keys are not the ``known``."""
    digests, entries, probes, num_new = [], [], [], 0
    with job.connect() as con:
        for part, known_digest in zip(parts, known, strict=True):
            members = con.sql(
                f"SELECT sample_id, {job.key} AS key, hash({job.key}) AS key_hash, "
                f"hash(sample_id) AS id_hash FROM ({part.scores}) WHERE {job.is_member}"
            ).to_arrow_table()
            members = _add_keys(job, part, members).sort_by("sample_id")
            job.write(part.rows, encode(members.select(["sample_id"])))
            digests.append(_digest_keys(members, bool(part.embeddings)))
            if len(members) and digests[-1] != known_digest:
                rows = (part.number << PART_SHIFT) + np.arange(len(members))
                table = job.search.create_entries(members.append_column("row", pa.array(rows)))
                if "is_probe" in table.column_names:
                    probes.append(table.filter(table["is_probe"]))
                    table = table.filter(pc.invert(table["is_probe"]))
                entries.append(table)
                num_new += len(members)
    return {
        "keys": digests,
        "num_new": num_new,
        "entries": job.write_run(f"{job.folder}/{name}.parquet", entries),
        "probes": job.write_run(f"{job.units}/{name}.parquet", probes),
    }


def _add_keys(job: Job, part: PartInput, rows: pa.Table) -> pa.Table:
    """Add embeddings as the keys, and use types that can exceed 2 GB."""
    if part.embeddings:
        rows = add_embeddings(job.storage, part.embeddings, rows)
    large = {pa.string(): pa.large_string(), pa.binary(): pa.large_binary()}
    return rows.cast(pa.schema((f.name, large.get(f.type, f.type)) for f in rows.schema))


def _digest_keys(members: pa.Table, has_embeddings: bool) -> str:
    digest = hashlib.blake2b(digest_size=16)
    for name in ("id_hash", "key_hash"):
        digest.update(members[name].to_numpy().tobytes())
    for key in members["key"] if has_embeddings else ():
        digest.update(key.as_py())
    return digest.hexdigest()


def merge_slots(job: Job, name: str, slots: SlotRange, is_current: Mask, folder: str) -> list[Any]:
    """Write the rows of current parts in a range to one file. Returns its path and its size."""
    rows, path = select_parts(slots.read(job.storage), is_current), f"{folder}/{name}.parquet"
    job.write(path, encode_run(rows))
    return [path, rows.nbytes]


def link_slots(job: Job, name: str, slots: SlotRange, is_current: Mask, first_new: int) -> str:
    """Link the entries of parts from the number ``first_new`` with all others. Returns a file."""
    entries = select_parts(slots.read(job.storage), is_current)
    rows, path = entries["row"].to_numpy(), f"{job.units}/{name}.parquet"
    is_new = rows >= first_new << PART_SHIFT
    links = job.search.link(entries, is_new) if is_new.any() else NO_PAIRS
    _write_components(job, path, find_components(rows[links]))
    return path


def connect_rows(
    job: Job,
    name: str,
    links: Sequence[str],
    old: str,
    slots: Sequence[int],
    is_unchanged: Mask,
    crowded: Sequence[list[int]],
) -> dict[str, Any]:
    """Add the links to the ``old`` components, and list the rows of those that have changed.

    ``slots`` contains the slot of each part's number, or -1 if no part has it any more. This is
    the only step that is a single task. It only reads rows that have been linked.
    """
    new = np.hstack([NO_PAIRS, *(_read_components(job, path) for path in links)])
    known, part_slots = _read_components(job, old) if old else NO_PAIRS, np.array(slots)
    is_touched = ~is_unchanged[known[0] >> PART_SHIFT] | np.isin(known[0], new[0])
    is_changed = np.isin(known[1], known[1, is_touched])
    # Rows stay connected if a row between them is removed, which does not change their groups.
    rows, roots = find_components(np.hstack([new, known[:, is_changed]]))
    is_current = part_slots[rows >> PART_SHIFT] >= 0
    rows, roots = rows[is_current], roots[is_current]
    _, first, numbers, sizes = np.unique(roots, True, True, True)
    changed, unchanged = np.stack([rows, rows[first][numbers]]), known[:, ~is_changed]
    path = f"{job.folder}/{name}.parquet"
    _write_components(job, path, np.hstack([unchanged, changed[:, sizes[numbers] > 1]]))
    slot = part_slots[rows >> PART_SHIFT].astype(np.uint16)
    table = pa.table({"slot": slot, "row": rows, "component": changed[1]})
    is_kept = np.isin([component for component, _ in crowded], unchanged[1])
    return {
        "components": path,
        "changed": job.write_run(f"{job.units}/{name}.parquet", [table]),
        "crowded": [counts for counts, keep in zip(crowded, is_kept, strict=True) if keep],
    }


def _write_components(job: Job, path: str, components: Integers) -> None:
    job.write(path, encode(pa.table({"row": components[0], "component": components[1]})))


def _read_components(job: Job, path: str) -> Integers:
    return np.stack([column.to_numpy() for column in job.storage.read_table(path).columns])


def fetch_details(
    job: Job, name: str, parts: Sequence[PartInput], slots: SlotRange
) -> SortedRun | None:
    """Send the rows of changed components to the slots of these, with all that decides groups."""
    changed, tables = slots.read(job.storage), []
    with job.connect() as con:
        for part in parts:
            rows, positions = _rows_of(part, changed)
            ids = job.storage.read_table(part.rows, ["sample_id"])["sample_id"].take(positions)
            con.register("ids", pa.table({"sample_id": ids}))
            was_kept = "false"
            if part.results:
                results = f"{scan_files(job.storage, part.results)} SEMI JOIN ids USING (sample_id)"
                was_kept = f"sample_id IN (SELECT sample_id FROM {results} WHERE representative)"
            details = con.sql(
                f"SELECT sample_id, {job.key} AS key, {job.details}, {was_kept} AS was_kept "
                f"FROM ({part.scores}) WHERE sample_id IN (FROM ids)"
            ).to_arrow_table()
            details = _add_keys(job, part, details).sort_by("sample_id")  # the order of `rows`
            columns = {"slot": to_slots(rows["component"].to_numpy()), "part_slot": rows["slot"]}
            columns |= {name: rows[name] for name in ("row", "component")}
            tables.append(
                pa.table(columns | {name: details[name] for name in details.column_names})
            )
    return job.write_run(f"{job.units}/{name}.parquet", tables)


def _rows_of(part: PartInput, rows: pa.Table) -> tuple[pa.Table, Integers]:
    """Return the sorted rows of a part, and their positions in it."""
    rows = rows.filter(rows["row"].to_numpy() >> PART_SHIFT == part.number).sort_by("row")
    return rows, rows["row"].to_numpy() - (part.number << PART_SHIFT)


def group_slots(job: Job, name: str, slots: SlotRange) -> dict[str, Any]:
    """Form the groups of the components in a range, and send their rows back to the parts."""
    rows = slots.read(job.storage)
    if not len(rows):
        return {"groups": None, "crowded": []}
    groups, crowded = form_groups(rows, job.search, job.max_difference)
    groups = groups.sort_by("row").append_column(
        "slot", rows["part_slot"].take(pc.sort_indices(rows["row"]))
    )
    run = job.write_run(f"{job.units}/{name}.parquet", [groups])
    return {"groups": run, "crowded": sorted(crowded.items())}


def write_parts(
    job: Job, name: str, parts: Sequence[tuple[PartInput, WholeTable]], slots: SlotRange
) -> list[dict[str, Any]]:
    """Write parts of the result with their new groups. Returns their records and their counts."""
    groups, written = slots.read(job.storage), []
    for part, writer in parts:
        rows = _replace_groups(job.storage.read_table(part.rows), part, groups)
        kept = rows.filter(pc.and_(rows["representative"], pc.greater(rows["group_size"], 1)))
        largest = kept.sort_by([("group_size", "descending")])[:MAX_LARGEST].to_pylist()
        counts = {
            "num_groups": len(kept),
            "num_copies": len(rows) - (pc.sum(rows["representative"]).as_py() or 0),
            "largest": [[row["group"], row["group_size"]] for row in largest],
        }
        record = writer.write(part.origin, partial(pa.table, rows))
        written.append({"record": vars(record), "counts": counts})
    return written


def _replace_groups(rows: pa.Table, part: PartInput, groups: pa.Table) -> pa.Table:
    """Return all rows of a part. A row that has no group yet is alone in its own."""
    if "group" not in rows.column_names:
        ids, ones = rows["sample_id"], np.ones(len(rows), np.int64)
        rows = pa.table([ids, ids, ones > 0, ones, ones], DUPLICATES.names)
    if not len(groups):
        return rows
    groups, positions = _rows_of(part, groups)
    order = np.arange(len(rows))
    order[positions] = len(rows) + np.arange(len(positions))
    return pa.concat_tables([rows, groups.select(DUPLICATES.names).cast(rows.schema)]).take(order)
