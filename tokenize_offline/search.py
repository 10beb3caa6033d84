"""Find the nearest codes, with the same result for an image in any batch."""

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor

MEMORY_BYTES = 64 * 2**20
_CACHE_BYTES = 2 * 2**20  # roughly the CPU cache that one core can use
_BLOCK = 64  # values per block in `stable_topk`


def largest_products(
    queries: Tensor, keys: Tensor, k: int, memory_bytes: int = MEMORY_BYTES
) -> tuple[Tensor, Tensor]:
    """Return the indices and values [B, n, k] of the largest of queries [B, n, D] @ keys [D, V].

    Equal values are sorted by index. ``memory_bytes`` limits the size of the product.
    """
    batch, num_rows, _ = queries.shape
    index = torch.empty((batch, num_rows, k), dtype=torch.long, device=queries.device)
    values = queries.new_empty(index.shape)
    # On a CPU, the search is fastest if the product fits into the cache.
    max_bytes = min(memory_bytes, _CACHE_BYTES) if queries.is_cpu else memory_bytes
    max_rows = max(1, max_bytes // (4 * keys.shape[1]))
    max_images = max(1, max_rows // num_rows)
    # One product per image, because its shape affects the last bits of the result.
    for first in range(0, batch, max_images):
        for start in range(0, num_rows, max_rows):
            block = slice(first, first + max_images), slice(start, start + max_rows)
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
    if values.shape[-1] % _BLOCK:
        values = F.pad(values, (0, -values.shape[-1] % _BLOCK), value=-torch.inf)
    blocks = values.reshape(*values.shape[:-1], -1, _BLOCK)
    num_blocks, maxima = blocks.shape[-2], blocks.amax(dim=-1)
    if values.device.type == "cpu":
        return _topk_on_cpu(blocks, maxima, k)
    # Sorted blocks keep the candidates in the order of their indices.
    block = _topk_indices(maxima, min(k, num_blocks)).sort(dim=-1).values
    rows = torch.arange(block[..., 0].numel(), device=block.device).view(*block.shape[:-1], 1)
    chosen = (rows * num_blocks + block).flatten()
    candidates = blocks.flatten(0, -2).index_select(0, chosen).view(*block.shape[:-1], -1)
    best = _topk_indices(candidates, k)
    index = block.gather(-1, best // _BLOCK) * _BLOCK + best % _BLOCK
    return candidates.gather(-1, best), index


def _topk_indices(values: Tensor, k: int) -> Tensor:
    """Return the indices of the k largest values, equal values sorted by index."""
    # Sort by one integer: the bits of the float in the order of its value (+ 0.0 removes negative
    # zeros), then the index.
    bits = (values + 0.0).view(torch.int32)
    rank = bits ^ ((bits >> 31) & 0x7FFFFFFF)
    index = torch.arange(values.shape[-1] - 1, -1, -1, device=values.device)
    return ((rank.long() << 32) | index).topk(k, dim=-1).indices


def _topk_on_cpu(blocks: Tensor, maxima: Tensor, k: int) -> tuple[Tensor, Tensor]:
    """Return `stable_topk` of blocks [..., num_blocks, _BLOCK], in half of the time of a sort."""
    shape, num_blocks = maxima.shape[:-1], maxima.shape[-1]
    cells, rows = blocks.numpy().reshape(-1, num_blocks, _BLOCK), np.arange(shape.numel())[:, None]
    block = _find_maxima(maxima.numpy().reshape(-1, num_blocks), min(k, num_blocks))
    block.sort(axis=-1)
    best = _find_maxima(cells[rows, block].reshape(len(rows), -1), k)
    block, cell = block[rows, best // _BLOCK], best % _BLOCK
    found = cells[rows, block, cell], block * _BLOCK + cell
    similarity, index = (torch.from_numpy(array).view(*shape, k) for array in found)
    return similarity, index


def _find_maxima(values: NDArray[np.float32], k: int) -> NDArray[np.int64]:
    """Return the indices [n, k] of the k largest values of each row, and overwrite these values."""
    index, rows = np.empty((len(values), k), np.int64), np.arange(len(values))
    for column in index.T:
        column[:] = values.argmax(axis=-1)  # the first of equal values
        values[rows, column] = -np.inf
    return index
