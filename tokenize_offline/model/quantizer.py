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
from dataclasses import replace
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

    features: Tensor  # The quantized features [B, D, H, W], with a straight-through gradient.
    commit_loss: Tensor  # This pulls the encoder's features towards their codes.
    codebook_loss: Tensor  # This pulls the codes towards the encoder's features.
    codes: Tensor  # The codes [B, N]. Dropped scales have -1.


class Quantizer(nn.Module):
    """A semantic and a pixel codebook, whose vectors share one index.

    Args:
        num_codes: The number of vectors in each codebook, which shapes call V.
        semantic_dim: The channels of a semantic vector.
        pixel_dim: The channels of a pixel vector.
        pixel_weight: The weight of the pixel distance, relative to the semantic distance.
        memory_bytes: The size limit of the distance matrix that is computed at once.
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
        self.num_codes = num_codes
        self.dims = (semantic_dim, pixel_dim)
        self.pixel_weight = pixel_weight
        self.memory_bytes = memory_bytes
        self.semantic = nn.Parameter(torch.randn(num_codes, semantic_dim) / semantic_dim**0.5)
        self.pixel = nn.Parameter(torch.randn(num_codes, pixel_dim) / pixel_dim**0.5)
        self.log_magnitude = nn.Parameter(torch.zeros(MAX_SCALES, 2))

    def magnitude(self, scale: int) -> Tensor:
        """Return the learned factors [D] that multiply the code vectors at a scale (from 0)."""
        semantic, pixel = self.log_magnitude[scale].exp()
        return torch.cat([semantic.expand(self.dims[0]), pixel.expand(self.dims[1])])

    @property
    def codebook(self) -> Codebook:
        """Both branches as one differentiable `Codebook`, with each scale's magnitude as gain."""
        dims = to_device(torch.tensor(self.dims), self.semantic.device)
        gains = self.log_magnitude.exp().repeat_interleave(dims, dim=1, output_size=sum(self.dims))
        return Codebook(torch.cat([self.semantic, self.pixel], dim=1), gains=gains)

    @property
    def embedded_codebook(self) -> Codebook:
        """The `codebook`, with initial code embeddings for a trainer.

        An embedding concatenates the code's vector and its search key, because a model's inputs
        are linear in the vector, and its logits are linear in the key.
        """
        codebook = self.codebook
        embeddings = torch.cat([codebook.vectors, self.search_keys().T], dim=1)
        return replace(codebook, embeddings=embeddings)

    @torch.no_grad()
    def search_keys(self) -> Tensor:
        """Return the normalized codes for `nearest`, [D + 2, V]. Compute them once per image."""
        return self._normalize(self.semantic, self.pixel).mT

    @torch.no_grad()
    def nearest(
        self, rows: Tensor, scale: int, k: int = 1, keys: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Return the indices and squared distances of the k nearest codes, [B, n, k] each.

        The nearest code comes first, and ties go to the lower index.

        Args:
            rows: The residuals [B, n, D].
            scale: The index of their scale, from 0.
            k: The number of codes per residual.
            keys: The result of `search_keys`. Passing it avoids recomputing it at each scale.
        """
        keys = self.search_keys() if keys is None else keys
        scaled = rows / self.magnitude(scale)
        semantic, pixel = scaled.tensor_split([self.dims[0]], dim=-1)
        queries = self._normalize(semantic, pixel)
        index, similarity = largest_products(queries, keys, k, self.memory_bytes)

        # For unit vectors, |a - b|^2 = 2 - 2 a.b. This is the weighted sum over both branches.
        distance = 2 * (1 + self.pixel_weight) - 2 * similarity
        return index, distance.clamp_min(0)

    def _normalize(self, semantic: Tensor, pixel: Tensor) -> Tensor:
        """Return vectors [..., D + 2] whose inner product is a weighted sum of two cosines.

        Each branch gets an extra coordinate 1 before it is normalized, so that its direction still
        encodes its original length.
        """
        parts = []
        for branch, weight in ((semantic, 1.0), (pixel, self.pixel_weight)):
            squared_length = branch.square().sum(dim=-1, keepdim=True) + 1
            factor = weight**0.5 * squared_length.rsqrt()
            parts += [branch * factor, factor]  # This is (branch, 1) * factor.
        return torch.cat(parts, dim=-1)

    def encode(self, features: Tensor, grids: Sequence[Grid]) -> Tensor:
        """Return the nearest codes [B, N] of features [B, D, H, W], coarse to fine, row-major."""
        codes: list[Tensor] = []
        keys = self.search_keys()

        def choose(scale: int, rows: Tensor) -> Tensor:
            index, _ = self.nearest(rows, scale, keys=keys)
            codes.append(index[..., 0])
            return codes[-1]

        self.codebook.subtract_codes(features, grids, choose)
        return torch.cat(codes, dim=1)

    def decode(self, codes: Tensor, grids: Sequence[Grid], num_scales: int | None = None) -> Tensor:
        """Decode codes [B, N] to features [B, D, H, W], with all or the first ``num_scales``."""
        running_sums = self.codebook.accumulate(codes, grids)[:num_scales]
        return running_sums[-1]

    def forward(
        self, features: Tensor, grids: Sequence[Grid], keep: Sequence[bool] | None = None
    ) -> Quantized:
        """Quantize for training: straight-through features and the two losses of VAR.

        Both losses compare the features with the sum of the codes after each scale, averaged over
        the scales. Scales for which ``keep`` is false are skipped, and get the code -1.
        """
        with exact_float32(features.device):
            features = features.float()
            target = features.detach()
            quantized = torch.zeros_like(features)
            keys = self.search_keys()
            codebook = self.codebook

            commit_loss = features.new_zeros(())
            codebook_loss = features.new_zeros(())
            codes = []
            num_kept = 0
            for scale, grid in enumerate(grids):
                if keep is not None and not keep[scale]:
                    codes.append(features.new_full((len(features), grid[0] * grid[1]), -1).long())
                    continue
                residuals = average_cells(target - quantized.detach(), grid)
                index, _ = self.nearest(residuals, scale, keys=keys)
                codes.append(index[..., 0])
                quantized = quantized + codebook.upsample(codes[-1], scale, grids)
                commit_loss = commit_loss + F.mse_loss(features, quantized.detach())
                codebook_loss = codebook_loss + F.mse_loss(quantized, target)
                num_kept += 1

            straight_through = features + (quantized - features).detach()
        return Quantized(
            straight_through,
            commit_loss / num_kept,
            codebook_loss / num_kept,
            torch.cat(codes, dim=1),
        )
