"""Convert multi-scale codes to features, in the same way for all tokenizers.

The vectors of each scale are upsampled to the last grid, and added up (VAR, arXiv:2404.02905,
algorithms 1 and 2). Packs contain their codebook, so a trainer does not need the tokenizer.

In shapes, B counts images and D channels. (h, w) is the grid of one scale, (H, W) is the last grid,
and N is the number of cells in all grids. Scales are counted from 0.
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

    # One vector per code, [codes, D]. A bitwise codebook has one per bit instead, [bits, D]: a set
    # bit adds its vector, and a cleared bit subtracts it.
    vectors: Tensor
    bitwise: bool = False
    interpolation: Literal["bicubic", "bilinear"] = "bicubic"
    gains: Tensor | None = None  # Factors [scales, D] that multiply the vectors at each scale.
    # The weights [C, D, D, 3, 3] and biases [C, D] of C convolutions (phi in VAR). Each scale
    # applies one of them after upsampling.
    kernels: Tensor | None = None
    biases: Tensor | None = None
    # A trainer initialises its code embeddings from these rows [codes, E], or else from `vectors`.
    embeddings: Tensor | None = None

    @property
    def device(self) -> torch.device:
        return self.vectors.device

    @property
    def is_batch_invariant(self) -> bool:
        """Whether a GPU resizes an image with the same result in batches of any size."""
        return False

    def to(self, device: str | torch.device) -> Self:
        """Return a codebook with all tensors on ``device``."""
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        moved = {
            name: value.to(device) for name, value in values.items() if isinstance(value, Tensor)
        }
        return replace(self, **moved)  # type: ignore[arg-type]

    def embed(self, codes: Tensor, scale: int) -> Tensor:
        """Return the vectors [..., D] of codes [...] at a scale (index from 0)."""
        vectors = embed_codes(codes, self.vectors, self.bitwise)
        return vectors if self.gains is None else vectors * self.gains[scale]

    def upsample(self, codes: Tensor, scale: int, grids: Sequence[Grid]) -> Tensor:
        """Embed one scale's codes [B, h*w], and upsample them to the last grid: [B, D, H, W]."""
        cells = self.embed(codes, scale).transpose(1, 2).reshape(len(codes), -1, *grids[scale])
        if grids[scale] != grids[-1]:
            cells = F.interpolate(cells, grids[-1], mode=self.interpolation, align_corners=False)
        if self.kernels is None or self.biases is None:
            return cells

        convolution = _convolution_index(scale, len(grids), len(self.kernels))
        kernel = self.kernels[convolution]
        bias = self.biases[convolution]
        return map_images(lambda x: F.conv2d(x, kernel, bias, padding=1), cells)

    def downsample(self, features: Tensor, grid: Grid) -> Tensor:
        """Downsample features [B, D, H, W] to ``grid``, and flatten its cells: [B, h*w, D]."""
        return average_cells(features, grid)

    def nearest_codes(self, batches: Sequence[Tensor], scale: int, num_scales: int) -> list[Tensor]:
        """Return the nearest bitwise codes [B, n] for each batch of residuals [B, n, D]."""
        return [from_bits(rows @ self.vectors.T > 0) for rows in batches]

    def flip_factors(self, scale: int, grids: Sequence[Grid]) -> NDArray[np.float32]:
        """Return a factor from 0 to 1 for each bit's flip probability in self-correction."""
        return np.ones(len(self.vectors), np.float32)

    def accumulate(self, codes: Tensor, grids: Sequence[Grid]) -> list[Tensor]:
        """Decode codes [B, N], and return the running sum of features [B, D, H, W] at each scale.

        VAR and Infinity resize them to the next grid, and use them as its input.
        """
        cells_per_scale = [height * width for height, width in grids]
        sums: list[Tensor] = []
        with exact_float32(codes.device):
            for scale, scale_codes in enumerate(torch.split(codes, cells_per_scale, dim=1)):
                features = self.upsample(scale_codes, scale, grids)
                sums.append(sums[-1] + features if sums else features)
        return sums

    @torch.no_grad()
    def subtract_codes(self, features: Tensor, grids: Sequence[Grid], choose: Choose) -> Tensor:
        """Run residual quantization from coarse to fine, and return the final residual.

        Each scale encodes what the earlier scales have left, and thereby corrects their errors.

        Args:
            features: The encoder's output [B, D, H, W].
            grids: Height and width of each scale, ending with (H, W).
            choose: Picks a scale's codes for its downsampled residual. To keep the codes, the
                caller records them in this function.
        """
        with exact_float32(features.device):
            residual = features.float()
            for scale, grid in enumerate(grids):
                codes = choose(scale, self.downsample(residual, grid))
                residual = residual - self.upsample(codes, scale, grids)
        return residual


def _convolution_index(scale: int, num_scales: int, count: int) -> int:
    """Return which of VAR's ``count`` shared convolutions a scale uses.

    Scales and convolutions are both spread evenly between 0 and 1, and the nearest one is chosen.
    """
    # This arithmetic follows VAR's code exactly, because rounding decides when a scale lies
    # halfway between two convolutions.
    margin = 1 / (3 if count == 4 else 2) / count
    positions = np.linspace(margin, 1 - margin, count)
    scale_position = scale / max(num_scales - 1, 1)
    return int(np.abs(positions - scale_position).argmin())


def map_images(function: Callable[[Tensor], Tensor], batch: Tensor) -> Tensor:
    """Apply ``function`` to each image on a CPU, or to the whole batch on a GPU.

    Rounding depends on the batch size, so processing images one by one makes results reproducible.
    On a GPU, this would launch too many kernels, so batches are padded to a fixed size instead.
    ``function`` must accept tensors with and without the batch dimension.
    """
    if batch.is_cpu:
        return torch.stack([function(image) for image in batch])
    return function(batch)


def embed_codes(codes: Tensor, vectors: Tensor, bitwise: bool) -> Tensor:
    """Return the vectors [..., D] of codes [...].

    An ordinary code selects one row of ``vectors``. A ``bitwise`` code adds the rows of its set
    bits, and subtracts the rows of its cleared bits.
    """
    if not bitwise:
        return F.embedding(codes, vectors)
    signs = 2 * to_bits(codes, len(vectors)).to(vectors.dtype) - 1
    return signs @ vectors


def to_bits(codes: Tensor, num_bits: int) -> Tensor:
    """Return the bits [..., num_bits] of int64 codes [...], the most significant one first."""
    shifts = torch.arange(num_bits - 1, -1, -1, device=codes.device)
    return ((codes[..., None] >> shifts) & 1).bool()


def from_bits(bits: Tensor) -> Tensor:
    """Pack bits [..., num_bits] into int64 codes [...]. The first of 64 bits becomes the sign."""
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
    previous_precision = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("highest")
    try:
        # The setting for matrix products does not apply to convolutions on a GPU.
        exact = torch.backends.cudnn.flags(
            enabled=True, benchmark=False, deterministic=True, allow_tf32=False
        )
        with exact, torch.autocast(device.type, enabled=False):
            yield
    finally:
        torch.set_float32_matmul_precision(previous_precision)
