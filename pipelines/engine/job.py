"""A phase as its workers see it: the files of its parts, and the previous version to build on.

Previous rows are looked up by the *origin* of their part, the stable name of the source part from
which it derives. A sample can move to another part when its source changes. Records log such moves,
so reusable rows are also looked up in the logged parts.

Recipes that ask a table for different rows have their own versions of it. A row that the previous
version lacks is looked up in these *other versions*, so that no row is computed twice.
"""

import copy
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import ERROR_TYPE, digest
from nextscale.infra.store.fence import Fence, current_fences
from nextscale.infra.store.part_files import PARTS, SUFFIX, part_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.migrations.file_versions import list_file_versions
from nextscale.infra.tables.moves import Moves, earlier_origins, moves_of, origin_prefixes
from nextscale.infra.tables.records import (
    Part,
    TableRecord,
    load_record,
    load_variants,
    load_versions,
)
from nextscale.infra.tables.undo import REFUSED
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import HAS_PENDING, Pool, Retry
from nextscale.pipelines.engine.row_inputs import (
    CONTENT_DIGEST,
    INPUT_DIGEST,
    LOCATION,
    ROW_INPUTS,
    SPAN,
    path_of,
    read_row_inputs,
)
from nextscale.pipelines.engine.table import stored

REMOTE_READ_THREADS = 16  # How many unit files are read from an object store at once.


class _OldParts(NamedTuple):
    candidates: Sequence[int]
    further: list[int]


@dataclass(frozen=True)
class Job:
    """A phase as the workers see it, with its storage and the version of the table to build on."""

    storage: Storage
    phase: PhaseSpec
    previous: TableRecord | None
    retry: Retry | None = None
    # The fences stop writes once the driver has lost its lease.
    fences: tuple[Fence, ...] = field(default_factory=current_fences)
    followers: tuple["Job", ...] = ()  # One job for each of `PhaseSpec.followers`.
    unit_folders: frozenset[str] = frozenset()  # The paths in ``_units`` when the run started.
    # A name for the files of `unit_inputs`, which only this run may read, or "" for none.
    inputs_name: str = ""
    # The parts of the other versions with the same operators, without those of `previous`.
    other_parts: tuple[Part, ...] = ()
    # Whether `previous` has other parameters, so that only some of its rows are valid.
    shares_rows: bool = False
    # The stored parts whose versions stay if their rows are equal, even with other operators.
    file_versions: Mapping[str, Part] = field(default_factory=dict)

    def __getstate__(self) -> dict[str, Any]:
        """Include the values that need all parts, so that no worker has to compute them."""
        return vars(self) | {"_old_parts": self._old_parts, "is_remote": self.is_remote}

    @cached_property
    def is_remote(self) -> bool:
        """Whether loading rows waits for a network."""
        return not self.storage.is_local or self.phase.input.is_remote

    def with_pool(self, pool: Pool) -> "Job":
        """Return the job with another pool. `replace` would lose the cached fingerprints."""
        phase = copy.copy(self.phase)
        vars(phase)["pool"] = pool
        job = copy.copy(self)
        vars(job)["phase"] = phase
        return job

    def old_part(self, number: int) -> Part:
        """Return a part of the previous version. Higher numbers continue with `other_parts`."""
        assert self.previous is not None
        num_own = len(self.previous.parts)
        return (
            self.previous.parts[number] if number < num_own else self.other_parts[number - num_own]
        )

    def old_path(self, number: int) -> str:
        """Return the path of an `old_part`, relative to the workspace."""
        return f"{self.phase.table}/{self.old_part(number).file}"

    @cached_property
    def _old_parts(self) -> tuple[_OldParts, ...]:
        """The results of `old_parts` and `further_parts` for all parts."""
        if self.previous is None:
            return ()
        own = _number_by_prefix(self.previous.parts, start=0)
        others = _number_by_prefix(self.other_parts, start=len(self.previous.parts))
        all_moves = moves_of(*self.phase.inputs) if others else []

        found = []
        for number in range(self.phase.num_parts):
            origin = self.phase.input.part(number).origin
            candidates, slices = self._find_old_parts(origin, own)
            source_part, _, _ = origin_prefixes(origin)
            origins = (source_part, *earlier_origins(all_moves, source_part))
            further = [*slices, *(old for name in origins for old in others.get(name, ()))]
            found.append(_OldParts(candidates, further))
        return tuple(found)

    def _find_old_parts(self, origin: str, by_prefix: Mapping[str, list[int]]) -> _OldParts:
        """Look a part up among the old parts' numbers, by their origins and their prefixes."""
        source_part, layout, source = origin_prefixes(origin)
        slices = by_prefix.get(source_part, [])
        if layout not in by_prefix:
            # The source was compacted, so rows may come from any of its parts, which are adjacent.
            numbers = by_prefix.get(source)
            return _OldParts(range(numbers[0], numbers[-1] + 1) if numbers else (), slices)

        # A source part that has grown may be divided into more slices than before.
        candidates = list(by_prefix.get(origin) or slices)
        # Add the source parts from which samples have moved here since the previous version.
        for moved_from in earlier_origins(self._new_moves, source_part):
            candidates += by_prefix.get(moved_from, [])
        return _OldParts(candidates, slices)

    @cached_property
    def _new_moves(self) -> list[Moves]:
        """The moves of samples between parts since the previous version was computed."""
        applied = {entry["id"] for entry in moves_of(self.previous)} if self.previous else set()
        return [entry for entry in moves_of(*self.phase.inputs) if entry["id"] not in applied]

    def old_parts(self, number: int) -> list[int]:
        """Return the numbers of the previous parts that may contain rows of part ``number``.

        Parts are matched by their origin, a stable name such as ``photos/c1-00003/1of4``: slice 1
        of the source part ``photos/c1-00003``, in the layout ``photos/c1-``. Normally, the only
        match is the previous part with the same origin.
        """
        return list(self._old_parts[number].candidates) if self.previous else []

    def further_parts(self, number: int) -> list[int]:
        """Return the numbers of the parts that may have the rows which the `old_parts` lack.

        These are all slices of the same source part, in the previous and in the other versions.
        """
        return self._old_parts[number].further if self.previous else []

    def current(self, number: int) -> Part | None:
        """Return the stored part ``number`` if it is up to date, and otherwise None."""
        for old in self.old_parts(number):
            part = self.old_part(old)
            if part.fingerprint == self.phase.part_fingerprint(number):
                return part
        return None

    def file(self, number: int) -> str:
        """Return the file to which this run writes a part, relative to the table's folder."""
        identity = [self.phase.part_fingerprint(number)]
        current = self.current(number)
        if current is not None:
            # Only a retry of failed rows rewrites an up-to-date part. The name includes the retry's
            # selection of rows, so that a different retry does not resume its unfinished work.
            identity += [current.version, str(self.retry)]
        return part_file(self.phase.input.part(number).origin, digest(*identity))

    def part_path(self, number: int) -> str:
        """Return the file to which this run writes a part, relative to the workspace."""
        return f"{self.phase.table}/{self.file(number)}"

    def remove(self, number: int) -> None:
        """Remove the file that this run has written for a part, and the digests of its rows."""
        self._remove_part(self.part_path(number))

    def _remove_part(self, path: str) -> None:
        self.storage.remove(path_of(path))
        self.storage.remove(path)

    def remove_unlisted(self, paths: Iterable[str]) -> None:
        """Remove the files of some parts, unless a stored version of the table lists them."""
        unlisted = set(paths)
        if not unlisted:
            return
        for version in load_versions(self.storage, self.phase.table).values():
            unlisted.difference_update(version.paths())
        for path in unlisted:
            self._remove_part(path)

    def units(self, number: int) -> str:
        """Return the temporary folder for the units (separately saved row chunks) of a part.

        Its name covers the previous version and precomputed rows, which determine what is missing.
        """
        old_parts = dict.fromkeys([*self.old_parts(number), *self.further_parts(number)])
        old_versions = [self.old_part(old).version for old in old_parts]
        stem = self.file(number).removeprefix(f"{PARTS}/").removesuffix(SUFFIX)
        available = digest(*old_versions, *self.precomputed_folders(number))
        return f"{self.phase.table}/_units/{stem}-{available[:8]}"

    def precomputed_folder(self, part_fingerprint: str) -> str:
        """Return the folder for the rows that are computed along with a part of an input table."""
        name = digest(self.phase.row_spec, part_fingerprint)[:24]
        return f"{self.phase.table}/_units/precomputed-{name}"

    def precomputed_folders(self, number: int) -> list[str]:
        """Return the folders with a part's precomputed rows, which no longer change."""
        parts = [record.parts[number] for record in self.phase.inputs if number < len(record.parts)]
        folders = [self.precomputed_folder(part.fingerprint) for part in parts]
        return [folder for folder in folders if folder in self.unit_folders]

    @cached_property
    def precomputed_schema(self) -> pa.Schema:
        """The columns of precomputed rows: those of the table, and `CONTENT_DIGEST`."""
        fields = [column.remove_metadata() for column in self.phase.schema]
        return pa.schema([*fields, ROW_INPUTS.field(CONTENT_DIGEST)])

    def read_precomputed(self, number: int, columns: list[str]) -> pa.Table:
        """Read columns of a part's precomputed rows. After interruptions, a row may be repeated."""
        paths = []
        for folder in self.precomputed_folders(number):
            names = sorted(self.storage.names(folder))
            paths += [f"{folder}/{name}" for name in names if name.endswith(SUFFIX)]
        empty = self.precomputed_schema.empty_table().select(columns)
        return pa.concat_tables([empty, *self.read_units(paths, columns)])

    def read_units(self, paths: list[str], columns: list[str] | None = None) -> list[pa.Table]:
        """Read the small files of units, several at once if they are in an object store."""
        with ThreadPoolExecutor(1 if self.storage.is_local else REMOTE_READ_THREADS) as threads:
            return list(threads.map(lambda path: self.storage.read_table(path, columns), paths))

    def unit_path(self, number: int, start: int, num_rows: int) -> str:
        """Return the file for the unit of part ``number`` that begins at row ``start``."""
        return f"{self.units(number)}/{start:09d}-n{num_rows}{SUFFIX}"

    @property
    def prefetched_root(self) -> str:
        """The temporary folder in which a `Prefetcher` hands its results to the units."""
        return f"{self.phase.table}/_units/asked"

    def prefetched_folder(self, number: int) -> str:
        """Return the folder in `prefetched_root` for the rows that a part has to compute now."""
        return f"{self.prefetched_root}/{self.units(number).rpartition('/')[2]}"

    def old_rows(self, parts: Iterable[int]) -> pa.Table:
        """Return the key, error, digests and location of each row in the given previous parts."""
        fields = [(self.phase.key, pa.string()), ("error", ERROR_TYPE), *ROW_INPUTS]
        schema = pa.schema([*fields, ("part", pa.int32()), ("row", pa.int32())])
        tables = [schema.empty_table()]
        for part in parts:
            path = self.old_path(part)
            if "error" in self.phase.schema.names:
                rows = self.storage.read_table(path, [self.phase.key, "error"])
            else:
                rows = self.storage.read_table(path, [self.phase.key])
                rows = rows.append_column("error", pa.nulls(len(rows), ERROR_TYPE))

            digests = read_row_inputs(self.storage, path)
            is_valid = self._find_valid_rows(path)
            for name in ROW_INPUTS.names:
                # A row without digests equals no input, and so is computed again.
                rows = rows.append_column(name, pc.if_else(is_valid, digests[name], None))
            rows = rows.append_column("part", pa.repeat(pa.scalar(part, pa.int32()), len(rows)))
            rows = rows.append_column("row", pa.array(range(len(rows)), pa.int32()))
            tables.append(rows.select(schema.names).cast(schema))
        return pa.concat_tables(tables).combine_chunks()

    def _find_valid_rows(self, path: str) -> pa.Array | bool:
        """Return the mask of a previous part's rows that the phase's parameters would also give."""
        if self.previous is None or not self.shares_rows:
            return True
        return self.phase.find_shared_rows(self.storage, self.previous, path)

    def listed_columns(self, rows: pa.Table) -> set[str]:
        """Return the columns to hash for `INPUT_DIGEST`, given input rows without their media.

        This digest detects changed rows cheaply. It covers the columns that the operators read.
        """
        available = set(rows.column_names)
        columns = set(self.phase.read_columns)
        needs_unloaded_media = not columns <= available
        if needs_unloaded_media:
            # The media cannot be hashed yet, so hash their location and file version instead.
            columns.update(LOCATION)
        return columns & available

    def read_columns(self, loaded: pa.Table) -> set[str]:
        """Return the columns to hash for `CONTENT_DIGEST`, given input rows with their media."""
        # For these columns, the file's path, version and time range (`SPAN`) are hashed instead.
        # "file" only points to a video, and hashing an embedding would take longer than using it.
        not_hashed = {"file", "embedding", "embeddings"}
        columns = set(self.phase.read_columns - not_hashed)
        if not_hashed & self.phase.read_columns:
            columns.update(SPAN)
        return columns & set(loaded.column_names)

    def read_old(self, old: pa.Table) -> pa.Table:
        """Read complete rows from the table's previous version, in their stored order.

        ``old`` is a selection from `old_rows`, which locates each row by ``part`` and ``row``.
        """
        names = self.phase.schema.names
        schema = pa.schema([field.remove_metadata() for field in self.phase.schema])
        tables = [pa.schema([*schema, *ROW_INPUTS]).empty_table()]
        for part in pc.unique(old["part"]).to_pylist():
            selected = old.filter(pc.equal(old["part"], part)).sort_by("row")
            path = self.old_path(part)
            if len(selected) == self.old_part(part).num_rows:
                rows = self.storage.read_table(path, names)
            else:
                rows = self.storage.read_rows(path, selected["row"].to_pylist())
            rows = rows.select(names).cast(schema)
            rows = rows.append_column(INPUT_DIGEST, selected[INPUT_DIGEST])
            rows = rows.append_column(CONTENT_DIGEST, selected[CONTENT_DIGEST])
            tables.append(rows)

        return pa.concat_tables(tables)

    def keep(self, number: int) -> Part:
        """Return a part that points to its unchanged previous file, but has the new fingerprint."""
        [old] = self.old_parts(number)
        part = self.old_part(old)
        origin = self.phase.input.part(number).origin
        return replace(part, origin=origin, fingerprint=self.phase.part_fingerprint(number))


def _number_by_prefix(parts: Sequence[Part], start: int) -> dict[str, list[int]]:
    """Return the numbers of parts, counted from ``start``, by their origins and their prefixes."""
    by_prefix = defaultdict(list)
    for number, part in enumerate(parts, start):
        for name in dict.fromkeys((part.origin, *origin_prefixes(part.origin))):
            by_prefix[name].append(number)
    return by_prefix


def make_job(storage: Storage, phase: PhaseSpec, retry: Retry | None = None) -> Job:
    """Return the job for a phase. It builds on the stored table if the operators are unchanged."""
    units = f"{phase.table}/_units"
    versions = _list_reusable(storage, phase)
    previous = next(iter(versions), None)
    other_parts = {part.file: part for record in versions[1:] for part in record.parts}
    for part in previous.parts if previous else ():
        other_parts.pop(part.file, None)
    if retry is None and previous is not None and HAS_PENDING in previous.metadata:
        retry = phase.pending
    latest = None if previous else load_record(storage, phase.table)
    shares_rows = latest is not None and phase.shares_rows_with(latest)
    return Job(
        storage,
        phase,
        latest if shares_rows else previous,
        retry,
        followers=tuple(make_job(storage, follower.phase) for follower in phase.followers),
        unit_folders=frozenset(f"{units}/{name}" for name in storage.names(units)),
        other_parts=tuple(other_parts.values()),
        shares_rows=shares_rows,
        file_versions=list_file_versions(previous or latest),
    )


def reusable_record(storage: Storage, phase: PhaseSpec) -> TableRecord | None:
    """Return the version on which a phase builds, or None if its operators have computed none."""
    return next(iter(_list_reusable(storage, phase)), None)


def _list_reusable(storage: Storage, phase: PhaseSpec) -> list[TableRecord]:
    """Return the versions that the phase's operators have computed, starting with its own."""
    own = stored(storage, phase)
    versions = [own, load_record(storage, phase.table), *load_variants(storage, phase.table)]
    by_settings: dict[tuple[str, bool], TableRecord] = {}
    for record in versions:
        if record is None or record.row_filter.amended_for:
            continue
        if (record.row_spec, record.key) == (phase.row_spec, phase.key):
            # A later one with the same settings is an outdated copy, or the work of a refused run.
            by_settings.setdefault((record.settings, REFUSED in record.metadata), record)
    return list(by_settings.values())


def is_finished(path: str, existing: set[str]) -> bool:
    """Return whether a part is complete, given the file names in its folder.

    The file with the row digests is written last, so it shows that the part is complete.
    """
    return path_of(path).rpartition("/")[2] in existing
