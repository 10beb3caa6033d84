"""Incremental processing: which rows to compute, and which to reuse from the previous version.

A row is reused if it was computed by the same operators from the same input (see `row_inputs`).
Failed rows are reused too, unless they are retried.
"""

from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.tables.records import Part
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.row_inputs import (
    FILE_VERSION,
    INPUT_DIGEST,
    input_digests,
)

OLD = "_old"
"""A column with the index of a row's previous version in `Split.old`, or null if it is unusable."""


class Split(NamedTuple):
    """The rows of a part to compute, and the rows of the previous version to reuse."""

    rows: pa.Table  # The input rows to compute, with the columns `INPUT_DIGEST` and `OLD`.
    old: pa.Table  # The previous rows: key, error, both digests and location (`part` and `row`).
    reused: pa.Array  # A mask that selects the reused rows of `old`.
    retried: pa.Array  # The keys of the failed rows that are recomputed.
    # Input rows whose results an earlier phase has computed (see `one_pass`). They have the key and
    # `INPUT_DIGEST`, and are not among `rows`.
    precomputed: pa.Table | None = None


def split_part(job: Job, number: int) -> Split:
    """Divide a part's rows into rows to compute and rows to reuse, without reading media."""
    rows = job.phase.input.rows(job.storage, number)
    old = job.old_rows(job.old_parts(number))
    if job.phase.key not in rows.column_names:  # The input lists files, whose samples have no ids.
        return _split_files(job, rows, old)
    rows = rows.append_column(INPUT_DIGEST, input_digests(rows, job.listed_columns(rows)))
    split = _split_rows(job, rows, _add_further_rows(job, number, rows, old))
    return _set_precomputed_aside(job, number, split)


def split_for_writing(job: Job, number: int) -> Split:
    """Return `split_part` for a part whose units are computed. Its ``rows`` may be left out."""
    if job.old_parts(number) or job.further_parts(number) or job.precomputed_folders(number):
        return split_part(job, number)
    # Nothing can be reused, so the inputs need not be read again.
    return Split(
        pa.table({}), job.old_rows(()), pa.array([], pa.bool_()), pa.array([], pa.string())
    )


def keeps_file(job: Job, number: int, split: Split) -> bool:
    """Return whether the previous file of a part can be used unchanged.

    This requires a single previous part, no rows to compute or to add, and none to drop.
    """
    return (
        len(job.old_parts(number)) == 1
        and not len(split.rows)
        and not split.precomputed
        and pc.all(pc.equal(split.old["part"], job.old_parts(number)[0]), min_count=0).as_py()
        and bool(pc.all(split.reused).as_py())
    )


def _add_further_rows(job: Job, number: int, rows: pa.Table, old: pa.Table) -> pa.Table:
    """Add the rows of `Job.further_parts` for the input rows that ``old`` has no result for.

    Another recipe may have computed them. An image also changes its slice if its place in the
    source changes, as in a rewritten tar. The first row of the result with a key is its best one.
    """
    further = job.further_parts(number)
    if set(further) <= set(job.old_parts(number)):
        return old
    key = job.phase.key
    missing = rows.filter(pc.invert(_has_same_input(rows, old, key)))
    if not len(missing):
        return old
    parts = tuple((index, job.old_part(index)) for index in further)
    found = _read_further_parts(_FurtherParts(job.storage.path(job.phase.table), parts, job))
    found = found.filter(pc.is_in(found[key], missing[key].combine_chunks()))
    # A row whose input looks changed may still have the same content, which a worker finds out.
    is_unchanged = _has_same_input(found, missing, key)
    tables = [found.filter(is_unchanged), old, found.filter(pc.invert(is_unchanged))]
    return pa.concat_tables(tables).combine_chunks()


def _has_same_input(rows: pa.Table, others: pa.Table, key: str) -> pa.ChunkedArray:
    """Return for each row whether the first of ``others`` with its key has its `INPUT_DIGEST`."""
    digests = others[INPUT_DIGEST].take(pc.index_in(rows[key], others[key].combine_chunks()))
    return pc.equal(digests, rows[INPUT_DIGEST]).fill_null(False)


@dataclass(frozen=True)
class _FurtherParts:
    """A result of `Job.further_parts` with the parts themselves, as the key of a cache."""

    table: str
    parts: tuple[tuple[int, Part], ...]
    job: Job = field(compare=False)


@lru_cache(maxsize=1)
def _read_further_parts(further: _FurtherParts) -> pa.Table:
    """Return `Job.old_rows` once for all slices, each of which gains rows if a rule is relaxed."""
    return further.job.old_rows(index for index, _ in further.parts)


def _split_rows(job: Job, rows: pa.Table, old: pa.Table) -> Split:
    """Reuse each ``old`` row that has the key and digest of an input row, unless it is retried."""
    key = job.phase.key
    old_index = pc.index_in(rows[key], old[key].combine_chunks())  # This is null for new rows.
    is_retried = _find_retried_rows(job, rows, old, old_index)

    is_reused = pc.and_(_has_same_input(rows, old, key), pc.invert(is_retried))
    is_old_row_reused = np.zeros(len(old), np.bool_)
    is_old_row_reused[old_index.filter(is_reused).to_numpy()] = True

    # The column `OLD` links each row to its stored result, which a worker still reuses if the
    # loaded content is unchanged. Retried rows get no link, so they are always recomputed.
    candidates = pc.if_else(is_retried, pa.scalar(None, pa.int32()), old_index)
    return Split(
        rows=rows.append_column(OLD, candidates).filter(pc.invert(is_reused)),
        old=old,
        reused=pa.array(is_old_row_reused),
        retried=rows[key].filter(is_retried).combine_chunks(),
    )


def _find_retried_rows(
    job: Job, rows: pa.Table, old: pa.Table, old_index: pa.ChunkedArray
) -> pa.ChunkedArray:
    """Return which input rows are retried. ``old_index`` has the index of each row in ``old``."""
    is_retried = pc.fill_null(_retry_mask(job, old).take(old_index), False)
    if "error" not in rows.column_names:
        return is_retried
    # Do not retry rows that failed in an earlier phase, because they would fail again.
    return pc.and_(is_retried, pc.is_null(rows["error"]))


def _set_precomputed_aside(job: Job, number: int, split: Split) -> Split:
    """Move the rows that an earlier phase has computed (see `one_pass`) to `Split.precomputed`."""
    if not job.precomputed_folders(number):
        return split
    key = job.phase.key
    known_keys = job.read_precomputed(number, [key])[key].combine_chunks()
    is_precomputed = pc.is_in(split.rows[key], known_keys)
    return split._replace(
        rows=split.rows.filter(pc.invert(is_precomputed)),
        precomputed=split.rows.select([key, INPUT_DIGEST]).filter(is_precomputed),
    )


def _split_files(job: Job, files: pa.Table, old: pa.Table) -> Split:
    """Decide what to compute and to reuse, for a phase that turns files into many rows each.

    `INPUT_DIGEST` identifies a file and its version. The ``old`` rows of an unchanged file are
    reused together, unless one of them is retried.
    """
    files = files.append_column(INPUT_DIGEST, files[FILE_VERSION])
    file_of_old_row = old[INPUT_DIGEST]
    retry_mask = _retry_mask(job, old)
    retried_files = pc.unique(file_of_old_row.filter(retry_mask))
    is_unchanged = pc.is_in(file_of_old_row, pc.unique(files[INPUT_DIGEST]))
    retried_keys = old[job.phase.key].filter(pc.and_(retry_mask, is_unchanged)).combine_chunks()

    is_reused = pc.and_(is_unchanged, pc.invert(pc.is_in(file_of_old_row, retried_files)))
    reused_files = pc.unique(file_of_old_row.filter(is_reused))
    files = files.append_column(OLD, pa.nulls(len(files), pa.int32()))
    files_to_read = files.filter(pc.invert(pc.is_in(files[INPUT_DIGEST], reused_files)))
    return Split(files_to_read, old, is_reused.combine_chunks(), retried_keys)


def _retry_mask(job: Job, old: pa.Table) -> pa.ChunkedArray:
    """Return which previous rows have failed and are retried."""
    is_retried = pa.chunked_array([pa.repeat(False, len(old))])
    for retry in filter(None, (job.retry, job.phase.pending)):
        is_retried = pc.or_(is_retried, retry.mask(old["error"]))
    return is_retried


@dataclass(frozen=True)
class PreviousRows:
    """The previous values of a part's rows whose inputs may have changed.

    They are read once for all batches. Batches are in source order, while stored rows are sorted by
    id, so each batch would otherwise decode all row groups of the part.
    """

    job: Job
    split: Split

    @cached_property
    def _old_indices(self) -> NDArray[np.int32]:
        """The ascending indices into `Split.old` of the rows that may have changed."""
        return np.sort(self.split.rows[OLD].drop_null().to_numpy())

    @cached_property
    def _rows(self) -> pa.Table:
        """The stored values of the rows that may have changed, in the order of `_old_indices`."""
        return self.job.read_old(self.split.old.take(self._old_indices)).combine_chunks()

    def take(self, old: pa.ChunkedArray) -> pa.Table:
        """Return the stored rows for indices into `Split.old`. A null gives a row of nulls."""
        positions = np.searchsorted(self._old_indices, old.fill_null(0).to_numpy())
        return self._rows.take(pa.array(positions, mask=old.is_null().to_numpy()))
