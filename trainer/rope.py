"""Multi-scale 3D rotary positions (paper section 2.2, equation 1, figure 5).

Text-like tokens have the position (t, t, t). The cell (i, j) of an H x W grid at scale s has
(s, C (i + 0.5) / sqrt(HW), C (j + 0.5) / sqrt(HW)). These axes replace (time, height, width) in the
interleaved M-RoPE of Qwen3-VL (arXiv 2511.21631): they take the frequencies of a head in turn, so
that each has high and low ones. In the contiguous sections of Qwen2.5-VL, x only has frequencies
that are too low to distinguish left from right. With either layout, text gets the same angles as in
a plain language model.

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
    """Return a pack's rotary coordinates [T, 3]: (t, t, t) for text and (scale, y, x) for cells."""
    text_position = sequence.text_position.astype(np.float64)
    # Optionally, the text after an image continues beyond the image's largest coordinate.
    if config.text_after_image == "after":
        for image in sequence.images:
            height, width = image.schedule.grids[-1]
            max_coordinate = config.spatial_range * max(height, width) / math.sqrt(height * width)
            is_after = np.arange(len(text_position)) >= image.stop - 1  # This includes <eoi>.
            text_position[is_after & (sequence.document == image.document)] += math.ceil(
                max_coordinate
            )

    # Fill in each image with the text before it, and finally the text after the last image.
    positions = np.empty((len(text_position), 3), np.float32)
    end = 0
    for image in sequence.images:
        # <boi> and <eoi> count as text.
        text = slice(end, image.start + 1)
        vision = slice(image.start + 1, image.stop - 1)
        cells = _image_positions(image.schedule, image.role, config.spatial_range)
        follows_text = config.image_positions == "follow_text"
        positions[text] = text_position[text, None]
        positions[vision] = cells + text_position[image.start] if follows_text else cells
        end = vision.stop
    positions[end:] = text_position[end:, None]
    return positions


@lru_cache(maxsize=256)
def _image_positions(schedule: Schedule, role: Role, spatial_range: float) -> Any:
    """Return the coordinates (scale, y, x) of an image's cells, [cells, 3] (paper, equation 1)."""
    cells = image_template(schedule, role)[:, 1:-1]  # Leave out <boi> and <eoi>.
    row, col, height, width, _, scale, _ = cells
    per_cell = spatial_range / np.sqrt(height * width)
    return np.stack([scale, (row + 0.5) * per_cell, (col + 0.5) * per_cell], axis=1)


def frequency_axes(head_dim: int) -> list[int]:
    """Return the coordinate axis that each rotary frequency encodes, highest frequency first.

    Axis 0 is the text position or the scale, 1 is y, and 2 is x. The axes take turns.
    """
    turns, remainder = divmod(head_dim // 2, 3)
    return [0, 1, 2] * turns + [0] * remainder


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
