"""Separate optical flow into camera motion and objects that move on their own.

Camera motion is estimated robustly. Similarity transforms (shift, zoom and rotation) are sampled
from pairs of flow vectors, and the best one is refined by re-weighted least squares (RANSAC with
MSAC's score: P. Torr and A. Zisserman, "MLESAC", CVIU 78, 2000). The eight parameters of planar
motion are used where they fit better (J. Bergen et al., "Hierarchical model-based motion
estimation", ECCV 1992). The remaining flow, or residual, counts as an object only where it explains
the second frame better than the camera motion does.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2

FlowField = NDArray[np.float32]
"""[h, w, 2]: how far each pixel of the first frame moves, (x right, y down) in pixels."""
Grey = NDArray[np.float32]

_SAMPLE_STEP = 16  # The distance between the sampled flow vectors, in pixels.
_RANSAC_DRAWS = 256
_REFINEMENTS = 8
_MIN_FLOW_ERROR = 0.25  # Flow is never more precise than this many pixels.
_RELATIVE_FLOW_ERROR = 0.05  # The error of a flow vector grows by this fraction of its length.
CELL = 2  # Frames are warped pixel by pixel, but compared in cells of 2 x 2 pixels.
_MIN_AREA = 1 / 800  # The smallest object as a fraction of the frame, about 5 x 5 cells.
_EXPOSURE_CHANGE = 16.0  # A larger change of the median grey level is a change of exposure.
_OVEREXPOSED = 235.0  # Pixels from this grey level on are overexposed.
# A larger squared difference of grey levels, over 3 x 3 cells, means new content. An edge that is
# merely displaced differs less.
_MIN_CHANGE = 120.0
# In squared grey levels, for a residual at the tolerance. Compression only displaces fainter
# details.
_MIN_EVIDENCE = 125.0
# Planar motion is only used if it reduces the similarity transform's cost to this fraction.
_PLANAR_COST_RATIO = 0.8


@dataclass(frozen=True)
class Camera:
    """The camera motion in an optical flow."""

    # The 4 coefficients of `_similarity_basis` or the 8 of `_planar_basis`, for `_normalised`
    # points.
    parameters: tuple[float, ...]
    tolerance: float  # A residual of at most this many pixels is only an error of the flow.
    inliers: float  # The fraction of the frame whose residual is within the tolerance.
    flow: FlowField  # The flow [h, w, 2] that the camera alone causes, in pixels.
    residual: FlowField  # The measured flow minus the camera's flow.


@dataclass(frozen=True)
class MovingRegions:
    """Regions that move on their own."""

    fraction: float  # The fraction of the frame that the regions cover.
    length: float  # Their mean residual in pixels, or 0 if there are no regions.
    # The fraction of the frame that camera motion does not explain, whether it moves or not.
    changed: float


def fit_camera(flow: FlowField, mask: NDArray[np.bool_] | None = None) -> Camera:
    """Estimate the camera motion in a flow [h, w, 2], as the motion of most of the frame.

    An object that covers more than half the frame is therefore taken for the camera. With ``mask``
    [h, w], only these pixels are used, unless none of them is sampled. The result is deterministic.
    """
    height, width = flow.shape[:2]
    start = min(_SAMPLE_STEP, height, width) // 2
    sampled = flow[start::_SAMPLE_STEP, start::_SAMPLE_STEP].reshape(-1, 2).astype(np.float64)
    rows, columns = np.mgrid[start:height:_SAMPLE_STEP, start:width:_SAMPLE_STEP]
    points = _normalised(columns.ravel(), rows.ravel(), flow.shape)
    if mask is not None:
        is_used = mask[rows, columns].ravel()
        if is_used.any():
            points = points[is_used]
            sampled = sampled[is_used]
    median_length = float(median(np.hypot(sampled[:, 0], sampled[:, 1])))
    tolerance = _MIN_FLOW_ERROR + _RELATIVE_FLOW_ERROR * median_length

    # Fit shift, zoom and rotation first. Planar motion adds shear and perspective, and is only used
    # if it fits clearly better.
    initial = _sample_similarity(points, sampled, tolerance)
    similarity, cost = _refine(_similarity_basis(points), sampled, initial, tolerance)
    # The first four parameters of planar motion are a similarity transform.
    initial_planar = np.append(similarity, np.zeros(4))
    planar, planar_cost = _refine(_planar_basis(points), sampled, initial_planar, tolerance)
    parameters = planar if planar_cost < _PLANAR_COST_RATIO * cost else similarity

    camera_flow = _camera_flow(parameters, height, width)
    residual = flow - camera_flow
    return Camera(
        parameters=tuple(parameters.tolist()),
        tolerance=tolerance,
        inliers=float((lengths(residual) <= tolerance).mean()),
        flow=camera_flow,
        residual=residual,
    )


def find_moving(first: Pixels, second: Pixels, flow: FlowField, camera: Camera) -> MovingRegions:
    """Find regions where ``flow`` differs from ``camera`` and explains the second frame better.

    Regions below 0.125% of the frame are ignored as noise, and so are faint details of a moving
    view. Parallax also causes regions, which `operators.video.flow.parallax` tells from objects.

    Args:
        first: The first RGB frame [h, w, 3].
        second: The second RGB frame [h, w, 3].
        flow: The optical flow [h, w, 2] from the first frame to the second.
        camera: The result of `fit_camera` for this flow.
    """
    first_grey = grey(first)
    second_grey = grey(second)
    warped_by_camera, is_valid = warp(second_grey, camera.flow)
    # Flicker and exposure change the whole frame and are not motion. Every fourth row is enough.
    brightness_offset = float(median(first_grey[::4]) - median(warped_by_camera[::4]))
    if abs(brightness_offset) > _EXPOSURE_CHANGE:  # Overexposed areas lose their detail.
        is_valid &= np.maximum(first_grey, warped_by_camera) < _OVEREXPOSED

    # Measure per cell how much better the full flow aligns the frames than the camera alone.
    camera_error = difference(first_grey, warped_by_camera + brightness_offset)
    flow_error = difference(first_grey, warp(second_grey, flow)[0] + brightness_offset)
    improvement = camera_error - flow_error
    noise = max(float(median(camera_error)), 2.0)

    # The errors have one value per cell of 2 x 2 pixels, so subsample the rest to match. The
    # residual is the measured flow minus the camera's flow.
    flow = flow[::CELL, ::CELL]
    camera_flow = camera.flow[::CELL, ::CELL]
    is_valid = is_valid[::CELL, ::CELL]
    residual_length = lengths(camera.residual[::CELL, ::CELL])
    # The error of flow grows with its length, and some frames have a high error everywhere.
    expected_error = _MIN_FLOW_ERROR + _RELATIVE_FLOW_ERROR * lengths(camera_flow)
    tolerance = np.maximum(1.5 * expected_error, 3 * median(residual_length))

    is_moving = (residual_length > tolerance) & (improvement > 3 * noise) & is_valid
    # A cell moves more clearly if its flow both fits better and differs more from the camera's.
    evidence = np.asarray(improvement * residual_length / tolerance, np.float32)
    objects = _regions(is_moving, width=3, min_area=_MIN_AREA)
    objects = _drop_artefacts(objects, flow, camera_flow, evidence)

    # Also measure all changes that the camera does not explain, even if no flow follows them.
    # The windows of the outer cells include content that enters or leaves the frame.
    is_inside = cv2.erode(is_valid.astype(np.uint8), np.ones((5, 5), np.uint8), borderValue=0) > 0
    has_changed = (camera_error > max(8 * noise, _MIN_CHANGE)) & is_inside
    changed_regions = _regions(has_changed, width=4, min_area=2 * _MIN_AREA)
    return MovingRegions(
        fraction=float((objects > 0).mean()),
        length=float(residual_length[objects > 0].mean()) if objects.any() else 0.0,
        changed=float((changed_regions > 0).mean()),
    )


def difference(first: Grey, second: Grey) -> Grey:
    """Return the mean squared difference of two frames around each cell, ignoring lighting.

    Lamps, clouds and shadows change the brightness and the contrast of an area, but its details
    remain at their places.
    """

    def local_mean(values: Grey) -> Grey:
        return average(values, CELL, width=3)

    first_mean = local_mean(first)
    second_mean = local_mean(second)
    first_variance = np.maximum(local_mean(first * first) - first_mean * first_mean, 0)
    second_variance = np.maximum(local_mean(second * second) - second_mean * second_mean, 0)
    covariance = np.maximum(local_mean(first * second) - first_mean * second_mean, 0)

    # Model a lighting change as `gain * frame + offset`, applied to the frame with less contrast.
    # `unexplained` is the squared error that remains after the best such fit.
    smaller_variance = np.maximum(np.minimum(first_variance, second_variance), 1e-3)
    larger_variance = np.maximum(first_variance, second_variance)
    unexplained = larger_variance - covariance * covariance / smaller_variance
    plain_difference = local_mean((first - second) ** 2)
    return np.asarray(np.minimum(plain_difference, unexplained))


def _regions(mask: NDArray[np.bool_], width: int, min_area: float) -> NDArray[np.int32]:
    """Give each connected region of a mask a positive number, and all other cells 0.

    A region must be at least ``width`` cells wide, and cover the fraction ``min_area`` of the mask.
    """
    kernel = np.ones((width, width), np.uint8)
    closed = cv2.morphologyEx(mask.astype(np.uint8), cv2.MORPH_CLOSE, np.ones((3, 3), np.uint8))
    opened = cv2.morphologyEx(closed, cv2.MORPH_OPEN, kernel)
    _, labels, statistics, _ = cv2.connectedComponentsWithStats(opened, connectivity=8)
    regions = np.asarray(labels, np.int32)
    areas = statistics[:, cv2.CC_STAT_AREA]
    is_large = areas >= min_area * mask.size
    is_large[0] = False  # Region 0 is the background.
    return np.where(is_large[regions], regions, 0)


def _drop_artefacts(
    regions: NDArray[np.int32], flow: FlowField, camera_flow: FlowField, evidence: Grey
) -> NDArray[np.int32]:
    """Set the regions to 0 whose motion is only a compression artefact.

    Args:
        regions: The region number of each cell [h, w], or 0.
        flow: The measured flow of each cell [h, w, 2].
        camera_flow: The flow that the camera alone causes [h, w, 2].
        evidence: How clearly each cell [h, w] moves on its own.
    """
    max_camera_shift = np.abs(camera_flow).max()
    for number in np.unique(regions[regions > 0]):
        is_region = regions == number
        residual = (flow[is_region] - camera_flow[is_region]).mean(axis=0)
        # When the camera moves, compression displaces faint details by about the camera's shift.
        is_near_camera_shift = np.hypot(*residual) < 4 * max_camera_shift
        if is_near_camera_shift and evidence[is_region].mean() < _MIN_EVIDENCE:
            regions = np.where(is_region, 0, regions).astype(np.int32)
    return regions


def median(values: NDArray[np.floating]) -> np.floating:
    """Return `np.median` of finite values. For a small image, sorting is several times as fast."""
    ordered = np.sort(values, axis=None)
    lower: np.floating = ordered[(len(ordered) - 1) // 2]
    upper: np.floating = ordered[len(ordered) // 2]
    return (lower + upper) / 2


def grey(rgb: Pixels) -> Grey:
    """Return the luma [h, w], smoothed by a pixel to remove sensor noise."""
    luma = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY).astype(np.float32)
    return np.asarray(cv2.GaussianBlur(luma, (0, 0), 1.0), np.float32)


def average(values: Grey, cell: int, width: int) -> Grey:
    """Downscale an image by the factor ``cell``, and apply a ``width`` x ``width`` box filter."""
    size = (ceil_div(values.shape[1], cell), ceil_div(values.shape[0], cell))
    cells = cv2.resize(values, size, interpolation=cv2.INTER_AREA)
    return np.asarray(cv2.blur(cells, (width, width)), np.float32)


def warp(second: Grey, flow: FlowField) -> tuple[Grey, NDArray[np.bool_]]:
    """Warp the second frame back along the flow, so that it aligns with the first frame.

    Also returns a mask [h, w] of the pixels whose flow stays inside the frame.
    """
    height, width = flow.shape[:2]
    x = flow[..., 0] + np.arange(width, dtype=np.float32)
    y = flow[..., 1] + np.arange(height, dtype=np.float32)[:, None]
    warped = cv2.remap(second, x, y, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)
    inside = (x >= 0) & (x <= width - 1) & (y >= 0) & (y <= height - 1)
    return np.asarray(warped, np.float32), inside


def lengths(flow: FlowField) -> NDArray[np.float32]:
    """Return the length of each flow vector, [h, w] in pixels."""
    # The last bit of `cv2.magnitude` depends on the address of its result (OpenCV 5.0 with IPP).
    squares = flow * flow
    return np.asarray(np.sqrt(squares[..., 0] + squares[..., 1]), np.float32)


def _camera_flow(parameters: NDArray[np.float64], height: int, width: int) -> FlowField:
    """Return the flow [h, w, 2] of a camera motion with 4 (similarity) or 8 (planar) parameters.

    This equals ``basis @ parameters``, but avoids building the basis for every pixel.
    """
    shape = (height, width)
    x = _normalised(np.arange(width), np.zeros(width), shape)[:, 0]
    y = _normalised(np.zeros(height), np.arange(height), shape)[:, 1][:, None]

    right, down, zoom, turn = parameters[:4]
    flow = np.empty((height, width, 2), np.float32)
    if len(parameters) > 4:
        stretch, shear, tilt, pan = parameters[4:]
        flow[..., 0] = right + x * (zoom + stretch + tilt * x) + y * (shear - turn + pan * x)
        flow[..., 1] = down + x * (turn + shear) + y * (zoom - stretch + tilt * x + pan * y)
    else:
        flow[..., 0] = right + zoom * x - turn * y
        flow[..., 1] = down + turn * x + zoom * y
    return flow


def _normalised(x: NDArray[Any], y: NDArray[Any], shape: tuple[int, ...]) -> NDArray[np.float64]:
    """Convert pixel coordinates to points [n, 2] relative to the centre of a frame.

    ``shape`` starts with the frame's height and width. Its long side spans about -1 to 1.
    """
    centre = np.array([shape[1] - 1, shape[0] - 1]) / 2
    return np.asarray((np.stack([x, y], 1) - centre) / (max(shape[:2]) / 2))


def _similarity_basis(points: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the flow [n, 2, 4] at points [n, 2] per unit of x shift, y shift, zoom, rotation."""
    x, y = points.T
    one = np.ones_like(x)
    zero = np.zeros_like(x)
    horizontal = np.stack([one, zero, x, -y], axis=1)
    vertical = np.stack([zero, one, y, x], axis=1)
    return np.stack([horizontal, vertical], axis=1)


def _planar_basis(points: NDArray[np.float64]) -> NDArray[np.float64]:
    """Extend `_similarity_basis` by two shears and two perspective terms, to [n, 2, 8]."""
    x, y = points.T
    horizontal = np.stack([x, y, x * x, x * y], axis=1)
    vertical = np.stack([-y, x, x * y, y * y], axis=1)
    extra_terms = np.stack([horizontal, vertical], axis=1)
    return np.concatenate([_similarity_basis(points), extra_terms], axis=2)


def _sample_similarity(
    points: NDArray[np.float64], vectors: NDArray[np.float64], tolerance: float
) -> NDArray[np.float64]:
    """Fit a similarity transform to flow ``vectors`` [n, 2] at ``points`` [n, 2] with RANSAC.

    With complex numbers, the transform's flow at the point z is w = slope * z + shift, so two
    points determine it. The hypothesis with the lowest squared error wins, where each point's
    error is capped at ``tolerance`` pixels. Returns (x shift, y shift, zoom, rotation).
    """
    rng = np.random.default_rng(0)
    first, second = rng.integers(0, len(points), (2, _RANSAC_DRAWS))
    z = points[:, 0] + 1j * points[:, 1]
    w = vectors[:, 0] + 1j * vectors[:, 1]
    gap = z[second] - z[first]
    # Two points that are close together only determine a shift.
    slope = np.divide(w[second] - w[first], gap, where=abs(gap) > 0.1, out=0 * gap)
    shift = w[first] - slope * z[first]

    # A static camera is always among the hypotheses.
    slope = np.append(slope, 0)
    shift = np.append(shift, 0)

    # Expand |slope * z + shift - w|² into terms (factor of the hypothesis, factor of the point).
    # One real matrix product is much faster than complex arithmetic.
    slope_shift = slope * shift.conj()
    z_w = z * w.conj()
    terms = [
        (abs(slope) ** 2, abs(z) ** 2),
        (abs(shift) ** 2, np.ones(len(z))),
        (np.ones(len(slope)), abs(w) ** 2),
        (2 * slope_shift.real, z.real),
        (-2 * slope_shift.imag, z.imag),
        (-2 * slope.real, z_w.real),
        (2 * slope.imag, z_w.imag),
        (-2 * shift.real, w.real),
        (-2 * shift.imag, w.imag),
    ]
    hypothesis_factors, point_factors = zip(*terms, strict=True)
    squared_errors = np.stack(hypothesis_factors, axis=1) @ np.stack(point_factors)

    np.minimum(squared_errors, tolerance**2, out=squared_errors)
    best = int(squared_errors.sum(axis=1).argmin())
    return np.array([shift[best].real, shift[best].imag, slope[best].real, slope[best].imag])


def _refine(
    basis: NDArray[np.float64],
    vectors: NDArray[np.float64],
    parameters: NDArray[np.float64],
    tolerance: float,
) -> tuple[NDArray[np.float64], float]:
    """Fit ``basis @ parameters`` to flow vectors by iteratively re-weighted least squares.

    The Geman-McClure weights are a quarter at the tolerance, and close to 0 for outliers. If a few
    collinear points cannot determine a parameter, a ridge term keeps it at 0.

    Args:
        basis: The flow [n, 2, k] that each parameter causes at each point.
        vectors: The measured flow [n, 2].
        parameters: The initial estimate [k].
        tolerance: The expected error of the flow, in pixels.

    Returns:
        The refined parameters, and their sum of squared errors, each capped at the tolerance.
    """
    design = basis.reshape(-1, basis.shape[-1])
    ridge = 1e-6 * len(design) * np.eye(design.shape[1])
    for _ in range(_REFINEMENTS):
        squared_errors = ((basis @ parameters - vectors) ** 2).sum(1)
        weights = np.repeat(1 / (1 + squared_errors / tolerance**2) ** 2, 2)
        weighted = design * weights[:, None]
        parameters = np.linalg.solve(design.T @ weighted + ridge, weighted.T @ vectors.ravel())

    squared_errors = ((basis @ parameters - vectors) ** 2).sum(1)
    return parameters, float(np.minimum(squared_errors, tolerance**2).sum())
