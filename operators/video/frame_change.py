"""Measure how much of a packed frame is new, after the camera's motion is removed.

Unlike `operators.video.moving_area`, this ignores small displacements. A head that sways changes
all of its details, but it shows nothing new.
"""

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.operators.video.flow.camera_motion import fit_camera, median, warp
from nextscale.operators.video.flow.optical_flow import Flow

# These values were chosen on the split `tune` of benchmarks/quality/neighbours.csv.
_CELL = 4  # Frames are compared in cells of this many pixels per side.
# Below level 256, cells shrink with the frame. Otherwise, no motion in a tiny frame would be new.
_MIN_CELLS_PER_SIDE = 64
_MAX_SHIFT = 3  # Content that moves by at most this many cells is not new.
_MAX_STATIC_SHIFT = 1
_MIN_DIFFERENCE = 32.0  # A cell is new if a colour channel differs by more, from 0 to 255.
_MIN_OVERLAP = 0.3  # Frames are not aligned if they would share a smaller fraction of the view.

_CAMERA_FLOW = Flow(method="dis", short_side=128)

_Cells = NDArray[np.float32]
_Mask = NDArray[np.bool_]


def measure_change(first: Pixels, second: Pixels, *, is_static: bool = False) -> float:
    """Return the fraction of the shared view that differs between two frames [h, w, 3].

    The frames must have the size at which they are packed, so a higher level resolves smaller
    motions. Pans, zooms and an even change of brightness do not count. ``is_static`` means that
    optical flow found no motion between the frames, so that finer changes count, such as growth.
    """
    mean_side = math.sqrt(first.shape[0] * first.shape[1])
    cell = min(max(round(mean_side / _MIN_CELLS_PER_SIDE), 1), _CELL)
    height, width = (max(side // cell, 1) for side in first.shape[:2])
    first_cells = resize(first, height, width).astype(np.float32)
    second_cells = resize(second, height, width).astype(np.float32)
    max_shift = _MAX_STATIC_SHIFT if is_static else _MAX_SHIFT
    whole_view = np.ones((height, width), np.bool_)
    unaligned = _new_fraction(first_cells, second_cells, whole_view, max_shift)
    if unaligned == 0:  # No alignment can find less.
        return 0.0

    [flow] = _CAMERA_FLOW.flow([(first, second)])
    assert flow is not None
    scale = np.array([width / flow.shape[1], height / flow.shape[0]], np.float32)
    camera_flow = cv2.resize(fit_camera(flow).flow, (width, height)) * scale
    aligned_cells, is_shared = warp(second_cells, np.asarray(camera_flow, np.float32))
    if is_shared.mean() < _MIN_OVERLAP:
        return unaligned
    # Before a plain background, the fit may follow the subject although the camera rests.
    return min(unaligned, _new_fraction(first_cells, aligned_cells, is_shared, max_shift))


def _new_fraction(first: _Cells, second: _Cells, is_shared: _Mask, max_shift: int) -> float:
    """Return the fraction of shared cells whose colour the other frame does not have nearby."""
    is_new = np.zeros_like(is_shared)
    # NumPy is several times as fast on separate channels.
    for first_channel, second_channel in zip(cv2.split(first), cv2.split(second), strict=True):
        equally_bright = second_channel + median((first_channel - second_channel)[is_shared])
        is_new |= _is_outside_range(first_channel, equally_bright, max_shift)
        is_new |= _is_outside_range(equally_bright, first_channel, max_shift)
    return float(is_new[is_shared].mean())


def _is_outside_range(cells: NDArray[Any], other: NDArray[Any], max_shift: int) -> _Mask:
    """Return which cells [h, w] are far outside the range of the nearby cells of ``other``."""
    window = np.ones((2 * max_shift + 1, 2 * max_shift + 1), np.uint8)
    distances = np.maximum(cells - cv2.dilate(other, window), cv2.erode(other, window) - cells)
    return np.asarray(distances > _MIN_DIFFERENCE)
