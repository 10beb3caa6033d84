"""Find the rows with given ids in Parquet files, without reading most of their bytes.

Only the columns with ids are read, and only in row groups whose minimum and maximum include one of
the ids. Although ids are hashes, this skips most row groups: parts are sorted by id, and parts with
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

FILES_PER_TASK = 256  # A file takes about a millisecond, or a few requests.
_FEW_IDS = 16  # Up to this many ids, comparing a value with each id is faster than hashing it.

Rows = NDArray[np.int64]
"""Ascending row indices in a file."""


@dataclass(frozen=True)
class Ids:
    """A set of ids, or other strings, to search for."""

    values: frozenset[str]

    @cached_property
    def _sorted(self) -> list[str]:
        return sorted(self.values)

    def may_be_in(self, chunk: pq.ColumnChunkMetaData) -> bool:
        """Return whether any id lies between a Parquet column chunk's minimum and maximum."""
        statistics = chunk.statistics
        if statistics is None or not statistics.has_min_max:
            return bool(self.values)
        index = bisect_left(self._sorted, statistics.min)
        return index < len(self._sorted) and bool(self._sorted[index] <= statistics.max)

    def rows_in(self, column: pa.Array) -> Rows:
        """Return the rows that contain one of the ids, in a column of strings or string lists."""
        if pa.types.is_list(column.type) or pa.types.is_large_list(column.type):
            parents = pc.list_parent_indices(column).to_numpy()
            return np.unique(parents[self.rows_in(column.flatten())]).astype(np.int64)
        if len(self.values) > len(column):  # Arrow would hash all ids again for each column.
            return np.flatnonzero([value in self.values for value in column.to_pylist()])
        if 0 < len(self.values) <= _FEW_IDS:
            is_equal = reduce(pc.or_, (pc.equal(column, value) for value in self.values))
        else:
            is_equal = pc.is_in(column, pa.array(self._sorted, pa.string()))
        return np.flatnonzero(is_equal.fill_null(False).to_numpy(zero_copy_only=False))


Wanted = Mapping[str, Ids]
"""The ids to search for, by column name. Files may lack any of these columns."""


def find_rows(storage: Storage, paths: Sequence[str], wanted: Wanted) -> dict[str, Rows]:
    """Search Parquet files for ids in parallel, and return the matching row indices by path.

    Files without a match are left out. A part with media is not read if its copy without media,
    which has the same rows, is also among the ``paths``.
    """
    if not any(ids.values for ids in wanted.values()):
        return {}
    all_paths = set(paths)
    light_copies = {
        path: without_media(path) for path in all_paths if without_media(path) in all_paths
    }
    files = sorted(all_paths - light_copies.keys())

    starts = range(0, len(files), FILES_PER_TASK)
    tasks = ((storage, files[start : start + FILES_PER_TASK], wanted) for start in starts)
    rows_by_file: dict[str, Rows] = {}
    for task_matches in parallel_map(_search_files, tasks):
        rows_by_file.update(task_matches)

    matches = {}
    for path in paths:
        searched_file = light_copies.get(path, path)
        if searched_file in rows_by_file:
            matches[path] = rows_by_file[searched_file]
    return matches


def read_matches(
    storage: Storage, paths: Sequence[str], wanted: Wanted, columns: list[str]
) -> list[dict[str, Any]]:
    """Return the rows that contain one of the ids, as dicts.

    Args:
        storage: The workspace.
        paths: The Parquet files to search.
        wanted: The ids to search for, by column name.
        columns: The columns to return. They should be small, because all matches stay in memory.
    """
    matches = find_rows(storage, paths, wanted)
    tasks = ((storage, path, rows, columns) for path, rows in matches.items())
    return [row for table in parallel_map(Storage.read_rows, tasks) for row in table.to_pylist()]


def drop_rows(storage: Storage, paths: Iterable[str], wanted: Wanted) -> None:
    """Rewrite Parquet files in place, without the rows that contain one of the ids."""
    list(parallel_map(_drop_from_file, ((storage, path, wanted) for path in paths)))


def read_without(storage: Storage, path: str, rows: Rows) -> pa.Table:
    """Read a Parquet file without the rows at the given indices."""
    table = storage.read_table(path)
    return table.filter(other_rows(len(table), rows))


def other_rows(num_rows: int, rows: Rows) -> pa.Array:
    """Return a mask [num_rows] that is false at the indices ``rows``, and true elsewhere."""
    mask = np.ones(num_rows, np.bool_)
    mask[rows] = False
    return pa.array(mask)


def _search_files(storage: Storage, paths: Sequence[str], wanted: Wanted) -> list[tuple[str, Rows]]:
    """Return the path and the matching row indices of each file that contains one of the ids."""
    matches = []
    for path in paths:
        rows = _matching_rows(storage, path, wanted)
        if len(rows):
            matches.append((path, rows))
    return matches


def _drop_from_file(storage: Storage, path: str, wanted: Wanted) -> None:
    """Rewrite one file without the rows that contain one of the ids."""
    # The task searches itself. Indices from the caller would remove other rows if it ran twice.
    rows = _matching_rows(storage, path, wanted)
    if len(rows):
        storage.write_rows(path, read_without(storage, path, rows).combine_chunks())


def _matching_rows(storage: Storage, path: str, wanted: Wanted) -> Rows:
    """Return the indices of a Parquet file's rows that contain one of the ids."""
    matches = [np.zeros(0, np.int64)]
    with pa.OSFile(storage.path(path)) if storage.is_local else storage.open(path) as opened:
        file = pq.ParquetFile(opened)
        column_indices = {}
        for index, leaf in enumerate(file.schema):
            name = leaf.path.partition(".list.")[0]  # A list's leaf is NAME.list.element.
            if name in wanted and leaf.logical_type.type == "STRING":
                column_indices[name] = index
        if not column_indices:
            return np.zeros(0, np.int64)

        first_row = 0
        for number in range(file.num_row_groups):
            row_group = file.metadata.row_group(number)
            for name, index in column_indices.items():
                if wanted[name].may_be_in(row_group.column(index)):
                    [column] = file.read_row_group(number, [name], use_threads=False).columns
                    matches.append(first_row + wanted[name].rows_in(column.combine_chunks()))
            first_row += row_group.num_rows
    return np.unique(np.concatenate(matches))
