"""Separate optical flow into camera motion and objects that move on their own.

Camera motion is estimated robustly. Similarities are sampled from pairs of flow vectors, and the
best one is refined by re-weighted least squares (RANSAC with MSAC's score: P. Torr and
A. Zisserman, "MLESAC", CVIU 78, 2000). The eight parameters of planar motion are used where they
fit better (J. Bergen et al., "Hierarchical model-based motion estimation", ECCV 1992). The residual
counts as an object only where it explains the second frame better than the camera motion does.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2

FlowField = NDArray[np.float32]
"""[h, w, 2]: how far each pixel of the first frame moves, (x right, y down) in pixels."""
Grey = NDArray[np.float32]

_STEP = 16  # pixels between the sampled flow vectors
_DRAWS = 256
_REFINEMENTS = 8
_FLOOR = 0.25  # pixels; flow is not more precise than this
_FRACTION = 0.05  # of its length: precision of long flow vectors
_CELL = 2  # pixels; frames are warped pixel by pixel, but compared in cells of 2 x 2 pixels
_MIN_AREA = 1 / 800  # of the frame: a region of 5 x 5 cells
_EDGE = 3  # cells
_SAME_WAY = 0.95  # cosine
_OTHER_LIGHT = 16.0  # grey levels
_OVEREXPOSED = 235.0  # grey level
_OTHER = 120.0  # (grey levels)² in 3 x 3 cells; a displaced edge has a smaller difference
_CLEAR = 125.0  # (grey levels)² at the tolerance; compression only displaces fainter details
_BETTER = 0.8  # planar motion must reduce the cost of the similarity to this share


@dataclass(frozen=True)
class Camera:
    """The camera motion in an optical flow."""

    parameters: tuple[float, ...]  # 4 of `_similarity` or 8 of `_plane`, for `_normalised` points
    tolerance: float  # pixels; a smaller residual is an error of the flow
    inliers: float  # share of the frame whose residual is within the tolerance
    flow: FlowField  # [h, w, 2] in pixels, of the camera alone
    residual: FlowField  # [h, w, 2] in pixels, the rest


@dataclass(frozen=True)
class MovingRegions:
    """Regions that move on their own."""

    share: float  # of the frame
    length: float  # mean residual in pixels; 0 if there are no such regions
    changed: float  # share of the frame that camera motion does not explain, moving or not


def fit_camera(flow: FlowField, mask: NDArray[np.bool_] | None = None) -> Camera:
    """Estimate the camera motion, which is the motion of most of the frame; deterministic.

    An object that covers more than half the frame is therefore taken for the camera. With
    ``mask`` [h, w], only these pixels are used, unless none of them is sampled.
    """
    height, width = flow.shape[:2]
    start = min(_STEP, height, width) // 2
    sampled = flow[start::_STEP, start::_STEP].reshape(-1, 2).astype(np.float64)
    rows, columns = np.mgrid[start:height:_STEP, start:width:_STEP]
    points = _normalised(columns.ravel(), rows.ravel(), flow.shape)
    if mask is not None and (is_used := mask[rows, columns].ravel()).any():
        points, sampled = points[is_used], sampled[is_used]
    length = float(np.median(np.hypot(sampled[:, 0], sampled[:, 1])))
    tolerance = _FLOOR + _FRACTION * length

    initial = _sample_similarity(points, sampled, tolerance)
    similar, cost = _refine(_similarity(points), sampled, initial, tolerance)
    # The first four parameters of a plane are those of a similarity.
    flat, flat_cost = _refine(_plane(points), sampled, np.append(similar, np.zeros(4)), tolerance)
    parameters = flat if flat_cost < _BETTER * cost else similar

    camera = _camera_flow(parameters, height, width)
    residual = flow - camera
    return Camera(
        parameters=tuple(parameters.tolist()),
        tolerance=tolerance,
        inliers=float((lengths(residual) <= tolerance).mean()),
        flow=camera,
        residual=residual,
    )


def find_moving(first: Pixels, second: Pixels, flow: FlowField, camera: Camera) -> MovingRegions:
    """Find regions where ``flow`` differs from ``camera`` and explains the second frame better.

    Regions below 0.125% of the frame are ignored as noise, and so are faint details of a moving
    view. Regions at the edge that move in the camera's direction at another speed are parallax.
    """
    one, two = grey(first), grey(second)
    by_camera, inside = warp(two, camera.flow)
    # Flicker and exposure change the whole frame and are not motion. Every fourth row is enough.
    lighter = float(np.median(one[::4]) - np.median(by_camera[::4]))
    if abs(lighter) > _OTHER_LIGHT:  # overexposed areas lose their detail
        inside &= np.maximum(one, by_camera) < _OVEREXPOSED
    wrong = _difference(one, by_camera + lighter)
    left = _difference(one, warp(two, flow)[0] + lighter)
    noise = max(float(np.median(wrong)), 2.0)
    flow, residual = flow[::_CELL, ::_CELL], camera.residual[::_CELL, ::_CELL]
    by_view, inside = camera.flow[::_CELL, ::_CELL], inside[::_CELL, ::_CELL]
    length = lengths(residual)
    # The error of flow grows with its length, and some frames have a high error everywhere.
    expected = np.maximum(1.5 * (_FLOOR + _FRACTION * lengths(by_view)), 3 * np.median(length))
    own = (length > expected) & (wrong - left > 3 * noise) & inside
    clear = (wrong - left) * length / expected
    objects = _without_errors(_regions(own, 3, _MIN_AREA), flow, by_view, clear)
    changed = (wrong > max(8 * noise, _OTHER)) & inside
    return MovingRegions(
        share=float((objects > 0).mean()),
        length=float(length[objects > 0].mean()) if objects.any() else 0.0,
        changed=float((_regions(changed, 4, 2 * _MIN_AREA) > 0).mean()),
    )


def _difference(one: Grey, two: Grey) -> Grey:
    """Return the mean squared difference around each cell, without that of another light.

    Lamps, clouds and shadows change the brightness and the contrast of an area, but its details
    remain at their places.
    """
    mean, other_mean = average(one, _CELL, 3), average(two, _CELL, 3)
    variance = np.maximum(average(one * one, _CELL, 3) - mean * mean, 0)
    other = np.maximum(average(two * two, _CELL, 3) - other_mean * other_mean, 0)
    common = np.maximum(average(one * two, _CELL, 3) - mean * other_mean, 0)
    # The error of the best linear prediction of the frame with more contrast
    smaller = np.maximum(np.minimum(variance, other), 1e-3)
    unexplained = np.maximum(variance, other) - common * common / smaller
    return np.asarray(np.minimum(average((one - two) ** 2, _CELL, 3), unexplained))


def _regions(mask: NDArray[np.bool_], width: int, min_area: float) -> NDArray[np.int32]:
    """Number the connected regions, starting at 1, with 0 for the rest.

    Regions are at least ``width`` cells wide and cover at least the share ``min_area``.
    """
    kernel = np.ones((width, width), np.uint8)
    closed = cv2.morphologyEx(mask.astype(np.uint8), cv2.MORPH_CLOSE, np.ones((3, 3), np.uint8))
    opened = cv2.morphologyEx(closed, cv2.MORPH_OPEN, kernel)
    _, regions, statistics, _ = cv2.connectedComponentsWithStats(opened, connectivity=8)
    areas = statistics[:, cv2.CC_STAT_AREA]
    large = areas >= min_area * mask.size
    large[0] = False  # the background
    return np.asarray(np.where(large[regions], regions, 0), np.int32)


def _without_errors(
    regions: NDArray[np.int32], flow: FlowField, by_view: FlowField, clear: Grey
) -> NDArray[np.int32]:
    height, width = regions.shape
    farthest = np.abs(by_view).max((0, 1))
    reach = farthest / _CELL + _EDGE  # what leaves the frame is not compared
    for number in np.unique(regions[regions > 0]):
        rows, columns = np.nonzero(regions == number)
        at_edge = (
            min(columns.min(), width - 1 - columns.max()) <= reach[0]
            or min(rows.min(), height - 1 - rows.max()) <= reach[1]
        )
        own, by_camera = flow[rows, columns].mean(0), by_view[rows, columns].mean(0)
        along = float(own @ by_camera) / max(float(np.hypot(*own) * np.hypot(*by_camera)), 1e-6)
        is_parallax = at_edge and along > _SAME_WAY and np.hypot(*by_camera) > _FLOOR
        moves_like_view = np.hypot(*(own - by_camera)) < 4 * farthest.max()
        if is_parallax or (moves_like_view and clear[rows, columns].mean() < _CLEAR):
            regions = np.where(regions == number, 0, regions).astype(np.int32)
    return regions


def grey(rgb: Pixels) -> Grey:
    """Return the luma [h, w], smoothed by a pixel to remove sensor noise."""
    luma = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY).astype(np.float32)
    return np.asarray(cv2.GaussianBlur(luma, (0, 0), 1.0), np.float32)


def average(values: Grey, cell: int, width: int) -> Grey:
    """Return the mean over ``width`` x ``width`` cells around each cell of ``cell`` pixels."""
    size = -(-values.shape[1] // cell), -(-values.shape[0] // cell)
    cells = cv2.resize(values, size, interpolation=cv2.INTER_AREA)
    return np.asarray(cv2.blur(cells, (width, width)), np.float32)


def warp(second: Grey, flow: FlowField) -> tuple[Grey, NDArray[np.bool_]]:
    """Warp the second frame back along the flow; also return a mask of the valid pixels."""
    height, width = flow.shape[:2]
    x = flow[..., 0] + np.arange(width, dtype=np.float32)
    y = flow[..., 1] + np.arange(height, dtype=np.float32)[:, None]
    back = cv2.remap(second, x, y, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)
    inside = (x >= 0) & (x <= width - 1) & (y >= 0) & (y <= height - 1)
    return np.asarray(back, np.float32), inside


def lengths(flow: FlowField) -> NDArray[np.float32]:
    """Return the length of each flow vector, [h, w] in pixels."""
    # The last bit of `cv2.magnitude` depends on the address of its result (OpenCV 5.0 with IPP).
    squares = flow * flow
    return np.asarray(np.sqrt(squares[..., 0] + squares[..., 1]), np.float32)


def _camera_flow(parameters: NDArray[np.float64], height: int, width: int) -> FlowField:
    """Return the flow [h, w, 2] of a `_similarity` or `_plane`, without their basis per pixel."""
    shape = (height, width)
    x = _normalised(np.arange(width), np.zeros(width), shape)[:, 0]
    y = _normalised(np.zeros(height), np.arange(height), shape)[:, 1][:, None]
    right, down, zoom, turn, *more = parameters
    flow = np.empty((height, width, 2), np.float32)
    if more:
        stretch, shear, tilt, pan = more
        flow[..., 0] = right + x * (zoom + stretch + tilt * x) + y * (shear - turn + pan * x)
        flow[..., 1] = down + x * (turn + shear) + y * (zoom - stretch + tilt * x + pan * y)
    else:
        flow[..., 0] = right + zoom * x - turn * y
        flow[..., 1] = down + turn * x + zoom * y
    return flow


def _normalised(x: NDArray[Any], y: NDArray[Any], shape: tuple[int, ...]) -> NDArray[np.float64]:
    """Return coordinates [n, 2] from the centre in units of half the long side."""
    centre = np.array([shape[1] - 1, shape[0] - 1]) / 2
    return np.asarray((np.stack([x, y], 1) - centre) / (max(shape[:2]) / 2))


def _similarity(points: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the basis [n, 2, 4] of a shift (2), a zoom and a rotation at points [n, 2]."""
    x, y = points.T
    one, zero = np.ones_like(x), np.zeros_like(x)
    return np.stack([np.stack([one, zero, x, -y], 1), np.stack([zero, one, y, x], 1)], 1)


def _plane(points: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the basis [n, 2, 8] of `_similarity`, two shears and two perspective terms."""
    x, y = points.T
    more = [np.stack([x, y, x * x, x * y], 1), np.stack([-y, x, x * y, y * y], 1)]
    return np.concatenate([_similarity(points), np.stack(more, 1)], 2)


def _sample_similarity(
    points: NDArray[np.float64], vectors: NDArray[np.float64], tolerance: float
) -> NDArray[np.float64]:
    """Sample similarities through two vectors each; return the best one, or a static camera."""
    rng = np.random.default_rng(0)  # deterministic
    pairs = rng.integers(0, len(points), (2, _DRAWS))
    z = points[:, 0] + 1j * points[:, 1]
    w = vectors[:, 0] + 1j * vectors[:, 1]
    gap = z[pairs[1]] - z[pairs[0]]
    slope = np.divide(w[pairs[1]] - w[pairs[0]], gap, where=abs(gap) > 0.1, out=0 * gap)
    shift = w[pairs[0]] - slope * z[pairs[0]]
    slope, shift = np.append(slope, 0), np.append(shift, 0)  # the static camera
    # |slope z + shift - w|² as one matrix product, which is much faster than complex numbers.
    joint, turned = slope * shift.conj(), z * w.conj()
    of_draws = [abs(slope) ** 2, abs(shift) ** 2, np.ones(len(slope))]
    of_draws += [2 * joint.real, -2 * joint.imag, -2 * slope.real, 2 * slope.imag]
    of_draws += [-2 * shift.real, -2 * shift.imag]
    of_points = [abs(z) ** 2, np.ones(len(z)), abs(w) ** 2, z.real, z.imag]
    of_points += [turned.real, turned.imag, w.real, w.imag]
    misses = np.stack(of_draws, 1) @ np.stack(of_points)
    best = int(np.minimum(misses, tolerance**2, out=misses).sum(1).argmin())
    return np.array([shift[best].real, shift[best].imag, slope[best].real, slope[best].imag])


def _refine(
    basis: NDArray[np.float64],
    vectors: NDArray[np.float64],
    parameters: NDArray[np.float64],
    tolerance: float,
) -> tuple[NDArray[np.float64], float]:
    """Refine ``parameters`` by re-weighted least squares; return them and their cost.

    Weights are those of Geman and McClure: a quarter at the tolerance, close to 0 for outliers. The
    ridge keeps parameters at 0 that a few collinear points cannot determine.
    """
    flat = basis.reshape(-1, basis.shape[-1])
    ridge = 1e-6 * len(flat) * np.eye(flat.shape[1])
    for _ in range(_REFINEMENTS):
        misses = ((basis @ parameters - vectors) ** 2).sum(1)
        weights = np.repeat(1 / (1 + misses / tolerance**2) ** 2, 2)
        weighted = flat * weights[:, None]
        parameters = np.linalg.solve(flat.T @ weighted + ridge, weighted.T @ vectors.ravel())
    misses = ((basis @ parameters - vectors) ** 2).sum(1)
    return parameters, float(np.minimum(misses, tolerance**2).sum())
