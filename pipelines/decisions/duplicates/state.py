"""The state of incremental deduplication, which is kept in the table's folder ``_state``.

It consists of an index of all keys, and the linked sets of similar rows. The files contain row
numbers instead of ids (see `buckets.PART_SHIFT`). A part gets a new number when its rows or keys
change. Entries with the old number are then ignored, and are dropped when their run is merged.
"""

from collections.abc import Container, Iterable, Set
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import numpy as np
import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.pipelines.decisions.duplicates.buckets import PART_SHIFT, Mask
from nextscale.pipelines.decisions.duplicates.sorted_runs import SortedRun, encode_run
from nextscale.pipelines.engine.tasks import parallel_map

FOLDER = "_state"
MAX_LARGEST = 20  # The table's metadata lists this many of the largest groups.


@dataclass(frozen=True)
class PartState:
    """A part of the dataset whose rows are in the index."""

    number: int  # This forms the high bits of the part's row numbers.
    keys: str  # A digest of the ids and keys of its rows.
    inputs: str  # A digest of the settings and of the versions of its scores.
    version: str = ""  # The content digest of this part in the duplicate table.
    num_groups: int = 0  # The groups of several rows whose representative is in this part.
    num_copies: int = 0  # The rows of this part that are not representatives.
    largest: list[list[Any]] = field(default_factory=list)  # Its largest groups, as [id, size].


@dataclass(frozen=True)
class State:
    """The index of all rows, and the linked sets of the rows that may have duplicates."""

    settings: str  # A digest of everything that the index depends on, apart from the rows.
    num_numbers: int = 0  # How many part numbers have been assigned. They are never reused.
    parts: dict[str, PartState] = field(default_factory=dict)  # The keys are the parts' origins.
    runs: list[SortedRun] = field(default_factory=list)  # The index entries.
    linked_sets: str = ""  # The file that maps each linked row to the lowest row of its set.
    centroids: str = ""  # The file with the k-means centroids, for semantic deduplication.
    # For each linked set that was too dense to compare fully: its id, and the number of keys whose
    # pairs may be incomplete.
    crowded: list[list[int]] = field(default_factory=list)

    @property
    def files(self) -> list[str]:
        """The paths of all files that this state refers to."""
        index_files = [path for run in self.runs for path in run.files]
        return index_files + [path for path in (self.linked_sets, self.centroids) if path]

    def to_mask(self, parts: Iterable[PartState]) -> Mask:
        """Return a mask, indexed by part number, that is true for the given parts."""
        mask = np.zeros(self.num_numbers, np.bool_)
        mask[[part.number for part in parts]] = True
        return mask

    def without_unused_runs(self) -> "State":
        """Return the state without index runs that only contain removed or replaced parts."""
        numbers = {part.number for part in self.parts.values()}
        return replace(self, runs=[run for run in self.runs if numbers.intersection(run.parts)])

    def summarize(self) -> dict[str, Any]:
        """Return statistics of the duplicates, summed over all parts.

        ``groups`` counts the groups of duplicates, and ``copies`` counts their members except for
        one per group. ``largest`` lists the largest groups as [id, size]. ``crowded`` counts the
        index keys whose duplicates may have been missed, because too many rows were similar.
        """
        parts = self.parts.values()
        largest = [group for part in parts for group in part.largest]
        largest.sort(key=lambda group: (-group[1], group[0]))
        return {
            "groups": sum(part.num_groups for part in parts),
            "copies": sum(part.num_copies for part in parts),
            "largest": largest[:MAX_LARGEST],
            "crowded": sum(count for _, count in self.crowded),
        }


def load_state(storage: Storage, record: TableRecord | None) -> State | None:
    """Load the deduplication index of a table version, or return None if a file is missing."""
    # The metadata entry "state" is the path of a JSON file with the fields of `State`.
    if record is None or "state" not in record.metadata:
        return None
    existing_files = {path for path, *_ in storage.find(f"{record.table}/{FOLDER}")}
    if record.metadata["state"] not in existing_files:
        return None
    values = storage.read_json(record.metadata["state"])
    parts = {part_name: PartState(**part) for part_name, part in values["parts"].items()}
    sorted_runs = [SortedRun(*run) for run in values["runs"]]
    values |= {"parts": parts, "runs": sorted_runs}
    state = State(**values)
    return state if existing_files.issuperset(state.files) else None


def select_parts(rows: pa.Table, is_selected: Mask) -> pa.Table:
    """Keep the rows that belong to selected parts. ``is_selected`` is indexed by part number."""
    mask = is_selected[rows["row"].to_numpy() >> PART_SHIFT]
    return rows if mask.all() else rows.filter(mask)


def purge_state(storage: Storage, table: str, affected: Container[str]) -> None:
    """Remove samples from the deduplication index, after a takedown removed them from the table.

    The changed parts leave the index, and the next run adds their remaining rows again. The states
    of other versions and settings are deleted. An interrupted call can be repeated.

    Args:
        storage: The workspace.
        table: The path of the duplicate table.
        affected: The files that contain ids of the samples. If they include the centroids, the
            whole state is deleted.
    """
    record = load_record(storage, table)
    state = load_state(storage, record)
    if record is None or state is None or state.centroids in affected:
        _remove_other_files(storage, table, set())
        return

    # Keep only the parts that the takedown has not changed. `origin` is a part's name, and
    # `version` is a hash of its content.
    versions = {part.origin: part.version for part in record.parts}
    unchanged_parts = {
        name: part for name, part in state.parts.items() if part.version == versions.get(name)
    }
    state = replace(state, parts=unchanged_parts).without_unused_runs()
    storage.write_json(record.metadata["state"], asdict(state))
    # Other states may share index files, so they are deleted before any file is rewritten.
    _remove_other_files(storage, table, {record.metadata["state"], *state.files})

    # The index consists of sorted runs, each with entries from several parts. Rewrite the files of
    # each run that has entries from a changed part, without these entries.
    is_unchanged = state.to_mask(unchanged_parts.values())
    files = []
    for run in state.runs:
        if not is_unchanged[run.parts].all():
            files += run.files
    list(parallel_map(_purge_file, ((storage, path, is_unchanged) for path in files)))

    # Record that the files are clean, so that the next call does not read them again.
    runs = []
    for run in state.runs:
        remaining_parts = [number for number in run.parts if is_unchanged[number]]
        runs.append(run._replace(parts=remaining_parts))
    storage.write_json(record.metadata["state"], asdict(replace(state, runs=runs)))


def _remove_other_files(storage: Storage, table: str, kept: Set[str]) -> None:
    """Delete a duplicate table's temporary files, and all state files that are not ``kept``."""
    storage.remove(f"{table}/_units")
    for path, *_ in storage.find(f"{table}/{FOLDER}"):
        if path not in kept:
            storage.remove(path)


def _purge_file(storage: Storage, path: str, is_current: Mask) -> None:
    """Rewrite an index file without the entries of parts that are no longer current."""
    entries = storage.read_table(path)
    kept = select_parts(entries, is_current)
    if len(kept) < len(entries):
        storage.write(path, encode_run(kept))
