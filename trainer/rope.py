"""Encode positions for the decoder. `packing.positions` defines their coordinates.

Angles are always fp32, because bf16 rounds position 257 to 256.
"""

import math
from typing import Any

import torch
from torch import Tensor

from nextscale.packing.positions import frequency_axes
from nextscale.trainer.config import ModelConfig

NUM_CELL_FEATURES = 32


def rotary(positions: Tensor, config: ModelConfig) -> tuple[Tensor, Tensor]:
    """Return the cosines and sines [T, head_dim] of the rotary angles for ``positions`` [T, 3]."""
    device = positions.device
    head_dim = config.head_dim
    # The frequencies are not a module buffer, because casting the model to bf16 would round them.
    exponent = torch.arange(0, head_dim, 2, dtype=torch.float32, device=device) / head_dim
    # A blocking copy would wait for all earlier work on the device.
    divisors = torch.tensor(config.rope_divisors or 1.0).to(device, non_blocking=True)
    axes = torch.tensor(frequency_axes(head_dim)).to(device, non_blocking=True)
    coordinates = positions.float()[:, axes]
    angle = coordinates / config.rope_theta**exponent / divisors
    angle = torch.cat([angle, angle], dim=-1)
    return angle.cos(), angle.sin()


def rotate(x: Tensor, rotation: tuple[Tensor, Tensor]) -> Tensor:
    """Apply RoPE to queries or keys [..., T, head_dim] in fp32, and return the input's dtype."""
    cos, sin = rotation
    low, high = x.float().chunk(2, dim=-1)
    turned = torch.cat([-high, low], dim=-1)
    return (torch.cat([low, high], dim=-1) * cos + turned * sin).to(x.dtype)


def sinusoid(values: Tensor, size: int) -> Tensor:
    """Return [n, size], the sinusoidal encoding of n numbers."""
    half = size // 2
    steps: Any = torch.arange(half, dtype=torch.float32, device=values.device) / half
    angle = values.float()[:, None] / 10_000.0**steps
    return torch.cat([angle.sin(), angle.cos()], dim=-1)


def cell_features(centres: Tensor) -> Tensor:
    """Return [n, NUM_CELL_FEATURES] Fourier features of cell centres [n, 2] between 0 and 1.

    RoPE only encodes where a cell is relative to others. These features encode its absolute place
    in the image, in the same way for both axes and at every image size.
    """
    half_periods = torch.arange(1, NUM_CELL_FEATURES // 4 + 1, device=centres.device)
    angle = (math.pi * centres[:, :, None] * half_periods).flatten(1)
    return torch.cat([angle.sin(), angle.cos()], dim=-1)
