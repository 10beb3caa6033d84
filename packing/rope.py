"""Multi-scale 3D RoPE. `packing.positions` defines the coordinates.

Angles are always fp32, because bf16 rounds position 257 to 256.
"""

from collections.abc import Sequence
from typing import Any, Self

import torch
from torch import Tensor, nn

from nextscale.packing.positions import frequency_axes


class RotaryEmbedding(nn.Module):
    """Converts 3D positions to the cosines and sines of RoPE. It has no weights.

    It can replace ``rotary_emb`` in a Llama or Qwen model of transformers (see `like`), which then
    accepts ``position_ids`` [batch, T, 3]. Text gets the same angles as in the original model.

    Args:
        head_dim: The width of an attention head.
        theta: The base of the frequencies.
        divisors: A divisor for each of the ``head_dim`` / 2 frequencies, as in Llama 3.
    """

    def __init__(self, head_dim: int, theta: float, divisors: Sequence[float] = ()) -> None:
        super().__init__()
        self.head_dim = head_dim
        self.theta = theta
        self.divisors = tuple(divisors)

    @classmethod
    def like(cls, original: Any) -> Self:
        """Return an embedding with the frequencies of a transformers model's ``rotary_emb``.

        Raises ValueError for a kind of scaling that changes more than fixed frequencies.
        """
        if original.rope_type not in ("default", "linear", "llama3"):
            raise ValueError(
                f"rope_type is {original.rope_type!r}: use 'default', 'linear' or 'llama3'"
            )
        theta = original.config.rope_parameters["rope_theta"]
        # Casting the model to bf16 may have rounded its buffer, but a new instance is exact.
        frequencies = type(original)(original.config).inv_freq
        head_dim = 2 * len(frequencies)
        unscaled = theta ** -(torch.arange(0, head_dim, 2) / head_dim)
        return cls(head_dim, theta, (unscaled / frequencies).tolist())

    def angles(self, positions: Tensor) -> tuple[Tensor, Tensor]:
        """Return the cosines and sines [..., head_dim] for ``positions`` [..., 3], in fp32."""
        device = positions.device
        # The frequencies are not a buffer, because casting the model to bf16 would round them.
        channels = torch.arange(0, self.head_dim, 2, dtype=torch.float32, device=device)
        exponent = channels / self.head_dim
        # A blocking copy would wait for all earlier work on the device.
        divisors = torch.tensor(self.divisors or 1.0).to(device, non_blocking=True)
        axes = torch.tensor(frequency_axes(self.head_dim)).to(device, non_blocking=True)
        coordinates = positions.float()[..., axes]
        angle = coordinates / self.theta**exponent / divisors
        angle = torch.cat([angle, angle], dim=-1)
        return angle.cos(), angle.sin()

    def forward(self, x: Tensor, position_ids: Tensor) -> tuple[Tensor, Tensor]:
        """Return `angles` in the dtype of ``x``, as the models of transformers expect them.

        ``position_ids`` are [batch, T, 3], or the ordinary [batch, T] for text.
        """
        if position_ids.dim() == 2:
            position_ids = position_ids[..., None].expand(-1, -1, 3)
        cos, sin = self.angles(position_ids)
        return cos.to(x.dtype), sin.to(x.dtype)


def rotate(x: Tensor, rotation: tuple[Tensor, Tensor]) -> Tensor:
    """Apply RoPE to queries or keys [..., T, head_dim] in fp32, and return the input's dtype."""
    cos, sin = rotation
    low, high = x.float().chunk(2, dim=-1)
    turned = torch.cat([-high, low], dim=-1)
    return (torch.cat([low, high], dim=-1) * cos + turned * sin).to(x.dtype)
