"""What a search for duplicates keeps for the next one, in the table's folder ``_state``.

The files contain numbers of rows instead of ids (see `buckets.PART_SHIFT`). A part gets a new
number when its rows or keys change. Entries with the old number are then ignored, and are dropped
when their run is merged.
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
MAX_LARGEST = 20  # groups that the table's metadata lists


@dataclass(frozen=True)
class PartState:
    """A part of the dataset whose rows are in the index."""

    number: int
    keys: str  # digest of the ids and keys of its rows
    inputs: str  # digest of the settings and of the versions of its scores
    version: str = ""  # of its part of the result
    num_groups: int = 0  # with duplicates, whose representative is in this part
    num_copies: int = 0
    largest: list[list[Any]] = field(default_factory=list)  # of these groups: [id, rows]


@dataclass(frozen=True)
class State:
    """The index of all rows, and the components of those that may have duplicates."""

    settings: str  # digest of all that the index depends on, apart from the rows
    num_numbers: int = 0  # that parts have had
    parts: dict[str, PartState] = field(default_factory=dict)  # by origin
    runs: list[SortedRun] = field(default_factory=list)  # of entries
    components: str = ""  # a file with `row` and `component`, which is its lowest row
    centroids: str = ""  # a file, for semantic duplicates
    crowded: list[list[int]] = field(default_factory=list)  # [component, keys that may lack pairs]

    @property
    def files(self) -> list[str]:
        entries = (path for run in self.runs for path in run.files)
        return [*entries, *filter(None, (self.components, self.centroids))]

    def to_mask(self, parts: Iterable[PartState]) -> Mask:
        """Return for each number whether one of these parts has it."""
        mask = np.zeros(self.num_numbers, np.bool_)
        mask[[part.number for part in parts]] = True
        return mask

    def without_unused_runs(self) -> "State":
        numbers = {part.number for part in self.parts.values()}
        return replace(self, runs=[run for run in self.runs if not numbers.isdisjoint(run.parts)])

    def summarize(self) -> dict[str, Any]:
        """Return the numbers of ``groups`` and ``copies``, and the ``largest`` as [id, rows]."""
        parts = self.parts.values()
        largest = sorted((g for part in parts for g in part.largest), key=lambda g: (-g[1], g[0]))
        return {
            "groups": sum(part.num_groups for part in parts),
            "copies": sum(part.num_copies for part in parts),
            "largest": largest[:MAX_LARGEST],
            "crowded": sum(count for _, count in self.crowded),
        }


def load_state(storage: Storage, record: TableRecord | None) -> State | None:
    """Return the state of a version of the table, or None if one of its files does not exist."""
    if record is None or "state" not in record.metadata:
        return None
    existing = {path for path, *_ in storage.find(f"{record.table}/{FOLDER}")}
    if record.metadata["state"] not in existing:
        return None
    values = storage.read_json(record.metadata["state"])
    parts = {origin: PartState(**part) for origin, part in values["parts"].items()}
    state = State(**values | {"parts": parts, "runs": [SortedRun(*run) for run in values["runs"]]})
    return state if existing.issuperset(state.files) else None


def select_parts(rows: pa.Table, is_selected: Mask) -> pa.Table:
    """Return the rows of the parts whose number is selected."""
    mask = is_selected[rows["row"].to_numpy() >> PART_SHIFT]
    return rows if mask.all() else rows.filter(mask)


def purge_state(storage: Storage, table: str, affected: Container[str]) -> None:
    """Remove samples from the state, after they have been removed from the table's parts.

    The changed parts leave the index, and the next run adds their other rows again. States of
    other versions and settings are removed, and so is one whose centroids are among the
    ``affected`` files, which contain ids of the samples. An interrupted call can run again.
    """
    record = load_record(storage, table)
    state = load_state(storage, record)
    if record is None or state is None or state.centroids in affected:
        _remove_other_files(storage, table, set())
        return
    versions = {part.origin: part.version for part in record.parts}
    parts = {name: part for name, part in state.parts.items() if part.version == versions.get(name)}
    state = replace(state, parts=parts).without_unused_runs()
    storage.write_json(record.metadata["state"], asdict(state))
    # Before any file changes, because other states may share it.
    _remove_other_files(storage, table, {record.metadata["state"], *state.files})
    is_current = state.to_mask(parts.values())
    files = (path for run in state.runs if not is_current[run.parts].all() for path in run.files)
    list(parallel_map(_purge_file, ((storage, path, is_current) for path in files)))
    # So that the next call does not read these files again.
    runs = [run._replace(parts=[n for n in run.parts if is_current[n]]) for run in state.runs]
    storage.write_json(record.metadata["state"], asdict(replace(state, runs=runs)))


def _remove_other_files(storage: Storage, table: str, kept: Set[str]) -> None:
    storage.remove(f"{table}/_units")
    storage.remove(f"{table}/_pairs")  # the state of earlier releases
    for path, *_ in storage.find(f"{table}/{FOLDER}"):
        if path not in kept:
            storage.remove(path)


def _purge_file(storage: Storage, path: str, is_current: Mask) -> None:
    entries = storage.read_table(path)
    if len(kept := select_parts(entries, is_current)) < len(entries):
        storage.write(path, encode_run(kept))
