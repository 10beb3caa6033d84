"""Convert columns of vectors to matrices, and multiply them."""

from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError

Matrix = NDArray[np.float32]
Mask = NDArray[np.bool_]

_BLOCK_ROWS = 256


def to_matrix(column: pa.ChunkedArray | pa.Array) -> tuple[Matrix, Mask]:
    """Convert an Arrow column of vectors to a matrix, leaving out the null rows.

    Returns:
        The non-null vectors [n, d], and a mask [rows] of the rows that they come from.

    Raises:
        ConfigError: The vectors differ in length.
    """
    has_vector = column.is_valid().to_numpy(zero_copy_only=False)
    if not has_vector.any():
        return np.zeros((0, 0), np.float32), has_vector

    num_lengths = pc.count_distinct(pc.list_value_length(column)).as_py()
    if num_lengths > 1:
        raise ConfigError(
            f"the embeddings are lists of {num_lengths} lengths: use those of one model"
        )

    values = pc.list_flatten(column).to_numpy()
    if values.dtype == np.float16:
        values = _to_float32(values)
    return values.reshape(int(has_vector.sum()), -1), has_vector


def _to_float32(halves: NDArray[np.float16]) -> Matrix:
    """Convert float16 to float32 by table lookup, which is twice as fast as NumPy 2's `astype`."""
    return _float16_lookup_table().take(halves.view(np.uint16))


@lru_cache(maxsize=1)
def _float16_lookup_table() -> Matrix:
    """Return the float32 value of every float16 bit pattern, indexed by that pattern."""
    return np.arange(2**16, dtype=np.uint16).view(np.float16).astype(np.float32)


def products(vectors: Matrix, others: Matrix) -> Matrix:
    """Return the dot products [n, m] between ``vectors`` [n, d] and ``others`` [m, d].

    Rows are multiplied in zero-padded blocks of a fixed size, so that a row's rounding errors do
    not depend on the batch size.
    """
    result = np.empty((len(vectors), len(others)), np.float32)
    for start in range(0, len(vectors), _BLOCK_ROWS):
        block = vectors[start : start + _BLOCK_ROWS]
        padded = block if len(block) == _BLOCK_ROWS else _pad_block(block)
        result[start : start + _BLOCK_ROWS] = (padded @ others.T)[: len(block)]
    return result


def _pad_block(block: Matrix) -> Matrix:
    """Append rows of zeros until the block has `_BLOCK_ROWS` rows."""
    return np.pad(block, ((0, _BLOCK_ROWS - len(block)), (0, 0)))


def best_matches(vectors: Matrix, others: Matrix) -> tuple[NDArray[np.int64], Matrix]:
    """Find each vector's nearest neighbour among ``others``, by dot product.

    Args:
        vectors: The queries [n, d].
        others: The candidates [m, d].

    Returns:
        The index [n] of each query's best candidate, and their dot product [n].
    """
    best_indices = np.zeros(len(vectors), np.int64)
    best_cosines = np.zeros(len(vectors), np.float32)
    for start in range(0, len(vectors), _BLOCK_ROWS):
        block = slice(start, start + _BLOCK_ROWS)
        cosines = products(vectors[block], others)
        best_indices[block] = cosines.argmax(axis=1)
        best_cosines[block] = cosines.max(axis=1)
    return best_indices, best_cosines


def with_nulls(values: Any, has_value: Mask, type_: pa.DataType) -> pa.Array:
    """Scatter ``values`` into the rows where ``has_value`` is True. The other rows are null."""
    positions = pa.array(np.cumsum(has_value) - 1, mask=~has_value)
    return pa.array(values, type_).take(positions)
