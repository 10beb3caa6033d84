"""Multi-scale 3D rotary positions (paper section 2.2, equation 1, figure 5).

Text-like tokens have the position (t, t, t). The cell (i, j) of an H x W grid at scale s has
(s, C (i + 0.5) / sqrt(HW), C (j + 0.5) / sqrt(HW)). These axes replace (time, height, width) in the
interleaved M-RoPE of Qwen3-VL (arXiv 2511.21631): they take the frequencies of a head in turn, so
that each has high and low ones. In the contiguous sections of Qwen2.5-VL, x only has frequencies
that are too low to distinguish left from right. Text has the angles of a language model with both.

Positions and angles are always fp32, because bf16 rounds position 257 to 256.
"""

import math
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nextscale.infra.sequence.layout import Sequence, image_template
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.sequence.segments import Role
from nextscale.trainer.config import ModelConfig

NUM_CELL_FEATURES = 32


def positions_3d(sequence: Sequence, config: ModelConfig) -> NDArray[np.float32]:
    """Return [T, 3] positions: (t, t, t) for text and (s, y, x) for vision."""
    t = sequence.text_position.astype(np.float64)
    if config.text_after_image == "after":
        for image in sequence.images:
            height, width = image.schedule.grids[-1]
            longest = config.spatial_range * max(height, width) / math.sqrt(height * width)
            after = np.arange(len(t)) >= image.stop - 1  # from <eoi> on
            t[after & (sequence.document == image.document)] += math.ceil(longest)
    positions, end = np.empty((len(t), 3), np.float32), 0
    for image in sequence.images:
        text, vision = slice(end, image.start + 1), slice(image.start + 1, image.stop - 1)
        cells = _image_positions(image.schedule, image.role, config.spatial_range)
        follows_text = config.image_positions == "follow_text"
        positions[text] = t[text, None]
        positions[vision] = cells + t[image.start] if follows_text else cells
        end = vision.stop
    positions[end:] = t[end:, None]
    return positions


@lru_cache(maxsize=256)
def _image_positions(schedule: Schedule, role: Role, spatial_range: float) -> Any:
    """Return the positions [cells, 3] of equation 1 for an image."""
    row, col, height, width, _, scale, _ = image_template(schedule, role)[:, 1:-1]
    per_cell = spatial_range / np.sqrt(height * width)
    return np.stack([scale, (row + 0.5) * per_cell, (col + 0.5) * per_cell], axis=1)


def frequency_axes(head_dim: int) -> list[int]:
    """Return the axis of each frequency, highest first: 0 for t or the scale, 1 for y, 2 for x."""
    turns, remainder = divmod(head_dim // 2, 3)
    return [0, 1, 2] * turns + [0] * remainder


def rotary(positions: Tensor, config: ModelConfig) -> tuple[Tensor, Tensor]:
    """Return cos and sin, each [T, head_dim] in fp32, for positions [T, 3]."""
    device, head_dim = positions.device, config.head_dim
    # Not a module buffer, because casting the model to bf16 would round the frequencies.
    exponent = torch.arange(0, head_dim, 2, dtype=torch.float32, device=device) / head_dim
    divisors = torch.tensor(config.rope_divisors or 1.0, device=device)
    angle = positions.float()[:, frequency_axes(head_dim)] / config.rope_theta**exponent / divisors
    angle = torch.cat([angle, angle], dim=-1)
    return angle.cos(), angle.sin()


def rotate(x: Tensor, rotation: tuple[Tensor, Tensor]) -> Tensor:
    """Rotate queries or keys [..., T, head_dim] in fp32. The result has the dtype of ``x``."""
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

    Rotations only show where a cell is relative to others. These features show where it is in the
    image, in the same way for both axes and at every level.
    """
    half_periods = torch.arange(1, NUM_CELL_FEATURES // 4 + 1, device=centres.device)
    angle = (math.pi * centres[:, :, None] * half_periods).flatten(1)
    return torch.cat([angle.sin(), angle.cos()], dim=-1)
