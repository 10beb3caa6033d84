"""Multi-scale residual bits over the latents of an autoencoder.

This differs from `Codebook` in three ways. Each scale has its own vectors. Latents are resized
instead of cells, because the latents of a cell are at different positions. A residual is reduced by
least squares instead of area means, which leaves about half of the error to the later scales.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, cached_property

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor

from nextscale.infra.networks import cuda_graphs
from nextscale.infra.networks.calibration import Calibration
from nextscale.infra.networks.codebook import (
    Codebook,
    embed_codes,
    exact_float32,
    from_bits,
    map_images,
)
from nextscale.infra.sequence.schedules import MAX_SCALES, Grid

# Bits flip at most half as often as in Infinity. docs/paper.md measures the gain of this default.
_MAX_FLIP_FACTOR = 0.5
_INPUT_STREAMS = 4  # A GPU computes the `model_inputs` of this many images at once.


@dataclass(frozen=True, eq=False, kw_only=True)
class LatentCodebook(Codebook):
    """A bitwise codebook with separate vectors for each level and scale, which are in `table`.

    Create it with `from_calibration`. The inherited ``vectors`` only provide shape and device.
    """

    calibration: Calibration

    @classmethod
    def from_calibration(cls, calibration: Calibration) -> "LatentCodebook":
        """Create the codebook on the CPU.

        The base class requires ``vectors`` [bits, D], but only their shape and device are used. The
        first scale of the lowest level therefore serves as a placeholder.
        """
        lowest_level = calibration.vectors[min(calibration.vectors)]
        return cls(torch.tensor(lowest_level[0]), bitwise=True, calibration=calibration)

    @cached_property
    def table(self) -> Tensor:
        """All bit vectors, padded into one tensor: ``table[num_scales, scale]`` is [bits, D]."""
        table = np.zeros((MAX_SCALES + 1, MAX_SCALES, *self.vectors.shape), np.float32)
        for num_scales, vectors in self.calibration.vectors.items():
            table[num_scales, :num_scales] = vectors
        return torch.from_numpy(table).to(self.device)

    @property
    def is_batch_invariant(self) -> bool:
        return True  # See `_product_dtype`.

    @cached_property
    def _exact_table(self) -> Tensor:
        return self.table.to(_product_dtype(self.device))

    @cached_property
    def _input_graphs(self) -> cuda_graphs.CudaGraphs:
        return cuda_graphs.CudaGraphs()

    def embed(self, codes: Tensor, scale: int) -> Tensor:
        raise TypeError("these vectors also depend on the level: use `upsample` or `model_inputs`")

    def upsample(self, codes: Tensor, scale: int, grids: Sequence[Grid]) -> Tensor:
        """Embed one scale's codes [B, h*w], and upsample them to the last grid: [B, D, H, W]."""
        vectors = self._exact_table[len(grids), scale]
        rows = map_images(lambda x: embed_codes(x, vectors, bitwise=True), codes)
        return enlarge_cells(rows, grids[scale], grids[-1], self.calibration.patch_size)

    def downsample(self, features: Tensor, grid: Grid) -> Tensor:
        return reduce_cells(features, grid, self.calibration.patch_size)

    def nearest_codes(self, batches: Sequence[Tensor], scale: int, num_scales: int) -> list[Tensor]:
        """Search for all batches at once, because each bit takes several operations.

        The search has no matrix product, so a cell's code does not depend on the other cells.
        """
        cells = [rows.flatten(0, 1) for rows in batches]
        codes = from_bits(approximate(torch.cat(cells), self.table[num_scales, scale]))
        pieces = torch.split(codes, [len(rows) for rows in cells])
        return [piece.view(rows.shape[:2]) for piece, rows in zip(pieces, batches, strict=True)]

    def flip_factors(self, scale: int, grids: Sequence[Grid]) -> NDArray[np.float32]:
        """Return a factor for each bit's flip probability in self-correction.

        Bits with long vectors flip rarely, because later scales could not correct such errors.
        """
        num_scales = len(grids)
        lengths: NDArray[np.float32]
        lengths = np.linalg.norm(self.calibration.vectors[num_scales][scale], axis=1)
        shortest = lengths[-1]  # The vectors are sorted by decreasing length.
        return _MAX_FLIP_FACTOR * shortest / lengths

    def model_inputs(self, codes: Tensor, grids: Sequence[Grid], is_target: bool) -> Tensor:
        """Return the vectors [B, n, D] that the transformer reads at the positions of B images.

        Args:
            codes: [B, N], the images' codes from coarse to fine. They may end after any scale.
            grids: Height and width of all scales of the schedule.
            is_target: Whether the model predicts these images. Each scale then reads the sum of all
                earlier scales, which is exactly what the quantizer subtracted before it chose this
                scale's codes. In a condition image, the sum also includes the scale itself.
        """
        if not cuda_graphs.can_record(codes):
            return self._sum_scales(codes, grids, is_target)
        # Each schedule needs hundreds of tiny kernels, during whose launches a trainer would idle.
        images = torch.split(codes, 1)
        inputs = self._input_graphs.map(
            self._sum_scales, images, tuple(grids), is_target, num_streams=_INPUT_STREAMS
        )
        return torch.cat(inputs)

    def _sum_scales(self, codes: Tensor, grids: Sequence[Grid], is_target: bool) -> Tensor:
        num_images = len(codes)
        dim = self.vectors.shape[1]
        # `torch.cat` needs a tensor even if there are no inputs.
        inputs = [self.vectors.new_empty(num_images, 0, dim)]
        total = torch.zeros(num_images, dim, *grids[-1], device=self.device)
        with exact_float32(self.device):
            for scale, grid in enumerate(grids):
                if codes.shape[1] == 0:
                    break
                num_cells = grid[0] * grid[1]
                scale_codes = codes[:, :num_cells]
                codes = codes[:, num_cells:]

                earlier = total
                total = total + self.upsample(scale_codes, scale, grids)
                if not is_target:
                    inputs.append(self.downsample(total, grid))
                elif scale > 0:  # The first scale has no input, because <boi> predicts it.
                    inputs.append(self.downsample(earlier, grid))
        return torch.cat(inputs, dim=1)


def approximate(rows: Tensor, vectors: Tensor) -> Tensor:
    """Return the bits [..., bits] whose vectors [bits, D] add up to about ``rows`` [..., D].

    Each vector in turn is added (bit 1) or subtracted (bit 0), whichever reduces the remaining
    error. If the vectors halve in length along orthogonal axes, this greedy choice finds the
    nearest code (successive approximation).
    """
    bits = []
    for vector in vectors:
        bit = (rows * vector).sum(dim=-1, keepdim=True) > 0
        rows = torch.where(bit, rows - vector, rows + vector)
        bits.append(bit)
    return torch.cat(bits, dim=-1)


def enlarge_cells(rows: Tensor, grid: Grid, last: Grid, patch_size: int) -> Tensor:
    """Upsample the cells of one scale bicubically to features [B, D, H, W].

    Args:
        rows: The cells [B, h*w, D] in row-major order.
        grid: The scale's grid (h, w).
        last: The finest grid (H, W).
        patch_size: How many latents along each axis form one cell.
    """
    vertical, _ = _resize_matrices(grid[0] * patch_size, last[0] * patch_size, rows.device)
    horizontal, _ = _resize_matrices(grid[1] * patch_size, last[1] * patch_size, rows.device)
    cells = torch.unflatten(rows.mT, 2, grid)
    return _resize(cells, vertical, horizontal, patch_size)


def reduce_cells(features: Tensor, grid: Grid, patch_size: int) -> Tensor:
    """Downsample features [B, D, H, W] to the cells [B, h*w, D] of ``grid``, by least squares.

    Upsampling the result with `enlarge_cells` reproduces the features as closely as possible.
    """
    height, width = features.shape[2:]
    _, vertical = _resize_matrices(grid[0] * patch_size, height * patch_size, features.device)
    _, horizontal = _resize_matrices(grid[1] * patch_size, width * patch_size, features.device)
    cells = _resize(features, vertical, horizontal, patch_size)
    return cells.flatten(2).mT.contiguous()


def _resize(features: Tensor, vertical: Tensor, horizontal: Tensor, patch_size: int) -> Tensor:
    """Unpack cells to latents, resize them with one matrix per axis, and pack them again."""
    latents = F.pixel_shuffle(features, patch_size).to(vertical.dtype)
    resized = map_images(lambda x: F.linear(vertical @ x, horizontal), latents)
    return F.pixel_unshuffle(resized, patch_size).float()


def _product_dtype(device: torch.device) -> torch.dtype:
    """Return the dtype of the matrix products, whose results are then rounded to fp32.

    A CPU multiplies each image alone. A GPU multiplies whole batches, in an order that depends on
    their size. In fp64, this order only affects digits that the rounding removes.
    """
    return torch.float64 if device.type == "cuda" else torch.float32


@cache  # CUDA graphs keep the addresses of these matrices.
def _resize_matrices(small: int, large: int, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the matrix [large, small] of bicubic upsampling, and its pseudo-inverse."""
    # Interpolation is linear, so applying it to the identity gives its matrix.
    identity = torch.eye(small, dtype=torch.float64, device="cpu")[None, None]
    matrix = F.interpolate(identity, (large, small), mode="bicubic", align_corners=False)[0, 0]
    dtype = _product_dtype(device)
    return matrix.to(device, dtype), torch.linalg.pinv(matrix).to(device, dtype)
