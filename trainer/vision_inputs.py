"""Inputs of the decoder at vision positions: code embeddings upsampled from the previous scale.

The input of scale s is the bicubic upsampling of the code embeddings of scale s - 1. These residual
features are not accumulated (paper section 2.2, Self Correction with Residual Features). Bicubic
upsampling is a weighted sum of 4 x 4 cells (taps), so a pack needs a single gather of 16 codes per
position. The result equals ``F.interpolate(mode="bicubic", align_corners=False)``.

Accumulated inputs are the sum of all earlier scales, each of which is upsampled in this way.
"""

from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.sequence.layout import Sequence
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.sequence.segments import Role

NUM_TAPS = 16
_A = -0.75  # the cubic convolution coefficient of PyTorch and OpenCV


def sequence_taps(
    sequence: Sequence, accumulated: bool = False
) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
    """Return indices and weights, both [num_vision, taps], for the vision positions of a pack.

    The input of position n is the sum of ``weights[n, k] * embedding[input_codes[index[n, k]]]``.
    Positions of condition images read their own grid, so they have their own code with weight 1.
    There are 16 taps, or 16 per scale if inputs are ``accumulated``.
    """
    if not accumulated:
        return _sequence_taps(sequence, 0)
    num_scales = max((image.schedule.num_scales for image in sequence.images), default=1)
    index, weights = zip(*(_sequence_taps(sequence, lag) for lag in range(num_scales)), strict=True)
    return np.concatenate(index, axis=1), np.concatenate(weights, axis=1)


def _sequence_taps(sequence: Sequence, lag: int) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
    """Return the 16 taps in the scale that is ``lag`` before the last one that a position reads."""
    index, weights = [np.zeros((0, NUM_TAPS), np.int64)], [np.zeros((0, NUM_TAPS), np.float32)]
    for image in sequence.images:
        cells, weight = _image_taps(image.schedule, image.role, lag)
        index.append(cells + image.first_code)
        weights.append(weight)
    return np.concatenate(index), np.concatenate(weights)


@lru_cache(maxsize=1024)
def _image_taps(schedule: Schedule, role: Role, lag: int) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the indices of the source codes and their weights for all cells, both [cells, 16]."""
    grids = schedule.grids
    index, weights = [np.zeros((0, NUM_TAPS), np.int64)], [np.zeros((0, NUM_TAPS), np.float32)]
    code_starts = (0, *schedule.code_ends)
    for last_read, target in enumerate(grids[1:] if role == "target" else grids):
        source_scale = max(last_read - lag, 0)
        source, first_code = grids[source_scale], code_starts[source_scale]
        row_index, row_weight = _taps_1d(source[0], target[0])
        col_index, col_weight = _taps_1d(source[1], target[1])
        cells = row_index[:, None, :, None] * source[1] + col_index[None, :, None, :]
        index.append(first_code + cells.reshape(-1, NUM_TAPS))
        weight = row_weight[:, None, :, None] * col_weight[None, :, None, :] * (lag <= last_read)
        weights.append(weight.reshape(-1, NUM_TAPS).astype(np.float32))
    return np.concatenate(index), np.concatenate(weights)


def _taps_1d(source: int, target: int) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return source cells, clamped at the border, and their weights, both [target, 4]."""
    position = (np.arange(target) + 0.5) * source / target - 0.5
    first = np.floor(position)
    t = position - first
    weights = np.stack([_far(t + 1), _near(t), _near(1 - t), _far(2 - t)], axis=1)
    cells = first[:, None].astype(np.int64) + np.arange(-1, 3)
    return cells.clip(0, source - 1), weights


def _near(x: NDArray[Any]) -> NDArray[Any]:  # |x| <= 1
    return ((_A + 2) * x - (_A + 3)) * x * x + 1


def _far(x: NDArray[Any]) -> NDArray[Any]:  # 1 < |x| < 2
    return ((_A * x - 5 * _A) * x + 8 * _A) * x - 4 * _A
