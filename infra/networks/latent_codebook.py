"""Multi-scale residual bits over the latents of an autoencoder.

This differs from `Codebook` in three ways. Each scale has its own vectors. Latents are resized
instead of cells, because the latents of a cell are at different positions. A residual is reduced by
least squares instead of area means, which leaves about half of the error to the later scales.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor

from nextscale.infra.networks.calibration import Calibration
from nextscale.infra.networks.codebook import Codebook, embed_codes, exact_float32, map_images
from nextscale.infra.sequence.schedules import MAX_SCALES, Grid

_NOISE = 0.5  # of Infinity's. Models have learned more slowly from more (BENCHMARKS.md).


@dataclass(frozen=True, eq=False, kw_only=True)
class LatentCodebook(Codebook):
    """Create it with `from_calibration`. ``vectors`` only provides the shape and the device."""

    calibration: Calibration

    @classmethod
    def from_calibration(cls, calibration: Calibration) -> "LatentCodebook":
        first = calibration.vectors[min(calibration.vectors)][0]
        return cls(torch.tensor(first), bitwise=True, calibration=calibration)

    @cached_property
    def table(self) -> Tensor:
        """The vectors [bits, D] at ``table[number of scales, scale]``, with scales from 0."""
        table = np.zeros((MAX_SCALES + 1, MAX_SCALES, *self.vectors.shape), np.float32)
        for num_scales, vectors in self.calibration.vectors.items():
            table[num_scales, :num_scales] = vectors
        return torch.from_numpy(table).to(self.device)

    def embed(self, codes: Tensor, scale: int) -> Tensor:
        raise TypeError("these vectors also depend on the level: use `upsample` or `model_inputs`")

    def upsample(self, codes: Tensor, scale: int, grids: Sequence[Grid]) -> Tensor:
        vectors = self.table[len(grids), scale]
        rows = map_images(lambda x: embed_codes(x, vectors, True), codes)
        return enlarge_cells(rows, grids[scale], grids[-1], self.calibration.patch_size)

    def downsample(self, features: Tensor, grid: Grid) -> Tensor:
        return reduce_cells(features, grid, self.calibration.patch_size)

    def nearest_bits(self, rows: Tensor, scale: int, grids: Sequence[Grid]) -> Tensor:
        return approximate(rows, self.table[len(grids), scale])

    def flip_factors(self, scale: int, grids: Sequence[Grid]) -> NDArray[np.float32]:
        """Bits with long vectors flip rarely, because later scales could not correct them."""
        lengths: NDArray[np.float32]
        lengths = np.linalg.norm(self.calibration.vectors[len(grids)][scale], axis=1)
        return _NOISE * lengths[-1] / lengths

    def model_inputs(self, codes: Tensor, grids: Sequence[Grid], is_target: bool) -> Tensor:
        """Return the inputs [n, D] of a model for the codes [N] of an image's first scales.

        A scale of a target image reads exactly what the quantizer has subtracted before it chose
        this scale's codes. A scale of a condition image also includes its own codes.
        """
        inputs = [self.vectors[:0]]
        total = torch.zeros(1, self.vectors.shape[1], *grids[-1], device=self.device)
        with exact_float32(self.device):
            for scale, grid in enumerate(grids):
                own, codes = codes[: grid[0] * grid[1]], codes[grid[0] * grid[1] :]
                if not len(own):
                    break
                earlier, total = total, total + self.upsample(own[None], scale, grids)
                if scale or not is_target:  # <boi> predicts the first scale
                    inputs.append(self.downsample(earlier if is_target else total, grid)[0])
        return torch.cat(inputs)


def approximate(rows: Tensor, vectors: Tensor) -> Tensor:
    """Return the bits [..., bits] whose vectors [bits, D] add up to about ``rows`` [..., D].

    Each bit is the sign of what the earlier ones have left. For vectors that halve along
    orthogonal axes, this finds the nearest code (successive approximation).
    """
    bits = []
    for vector in vectors:
        bits.append((rows * vector).sum(dim=-1, keepdim=True) > 0)
        rows = torch.where(bits[-1], rows - vector, rows + vector)
    return torch.cat(bits, dim=-1)


def enlarge_cells(rows: Tensor, grid: Grid, last: Grid, patch_size: int) -> Tensor:
    """Enlarge the cells [B, h*w, D] of ``grid`` bicubically to features [B, D, *last]."""
    height, width = (
        _resizing(small * patch_size, large * patch_size, rows.device)[0]
        for small, large in zip(grid, last, strict=True)
    )
    return _resize(torch.unflatten(rows.mT, 2, grid), height, width, patch_size)


def reduce_cells(features: Tensor, grid: Grid, patch_size: int) -> Tensor:
    """Return the cells [B, h*w, D] whose `enlarge_cells` is nearest to features [B, D, H, W]."""
    height, width = (
        _resizing(small * patch_size, large * patch_size, features.device)[1]
        for small, large in zip(grid, features.shape[2:], strict=True)
    )
    return _resize(features, height, width, patch_size).flatten(2).mT.contiguous()


def _resize(features: Tensor, height: Tensor, width: Tensor, patch_size: int) -> Tensor:
    latents = F.pixel_shuffle(features, patch_size)
    return F.pixel_unshuffle(map_images(lambda x: height @ x @ width.T, latents), patch_size)


@lru_cache(maxsize=4096)
def _resizing(small: int, large: int, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the matrix [large, small] of bicubic upsampling, and its pseudo-inverse."""
    identity = torch.eye(small, dtype=torch.float64, device="cpu")[None, None]
    matrix = F.interpolate(identity, (large, small), mode="bicubic", align_corners=False)[0, 0]
    return matrix.float().to(device), torch.linalg.pinv(matrix).float().to(device)
