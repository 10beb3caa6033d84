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

from collections.abc import Sequence
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nextscale.infra.networks.codebook import Codebook, average_cells, exact_float32
from nextscale.infra.networks.memory import to_device
from nextscale.infra.sequence.schedules import MAX_SCALES, Grid
from nextscale.tokenize_offline.search import MEMORY_BYTES, largest_products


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
        memory_bytes: int = MEMORY_BYTES,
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

    @property
    def codebook(self) -> Codebook:
        """The vectors and their magnitudes, with gradients."""
        dims = to_device(torch.tensor(self.dims), self.semantic.device)
        gains = self.log_magnitude.exp().repeat_interleave(dims, dim=1, output_size=sum(self.dims))
        return Codebook(torch.cat([self.semantic, self.pixel], dim=1), gains=gains)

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
        scaled = rows / self.magnitude(scale)
        queries = self._normalize(*scaled.tensor_split([self.dims[0]], dim=-1))
        index, similarity = largest_products(queries, keys, k, self.memory_bytes)
        distance = 2 * (1 + self.pixel_weight) - 2 * similarity
        return index, distance.clamp_min(0)

    def _normalize(self, *branches: Tensor) -> Tensor:
        """Append 1 to each branch, then normalize, weight and concatenate them: [..., D + 2]."""
        parts = []
        for branch, weight in zip(branches, (1.0, self.pixel_weight), strict=True):
            scale = weight**0.5 * (branch.square().sum(dim=-1, keepdim=True) + 1).rsqrt()
            parts += [branch * scale, scale]
        return torch.cat(parts, dim=-1)

    def encode(self, features: Tensor, grids: Sequence[Grid]) -> Tensor:
        """Return the nearest codes [B, N] of features [B, D, H, W], coarse to fine, row-major."""
        codes: list[Tensor] = []
        keys = self.search_keys()

        def choose(scale: int, rows: Tensor) -> Tensor:
            codes.append(self.nearest(rows, scale, keys=keys)[0][..., 0])
            return codes[-1]

        self.codebook.subtract_codes(features, grids, choose)
        return torch.cat(codes, dim=1)

    def decode(self, codes: Tensor, grids: Sequence[Grid], num_scales: int | None = None) -> Tensor:
        """Return the features [B, D, H, W] of codes [B, N], of all or the first ``num_scales``."""
        return self.codebook.accumulate(codes, grids)[:num_scales][-1]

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
            zero, keys, vectors = features.new_zeros(()), self.search_keys(), self.codebook
            commit, codebook, codes, kept = zero, zero, [], 0
            for scale, grid in enumerate(grids):
                if keep is not None and not keep[scale]:
                    codes.append(features.new_full((len(features), grid[0] * grid[1]), -1).long())
                    continue
                rows = average_cells(target - total.detach(), grid)
                codes.append(self.nearest(rows, scale, keys=keys)[0][..., 0])
                total = total + vectors.upsample(codes[-1], scale, grids)
                commit = commit + F.mse_loss(features, total.detach())
                codebook = codebook + F.mse_loss(total, target)
                kept += 1
            through = features + (total - features).detach()
        return Quantized(through, commit / kept, codebook / kept, torch.cat(codes, dim=1))
