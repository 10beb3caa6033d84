"""Find the rows with some ids in Parquet files, without reading most of their bytes.

Only the columns with ids are read, and only in row groups whose minimum and maximum include one of
the ids. Although ids are hashes, this skips most row groups: parts are sorted by id, and those with
media or tokens each cover a range of sample ids (see `sources.parts`).
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, reduce
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.tasks import parallel_map

FILES_PER_TASK = 256  # a file takes about a millisecond, or a few requests
_FEW_IDS = 16  # up to which comparing a text with each of them is faster than hashing it

Rows = NDArray[np.int64]
"""Ascending numbers of rows in a file."""


@dataclass(frozen=True)
class Ids:
    """Texts to search for."""

    values: frozenset[str]

    @cached_property
    def _sorted(self) -> list[str]:
        return sorted(self.values)

    def may_be_in(self, chunk: pq.ColumnChunkMetaData) -> bool:
        """Return whether the statistics of a column in a row group allow one of the texts."""
        statistics = chunk.statistics
        if statistics is None or not statistics.has_min_max:
            return bool(self.values)
        place = bisect_left(self._sorted, statistics.min)
        return place < len(self._sorted) and bool(self._sorted[place] <= statistics.max)

    def rows_in(self, column: pa.Array) -> Rows:
        """Return the rows of a column of texts, or of lists of texts, with one of the texts."""
        if pa.types.is_list(column.type) or pa.types.is_large_list(column.type):
            parents = pc.list_parent_indices(column).to_numpy()
            return np.unique(parents[self.rows_in(column.flatten())]).astype(np.int64)
        if len(self.values) > len(column):  # Arrow would hash all texts again
            return np.flatnonzero([value in self.values for value in column.to_pylist()])
        if 0 < len(self.values) <= _FEW_IDS:
            is_equal = reduce(pc.or_, (pc.equal(column, value) for value in self.values))
        else:
            is_equal = pc.is_in(column, pa.array(self._sorted, pa.string()))
        return np.flatnonzero(is_equal.fill_null(False).to_numpy(zero_copy_only=False))


Wanted = Mapping[str, Ids]
"""The ids by the name of their column. Files may lack any of these columns."""


def find_rows(storage: Storage, paths: Sequence[str], wanted: Wanted) -> dict[str, Rows]:
    """Return the files that contain one of the ids, with their rows. Tasks read the files.

    A part with media is not read if its copy without media is among the ``paths``.
    """
    listed = set(paths) if any(ids.values for ids in wanted.values()) else set()
    copies = {path: without_media(path) for path in listed if without_media(path) in listed}
    files = sorted(listed - copies.keys())
    starts = range(0, len(files), FILES_PER_TASK)
    tasks = ((storage, files[start : start + FILES_PER_TASK], wanted) for start in starts)
    found = {path: rows for results in parallel_map(_find_in, tasks) for path, rows in results}
    return {path: found[file] for path in paths if (file := copies.get(path, path)) in found}


def read_matches(
    storage: Storage, paths: Sequence[str], wanted: Wanted, columns: list[str]
) -> list[dict[str, Any]]:
    """Return small columns of the rows with one of the ids."""
    tasks = ((storage, *file, columns) for file in find_rows(storage, paths, wanted).items())
    return [row for table in parallel_map(Storage.read_rows, tasks) for row in table.to_pylist()]


def drop_rows(storage: Storage, paths: Iterable[str], wanted: Wanted) -> None:
    """Write these files again without the rows that have one of the ids, under the same names."""
    list(parallel_map(_drop_from, ((storage, path, wanted) for path in paths)))


def read_without(storage: Storage, path: str, rows: Rows) -> pa.Table:
    """Return all other rows of a file."""
    table = storage.read_table(path)
    return table.filter(other_rows(len(table), rows))


def other_rows(num_rows: int, rows: Rows) -> pa.Array:
    """Return the mask [num_rows] that is false for these rows."""
    mask = np.ones(num_rows, np.bool_)
    mask[rows] = False
    return pa.array(mask)


def _find_in(storage: Storage, paths: Sequence[str], wanted: Wanted) -> list[tuple[str, Rows]]:
    return [(path, rows) for path in paths if len(rows := _matching_rows(storage, path, wanted))]


def _drop_from(storage: Storage, path: str, wanted: Wanted) -> None:
    # Numbers of rows from the caller would remove other rows if the task runs twice.
    if len(rows := _matching_rows(storage, path, wanted)):
        storage.write_rows(path, read_without(storage, path, rows).combine_chunks())


def _matching_rows(storage: Storage, path: str, wanted: Wanted) -> Rows:
    found, first = [np.zeros(0, np.int64)], 0
    with pa.OSFile(storage.path(path)) if storage.is_local else storage.open(path) as opened:
        file = pq.ParquetFile(opened)
        places = {
            name: place
            for place, leaf in enumerate(file.schema)
            if (name := leaf.path.partition(".list.")[0]) in wanted
            and leaf.logical_type.type == "STRING"
        }
        for number in range(file.num_row_groups if places else 0):
            group = file.metadata.row_group(number)
            for name, place in places.items():
                if wanted[name].may_be_in(group.column(place)):
                    [column] = file.read_row_group(number, [name], use_threads=False).columns
                    found.append(first + wanted[name].rows_in(column.combine_chunks()))
            first += group.num_rows
    return np.unique(np.concatenate(found))
