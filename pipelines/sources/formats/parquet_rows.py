"""Rows of Parquet and Arrow files, read in chunks of limited size.

pandas and pyarrow write up to a million rows into a row group, which can exceed the memory. pyarrow
cannot read a group with more than 2 GiB of nested bytes at once (apache/arrow#32723).
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

UNREADABLE = (pa.ArrowInvalid, pa.ArrowNotImplementedError, UnicodeDecodeError, OSError)

_CHUNK_BYTES = 64 << 20
_NO_ROWS = pa.record_batch([], names=[])
_CHUNK_ROWS = 4_096  # equal values are stored once, and may be larger than they seem


def iterate_rows(
    file: "pq.ParquetFile", columns: list[str], first: int = 0, stop: int = sys.maxsize
) -> Iterator[dict[str, Any] | None]:
    """Yield the values of the rows from ``first`` to ``stop``, or None if a text is not UTF-8."""
    number = 0
    for group in range(file.num_row_groups):
        if number + (num_rows := file.metadata.row_group(group).num_rows) <= first:
            number += num_rows
            continue
        for batch in iterate_batches(file, group, columns):
            if number >= stop:
                return
            yield from _to_rows(batch[max(first - number, 0) : stop - number])
            number += len(batch)


def _to_rows(batch: pa.RecordBatch) -> list[dict[str, Any] | None]:
    try:
        rows: list[dict[str, Any] | None] = batch.to_pylist()
        return rows
    except (ValueError, OverflowError) as error:
        if len(batch) > 1:
            return [row for i in range(len(batch)) for row in _to_rows(batch.slice(i, 1))]
        if isinstance(error, UnicodeDecodeError):
            return [None]
        row: dict[str, Any] = dict.fromkeys(batch.schema.names)
        for name in row:  # Python cannot represent some times, such as the year 10000
            with suppress(ValueError, OverflowError):
                row[name] = batch[name][0].as_py()
        return [row]


def open_arrow(file: BinaryIO) -> pa.RecordBatchReader:
    """Open an Arrow file: a stream, as Hugging Face's `datasets` writes it, or a Feather file."""
    is_feather, _ = file.read(6) == b"ARROW1", file.seek(0)
    if not is_feather:
        return pa.ipc.open_stream(file)
    reader = pa.ipc.open_file(file)
    batches = map(reader.get_batch, range(reader.num_record_batches))
    return pa.RecordBatchReader.from_batches(reader.schema, batches)


def arrow_batches(file: BinaryIO, columns: list[str]) -> Iterator[pa.RecordBatch]:
    """Yield the batches of an Arrow file from its start."""
    file.seek(0)
    names = list(dict.fromkeys(column.removesuffix(".path") for column in columns))
    for batch in open_arrow(file):
        batch.validate(full=True)  # unlike Parquet, the format is not checked while it is read
        yield batch.select(names)


def arrow_rows(file: BinaryIO, columns: list[str]) -> Iterator[dict[str, Any] | None]:
    """Yield the values of all rows of an Arrow file."""
    return (row for batch in arrow_batches(file, columns) for row in _to_rows(batch))


class GroupReader:
    """Reads a row group or an Arrow file in order. Only the last chunk remains in memory."""

    chunk: pa.RecordBatch  # the rows from `first`
    first: int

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
            self.chunk = _NO_ROWS  # only one chunk is in memory
            try:
                self.chunk = next(self.chunks)
            except UNREADABLE:
                self._restart()
                raise
        return self.chunk, row - self.first

    def _restart(self) -> None:
        self.first = 0
        self.chunk = _NO_ROWS
        self.chunks = self.read_chunks()


def iterate_batches(
    file: "pq.ParquetFile", group: int, columns: list[str]
) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a row group in chunks."""
    metadata = file.metadata.row_group(group)
    chunks = (metadata.column(i) for i in range(metadata.num_columns))
    sizes = [c.total_uncompressed_size for c in chunks if c.path_in_schema.split(".")[0] in columns]
    rows = metadata.num_rows * _CHUNK_BYTES // max(sum(sizes), 1)
    yield from file.iter_batches(max(1, min(rows, _CHUNK_ROWS)), [group], columns)
