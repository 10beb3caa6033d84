"""Find the affine transform between two versions of an image, and crop both to their common area.

A *transform* is a matrix [2, 3] that maps a point (x, y, 1) of the first image to the second one.
Coordinates are fractions of each image's width and height, so it is valid at every resolution.

Corner points are tracked (Lucas and Kanade, 1981), and RANSAC fits the transform to them. Tracking
only finds small movements. If it fails, it starts again from a fit to SIFT features (Lowe, 2004).
"""

import math
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.arrays import Pixels, resize
from nextscale.infra.lazy_modules import cv2

Transform = NDArray[np.float64]

IDENTITY: Transform = np.eye(2, 3)
TRACKED_SIDE = 512  # Points are tracked at this long side, in pixels.

_CORNERS = np.array([[0, 0, 1], [1, 0, 1], [0, 1, 1], [1, 1, 1]])
_WINDOW = 17  # The side of the patch around a tracked point, in pixels.
_FEW_POINTS = 150
_MANY_POINTS = 600  # This also reaches the faint background of a large edit.
_MIN_POINTS = 12
_MAX_ERROR = 0.6  # Pixels by which a matched point may deviate from the transform.
_MAX_PATCH_DIFFERENCE = 24  # The mean difference of matching patches, in normalised grey levels.
_MAX_UNEDITED_ERROR = 3  # A point that deviates by more pixels is a part of the edit.
_MIN_FRACTION = 0.1  # If a smaller fraction of the points matches, the transform is unknown.
_CERTAIN_FRACTION = 0.5  # If this fraction of the points matches, no other transform is better.
_IN_PLACE_FRACTION = 0.15  # This fraction is enough if the points have not moved.
_MIN_SPREAD = 0.25  # Points that span less of the image may belong to one object.
_MAX_DRIFT = 5  # An object that moves by more pixels was probably meant to move.
_MAX_FEATURES = 1500
_MAX_ZOOM = 4


class Box(NamedTuple):
    """A rectangle, in fractions of an image's width and height."""

    left: float
    top: float
    right: float
    bottom: float

    @property
    def area(self) -> float:
        return max(self.right - self.left, 0) * max(self.bottom - self.top, 0)

    def in_pixels(self, height: int, width: int) -> tuple[float, float, float, float]:
        """Return the box's top, left, height and width in an image of the given size."""
        box_height = (self.bottom - self.top) * height
        box_width = (self.right - self.left) * width
        return self.top * height, self.left * width, box_height, box_width

    def locate(self, inner: "Box") -> "Box":
        """Return a box that is given in fractions of this one, in fractions of the whole image."""
        left, top, _ = self._to_whole @ (inner.left, inner.top, 1)
        right, bottom, _ = self._to_whole @ (inner.right, inner.bottom, 1)
        return Box(left, top, right, bottom)

    def restrict(self, transform: Transform) -> Transform:
        """Return the transform between two images after both are cropped to this box."""
        if np.array_equal(transform, IDENTITY):  # Rounding errors would cause a warp.
            return transform
        return (np.linalg.inv(self._to_whole) @ _square(transform) @ self._to_whole)[:2]

    @property
    def _to_whole(self) -> NDArray[np.float64]:
        width = self.right - self.left
        height = self.bottom - self.top
        return np.array([[width, 0, self.left], [0, height, self.top], [0, 0, 1]], np.float64)

    def slices(self, image: Pixels) -> tuple[slice, slice]:
        """Return the box's rows and columns in an image."""
        height, width = image.shape[:2]
        rows = slice(round(self.top * height), round(self.bottom * height))
        columns = slice(round(self.left * width), round(self.right * width))
        return rows, columns


class Fit(NamedTuple):
    """The result of `estimate_transform`."""

    transform: Transform | None = None  # It is None if too few points agree on a transform.
    matched_fraction: float = 0.0  # The fraction of the corner points that follow the transform.
    # The median distance of unedited points from the transform, as a fraction of the width.
    error: float = 0.0


def estimate_transform(before: Pixels, after: Pixels) -> Fit:
    """Estimate how the whole content has moved between two RGB images of any sizes."""
    size = fit_size(after, TRACKED_SIDE)
    if min(size) < _WINDOW:
        return Fit()
    first = _to_grey(before, size)
    second = _to_grey(after, size)
    fit = _track_points(first, second, IDENTITY, _FEW_POINTS)
    if not _is_certain(fit, size):
        fit = _track_points(first, second, IDENTITY, _MANY_POINTS)
    if _is_certain(fit, size):
        return fit

    # SIFT does not tolerate much stretching, so this image keeps its own aspect ratio.
    guess = _match_features(_to_grey(before, fit_size(before, TRACKED_SIDE)), second)
    if guess is None:
        return fit
    by_features = _track_points(first, second, guess, _MANY_POINTS)
    return by_features if by_features.matched_fraction > fit.matched_fraction else fit


def largest_shift(transform: Transform, size: tuple[float, float]) -> float:
    """Return how far a transform moves any point, in pixels of ``size`` (width, height)."""
    shifts = _CORNERS @ (transform - IDENTITY).T * size
    return float(np.linalg.norm(shifts, axis=1).max())


def common_boxes(transform: Transform) -> tuple[Box, Box]:
    """Return the area that both images show, as a box in the first and in the second image.

    The second box only contains common pixels. The first is approximate if there is a rotation.
    """
    top_left, top_right, bottom_left, bottom_right = _CORNERS @ transform.T
    second = Box(
        left=max(0.0, top_left[0], bottom_left[0]),
        top=max(0.0, top_left[1], top_right[1]),
        right=min(1.0, top_right[0], bottom_right[0]),
        bottom=min(1.0, bottom_left[1], bottom_right[1]),
    )
    corners = np.array([[second.left, second.top, 1], [second.right, second.bottom, 1]])
    first = corners @ cv2.invertAffineTransform(transform).T
    return Box(*first.ravel()), second


def align_images(before: Pixels, after: Pixels, transform: Transform) -> tuple[Pixels, Pixels]:
    """Return the common area of two images at the same size. Only ``before`` is resampled."""
    height, width = after.shape[:2]
    _, box = common_boxes(transform)
    # Warping does not average pixels, so it would alias a much larger image.
    if before.size > 1.5 * after.size:
        before = resize(before, min(height, before.shape[0]), min(width, before.shape[1]))
    warped = warp(before, transform, (width, height))
    return warped[box.slices(after)], after[box.slices(after)]


def warp(image: Pixels, transform: Transform, size: tuple[int, int]) -> Pixels:
    """Apply a transform to an image. The result has ``size`` (width, height) and repeated edges."""
    if _size_of(image) == size and np.array_equal(transform, IDENTITY):
        return image
    matrix = _to_pixels(size) @ _square(transform) @ np.linalg.inv(_to_pixels(_size_of(image)))
    warped = cv2.warpAffine(
        image, matrix[:2], size, flags=cv2.INTER_CUBIC, borderMode=cv2.BORDER_REPLICATE
    )
    return np.asarray(warped, np.uint8)


def fit_size(image: Pixels, side: int) -> tuple[int, int]:
    """Return the width and height at which the longer side has at most ``side`` pixels."""
    height, width = image.shape[:2]
    scale = min(1.0, side / max(height, width))
    return max(1, round(width * scale)), max(1, round(height * scale))


def _is_certain(fit: Fit, size: tuple[int, int]) -> bool:
    """Return whether so many points match that a more expensive search is not needed."""
    is_in_place = fit.transform is not None and largest_shift(fit.transform, size) < 1
    return fit.matched_fraction >= (_IN_PLACE_FRACTION if is_in_place else _CERTAIN_FRACTION)


def _track_points(before: Pixels, after: Pixels, guess: Transform, num_points: int) -> Fit:
    """Refine a transform between two grey images of the same size."""
    size = _size_of(after)
    first = _normalise_contrast(warp(before, guess, size))
    second = _normalise_contrast(after)
    distance = math.sqrt(after.size / num_points) / 4  # This spreads the points over the image.
    # Corners are found at half the size, which is faster and ignores noise.
    corners: Any = cv2.goodFeaturesToTrack(
        cv2.pyrDown(first), num_points, qualityLevel=0.005, minDistance=distance
    )
    if corners is None:
        return Fit()

    points = 2 * corners.reshape(-1, 2)
    tracked, status, differences = cv2.calcOpticalFlowPyrLK(
        first, second, points, points.copy(), winSize=(_WINDOW, _WINDOW), maxLevel=2
    )
    is_tracked = (status.ravel() > 0) & (differences.ravel() < _MAX_PATCH_DIFFERENCE)
    starts = points[is_tracked]
    ends = tracked[is_tracked]
    matrix, matched_points = _fit_points(starts, ends, _MAX_ERROR)
    matched_fraction = len(matched_points) / len(points)
    if matrix is None or matched_fraction < _MIN_FRACTION:
        return Fit()

    transform = _to_fractions(matrix, before, after) @ _square(guess)
    spread = cv2.contourArea(cv2.convexHull(matched_points)) / after.size
    if spread < _MIN_SPREAD and largest_shift(transform, size) > _MAX_DRIFT:
        return Fit()
    errors = np.linalg.norm(starts @ matrix[:, :2].T + matrix[:, 2] - ends, axis=1)
    error = float(np.median(errors[errors < _MAX_UNEDITED_ERROR]))
    return Fit(transform, matched_fraction, error / size[0])


def _match_features(before: Pixels, after: Pixels) -> Transform | None:
    """Return a rough transform between two grey images, or None if too few features match."""
    sift = cv2.SIFT.create(_MAX_FEATURES, contrastThreshold=0.02)
    first_points, first_features = sift.detectAndCompute(before, None)
    second_points, second_features = sift.detectAndCompute(after, None)
    if min(len(first_points), len(second_points)) < _MIN_POINTS:
        return None

    candidates = cv2.BFMatcher().knnMatch(first_features, second_features, k=2)
    # Lowe's ratio test drops ambiguous matches.
    matches = [best for best, other in candidates if best.distance < 0.8 * other.distance]
    starts = np.array([first_points[match.queryIdx].pt for match in matches], np.float32)
    ends = np.array([second_points[match.trainIdx].pt for match in matches], np.float32)
    matrix, _ = _fit_points(starts, ends, max_error=2.0)
    return None if matrix is None else _to_fractions(matrix, before, after)


def _fit_points(
    starts: NDArray[Any], ends: NDArray[Any], max_error: float
) -> tuple[Transform | None, NDArray[Any]]:
    """Return an affine matrix in pixels for points [n, 2] or None, and the ends that follow it."""
    if len(starts) < _MIN_POINTS:
        return None, ends[:0]
    matrix: Any
    matrix, inliers = cv2.estimateAffine2D(starts, ends, ransacReprojThreshold=max_error)
    if matrix is None or inliers.sum() < _MIN_POINTS:
        return None, ends[:0]
    # Many features may match the same point, which collapses the image.
    if not _MAX_ZOOM**-2 < np.linalg.det(matrix[:, :2]) < _MAX_ZOOM**2:
        return None, ends[:0]
    return matrix, ends[inliers.ravel() > 0]


def _normalise_contrast(grey: Pixels) -> Pixels:
    """Equalise the local brightness and contrast, so that tracking survives edits of the light."""
    mean = cv2.blur(grey, (_WINDOW, _WINDOW))
    contrast = cv2.blur(cv2.absdiff(grey, mean), (_WINDOW, _WINDOW))
    detail = cv2.subtract(grey, mean, dtype=cv2.CV_32F)
    # The offset keeps the noise of plain areas small.
    normalised = 128 + 48 * detail / (contrast.astype(np.float32) + 4)
    return np.asarray(normalised.clip(0, 255), np.uint8)


def _to_grey(image: Pixels, size: tuple[int, int]) -> Pixels:
    width, height = size
    return resize(np.asarray(cv2.cvtColor(image, cv2.COLOR_RGB2GRAY), np.uint8), height, width)


def _size_of(image: Pixels) -> tuple[int, int]:
    return image.shape[1], image.shape[0]


def _square(matrix: Transform) -> NDArray[np.float64]:
    """Extend an affine matrix to [3, 3], so that matrices can be multiplied."""
    return np.vstack([matrix, [0, 0, 1]])


def _to_pixels(size: tuple[int, int]) -> NDArray[np.float64]:
    """Return the matrix [3, 3] from fractions to pixels, whose centres are whole numbers."""
    width, height = size
    return np.array([[width, 0, -0.5], [0, height, -0.5], [0, 0, 1]])


def _to_fractions(matrix: Transform, before: Pixels, after: Pixels) -> Transform:
    """Convert a matrix between the pixels of two images to a transform."""
    from_pixels = np.linalg.inv(_to_pixels(_size_of(after)))
    return np.asarray(from_pixels @ _square(matrix) @ _to_pixels(_size_of(before)), np.float64)[:2]
