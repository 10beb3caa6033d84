"""Multi-scale 3D rotary positions (paper section 2.2, equation 1, figure 5).

Text-like tokens have the position (t, t, t). The cell (i, j) of an H x W grid at scale s has
(s, C (i + 0.5) / sqrt(HW), C (j + 0.5) / sqrt(HW)). These axes replace (time, height, width) in the
interleaved M-RoPE of Qwen3-VL (arXiv 2511.21631): they take the frequencies of a head in turn, so
that each has high and low ones. In the contiguous sections of Qwen2.5-VL, x only has frequencies
that are too low to distinguish left from right. With either layout, text gets the same angles as in
a plain language model.

Positions are always fp32, because bf16 rounds position 257 to 256.
"""

from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.sequence.layout import Sequence, image_template
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.sequence.segments import Role

# This is C in equation 1, for which the paper gives no value. Neighbouring cells of the 64 x 64
# grid (level 1024) then differ by 1, like the patches of Qwen2.5-VL.
SPATIAL_RANGE = 64.0
NUM_CELL_FEATURES = 32  # The input embedding encodes a cell's absolute place in this many numbers.


def positions_3d(sequence: Sequence) -> NDArray[np.float32]:
    """Return a pack's rotary coordinates [T, 3]: (t, t, t) for text and (scale, y, x) for cells."""
    positions = np.repeat(sequence.text_position[:, None], 3, axis=1).astype(np.float32)
    for image in sequence.images:
        cells = slice(image.start + 1, image.stop - 1)  # <boi> and <eoi> count as text.
        positions[cells] = _cell_positions(image.schedule, image.role)
    return positions


@lru_cache(maxsize=256)
def _cell_positions(schedule: Schedule, role: Role) -> NDArray[np.float64]:
    """Return the coordinates (scale, y, x) of an image's cells, [cells, 3] (paper, equation 1)."""
    cells = image_template(schedule, role)[:, 1:-1]  # Leave out <boi> and <eoi>.
    row, col, height, width, _, scale, _ = cells
    per_cell = SPATIAL_RANGE / np.sqrt(height * width)
    return np.stack([scale, (row + 0.5) * per_cell, (col + 0.5) * per_cell], axis=1)


def frequency_axes(head_dim: int) -> list[int]:
    """Return the coordinate axis that each rotary frequency encodes, highest frequency first.

    Axis 0 is the text position or the scale, 1 is y, and 2 is x. The axes take turns.
    """
    turns, remainder = divmod(head_dim // 2, 3)
    return [0, 1, 2] * turns + [0] * remainder
