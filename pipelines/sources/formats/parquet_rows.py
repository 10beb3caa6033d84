"""Read the rows of columnar tables in chunks of limited size.

pandas and pyarrow write up to a million rows into a row group, which can exceed the memory. pyarrow
cannot read a group with more than 2 GiB of nested bytes at once (apache/arrow#32723).
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, BinaryIO, Protocol

import pyarrow as pa
import pyarrow.parquet as pq

UNREADABLE = (pa.ArrowInvalid, pa.ArrowNotImplementedError, UnicodeDecodeError, OSError)
UNKNOWN_ROWS = sys.maxsize  # A stream is a single group that ends with its last batch.

_CHUNK_BYTES = 64 << 20
_NO_ROWS = pa.record_batch([], names=[])
_CHUNK_ROWS = 256  # Large equal values can follow small ones, and no statistic shows their size.
_FIRST_ROWS = 16


class RowGroups(Protocol):
    """An open table whose rows are divided into groups, each of which is read from its start."""

    schema: pa.Schema
    sizes: list[int]  # The number of rows in each group, or `UNKNOWN_ROWS`.

    def read_group(self, group: int, columns: list[str]) -> Iterator[pa.RecordBatch]:
        """Yield some columns of a group in batches. Raises one of `UNREADABLE`."""


class ParquetGroups:
    """The `RowGroups` of a Parquet file. With ``buffer_bytes``, pages are only read when needed."""

    def __init__(self, file: BinaryIO, buffer_bytes: int = 0) -> None:
        # By default, pyarrow reads all columns of a group completely, and ignores `buffer_size`.
        self.file = pq.ParquetFile(file, buffer_size=buffer_bytes, pre_buffer=not buffer_bytes)
        self.schema = self.file.schema_arrow
        groups = map(self.file.metadata.row_group, range(self.file.num_row_groups))
        self.sizes = [group.num_rows for group in groups]

    def read_group(self, group: int, columns: list[str]) -> Iterator[pa.RecordBatch]:
        metadata = self.file.metadata.row_group(group)
        names = set(columns)
        total_bytes = 0
        for i in range(metadata.num_columns):
            column = metadata.column(i)
            if column.path_in_schema.split(".")[0] in names:
                total_bytes += column.total_uncompressed_size

        rows_that_fit = metadata.num_rows * _CHUNK_BYTES // max(total_bytes, 1)
        batch_size = max(1, min(rows_that_fit, _CHUNK_ROWS))
        first_size = min(batch_size, _FIRST_ROWS)
        for batch in self.file.iter_batches(first_size, row_groups=[group], columns=columns):
            # Equal values are stored only once, so only decoded rows show their size.
            rows_that_fit = len(batch) * _CHUNK_BYTES // max(batch.nbytes, 1)
            self.file.reader.set_batch_size(max(1, min(rows_that_fit, batch_size)))
            yield batch


class ArrowGroups:
    """An Arrow stream, as Hugging Face's `datasets` writes it, or a Feather file, as one group."""

    def __init__(self, file: BinaryIO) -> None:
        self.file = file
        self.schema = self._open().schema
        self.sizes = [UNKNOWN_ROWS]

    def _open(self) -> pa.RecordBatchReader:
        self.file.seek(0)
        is_feather = self.file.read(6) == b"ARROW1"
        self.file.seek(0)
        if not is_feather:
            return pa.ipc.open_stream(self.file)
        reader = pa.ipc.open_file(self.file)
        batches = (reader.get_batch(i) for i in range(reader.num_record_batches))
        return pa.RecordBatchReader.from_batches(reader.schema, batches)

    def read_group(self, group: int, columns: list[str]) -> Iterator[pa.RecordBatch]:
        for batch in self._open():
            batch.validate(full=True)  # Unlike Parquet, Arrow data are not checked on reading.
            yield batch.select(whole_columns(columns))


def whole_columns(columns: list[str]) -> list[str]:
    """Replace a nested field such as ``video.path``, which only Parquet reads alone."""
    return list(dict.fromkeys(column.removesuffix(".path") for column in columns))


def iterate_rows(
    table: RowGroups, columns: list[str], first: int = 0, stop: int = sys.maxsize
) -> Iterator[dict[str, Any] | None]:
    """Yield a range of rows as dicts. A row with invalid UTF-8 is yielded as None.

    Args:
        table: The open table.
        columns: The columns to read.
        first: The 0-based number of the first row.
        stop: The number of the first row that is no longer read.
    """
    position = 0
    for group, num_rows in enumerate(table.sizes):
        if position + num_rows <= first:
            position += num_rows
            continue
        for batch in table.read_group(group, columns):
            if position >= stop:
                return
            num_skipped = max(first - position, 0)
            yield from _to_rows(batch[num_skipped : stop - position])
            position += len(batch)


def _to_rows(batch: pa.RecordBatch) -> list[dict[str, Any] | None]:
    """Convert a batch to dicts, and retry row by row if a value cannot be converted.

    A row with invalid UTF-8 becomes None. Any other unconvertible cell becomes None in its row.
    """
    try:
        rows: list[dict[str, Any] | None] = batch.to_pylist()
        return rows
    except (ValueError, OverflowError) as error:
        if len(batch) > 1:
            rows = []
            for i in range(len(batch)):
                rows += _to_rows(batch.slice(i, 1))
            return rows
        if isinstance(error, UnicodeDecodeError):
            return [None]

        row: dict[str, Any] = dict.fromkeys(batch.schema.names)
        for name in row:  # Python cannot represent some times, such as the year 10000.
            with suppress(ValueError, OverflowError):
                row[name] = batch[name][0].as_py()
        return [row]


class GroupReader:
    """Gives access by row number to one of the `RowGroups`, with only one chunk in memory.

    Rows should be requested in ascending order, because going back restarts ``read_chunks``.
    """

    chunk: pa.RecordBatch  # The rows that are currently in memory.
    first: int  # The row number at which `chunk` starts.

    def __init__(self, read_chunks: Callable[[], Iterator[pa.RecordBatch]]) -> None:
        self.read_chunks = read_chunks
        self._restart()

    def find(self, row: int) -> tuple[pa.RecordBatch, int]:
        """Return a batch that contains the row, and the row's position in it.

        Raises one of `UNREADABLE` if the data up to this row are damaged.
        """
        if row < self.first:
            self._restart()
        while row >= self.first + len(self.chunk):
            self.first += len(self.chunk)
            self.chunk = _NO_ROWS  # Free the old chunk before the next one is read.
            try:
                self.chunk = next(self.chunks)
            except UNREADABLE:
                self._restart()
                raise
        return self.chunk, row - self.first

    def _restart(self) -> None:
        """Start reading again from the first row."""
        self.first = 0
        self.chunk = _NO_ROWS
        self.chunks = self.read_chunks()
