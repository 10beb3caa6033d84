"""The tasks of incremental deduplication. `update` describes their order, and `buckets` the terms.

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
    find_linked_sets,
    to_slots,
)
from nextscale.pipelines.decisions.duplicates.embeddings import add_embeddings
from nextscale.pipelines.decisions.duplicates.groups import ThumbnailCheck, form_groups
from nextscale.pipelines.decisions.duplicates.sorted_runs import SlotRange, SortedRun, encode_run
from nextscale.pipelines.decisions.duplicates.state import MAX_LARGEST, select_parts
from nextscale.pipelines.engine.whole_table import WholeTable

# A task needs about this many bytes of memory for each byte that it reads.
MEMORY_PER_INPUT_BYTE = 16


@dataclass(frozen=True)
class Job:
    """The settings that all tasks of a deduplication share. They do not grow with the dataset."""

    storage: Storage
    search: Search
    units: str  # The folder for temporary files.
    folder: str  # The folder for state files, which stay for the next update.
    key: str  # The SQL expression over the scores that gives the value to compare.
    is_member: str  # The SQL condition that selects the rows to compare.
    details: str  # The SQL select list for the score columns that `form_groups` needs.
    thumbnail_check: ThumbnailCheck | None  # With None, the keys alone decide.
    memory_bytes: int  # The memory of each task.

    @property
    def task_bytes(self) -> int:
        """The number of bytes that one task can read within its memory limit."""
        return self.memory_bytes // MEMORY_PER_INPUT_BYTE

    def connect(self) -> duckdb.DuckDBPyConnection:
        """Open a single-threaded DuckDB connection that may use half of the task's memory."""
        memory_mib = self.memory_bytes // 2**20
        return catalog.connect(self.storage, f"{memory_mib // 2}MiB", threads=1, views=False)

    def write(self, path: str, data: bytes) -> None:
        """Write a file, unless an interrupted task has written it."""
        if not self.storage.exists(path):
            self.storage.write(path, data)

    def write_run(self, path: str, tables: Sequence[pa.Table]) -> SortedRun | None:
        """Write the tables to one file that is sorted by slot. Returns None if they are empty."""
        if not sum(map(len, tables)):
            return None
        rows = pa.concat_tables(tables)
        self.write(path, encode_run(rows))
        # List the parts that the rows come from.
        parts = np.flatnonzero(np.bincount(rows["row"].to_numpy() >> PART_SHIFT))
        return SortedRun([path], rows.nbytes, parts.tolist())


class PartInput(NamedTuple):
    """A part of the dataset, as a task needs it."""

    origin: str
    inputs: str  # A digest of the settings and of the versions of its scores.
    num_rows: int  # This includes the rows that are not compared.
    scores: str  # An SQL query for the part's samples with their scores.
    embeddings: str  # The file with the part's embeddings, for semantic deduplication.
    earlier_origins: tuple[str, ...] = ()  # Some of its rows have moved here from these parts.
    number: int = 0  # The part's number in the index (see `state`).
    slot: int = 0  # Other tasks send rows to this part by giving them this slot.
    rows: str = ""  # A file with the sorted ids of the compared rows, and their groups if known.
    results: tuple[str, ...] = ()  # The files of the previous table that may contain its rows.


def index_parts(
    job: Job, name: str, parts: Sequence[PartInput], known: Sequence[str]
) -> dict[str, Any]:
    """Write the sorted ids of changed parts, and index entries for parts whose keys have changed.

    A key is the value by which rows are compared, such as a hash or an embedding.

    Args:
        job: The shared settings of the deduplication.
        name: The task's name, which also names its files.
        parts: The parts whose inputs have changed.
        known: Each part's key digest in the stored index, or "" for a new part.

    Returns:
        Each part's new digest (``keys``), the number of indexed rows (``num_new``), and sorted runs
        with the ``entries`` to store and the ``probes`` that only query the index.
    """
    digests = []
    entries = []
    probes = []
    num_new = 0
    with job.connect() as con:
        for part, known_digest in zip(parts, known, strict=True):
            members = con.sql(
                f"SELECT sample_id, {job.key} AS key, hash({job.key}) AS key_hash, "
                f"hash(sample_id) AS id_hash FROM ({part.scores}) WHERE {job.is_member}"
            ).to_arrow_table()
            members = _prepare_keys(job, part, members).sort_by("sample_id")
            job.write(part.rows, encode(members.select(["sample_id"])))

            key_digest = _digest_keys(members, has_embeddings=bool(part.embeddings))
            digests.append(key_digest)
            if len(members) and key_digest != known_digest:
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


def _prepare_keys(job: Job, part: PartInput, rows: pa.Table) -> pa.Table:
    """Use the part's embeddings as keys if it has any, and cast to types that can exceed 2 GB."""
    if part.embeddings:
        rows = add_embeddings(job.storage, part.embeddings, rows)
    large_types = {pa.string(): pa.large_string(), pa.binary(): pa.large_binary()}
    fields = [(field.name, large_types.get(field.type, field.type)) for field in rows.schema]
    return rows.cast(pa.schema(fields))


def _digest_keys(members: pa.Table, *, has_embeddings: bool) -> str:
    """Return a digest of a part's ids and keys, which shows whether it must be indexed again."""
    digest = hashlib.blake2b(digest_size=16)
    for name in ("id_hash", "key_hash"):
        digest.update(members[name].to_numpy().tobytes())
    if has_embeddings:  # `key_hash` was computed before the embeddings became the keys.
        for key in members["key"]:
            digest.update(key.as_py())
    return digest.hexdigest()


def merge_slots(job: Job, name: str, slots: SlotRange, is_current: Mask, folder: str) -> list[Any]:
    """Merge one slot range of several sorted runs into a file, and return its path and row bytes.

    Args:
        job: The shared settings of the deduplication.
        name: The task's name, which also names its file.
        slots: The range to merge, with its input files.
        is_current: A mask by part number. Rows of other parts are dropped.
        folder: Where to write the file.
    """
    rows = select_parts(slots.read(job.storage), is_current)
    path = f"{folder}/{name}.parquet"
    job.write(path, encode_run(rows))
    return [path, rows.nbytes]


def link_slots(job: Job, name: str, slots: SlotRange, is_current: Mask, first_new: int) -> str:
    """Link new index entries to similar entries, and return the path of a file with the links.

    Args:
        job: The shared settings of the deduplication.
        name: The task's name, which also names its file.
        slots: The range of the index to search.
        is_current: A mask by part number. Entries of other parts are ignored.
        first_new: The lowest part number that this update has added.
    """
    entries = select_parts(slots.read(job.storage), is_current)
    rows = entries["row"].to_numpy()
    # New parts have the highest numbers.
    is_new = rows >= (first_new << PART_SHIFT)
    links = job.search.link(entries, is_new) if is_new.any() else NO_PAIRS

    path = f"{job.units}/{name}.parquet"
    _write_linked_sets(job, path, find_linked_sets(rows[links]))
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
    """Merge new links into the stored linked sets, and list the rows of the sets that changed.

    This is the only step that runs as a single task. It only reads rows that have been linked.

    Args:
        job: The shared settings of the deduplication.
        name: The task's name, which also names its files.
        links: The files that `link_slots` has written.
        old: The file with the previous linked sets, or "".
        slots: The slot for each part number, or -1 if the number is no longer in use.
        is_unchanged: A mask by part number that selects the parts with unchanged inputs.
        crowded: ``[set id, number of keys]`` for each stored set that was too dense to compare
            these keys fully.

    Returns:
        The file with all ``linked_sets``, a file sorted by slot with the rows of the ``changed``
        sets, and the ``crowded`` entries of the unchanged sets.
    """
    # Arrays of shape [2, n] contain row numbers, and the lowest row of each row's set.
    new = np.hstack([NO_PAIRS, *(_read_linked_sets(job, path) for path in links)])
    previous = _read_linked_sets(job, old) if old else NO_PAIRS
    previous_rows, previous_sets = previous
    part_slots = np.array(slots)

    # A set changes if one of its rows is in a changed part, or has a new link.
    is_touched = ~is_unchanged[previous_rows >> PART_SHIFT] | np.isin(previous_rows, new[0])
    is_changed = np.isin(previous_sets, previous_sets[is_touched])

    # Connect the rows first, and then drop the removed ones. If a-b-c loses b, then a and c stay in
    # one set. This is harmless, because a later step divides each set into duplicate groups.
    rows, roots = find_linked_sets(np.hstack([new, previous[:, is_changed]]))
    is_current = part_slots[rows >> PART_SHIFT] >= 0
    rows = rows[is_current]
    roots = roots[is_current]

    # A root may have been removed, so each set is renamed after its lowest remaining row.
    _, first_indices, set_indices, set_sizes = np.unique(
        roots, return_index=True, return_inverse=True, return_counts=True
    )
    changed = np.stack([rows, rows[first_indices][set_indices]])
    unchanged = previous[:, ~is_changed]
    is_still_linked = set_sizes[set_indices] > 1
    path = f"{job.folder}/{name}.parquet"
    _write_linked_sets(job, path, np.hstack([unchanged, changed[:, is_still_linked]]))

    row_slots = part_slots[rows >> PART_SHIFT].astype(np.uint16)
    table = pa.table({"slot": row_slots, "row": rows, "linked_set": changed[1]})
    is_kept = np.isin([linked_set for linked_set, _ in crowded], unchanged[1])
    return {
        "linked_sets": path,
        "changed": job.write_run(f"{job.units}/{name}.parquet", [table]),
        "crowded": [counts for counts, keep in zip(crowded, is_kept, strict=True) if keep],
    }


def _write_linked_sets(job: Job, path: str, linked_sets: Integers) -> None:
    """Write an array [2, rows] with row numbers and the id of each row's linked set."""
    job.write(path, encode(pa.table({"row": linked_sets[0], "linked_set": linked_sets[1]})))


def _read_linked_sets(job: Job, path: str) -> Integers:
    """Read an array [2, rows] with row numbers and the id of each row's linked set."""
    return np.stack([column.to_numpy() for column in job.storage.read_table(path).columns])


def fetch_details(
    job: Job, name: str, parts: Sequence[PartInput], slots: SlotRange
) -> SortedRun | None:
    """Look up the keys and preferences of the rows whose duplicate groups must be formed again.

    Keys are the compared values, such as hashes. Preferences are the scores by which a group's
    representative is chosen.

    Args:
        job: The shared settings of the deduplication.
        name: The task's name, which also names its file.
        parts: The parts whose scores this task reads.
        slots: The parts' rows that belong to changed linked sets.

    Returns:
        A sorted run in which all rows of a linked set share a slot, so that one task of the next
        step gets the whole set. That task uses ``part_slot`` to send each row back to its part.
    """
    changed = slots.read(job.storage)
    tables = []
    with job.connect() as con:
        for part in parts:
            rows, positions = _rows_in_part(part, changed)
            ids = job.storage.read_table(part.rows, ["sample_id"])["sample_id"].take(positions)
            con.register("ids", pa.table({"sample_id": ids}))

            # Mark the representatives of the previous run (`part.results`), because they win ties.
            was_kept = "false"
            if part.results:
                results = f"{scan_files(job.storage, part.results)} SEMI JOIN ids USING (sample_id)"
                was_kept = f"sample_id IN (SELECT sample_id FROM {results} WHERE representative)"
            details = con.sql(
                f"SELECT sample_id, {job.key} AS key, {job.details}, {was_kept} AS was_kept "
                f"FROM ({part.scores}) WHERE sample_id IN (FROM ids)"
            ).to_arrow_table()
            # This is also the order of `rows`.
            details = _prepare_keys(job, part, details).sort_by("sample_id")

            columns = {
                "slot": to_slots(rows["linked_set"].to_numpy()),
                "part_slot": rows["slot"],
                "row": rows["row"],
                "linked_set": rows["linked_set"],
            }
            columns |= {column: details[column] for column in details.column_names}
            tables.append(pa.table(columns))
    return job.write_run(f"{job.units}/{name}.parquet", tables)


def _rows_in_part(part: PartInput, rows: pa.Table) -> tuple[pa.Table, Integers]:
    """Return the rows that belong to a part, sorted, and their positions within the part."""
    is_in_part = (rows["row"].to_numpy() >> PART_SHIFT) == part.number
    rows = rows.filter(is_in_part).sort_by("row")
    positions = rows["row"].to_numpy() - (part.number << PART_SHIFT)
    return rows, positions


def group_slots(job: Job, name: str, slots: SlotRange) -> dict[str, Any]:
    """Divide the linked sets in a range of slots into duplicate groups.

    Returns:
        ``groups``: A file with each row's group and the slot of its part, or None without rows.
        ``crowded``: ``(set id, number of keys)`` for keys with too many candidates to compare.
    """
    rows = slots.read(job.storage)
    if not len(rows):
        return {"groups": None, "crowded": []}
    groups, crowded = form_groups(rows, job.search, job.thumbnail_check)
    # `form_groups` reorders the rows, so both tables are aligned by row number.
    part_slots = rows["part_slot"].take(pc.sort_indices(rows["row"]))
    groups = groups.sort_by("row").append_column("slot", part_slots)
    run = job.write_run(f"{job.units}/{name}.parquet", [groups])
    return {"groups": run, "crowded": sorted(crowded.items())}


def write_parts(
    job: Job, name: str, parts: Sequence[tuple[PartInput, WholeTable]], slots: SlotRange
) -> list[dict[str, Any]]:
    """Write parts of the duplicate table with their new groups.

    Args:
        job: The shared settings of the deduplication.
        name: The task's name, which this step does not need.
        parts: The parts to write, each with its writer.
        slots: The parts' rows whose groups were formed again.

    Returns:
        For each part, its ``record`` and the ``counts`` for its `PartState`.
    """
    groups = slots.read(job.storage)
    written = []
    for part, writer in parts:
        rows = _replace_groups(job.storage.read_table(part.rows), part, groups)
        has_copies = pc.greater(rows["group_size"], 1)
        representatives = rows.filter(pc.and_(rows["representative"], has_copies))
        by_size = representatives.sort_by([("group_size", "descending")])
        largest = by_size[:MAX_LARGEST].to_pylist()
        counts = {
            "num_groups": len(representatives),
            "num_copies": len(rows) - (pc.sum(rows["representative"]).as_py() or 0),
            "largest": [[row["group"], row["group_size"]] for row in largest],
        }
        get_rows = partial(pa.table, rows)
        record = writer.write(part.origin, get_rows)
        written.append({"record": vars(record), "counts": counts})
    return written


def _replace_groups(rows: pa.Table, part: PartInput, groups: pa.Table) -> pa.Table:
    """Return all ``rows`` of a part, updated with the newly formed duplicate ``groups``.

    If ``rows`` only contains ids, each row starts as the sole member of its own group.
    """
    if "group" not in rows.column_names:
        ids = rows["sample_id"]
        ones = np.ones(len(rows), np.int64)
        is_representative = np.ones(len(rows), np.bool_)
        rows = pa.table([ids, ids, is_representative, ones, ones], DUPLICATES.names)
    if not len(groups):
        return rows

    # Arrow tables are immutable, so append the new rows and select them in place of the old ones.
    groups, positions = _rows_in_part(part, groups)
    new_rows = groups.select(DUPLICATES.names).cast(rows.schema)
    order = np.arange(len(rows))
    order[positions] = len(rows) + np.arange(len(positions))
    return pa.concat_tables([rows, new_rows]).take(order)
