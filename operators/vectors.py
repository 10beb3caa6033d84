"""Convert columns of vectors to matrices, and multiply them."""

from dataclasses import dataclass
from functools import lru_cache
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.store.storage import Storage

Matrix = NDArray[np.float32]
Mask = NDArray[np.bool_]

_BLOCK_ROWS = 256


def to_matrix(column: pa.ChunkedArray | pa.Array) -> tuple[Matrix, Mask]:
    """Return the vectors [n, d] of the rows that have one, and which rows these are.

    Raises ValueError if their lengths differ.
    """
    has_vector = column.is_valid().to_numpy(zero_copy_only=False)
    if not has_vector.any():
        return np.zeros((0, 0), np.float32), has_vector
    if (count := pc.count_distinct(pc.list_value_length(column)).as_py()) > 1:
        raise ValueError(f"lists of {count} lengths: compute them all with one operator")
    values = pc.list_flatten(column).to_numpy()
    if values.dtype == np.float16:
        values = _to_float32(values)
    return values.reshape(int(has_vector.sum()), -1), has_vector


def _to_float32(halves: NDArray[np.float16]) -> Matrix:
    """Convert by a table, which is twice as fast as `astype` of NumPy 2."""
    return _all_halves().take(halves.view(np.uint16))


@lru_cache(maxsize=1)
def _all_halves() -> Matrix:
    return np.arange(2**16, dtype=np.uint16).view(np.float16).astype(np.float32)


def products(vectors: Matrix, others: Matrix) -> Matrix:
    """Return ``vectors @ others.T``. A row's result does not depend on the number of rows."""
    result = np.empty((len(vectors), len(others)), np.float32)
    for start in range(0, len(vectors), _BLOCK_ROWS):
        block = vectors[start : start + _BLOCK_ROWS]
        padded = block if len(block) == _BLOCK_ROWS else _pad(block)
        result[start : start + _BLOCK_ROWS] = (padded @ others.T)[: len(block)]
    return result


def _pad(block: Matrix) -> Matrix:
    return np.pad(block, ((0, _BLOCK_ROWS - len(block)), (0, 0)))


def best_matches(vectors: Matrix, others: Matrix) -> tuple[NDArray[np.int64], Matrix]:
    """Return for each vector the other one with the largest product, and this product."""
    index, best = np.zeros(len(vectors), np.int64), np.zeros(len(vectors), np.float32)
    for start in range(0, len(vectors), _BLOCK_ROWS):
        block = slice(start, start + _BLOCK_ROWS)
        cosines = products(vectors[block], others)
        index[block], best[block] = cosines.argmax(axis=1), cosines.max(axis=1)
    return index, best


def with_nulls(values: Any, has_value: Mask, type_: pa.DataType) -> pa.Array:
    """Return a column with ``values`` in the rows of the mask, and nulls in the others."""
    positions = pa.array(np.cumsum(has_value) - 1, mask=~has_value)
    return pa.array(values, type_).take(positions)


@dataclass(frozen=True)
class FittedFile:
    """A table of the workspace that a pipeline has computed for an operator."""

    not_in_output: ClassVar[tuple[str, ...]] = ("workspace", "path")

    workspace: str
    path: str
    content: str  # its digest

    def read(self) -> pa.Table:
        return _read(self)


@lru_cache(maxsize=4)
def _read(file: FittedFile) -> pa.Table:
    return Storage(file.workspace).read_table(file.path)
