"""Find the nearest codes, with the same result for an image in any batch.

The search is a matrix product followed by a top-k that breaks ties by index. For speed, the top-k
has two steps: it finds the k blocks with the largest maxima, and then searches only these blocks.
"""

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor

MEMORY_BYTES = 64 * 2**20
_CACHE_BYTES = 2 * 2**20  # This is roughly the CPU cache that one core can use.
_FLOAT32_BYTES = 4
_BLOCK_SIZE = 64  # Values per block in `stable_topk`.


def largest_products(
    queries: Tensor, keys: Tensor, k: int, memory_bytes: int = MEMORY_BYTES
) -> tuple[Tensor, Tensor]:
    """Find the k keys with the largest inner product for each query.

    Args:
        queries: The n query vectors of each of B images, [B, n, D].
        keys: One column per code, [D, V].
        k: The number of results per query.
        memory_bytes: The size limit of the products that are computed at once.

    Returns:
        The indices and the products, [B, n, k] each, largest first. Ties go to the lower index.
    """
    batch, num_rows, _ = queries.shape
    index = torch.empty((batch, num_rows, k), dtype=torch.long, device=queries.device)
    values = queries.new_empty(index.shape)

    # On a CPU, the search is fastest if the product fits into the cache.
    max_bytes = min(memory_bytes, _CACHE_BYTES) if queries.is_cpu else memory_bytes
    max_rows = max(1, max_bytes // (_FLOAT32_BYTES * keys.shape[1]))
    max_images = max(1, max_rows // num_rows)

    # `bmm` computes one product per image, because the shape affects the last bits of the result.
    for first_image in range(0, batch, max_images):
        images = slice(first_image, first_image + max_images)
        for first_row in range(0, num_rows, max_rows):
            block = (images, slice(first_row, first_row + max_rows))
            product = torch.bmm(queries[block], keys.expand(len(queries[block]), -1, -1))
            values[block], index[block] = stable_topk(product, k)
    return index, values


def stable_topk(values: Tensor, k: int) -> tuple[Tensor, Tensor]:
    """Return the k largest float32 values of the last dimension and their indices, [..., k] each.

    At least k values must be above -inf. The result is sorted, and equal values are sorted by
    index. `torch.topk` does not specify the order of equal values, and on a CPU it takes longer
    than the matrix product before it.
    """
    if k == 1:
        # Both argmax functions return the first of equal values. On a CPU, NumPy's is faster.
        if values.device.type == "cpu":
            index = torch.from_numpy(values.numpy().argmax(axis=-1, keepdims=True))
        else:
            index = values.argmax(dim=-1, keepdim=True)
        return values.gather(-1, index), index

    # Search the maxima of fixed blocks first: the k blocks with the largest maxima contain the k
    # largest values.
    remainder = values.shape[-1] % _BLOCK_SIZE
    if remainder:
        values = F.pad(values, (0, _BLOCK_SIZE - remainder), value=-torch.inf)
    blocks = values.reshape(*values.shape[:-1], -1, _BLOCK_SIZE)
    num_blocks = blocks.shape[-2]
    maxima = blocks.amax(dim=-1)
    if values.device.type == "cpu":
        return _topk_on_cpu(blocks, maxima, k)

    # On a GPU, gather each row's best blocks into `candidates`, and search them. The blocks are
    # sorted by position, so that ties still go to the lower index.
    best_blocks = _topk_indices(maxima, min(k, num_blocks)).sort(dim=-1).values
    batch_shape = best_blocks.shape[:-1]
    rows = torch.arange(batch_shape.numel(), device=best_blocks.device).view(*batch_shape, 1)
    flat_blocks = (rows * num_blocks + best_blocks).flatten()
    candidates = blocks.flatten(0, -2).index_select(0, flat_blocks).view(*batch_shape, -1)

    best = _topk_indices(candidates, k)
    # Convert positions among the candidates back to indices into `values`.
    index = best_blocks.gather(-1, best // _BLOCK_SIZE) * _BLOCK_SIZE + best % _BLOCK_SIZE
    return candidates.gather(-1, best), index


def _topk_indices(values: Tensor, k: int) -> Tensor:
    """Return the indices of the k largest values, equal values sorted by index."""
    bits = (values + 0.0).view(torch.int32)  # Adding 0.0 turns -0.0 into 0.0.
    # Flipping all bits but the sign of negative floats makes the integers sort like the floats.
    ordered_bits = bits ^ ((bits >> 31) & 0x7FFFFFFF)

    # The lower half of each 64-bit key breaks ties in favour of the lower index.
    reversed_index = torch.arange(values.shape[-1] - 1, -1, -1, device=values.device)
    sort_keys = (ordered_bits.long() << 32) | reversed_index
    return sort_keys.topk(k, dim=-1).indices


def _topk_on_cpu(blocks: Tensor, maxima: Tensor, k: int) -> tuple[Tensor, Tensor]:
    """Return the k largest values and their indices with NumPy, twice as fast as a sort.

    ``blocks`` [..., num_blocks, _BLOCK_SIZE] contains the values, and ``maxima`` [..., num_blocks]
    the maximum of each block. Only the k best blocks are searched. ``maxima`` is overwritten.
    """
    batch_shape = maxima.shape[:-1]
    num_blocks = maxima.shape[-1]
    values = blocks.numpy().reshape(-1, num_blocks, _BLOCK_SIZE)
    rows = np.arange(batch_shape.numel())[:, None]

    best_blocks = _pop_maxima(maxima.numpy().reshape(-1, num_blocks), min(k, num_blocks))
    best_blocks.sort(axis=-1)  # Ties then go to the lower index.
    candidates = values[rows, best_blocks].reshape(len(rows), -1)
    best = _pop_maxima(candidates, k)

    block = best_blocks[rows, best // _BLOCK_SIZE]
    offset = best % _BLOCK_SIZE
    top_values = torch.from_numpy(values[rows, block, offset])
    top_indices = torch.from_numpy(block * _BLOCK_SIZE + offset)
    return top_values.view(*batch_shape, k), top_indices.view(*batch_shape, k)


def _pop_maxima(values: NDArray[np.float32], k: int) -> NDArray[np.int64]:
    """Return the indices [n, k] of each row's k largest values, and set these values to -inf."""
    index = np.empty((len(values), k), np.int64)
    rows = np.arange(len(values))
    for column in index.T:
        column[:] = values.argmax(axis=-1)  # Ties go to the lower index.
        values[rows, column] = -np.inf
    return index
