"""A vision transformer for images of any size, with the architecture of SigLIP2-NaFlex.

The position table is a square. It is resized to each image's grid, bilinearly and with antialiasing
(SigLIP 2, arXiv:2502.14786, section 2.4). The images of a batch have one size, so there is no
padding and no mask.
"""

import math
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn


class VisionTransformer(nn.Module):
    """Maps [B, channels, H, W] to [B, width, H / patch_size, W / patch_size], with no final norm.

    Args:
        channels: The input channels.
        patch_size: The side of a patch, in input pixels.
        width: The size of the hidden states.
        intermediate: The size of the feed-forward layers.
        num_heads: The attention heads per layer.
        num_layers: The number of transformer layers.
        num_positions: The rows of the position table, which must be a square number.
    """

    def __init__(
        self,
        *,
        channels: int,
        patch_size: int,
        width: int,
        intermediate: int,
        num_heads: int,
        num_layers: int,
        num_positions: int,
    ) -> None:
        super().__init__()
        self.patches = nn.Conv2d(channels, width, patch_size, stride=patch_size)
        self.positions = nn.Parameter(torch.randn(num_positions, width) / width**0.5)
        self.layers = nn.ModuleList(
            _layer(width, num_heads, intermediate) for _ in range(num_layers)
        )

    def forward(self, x: Tensor) -> Tensor:
        patches = self.patches(x)
        height, width = patches.shape[2:]

        # The attention expects contiguous tokens [n, B, channels]. With another memory layout, it
        # would project each position separately.
        tokens = patches.flatten(2).permute(2, 0, 1) + self._positions((height, width))[:, None]
        tokens = tokens.contiguous()
        for layer in self.layers:
            tokens = layer(tokens)

        batch_first = tokens.transpose(0, 1).contiguous()
        return batch_first.mT.reshape(len(x), -1, height, width)

    def _positions(self, grid: tuple[int, int]) -> Tensor:
        """Resize the position table to a grid: [h * w, width]."""
        side = math.isqrt(len(self.positions))
        table = self.positions.float().T.reshape(1, -1, side, side)
        resized = F.interpolate(
            table, size=grid, mode="bilinear", align_corners=False, antialias=True
        )
        # Use the precision of the weights, because the residual stream is float32 under autocast.
        return resized[0].flatten(1).T.to(self.positions.dtype)


def _layer(width: int, num_heads: int, intermediate: int) -> nn.TransformerEncoderLayer:
    """Create a pre-norm layer that is an identity until it is trained."""
    layer = nn.TransformerEncoderLayer(
        width,
        num_heads,
        intermediate,
        dropout=0.0,
        activation=partial(F.gelu, approximate="tanh"),
        layer_norm_eps=1e-6,
        norm_first=True,
    )
    for last in (layer.self_attn.out_proj, layer.linear2):
        nn.init.zeros_(last.weight)
        nn.init.zeros_(last.bias)
    return layer
