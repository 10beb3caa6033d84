"""Tell objects that move on their own from the parallax of a camera that travels through a scene.

A point of a rigid scene moves along its epipolar line, by a distance that depends on its depth
(M. Irani and P. Anandan, "A unified approach to moving object detection in 2D and 3D scenes", PAMI
20, 1998). OpenCV estimates these lines with MAGSAC++ (D. Barath et al., CVPR 2020).

The frames are aligned by the part of the flow that follows the lines. Scenery then leaves small
errors everywhere, from blur, occlusions and imprecise flow. A subject leaves a large error in one
place, because its limbs do not follow the lines even if its body does. A single vehicle fits some
lines entirely, so it must stand out far more from the planar motion instead.
"""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.operators.video.flow.camera_motion import (
    CELL,
    FlowField,
    Grey,
    average,
    difference,
    grey,
    lengths,
    warp,
)

# All values were chosen at this short side, on the split `tune` of benchmarks/quality/cameras.csv.
_SIDE = 128

# These values concern the motion of the camera.
_MIN_CORNER = 1.0  # The squared gradient in a corner's weaker direction, in grey levels per pixel.
_MAX_TRACKED_ERROR = 0.3  # Flow tracks a cell if it leaves less than this fraction of its variance.
_SAMPLE_CELLS = 3  # The distance between the cells to which the motion is fitted.
_MIN_POINTS = 20
_MIN_SPAN = 0.45  # Most points of a scene span this fraction of the width or of the height.
_MIN_TOLERANCE = 0.1  # Points may be this many pixels away from their epipolar lines.
_RELATIVE_TOLERANCE = 0.02  # The tolerance grows by this fraction of the median flow.
_MAX_FLAT_RESIDUAL = 0.55  # A flat scene leaves the plane by less than this part of the tolerance.
_PLANAR_WEIGHT = 0.03  # The weight of the prominence against the planar motion.
_PLANAR_WEIGHT_IF_FLAT = 0.2

# These values concern the errors that remain.
_PLAIN_VARIANCE = 50.0  # This keeps noise in plain areas from causing large relative errors.
_MIN_RESIDUAL = 0.3  # A moving cell leaves the planar motion by more than this many pixels.
_MAX_MOVING_ERROR = 0.7  # Its flow reduces the error of the planar motion to this fraction.
_NEAR_CELLS = 9  # Errors only count in a square of this many cells around a moving cell.
_UNTRACKED_DISCOUNT = 0.8  # This fraction of the error that the full flow leaves is ignored.
_BLURRING_SHIFT = 5.0  # A shift of this many pixels doubles the error that scenery leaves.
_OCCLUDING_SHIFT = 1.0  # So does a jump of the parallax by this many pixels.
_SUBJECT_CELLS = 7  # Errors are averaged over a square of this many cells.
_BORDER_CELLS = 8  # Near the border, close scenery passes too fast for the flow.
_SCENERY_PERCENTILE = 95
_NOISE_ERROR = 0.01  # Even equal frames have this relative error.
_SCENERY_EXPONENT = 0.75  # A large subject also raises the percentile, which thus counts less.


def measure_prominence(
    first: Pixels, second: Pixels, flow: FlowField, planar_flow: FlowField
) -> float:
    """Return how much the worst aligned place stands out if only the camera is taken to move.

    Scenery mostly has less than 0.1, and a moving subject more than 0.2.

    Args:
        first: The first RGB frame [h, w, 3].
        second: The second RGB frame [h, w, 3].
        flow: The optical flow [h, w, 2] from the first frame to the second.
        planar_flow: The flow [h, w, 2] of `fit_camera`, which ignores the scene's depth.
    """
    scale = min(1.0, _SIDE / min(flow.shape[:2]))
    height, width = (round(side * scale) for side in flow.shape[:2])
    pair = _Pair(
        first=grey(resize(first, height, width)),
        second=grey(resize(second, height, width)),
        flow=np.asarray(scale * cv2.resize(flow, (width, height)), np.float32),
        planar_flow=np.asarray(scale * cv2.resize(planar_flow, (width, height)), np.float32),
    )
    planar_prominence = _measure_against(pair, pair.planar_flow, pair.planar_error)

    rows, columns = _sample_tracked_corners(pair)
    points = np.stack([columns, rows], axis=1)
    if not _spans_frame(points, width, height):
        return _PLANAR_WEIGHT_IF_FLAT * planar_prominence
    vectors = pair.flow[rows, columns]
    tolerance = _MIN_TOLERANCE + _RELATIVE_TOLERANCE * float(np.median(lengths(vectors)))
    matrix = _fit_fundamental_matrix(points, vectors, tolerance)
    if matrix is None:
        return _PLANAR_WEIGHT_IF_FLAT * planar_prominence

    rigid_flow = _project_on_epipolar_lines(pair.flow, matrix)
    # Where the flow is wrong, the planar motion may still align the frames.
    rigid_error = np.minimum(pair.measure_error(rigid_flow), pair.planar_error)
    residual = np.median(lengths(vectors - pair.planar_flow[rows, columns]))
    is_flat = residual < _MAX_FLAT_RESIDUAL * tolerance
    weight = _PLANAR_WEIGHT_IF_FLAT if is_flat else _PLANAR_WEIGHT
    return max(_measure_against(pair, rigid_flow, rigid_error), weight * planar_prominence)


@dataclass(frozen=True)
class _Pair:
    """Two grey frames [h, w] and their flows. Each property has one value per cell."""

    first: Grey
    second: Grey
    flow: FlowField
    planar_flow: FlowField

    @cached_property
    def is_inside(self) -> NDArray[np.bool_]:
        return warp(self.second, self.flow)[1][::CELL, ::CELL]

    @cached_property
    def variance(self) -> Grey:
        mean = average(self.first, CELL, width=3)
        return average(self.first * self.first, CELL, width=3) - mean * mean

    @cached_property
    def flow_error(self) -> Grey:
        return self.measure_error(self.flow)

    @cached_property
    def planar_error(self) -> Grey:
        return self.measure_error(self.planar_flow)

    @cached_property
    def is_near_motion(self) -> NDArray[np.bool_]:
        residual = lengths((self.flow - self.planar_flow)[::CELL, ::CELL])
        is_better = self.flow_error < _MAX_MOVING_ERROR * self.planar_error
        is_moving = ((residual > _MIN_RESIDUAL) & is_better).astype(np.uint8)
        return np.asarray(cv2.dilate(is_moving, np.ones((_NEAR_CELLS, _NEAR_CELLS))) > 0)

    def measure_error(self, field: FlowField) -> Grey:
        """Return the squared error of each cell when this flow aligns the frames."""
        return difference(self.first, warp(self.second, field)[0]) * self.is_inside


def _measure_against(pair: _Pair, camera_flow: FlowField, error: Grey) -> float:
    """Return the highest local ``error`` of a camera's flow, relative to that of the scenery."""
    contrast = pair.variance + _PLAIN_VARIANCE
    scenery_error = np.percentile(error / contrast, _SCENERY_PERCENTILE) + _NOISE_ERROR

    # Scenery leaves errors too: where no flow aligns it, where it is fast, and where it occludes.
    evidence = (error - _UNTRACKED_DISCOUNT * np.minimum(pair.flow_error, error)) / contrast
    evidence /= 1 + lengths(pair.flow[::CELL, ::CELL]) / _BLURRING_SHIFT
    evidence /= 1 + _measure_depth_edges(camera_flow - pair.planar_flow) / _OCCLUDING_SHIFT
    # Lamps that are switched on also cause errors, but nothing moves near them.
    evidence *= pair.is_near_motion

    inner_evidence = np.zeros_like(evidence)
    inner = slice(_BORDER_CELLS, -_BORDER_CELLS)
    inner_evidence[inner, inner] = evidence[inner, inner]
    peak = cv2.blur(inner_evidence, (_SUBJECT_CELLS, _SUBJECT_CELLS)).max()
    return float(peak / scenery_error**_SCENERY_EXPONENT)


def _measure_depth_edges(parallax: FlowField) -> Grey:
    """Return by how many pixels a flow [h, w, 2] varies within 5 x 5 cells around each cell."""
    cells = np.ascontiguousarray(parallax[::CELL, ::CELL])
    ranges = cv2.morphologyEx(cells, cv2.MORPH_GRADIENT, np.ones((5, 5), np.uint8))
    return lengths(np.asarray(ranges, np.float32))


def _sample_tracked_corners(pair: _Pair) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
    """Return the rows and columns of pixels whose flow is reliable in both directions.

    Source of the test for corners: J. Shi and C. Tomasi, "Good features to track", CVPR 1994.
    """
    # OpenCV's result is four times the mean squared gradient in the weaker direction.
    corners = cv2.cornerMinEigenVal(pair.first, blockSize=3 * CELL)[::CELL, ::CELL] / 4
    is_tracked = pair.is_inside & (pair.flow_error < _MAX_TRACKED_ERROR * pair.variance)
    is_reliable = is_tracked & (corners > _MIN_CORNER)
    rows, columns = np.nonzero(is_reliable[::_SAMPLE_CELLS, ::_SAMPLE_CELLS])
    return rows * _SAMPLE_CELLS * CELL, columns * _SAMPLE_CELLS * CELL


def _spans_frame(points: NDArray[np.intp], width: int, height: int) -> bool:
    """Return whether points [n, 2] lie on a scene, rather than on one object before a blur."""
    if len(points) < _MIN_POINTS:
        return False
    low, high = np.percentile(points, (10, 90), axis=0)
    return bool(((high - low) / (width, height)).max() >= _MIN_SPAN)


def _fit_fundamental_matrix(
    points: NDArray[np.intp], vectors: FlowField, tolerance: float
) -> NDArray[np.float32] | None:
    """Return the matrix [3, 3] that fits the flow [n, 2] of points [n, 2], or None if none does."""
    starts = points.astype(np.float32)
    try:
        # The result is deterministic, because OpenCV always uses the same seed.
        matrix, _ = cv2.findFundamentalMat(
            starts, starts + vectors, cv2.USAC_MAGSAC, tolerance, confidence=0.99, maxIters=200
        )
    except cv2.error:  # For some points, an assertion fails instead (OpenCV 5.0).
        return None
    return None if matrix is None else (matrix / np.abs(matrix).max()).astype(np.float32)


def _project_on_epipolar_lines(flow: FlowField, matrix: NDArray[np.float32]) -> FlowField:
    """Return the nearest flow [h, w, 2] of a rigid scene with this fundamental matrix."""
    x = np.arange(flow.shape[1], dtype=np.float32)
    y = np.arange(flow.shape[0], dtype=np.float32)[:, None]
    # The line of the pixel (x, y) contains the points (u, v) with a * u + b * v + c = 0.
    a, b, c = (row[0] * x + row[1] * y + row[2] for row in matrix)
    excess = (a * (x + flow[..., 0]) + b * (y + flow[..., 1]) + c) / (a * a + b * b + 1e-30)
    return np.asarray(flow - np.stack([a * excess, b * excess], axis=2), np.float32)
