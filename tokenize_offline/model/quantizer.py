"""Multi-scale residual quantization with two codebooks and one shared index per position.

At each scale of a schedule, the residual is averaged over the cells of the scale's grid. Every cell
takes the index whose semantic and pixel codes are nearest together. The codes are upsampled to the
full grid and subtracted from the residual (VAR; TokenFlow for the two branches; paper, section
2.1). A convolution after the upsampling would make a scale depend on how many scales follow.

**Distances** are ``|a_sem - b_sem|^2 + w |a_pix - b_pix|^2`` of unit vectors, one per branch.
Normalizing a residual alone would discard its length, and the error would not shrink from scale to
scale. Therefore, a constant coordinate 1 is appended first, so that the angle encodes the length.
The unit of length is a parameter per branch and *absolute* scale. A code then means the same at
every scale, with another strength, and a scale means the same at every level.

Everything runs in float32 without TF32 and autocast. Ties go to the lowest index. Rounding can
change a code only where two squared distances differ by less than 5e-6. With real residuals, that
is the case for fewer than one token in a thousand.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor, nn

from nextscale.infra.sequence.schedules import MAX_SCALES, Grid

_CACHE_BYTES = 2 * 2**20  # roughly the CPU cache that one core can use
_BLOCK = 64  # values per block in `stable_topk`

Choose = Callable[[int, Tensor], Tensor]
"""Maps (scale index from 0, residual rows [B, h*w, D]) to the codes to subtract, [B, h*w]."""


class Quantized(NamedTuple):
    """The result of a training pass."""

    features: Tensor  # [B, D, H, W], with a straight-through gradient to the encoder
    commit_loss: Tensor  # pulls features to their codes
    codebook_loss: Tensor  # pulls codes to the features
    codes: Tensor  # [B, N]; -1 for dropped scales


class Quantizer(nn.Module):
    """Codebooks of V = ``num_codes`` pairs of vectors, [V, semantic_dim] and [V, pixel_dim].

    ``pixel_weight`` is w in the module's docstring. ``memory_bytes`` limits the size of the
    distance matrix.
    """

    def __init__(
        self,
        num_codes: int,
        semantic_dim: int,
        pixel_dim: int,
        pixel_weight: float = 1.0,
        memory_bytes: int = 64 * 2**20,
    ) -> None:
        super().__init__()
        self.num_codes, self.dims = num_codes, (semantic_dim, pixel_dim)
        self.pixel_weight, self.memory_bytes = pixel_weight, memory_bytes
        self.semantic = nn.Parameter(torch.randn(num_codes, semantic_dim) / semantic_dim**0.5)
        self.pixel = nn.Parameter(torch.randn(num_codes, pixel_dim) / pixel_dim**0.5)
        self.log_magnitude = nn.Parameter(torch.zeros(MAX_SCALES, 2))

    def magnitude(self, scale: int) -> Tensor:
        """Return the unit of length of each coordinate at this scale (index from 0), [D]."""
        semantic, pixel = self.log_magnitude[scale].exp()
        return torch.cat([semantic.expand(self.dims[0]), pixel.expand(self.dims[1])])

    def embed(self, codes: Tensor, scale: int) -> Tensor:
        """Return the vectors of codes [...] at this scale, [..., D]."""
        halves = F.embedding(codes, self.semantic), F.embedding(codes, self.pixel)
        return torch.cat(halves, dim=-1) * self.magnitude(scale)

    def upsample(self, codes: Tensor, scale: int, grid: Grid, size: Grid) -> Tensor:
        """Upsample the vectors of codes [B, h*w] from ``grid`` to ``size``: [B, D, *size]."""
        cells = self.embed(codes, scale).transpose(1, 2).reshape(len(codes), -1, *grid)
        if grid == size:
            return cells
        return F.interpolate(cells, size=size, mode="bicubic", align_corners=False)

    @torch.no_grad()
    def search_keys(self) -> Tensor:
        """Return the normalized codes for `nearest`, [D + 2, V]. Compute them once per image."""
        return self._normalize(self.semantic, self.pixel).mT

    @torch.no_grad()
    def nearest(
        self, rows: Tensor, scale: int, k: int = 1, keys: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Return the indices and squared distances of the k nearest codes, [B, n, k] each.

        ``rows`` are residuals [B, n, D]. The nearest code comes first. Equal distances are sorted
        by index. ``keys`` are the result of `search_keys`, which is computed if missing.
        """
        keys = self.search_keys() if keys is None else keys
        batch, num_rows, _ = rows.shape
        scaled = rows / self.magnitude(scale)
        queries = self._normalize(*scaled.tensor_split([self.dims[0]], dim=-1))
        index = torch.empty((batch, num_rows, k), dtype=torch.long, device=rows.device)
        similarity = queries.new_empty(index.shape)
        # On a CPU, the search is fastest if the product fits into the cache.
        is_cpu = rows.device.type == "cpu"
        max_bytes = min(self.memory_bytes, _CACHE_BYTES) if is_cpu else self.memory_bytes
        max_rows = max(1, max_bytes // (4 * self.num_codes))
        max_images = max(1, max_rows // num_rows)
        # One product per image, because its shape affects the last bits of the result.
        for first in range(0, batch, max_images):
            for start in range(0, num_rows, max_rows):
                block = slice(first, first + max_images), slice(start, start + max_rows)
                product = torch.bmm(queries[block], keys.expand(len(queries[block]), -1, -1))
                similarity[block], index[block] = stable_topk(product, k)
        distance = 2 * (1 + self.pixel_weight) - 2 * similarity
        return index, distance.clamp_min(0)

    def _normalize(self, *branches: Tensor) -> Tensor:
        """Append 1 to each branch, then normalize, weight and concatenate them: [..., D + 2]."""
        parts = []
        for branch, weight in zip(branches, (1.0, self.pixel_weight), strict=True):
            scale = weight**0.5 * (branch.square().sum(dim=-1, keepdim=True) + 1).rsqrt()
            parts += [branch * scale, scale]
        return torch.cat(parts, dim=-1)

    @torch.no_grad()
    def subtract_codes(self, features: Tensor, grids: Sequence[Grid], choose: Choose) -> Tensor:
        """Subtract the codes that ``choose`` returns for each scale; return the final residual.

        ``features`` are [B, D, H, W] with (H, W) = ``grids[-1]``. Later scales correct the errors
        of earlier codes.
        """
        with exact_float32(features.device):
            residual = features.float()
            for scale, grid in enumerate(grids):
                codes = choose(scale, _rows(residual, grid))
                residual = residual - self.upsample(codes, scale, grid, grids[-1])
        return residual

    def encode(self, features: Tensor, grids: Sequence[Grid]) -> Tensor:
        """Return the nearest codes [B, N] of features [B, D, H, W], coarse to fine, row-major."""
        codes: list[Tensor] = []
        keys = self.search_keys()

        def choose(scale: int, rows: Tensor) -> Tensor:
            codes.append(self.nearest(rows, scale, keys=keys)[0][..., 0])
            return codes[-1]

        self.subtract_codes(features, grids, choose)
        return torch.cat(codes, dim=1)

    def decode(self, codes: Tensor, grids: Sequence[Grid], num_scales: int | None = None) -> Tensor:
        """Return the features [B, D, H, W] of codes [B, N], of all or the first ``num_scales``."""
        size, start = grids[-1], 0
        features = codes.new_zeros((len(codes), sum(self.dims), *size), dtype=torch.float32)
        with exact_float32(codes.device):
            for scale, (height, width) in enumerate(grids[:num_scales]):
                stop = start + height * width
                features = features + self.upsample(
                    codes[:, start:stop], scale, (height, width), size
                )
                start = stop
        return features

    def forward(
        self, features: Tensor, grids: Sequence[Grid], keep: Sequence[bool] | None = None
    ) -> Quantized:
        """Quantize for training: straight-through features and the two losses of VAR.

        Both losses compare the features with the sum of the codes after each scale, averaged over
        the scales. Scales for which ``keep`` is false are dropped.
        """
        with exact_float32(features.device):
            features = features.float()
            target, total = features.detach(), torch.zeros_like(features)
            zero, keys = features.new_zeros(()), self.search_keys()
            commit, codebook, codes, kept = zero, zero, [], 0
            for scale, grid in enumerate(grids):
                if keep is not None and not keep[scale]:
                    codes.append(features.new_full((len(features), grid[0] * grid[1]), -1).long())
                    continue
                rows = _rows(target - total.detach(), grid)
                codes.append(self.nearest(rows, scale, keys=keys)[0][..., 0])
                total = total + self.upsample(codes[-1], scale, grid, grids[-1])
                commit = commit + F.mse_loss(features, total.detach())
                codebook = codebook + F.mse_loss(total, target)
                kept += 1
            through = features + (total - features).detach()
        return Quantized(through, commit / kept, codebook / kept, torch.cat(codes, dim=1))


@contextmanager
def exact_float32(device: torch.device) -> Iterator[None]:
    """Disable autocast, TF32 and nondeterministic sums, all of which change nearest codes."""
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("highest")
    try:
        # The setting for matrix products does not apply to convolutions on a GPU.
        exact = torch.backends.cudnn.flags(
            enabled=True, benchmark=False, deterministic=True, allow_tf32=False
        )
        with exact, torch.autocast(device.type, enabled=False):
            yield
    finally:
        torch.set_float32_matmul_precision(before)


def _rows(residual: Tensor, grid: Grid) -> Tensor:
    """Average the residual [B, D, H, W] over the cells of ``grid``: [B, h*w, D]."""
    if residual.shape[2:] != grid:
        residual = F.interpolate(residual, size=grid, mode="area")
    return residual.flatten(2).transpose(1, 2)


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
