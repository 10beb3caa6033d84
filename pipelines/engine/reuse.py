"""Which rows of a part a run computes, and which it reuses from the previous version of the table.

A row is reused if it was computed in the same way from the same input. Failed rows are reused, too,
unless they are retried.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.schema import ERROR_TYPE, digest
from nextscale.infra.store.fence import Fence, current_fences
from nextscale.infra.store.part_files import PARTS, part_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.moves import Moves, earlier_origins, moves_of
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.operators.vlm.stored_answers import ANSWERS, ESTIMATE, StoredAnswers
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.engine.row_inputs import (
    CONTENT_DIGEST,
    FILE_VERSION,
    INPUT_DIGEST,
    LOCATION,
    ROW_INPUTS,
    SPAN,
    input_digests,
    path_of,
    read_row_inputs,
)
from nextscale.pipelines.engine.table import stored

OLD = "_old"
"""Column of rows to compute: the row of the previous version that may still be valid, or null."""


class Split(NamedTuple):
    """The rows of a part to compute, and the rows of the previous version to reuse."""

    rows: pa.Table  # of the input, with the columns INPUT_DIGEST and OLD
    old: pa.Table  # previous rows: key, both digests, and their place (``part`` and ``row``)
    reused: pa.Array  # mask over ``old``
    retried: pa.Array  # keys of failed rows that are computed again


@dataclass(frozen=True)
class Job:
    """A phase as the workers see it, with its storage and the version of the table to build on."""

    storage: Storage
    phase: PhaseSpec
    previous: TableRecord | None
    retry: Retry | None = None
    fences: tuple[Fence, ...] = field(default_factory=current_fences)  # of the driver

    @cached_property
    def _old_parts(self) -> dict[str, list[int]]:
        """Parts of the previous version by their origin, and by the part of their source."""
        numbers = defaultdict(list)
        for number, part in enumerate(self.previous.parts if self.previous else ()):
            for name in dict.fromkeys((part.origin, *_groups(part.origin))):
                numbers[name].append(number)
        return dict(numbers)

    @cached_property
    def _new_moves(self) -> list[Moves]:
        """The moves of samples between parts since the previous version was computed."""
        followed = {entry["id"] for entry in moves_of(self.previous)} if self.previous else set()
        return [entry for entry in moves_of(*self.phase.inputs) if entry["id"] not in followed]

    def old_parts(self, number: int) -> list[int]:
        """Return the previous parts that may contain rows of a part."""
        origin = self.phase.input.part(number).origin
        source_part, layout, source = _groups(origin)
        if layout not in self._old_parts:  # compacted: rows may come from any part of the source
            return self._old_parts.get(source, [])
        # A part of a source that has grown may be divided into more slices than before.
        own = self._old_parts.get(origin) or self._old_parts.get(source_part, [])
        others = earlier_origins(self._new_moves, source_part)
        return own + [old for other in others for old in self._old_parts.get(other, [])]

    def current(self, number: int) -> Part | None:
        """Return the previous part if its specification and its inputs are unchanged."""
        for old in self.old_parts(number):
            assert self.previous is not None
            part = self.previous.parts[old]
            if part.fingerprint == self.phase.part_fingerprint(number):
                return part
        return None

    def file(self, number: int) -> str:
        """Return the file of a part, relative to the table."""
        current = self.current(number)
        # An interrupted retry can only resume with the same choice of rows.
        retry = (current.version, str(self.retry)) if current is not None else ()
        name = digest(self.phase.part_fingerprint(number), *retry)
        return part_file(self.phase.input.part(number).origin, name)

    def part_path(self, number: int) -> str:
        return f"{self.phase.table}/{self.file(number)}"

    def remove(self, number: int) -> None:
        """Remove the file that was written for a part."""
        path = self.part_path(number)
        self.storage.remove(path_of(path))
        self.storage.remove(path)

    def units(self, number: int) -> str:
        """Return the folder of a part's units.

        It depends on the previous version, because that determines which rows are missing.
        """
        old = [self.previous.parts[n].version for n in self.old_parts(number) if self.previous]
        stem = self.file(number).removeprefix(f"{PARTS}/").removesuffix(".parquet")
        return f"{self.phase.table}/_units/{stem}-{digest(*old)[:8]}"

    def unit_path(self, number: int, start: int) -> str:
        # The name contains the unit size: a run resumed with another size starts its parts again.
        return f"{self.units(number)}/{start:09d}-n{self.phase.pool.unit_rows}.parquet"

    def answers(self, number: int) -> StoredAnswers:
        """Return the answers of vision-language models about a part's samples."""
        origin = self.phase.input.part(number).origin
        source_part, _, _ = _groups(origin)
        # All moves count, because a sample may have been rejected when it moved.
        earlier = earlier_origins(moves_of(*self.phase.inputs), source_part)
        others = tuple(map(self.answers_folder, (*earlier, ESTIMATE)))
        return StoredAnswers(self.storage, self.answers_folder(origin), others)

    def answers_folder(self, origin: str) -> str:
        """Return the folder with the stored answers about the samples of a part."""
        return f"{ANSWERS}/{self.phase.table}/{origin}"

    def split(self, number: int) -> Split:
        """Return what to compute and what to reuse for a part."""
        rows = self.phase.input.rows(self.storage, number)
        old = self.old_rows(self.old_parts(number))
        if self.phase.key not in rows.column_names:
            return self._split_files(rows.append_column(INPUT_DIGEST, rows[FILE_VERSION]), old)
        rows = rows.append_column(INPUT_DIGEST, input_digests(rows, self.listed_columns(rows)))
        place = pc.index_in(rows[self.phase.key], old[self.phase.key].combine_chunks())
        failed = self._failed(old)
        if "error" in rows.column_names:
            # Rows that failed in an earlier phase would fail again.
            inherited = rows.filter(pc.is_valid(rows["error"]))[self.phase.key].combine_chunks()
            failed = pc.and_(failed, pc.invert(pc.is_in(old[self.phase.key], inherited)))
        is_retried = pc.fill_null(failed.take(place), False)
        is_equal = pc.fill_null(pc.equal(old[INPUT_DIGEST].take(place), rows[INPUT_DIGEST]), False)
        is_reused = pc.and_(is_equal, pc.invert(is_retried))
        reused = np.zeros(len(old), np.bool_)
        reused[place.filter(is_reused).to_numpy()] = True
        candidates = pc.if_else(is_retried, pa.scalar(None, pa.int32()), place)
        return Split(
            rows.append_column(OLD, candidates).filter(pc.invert(is_reused)),
            old,
            pa.array(reused),
            rows[self.phase.key].filter(is_retried).combine_chunks(),
        )

    def _split_files(self, files: pa.Table, old: pa.Table) -> Split:
        """Return the split of a phase whose workers turn each file into any number of rows."""
        failed = self._failed(old)
        broken = pc.unique(old[INPUT_DIGEST].filter(failed))
        reused = pc.is_in(old[INPUT_DIGEST], pc.unique(files[INPUT_DIGEST]))
        retried = old[self.phase.key].filter(pc.and_(failed, reused)).combine_chunks()
        reused = pc.and_(reused, pc.invert(pc.is_in(old[INPUT_DIGEST], broken)))
        done = pc.unique(old[INPUT_DIGEST].filter(reused))
        files = files.append_column(OLD, pa.nulls(len(files), pa.int32()))
        missing = files.filter(pc.invert(pc.is_in(files[INPUT_DIGEST], done)))
        return Split(missing, old, reused.combine_chunks(), retried)

    def _failed(self, old: pa.Table) -> pa.ChunkedArray:
        """Return which previous rows have failed and are retried."""
        if self.retry is None:
            return pa.chunked_array([pa.repeat(False, len(old))])
        return self.retry.mask(old["error"])

    def old_rows(self, parts: Iterable[int]) -> pa.Table:
        """Return the previous rows that may be reused, without their values."""
        fields = [(self.phase.key, pa.string()), ("error", ERROR_TYPE), *ROW_INPUTS]
        schema = pa.schema([*fields, ("part", pa.int32()), ("row", pa.int32())])
        tables = [schema.empty_table()]
        for part in parts:
            assert self.previous is not None
            path = self.previous.path(part)
            columns = [self.phase.key, *(["error"] if "error" in self.phase.schema.names else [])]
            rows = self.storage.read_table(path, columns)
            if len(columns) == 1:
                rows = rows.append_column("error", pa.nulls(len(rows), ERROR_TYPE))
            for name, values in zip(
                ROW_INPUTS.names, read_row_inputs(self.storage, path).columns, strict=True
            ):
                rows = rows.append_column(name, values)
            rows = rows.append_column("part", pa.repeat(pa.scalar(part, pa.int32()), len(rows)))
            rows = rows.append_column("row", pa.array(range(len(rows)), pa.int32()))
            tables.append(rows.select(schema.names).cast(schema))
        return pa.concat_tables(tables).combine_chunks()

    def listed_columns(self, rows: pa.Table) -> set[str]:
        """Return the columns of an input's rows that determine whether a row is up to date."""
        read = self.phase.read_columns
        location = () if read <= {*rows.column_names} else LOCATION
        return {*read, *location} & {*rows.column_names}

    def read_columns(self, loaded: pa.Table) -> set[str]:
        """Return the columns of loaded rows that determine their values."""
        # Videos are decoded where they are, and are not part of the rows. Hashing an embedding
        # would take longer than using it.
        by_version = {"file", "embedding", "embeddings"}
        span = SPAN if by_version & self.phase.read_columns else ()
        return {*self.phase.read_columns - by_version, *span} & {*loaded.column_names}

    def read_old(self, old: pa.Table) -> pa.Table:
        """Return these rows of `Split.old` with all of their values, in stored order."""
        names = self.phase.schema.names
        schema = pa.schema([field.remove_metadata() for field in self.phase.schema])
        tables = [pa.schema([*schema, *ROW_INPUTS]).empty_table()]
        for part in pc.unique(old["part"]).to_pylist():
            assert self.previous is not None
            some = old.filter(pc.equal(old["part"], part)).sort_by("row")
            path = self.previous.path(part)
            if len(some) == self.previous.parts[part].num_rows:
                rows = self.storage.read_table(path, names)
            else:
                rows = self.storage.read_rows(path, some["row"].to_pylist())
            rows = rows.select(names).cast(schema)
            tables.append(
                rows.append_column(INPUT_DIGEST, some[INPUT_DIGEST]).append_column(
                    CONTENT_DIGEST, some[CONTENT_DIGEST]
                )
            )
        return pa.concat_tables(tables)

    def keep(self, number: int) -> Part:
        """Return the record of a part whose previous file is kept."""
        [old] = self.old_parts(number)
        assert self.previous is not None
        part, origin = self.previous.parts[old], self.phase.input.part(number).origin
        return replace(part, origin=origin, fingerprint=self.phase.part_fingerprint(number))

    def keeps_file(self, number: int, split: Split) -> bool:
        """Return whether the previous file of a part can be used unchanged."""
        return (
            len(self.old_parts(number)) == 1
            and not len(split.rows)
            and bool(pc.all(split.reused).as_py())
        )


@dataclass(frozen=True)
class PreviousRows:
    """The previous values of a part's rows whose inputs may have changed.

    They are read once for all batches. Batches follow the order of the source and stored rows that
    of their ids, so each batch would otherwise decode all row groups of the part.
    """

    job: Job
    split: Split

    @cached_property
    def _numbers(self) -> NDArray[np.int32]:
        """The ascending positions of these rows in `Split.old`."""
        return np.sort(self.split.rows[OLD].drop_null().to_numpy())

    @cached_property
    def _rows(self) -> pa.Table:
        return self.job.read_old(self.split.old.take(self._numbers)).combine_chunks()

    def take(self, old: pa.ChunkedArray) -> pa.Table:
        """Return the row for each value of the column `OLD`, and a row of nulls for a null."""
        positions = np.searchsorted(self._numbers, old.fill_null(0).to_numpy())
        return self._rows.take(pa.array(positions, mask=old.is_null().to_numpy()))


def make_job(storage: Storage, phase: PhaseSpec, retry: Retry | None = None) -> Job:
    """Return the job that updates a phase's table, given its stored version."""
    old = stored(storage, phase)
    is_reusable = old is not None and old.row_spec == phase.row_spec and old.key == phase.key
    return Job(storage, phase, old if is_reusable else None, retry)


def is_finished(path: str, existing: set[str]) -> bool:
    """Return whether a part is complete, given the names in its folder."""
    return path_of(path).rpartition("/")[2] in existing


def _groups(origin: str) -> tuple[str, str, str]:
    """Return the part of the source, its layout and the source of ``photos/c1-00003/1of4``.

    The layout counts how often the files of the source were divided into parts (see `compact`).
    """
    source, _, rest = origin.partition("/")
    part = rest.partition("/")[0]
    return f"{source}/{part}", f"{source}/{part.rpartition('-')[0]}-", source
