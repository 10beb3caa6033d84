"""Find and add the paid results of a workspace (see `answer_files`).

A process copies the indexes of all files to a temporary file, with eight bytes for each result. It
then needs no request for a result that does not exist, and one for each row group with results.
It sees the files that existed at its first search, and those that it has written since.
"""

import mmap
import tempfile
import threading
import uuid
import weakref
from collections.abc import Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import answer_files
from nextscale.infra.tables.answer_files import (
    GROUP_ROWS,
    ROW_MASK,
    STORED,
    AnswerFile,
    DamagedFileError,
    Indexed,
)

Row = dict[str, Any]
"""A result, with the columns of `STORED`."""

CACHED_GROUPS = 64  # A row group of captions takes about 1 MB.
CACHED_FOOTERS = 16  # The footer of a large file takes about 10 MB.
READ_THREADS = 8  # This many indexes are read from an object store at once.


class AnswerStore:
    """The store of a workspace, as one process sees it. It is thread-safe."""

    def __init__(self, storage: Storage) -> None:
        self.storage = storage
        self.damaged: set[str] = set()  # The full paths of the damaged files that it has met.
        self._files: set[AnswerFile] | None = None  # They are listed at the first search.
        self._indexes: dict[Indexed, _Index] = {}
        self._own_files: set[AnswerFile] = set()  # No other worker merges these.
        self._lock = threading.Lock()
        self._merging = threading.Lock()
        self._read_group = lru_cache(CACHED_GROUPS)(self._read_uncached_group)
        self._read_footer = lru_cache(CACHED_FOOTERS)(self._read_uncached_footer)

    def find(self, indexed: Indexed, values: Collection[str]) -> list[Row]:
        """Return the rows whose column ``indexed`` has one of the values, in any order.

        A row may occur twice, if a merge was interrupted. Damaged files are left out.
        """
        wanted = set(values)
        hashes = np.unique(answer_files.hash_values(wanted))
        with self._lock:
            while wanted:
                try:
                    rows = self._find_hashes(indexed, hashes)
                except FileNotFoundError:  # Another process has merged a file.
                    files = set(answer_files.list_files(self.storage))
                    if files == self._files:
                        raise
                    self._files = files
                else:
                    return [row for row in rows if row[indexed] in wanted]
        return []

    def add(self, rows: Sequence[Row]) -> None:
        """Write results to a new file."""
        table = pa.Table.from_pylist(rows, STORED)
        file = answer_files.write_file(self.storage, uuid.uuid4().hex, len(table), [table])
        self._replace([], file)

    def merge_own_files(self) -> None:
        """Merge the small files that this object has written, unless another thread does so."""
        if not self._merging.acquire(blocking=False):
            return
        try:
            while groups := answer_files.plan_merges(self._own_files.copy()):
                for files in groups:
                    merged = answer_files.merge_files(self.storage, files)
                    self._own_files.difference_update(files)
                    if merged:
                        self._replace(files, merged)
        finally:
            self._merging.release()

    def _replace(self, old_files: Iterable[AnswerFile], new_file: AnswerFile) -> None:
        with self._lock:
            self._own_files.add(new_file)
            if self._files is not None:
                self._files.difference_update(old_files)
                self._files.add(new_file)

    def _find_hashes(self, indexed: Indexed, hashes: NDArray[np.uint64]) -> list[Row]:
        """Return the rows with these sorted hashes. Raises FileNotFoundError."""
        if self._files is None:
            self._files = set(answer_files.list_files(self.storage))
        if indexed not in self._indexes:
            self._indexes[indexed] = _Index()
        index = self._indexes[indexed]
        self._load_indexes(index, indexed, sorted(self._files - index.places.keys()))

        rows = []
        for file in self._files:
            numbers = _find_row_numbers(index.entries_of(file), hashes)
            for group in np.unique(numbers // GROUP_ROWS) if len(numbers) else ():
                table = self._read_group(file, int(group))
                if table is not None:
                    in_group = numbers[numbers // GROUP_ROWS == group] % GROUP_ROWS
                    rows += table.take(in_group).to_pylist()
        return rows

    def _load_indexes(self, index: "_Index", indexed: Indexed, files: list[AnswerFile]) -> None:
        def read(file: AnswerFile) -> NDArray[np.uint64]:
            try:
                return answer_files.read_index(self.storage, file, indexed)
            except DamagedFileError:
                self._report_damage(file)
                return np.zeros(0, np.uint64)

        for start in range(0, len(files), READ_THREADS):
            chosen = files[start : start + READ_THREADS]
            with ThreadPoolExecutor(1 if self.storage.is_local else READ_THREADS) as threads:
                for file, entries in zip(chosen, threads.map(read, chosen), strict=True):
                    index.append(file, entries)

    def _read_uncached_footer(self, file: AnswerFile) -> pq.FileMetaData:
        with answer_files.open_file(self.storage, file) as parquet:
            return parquet.metadata

    def _read_uncached_group(self, file: AnswerFile, group: int) -> pa.Table | None:
        """Return a row group, or None if it is damaged. Raises FileNotFoundError."""
        try:
            with answer_files.open_file(self.storage, file, self._read_footer(file)) as parquet:
                rows = parquet.read_row_group(group, use_threads=False)
            answer_files.check_columns(rows, STORED.names)
        except DamagedFileError:
            self._report_damage(file)
            return None
        return rows

    def _report_damage(self, file: AnswerFile) -> None:
        path = self.storage.path(file.path)
        self.damaged.add(path)
        answer_files.warn_of_damage(path)


class _Index:
    """The index entries of many files, in a temporary file that the system caches in memory."""

    def __init__(self) -> None:
        self.places: dict[AnswerFile, slice] = {}
        self._file = tempfile.TemporaryFile()  # noqa: SIM115
        weakref.finalize(self, self._file.close)
        self._num_entries = 0
        self._mapped: NDArray[np.uint64] = np.zeros(0, np.uint64)

    def append(self, file: AnswerFile, entries: NDArray[np.uint64]) -> None:
        self._file.write(entries.data)
        self.places[file] = slice(self._num_entries, self._num_entries + len(entries))
        self._num_entries += len(entries)

    def entries_of(self, file: AnswerFile) -> NDArray[np.uint64]:
        if len(self._mapped) < self._num_entries:
            self._file.flush()
            memory = mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_READ)
            self._mapped = np.frombuffer(memory, np.uint64)
        return self._mapped[self.places[file]]


def _find_row_numbers(entries: NDArray[np.uint64], hashes: NDArray[np.uint64]) -> NDArray[np.int64]:
    """Return the row numbers of all entries of a sorted index that have one of the hashes."""
    starts = entries.searchsorted(hashes)
    ends = entries.searchsorted(hashes | ROW_MASK, side="right")
    matches = [entries[starts[found] : ends[found]] for found in np.flatnonzero(starts < ends)]
    return (np.concatenate([entries[:0], *matches]) & ROW_MASK).astype(np.int64)
