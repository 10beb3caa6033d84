"""Inputs of the decoder at vision positions: code embeddings upsampled from the previous scale.

The input of scale s is the bicubic upsampling of the code embeddings of scale s - 1. These residual
features are not accumulated (paper section 2.2, Self Correction with Residual Features). Bicubic
upsampling is a weighted sum of 4 x 4 cells (taps), so a pack needs a single gather of 16 codes per
position. The result equals ``F.interpolate(mode="bicubic", align_corners=False)``.

Accumulated inputs are the sum of all earlier scales, each of which is upsampled in this way.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.sequence.layout import ImageSpan
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.sequence.segments import Role

ImageInputs = Literal["previous_scale", "accumulated"]
"""Whether an image's cells read only the previous scale (paper, 2.2), or all earlier ones."""

NUM_TAPS = 16
_A = -0.75  # The cubic convolution coefficient that PyTorch and OpenCV use.


def sequence_taps(
    images: Sequence[ImageSpan], accumulated: bool = False
) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
    """Return which codes each image cell of a pack interpolates its input from, and their weights.

    A tap is one of the 4 x 4 source cells of a bicubic interpolation. Both arrays have the shape
    [cells, taps], and the input of cell n is the sum over k of
    ``weights[n, k] * embedding[input_codes[index[n, k]]]``.

    A cell in a target (predicted) image has 16 taps on the previous scale. A cell in a condition
    (given) image has them on its own scale, which yields its own code. With ``accumulated``, every
    coarser scale adds 16 more taps.
    """
    if not accumulated:
        return _sequence_taps(images, scales_back=0)

    # Go back one scale at a time. Taps beyond an image's coarsest scale have the weight 0.
    num_scales = max((image.schedule.num_scales for image in images), default=1)
    index = []
    weights = []
    for scales_back in range(num_scales):
        scale_index, scale_weights = _sequence_taps(images, scales_back)
        index.append(scale_index)
        weights.append(scale_weights)
    return np.concatenate(index, axis=1), np.concatenate(weights, axis=1)


def _sequence_taps(
    images: Sequence[ImageSpan], scales_back: int
) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
    """Return the indices and weights [cells, 16] with which a pack's cells interpolate one scale.

    Each cell reads the scale that is ``scales_back`` steps coarser than the finest one it may see.
    The indices point into the input codes of the whole pack.
    """
    index = [np.zeros((0, NUM_TAPS), np.int64)]
    weights = [np.zeros((0, NUM_TAPS), np.float32)]
    for image in images:
        cells, weight = _image_taps(image.schedule, image.role, scales_back)
        index.append(cells + image.first_code)
        weights.append(weight)
    return np.concatenate(index), np.concatenate(weights)


@lru_cache(maxsize=1024)
def _image_taps(
    schedule: Schedule, role: Role, scales_back: int
) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the indices and weights [cells, 16] with which an image's cells interpolate one scale.

    A cell in a target (predicted) image reads the previous scale, and a cell in a condition (given)
    image reads its own scale. ``scales_back`` selects a scale that many steps coarser. If no such
    scale exists, the weights are 0.
    """
    grids = schedule.grids
    index = [np.zeros((0, NUM_TAPS), np.int64)]
    weights = [np.zeros((0, NUM_TAPS), np.float32)]
    code_starts = (0, *schedule.code_ends)
    # The first scale of a target image has no cells, because <boi> predicts its code.
    cell_grids = grids[1:] if role == "target" else grids
    # A grid's position in `cell_grids` is also the finest scale that its cells may read.
    for finest_visible, (height, width) in enumerate(cell_grids):
        source_scale = max(finest_visible - scales_back, 0)
        source_height, source_width = grids[source_scale]
        row_index, row_weight = _taps_1d(source_height, height)
        col_index, col_weight = _taps_1d(source_width, width)

        # Combine the two axes to [height, width, 4, 4].
        cells = row_index[:, None, :, None] * source_width + col_index[None, :, None, :]
        weight = row_weight[:, None, :, None] * col_weight[None, :, None, :]
        if scales_back > finest_visible:
            weight *= 0
        index.append(code_starts[source_scale] + cells.reshape(-1, NUM_TAPS))
        weights.append(weight.reshape(-1, NUM_TAPS).astype(np.float32))
    return np.concatenate(index), np.concatenate(weights)


def _taps_1d(source: int, target: int) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the taps for cubic resizing of one axis from ``source`` to ``target`` cells.

    The result is the source cells, clamped at the border, and their weights, both [target, 4].
    """
    position = (np.arange(target) + 0.5) * source / target - 0.5
    first = np.floor(position)
    offset = position - first
    weights = np.stack(
        [_far(offset + 1), _near(offset), _near(1 - offset), _far(2 - offset)], axis=1
    )
    cells = first[:, None].astype(np.int64) + np.arange(-1, 3)
    return cells.clip(0, source - 1), weights


def _near(x: NDArray[Any]) -> NDArray[Any]:
    """Evaluate the cubic convolution kernel at distances from 0 to 1."""
    return ((_A + 2) * x - (_A + 3)) * x * x + 1


def _far(x: NDArray[Any]) -> NDArray[Any]:
    """Evaluate the cubic convolution kernel at distances from 1 to 2."""
    return ((_A * x - 5 * _A) * x + 8 * _A) * x - 4 * _A
