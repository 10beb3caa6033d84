"""Convert multi-scale codes to features, in the same way for all tokenizers.

The vectors of each scale are upsampled to the last grid, and added up (VAR, arXiv:2404.02905,
algorithms 1 and 2). Packs contain their codebook, so a trainer does not need the tokenizer.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from typing import Literal, Self

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor

from nextscale.infra.sequence.schedules import Grid

Choose = Callable[[int, Tensor], Tensor]
"""Maps (scale index from 0, residual rows [B, h*w, D]) to the codes to subtract, [B, h*w]."""


@dataclass(frozen=True, eq=False)
class Codebook:
    """The vectors of the codes, and how a scale is upsampled. All tensors are float32."""

    vectors: Tensor  # [codes, D]; or [bits, D], which a bit 1 adds and a bit 0 subtracts
    bitwise: bool = False
    interpolation: Literal["bicubic", "bilinear"] = "bicubic"
    gains: Tensor | None = None  # [scales, D]: factors of the vectors at each scale
    # C convolutions, of which one follows the upsampling (phi of VAR): [C, D, D, 3, 3] and [C, D].
    kernels: Tensor | None = None
    biases: Tensor | None = None
    # [codes, E], from which a trainer initialises its embeddings; null: `vectors`.
    embeddings: Tensor | None = None

    @property
    def device(self) -> torch.device:
        return self.vectors.device

    def to(self, device: str | torch.device) -> Self:
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        moved = {name: v.to(device) for name, v in values.items() if isinstance(v, Tensor)}
        return replace(self, **moved)  # type: ignore[arg-type]

    def embed(self, codes: Tensor, scale: int) -> Tensor:
        """Return the vectors [..., D] of codes [...] at a scale (index from 0)."""
        vectors = embed_codes(codes, self.vectors, self.bitwise)
        return vectors if self.gains is None else vectors * self.gains[scale]

    def upsample(self, codes: Tensor, scale: int, grids: Sequence[Grid]) -> Tensor:
        """Return what the codes [B, h*w] of a scale add to the features: [B, D, H, W]."""
        cells = self.embed(codes, scale).transpose(1, 2).reshape(len(codes), -1, *grids[scale])
        if grids[scale] != grids[-1]:
            cells = F.interpolate(cells, grids[-1], mode=self.interpolation, align_corners=False)
        if self.kernels is None or self.biases is None:
            return cells
        shared = _shared_convolution(scale, len(grids), len(self.kernels))
        kernel, bias = self.kernels[shared], self.biases[shared]
        return map_images(lambda x: F.conv2d(x, kernel, bias, padding=1), cells)

    def downsample(self, features: Tensor, grid: Grid) -> Tensor:
        """Return the cells [B, h*w, D] of features [B, D, H, W] on a grid."""
        return average_cells(features, grid)

    def nearest_bits(self, rows: Tensor, scale: int, grids: Sequence[Grid]) -> Tensor:
        """Return the bits [B, n, bits] of a bitwise scale for its residual cells [B, n, D]."""
        return rows @ self.vectors.T > 0

    def flip_factors(self, scale: int, grids: Sequence[Grid]) -> NDArray[np.float32]:
        """Return how often self-correction flips each bit [bits], from 0 to 1."""
        return np.ones(len(self.vectors), np.float32)

    def accumulate(self, codes: Tensor, grids: Sequence[Grid]) -> list[Tensor]:
        """Return the features [B, D, H, W] of codes [B, N] after each scale.

        VAR and Infinity resize them to the next grid, and use them as its input.
        """
        sums: list[Tensor] = []
        with exact_float32(codes.device):
            for scale, part in enumerate(torch.split(codes, [h * w for h, w in grids], dim=1)):
                features = self.upsample(part, scale, grids)
                sums.append(sums[-1] + features if sums else features)
        return sums

    @torch.no_grad()
    def subtract_codes(self, features: Tensor, grids: Sequence[Grid], choose: Choose) -> Tensor:
        """Subtract the codes that ``choose`` returns for each scale; return the final residual.

        ``features`` are [B, D, H, W] with (H, W) = ``grids[-1]``. Later scales correct the errors
        of earlier codes.
        """
        with exact_float32(features.device):
            residual = features.float()
            for scale, grid in enumerate(grids):
                codes = choose(scale, self.downsample(residual, grid))
                residual = residual - self.upsample(codes, scale, grids)
        return residual


def _shared_convolution(scale: int, num_scales: int, count: int) -> int:
    """Return the convolution of a scale: that whose position between 0 and 1 is nearest."""
    # The positions are those of VAR's code. A scale may be halfway between two, so that their
    # rounding decides.
    margin = 1 / (3 if count == 4 else 2) / count
    positions = np.linspace(margin, 1 - margin, count)
    return int(np.abs(positions - scale / max(num_scales - 1, 1)).argmin())


def map_images(function: Callable[[Tensor], Tensor], batch: Tensor) -> Tensor:
    """Apply a function that accepts one image, and a batch of them.

    The size of a batch affects the last bits of the result, so a CPU computes the images one by
    one. A GPU would wait for the launches of so many kernels. Extraction pads its batches instead.
    """
    return torch.stack([function(image) for image in batch]) if batch.is_cpu else function(batch)


def embed_codes(codes: Tensor, vectors: Tensor, bitwise: bool) -> Tensor:
    """Return the vectors [..., D] of codes [...]. See `Codebook.vectors`."""
    if not bitwise:
        return F.embedding(codes, vectors)
    return (2 * to_bits(codes, len(vectors)).to(vectors.dtype) - 1) @ vectors


def to_bits(codes: Tensor, num_bits: int) -> Tensor:
    """Return the bits [..., num_bits] of int64 codes [...], the most significant one first."""
    shifts = torch.arange(num_bits - 1, -1, -1, device=codes.device)
    return ((codes[..., None] >> shifts) & 1).bool()


def from_bits(bits: Tensor) -> Tensor:
    """Return the inverse of `to_bits`. The first of 64 bits is the sign of the code."""
    shifts = torch.arange(bits.shape[-1] - 1, -1, -1, device=bits.device)
    return (bits.long() << shifts).sum(dim=-1)


def average_cells(residual: Tensor, grid: Grid) -> Tensor:
    """Average the residual [B, D, H, W] over the cells of ``grid``: [B, h*w, D]."""
    if residual.shape[2:] != grid:
        residual = F.interpolate(residual, size=grid, mode="area")
    return residual.flatten(2).transpose(1, 2)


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
