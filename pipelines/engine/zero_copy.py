"""Store Python values in an Arrow column, from which their arrays are read without a copy.

With plain pickling, the thread that feeds a GPU would copy each image three times. Here, arrays and
Arrow tables travel next to their pickle (protocol 5, PEP 574), and are views of the column.

A value consists of the number of its pieces, their sizes, and the pieces. The pickle comes first.
"""

import pickle
import struct
from collections.abc import Iterable
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import pyarrow as pa

from nextscale.infra.arithmetic import ceil_div

_ALIGNMENT = 64  # Arrow's kernels expect this alignment of their buffers, in bytes.


def to_column(values: Iterable[Any]) -> pa.LargeBinaryArray:
    """Return a column with one serialized value per row. Each array is copied once."""
    rows = [_to_pieces(value) for value in values]
    row_sizes = (sum(_padded(len(piece)) for piece in pieces) for pieces in rows)
    offsets = np.array([0, *accumulate(row_sizes)], np.int64)
    buffer = pa.allocate_buffer(int(offsets[-1]))

    data = memoryview(buffer).cast("B")
    position = 0
    for pieces in rows:
        for piece in pieces:
            data[position : position + len(piece)] = piece
            position += _padded(len(piece))
    buffers = [None, pa.py_buffer(offsets), buffer]
    return pa.LargeBinaryArray.from_buffers(pa.large_binary(), len(rows), buffers)


def from_column(column: pa.ChunkedArray, *, is_writable: bool = False) -> list[Any]:
    """Return the values of `to_column`. Their arrays are read-only views, or writable copies."""
    values = []
    for chunk in filter(len, column.chunks):
        _, offsets_buffer, buffer = chunk.buffers()
        offsets = np.frombuffer(offsets_buffer, np.int64)[chunk.offset :][: len(chunk) + 1]
        data = memoryview(buffer).cast("B").toreadonly()
        for start, end in pairwise(offsets.tolist()):
            row = memoryview(bytearray(data[start:end])) if is_writable else data[start:end]
            values.append(_from_row(row))
    return values


def _to_pieces(value: Any) -> list[memoryview]:
    """Return the header, the pickle and the buffers of a value."""
    buffers: list[pickle.PickleBuffer] = []
    pickled = pickle.dumps(value, protocol=5, buffer_callback=buffers.append)
    pieces = [memoryview(pickled), *(buffer.raw() for buffer in buffers)]
    header = struct.pack(f"{1 + len(pieces)}q", len(pieces), *map(len, pieces))
    return [memoryview(header), *pieces]


def _from_row(row: memoryview) -> Any:
    [num_pieces] = struct.unpack_from("q", row)
    _, *sizes = struct.unpack_from(f"{1 + num_pieces}q", row)
    position = _padded(struct.calcsize("q") * (1 + num_pieces))
    pieces = []
    for size in sizes:
        pieces.append(row[position : position + size])
        position += _padded(size)
    return pickle.loads(pieces[0], buffers=pieces[1:])


def _padded(size: int) -> int:
    return ceil_div(size, _ALIGNMENT) * _ALIGNMENT
