"""Compare two frames to detect a cut or a fade between them.

The frames are aligned by their optical flow, and small windows are compared by correlation. After a
cut, most windows with detail have no match. In a fade, they match but their contrast changes.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.operators.video.flow.camera_motion import FlowField, average, grey, warp

_CELL = 4  # The side of a cell in pixels.
_WINDOW_CELLS = 4  # Windows of 4 x 4 cells, or 16 x 16 pixels, are compared.
# Windows with a lower variance of grey levels are flat, and match everything.
_DETAIL_VARIANCE = 16.0
_MIN_DETAIL_FRACTION = 0.01  # If less of the frame has detail, it is not compared.
_MIN_CORRELATION = 0.5  # From this correlation on, two windows show the same content.
_MIN_POINTS = 6  # Few matches prove nothing, as any two points fit a similarity transform.
# A match's distance must be below this fraction of the second-best distance.
_MAX_DISTANCE_RATIO = 0.75
_BINS = 8  # The number of histogram bins per channel.


@dataclass(frozen=True)
class Change:
    """Differences between two frames after motion compensation."""

    # The fraction of a frame's detail, weighted by contrast, that the other frame does not show.
    # The lower value of the two frames is used, because an entering object hides only a part,
    # unlike a cut.
    unlike: float
    # The second frame's contrast divided by the first's, in matching areas. It is None if too
    # little matches.
    contrast: float | None
    colours: float  # The total variation distance between the colour histograms, from 0 to 1.
    detail: float  # The fraction of the first frame that has detail.


def compare_frames(first: Pixels, second: Pixels, *flows: FlowField) -> Change:
    """Measure how two frames [h, w, 3] of one size differ, apart from motion.

    Each of ``flows`` [h, w, 2] is a possible alignment, and each window uses the one with the
    highest correlation. Pixels that all flows move out of the frame are ignored.
    """
    first_grey = grey(first)
    second_grey = grey(second)
    first_mean = average(first_grey, _CELL, _WINDOW_CELLS)
    first_variance = (
        average(first_grey * first_grey, _CELL, _WINDOW_CELLS) - first_mean * first_mean
    )

    best_correlation = np.full(first_mean.shape, -1.0, np.float32)
    second_variance = first_variance.copy()
    visible = np.zeros(first_mean.shape, np.bool_)
    for flow in flows:
        warped, is_visible = warp(second_grey, flow)
        inside = is_visible[::_CELL, ::_CELL]
        warped_mean = average(warped, _CELL, _WINDOW_CELLS)
        warped_variance = average(warped * warped, _CELL, _WINDOW_CELLS) - warped_mean * warped_mean
        covariance = average(first_grey * warped, _CELL, _WINDOW_CELLS) - first_mean * warped_mean
        correlation = covariance / np.sqrt(
            np.maximum(first_variance, 1) * np.maximum(warped_variance, 1)
        )
        is_better = (correlation > best_correlation) & inside
        np.copyto(best_correlation, correlation, where=is_better)
        np.copyto(second_variance, warped_variance, where=is_better)
        visible |= inside

    # For each frame, measure how much of its detail (local standard deviation) has no match. The
    # smaller fraction is reported, because only a cut replaces the detail of both frames.
    matched = visible & (best_correlation >= _MIN_CORRELATION)
    lost_fractions = []
    for variance in (first_variance, second_variance):
        detail = np.where(
            visible & (variance > _DETAIL_VARIANCE), np.sqrt(np.maximum(variance, 0)), 0
        )
        if (detail > 0).mean() >= _MIN_DETAIL_FRACTION:
            lost_fractions.append(1 - float(detail[matched].sum() / detail.sum()))

    # A fade changes the contrast of windows that still match.
    is_compared = matched & (np.maximum(first_variance, second_variance) > _DETAIL_VARIANCE)
    contrast_ratios = np.sqrt(
        np.maximum(second_variance[is_compared], 0.5) / np.maximum(first_variance[is_compared], 0.5)
    )
    has_enough_matches = is_compared.mean() >= _MIN_DETAIL_FRACTION
    return Change(
        unlike=max(0.0, min(lost_fractions, default=0.0)),
        contrast=float(np.median(contrast_ratios)) if has_enough_matches else None,
        colours=float(np.abs(_histogram(first) - _histogram(second)).sum() / 2),
        detail=float((first_variance > _DETAIL_VARIANCE).mean()),
    )


def match_points(first: Pixels, second: Pixels) -> tuple[int, FlowField | None]:
    """Match the frames by SIFT features, for motion that is too large for optical flow.

    Returns the number of keypoints that agree on one similarity transform, and the transform's flow
    [h, w, 2]. If too few agree, the result is (0, None). Source: D. Lowe, IJCV 60, 2004.
    """
    sift = cv2.SIFT.create(nfeatures=400)
    # SIFT enlarges frames first, so half the size still has most of the points.
    first_grey = cv2.resize(cv2.cvtColor(first, cv2.COLOR_RGB2GRAY), None, fx=0.5, fy=0.5)
    second_grey = cv2.resize(cv2.cvtColor(second, cv2.COLOR_RGB2GRAY), None, fx=0.5, fy=0.5)
    first_points, first_descriptors = sift.detectAndCompute(first_grey, None)
    second_points, second_descriptors = sift.detectAndCompute(second_grey, None)
    if len(first_points) < _MIN_POINTS or len(second_points) < _MIN_POINTS:
        return 0, None

    matches = cv2.BFMatcher(cv2.NORM_L2).knnMatch(first_descriptors, second_descriptors, k=2)
    good_matches = [
        best
        for best, runner_up in matches
        if best.distance < _MAX_DISTANCE_RATIO * runner_up.distance
    ]
    if len(good_matches) < _MIN_POINTS:
        return 0, None

    sources = np.array([first_points[match.queryIdx].pt for match in good_matches], np.float32)
    targets = np.array([second_points[match.trainIdx].pt for match in good_matches], np.float32)
    # Deterministic, because OpenCV always uses the same seed.
    matrix, inliers = cv2.estimateAffinePartial2D(
        sources, targets, method=cv2.RANSAC, ransacReprojThreshold=3.0
    )
    if matrix is None or inliers is None or inliers.sum() < _MIN_POINTS:
        return 0, None

    # The transform applies to half-size coordinates.
    rows, columns = np.mgrid[: first.shape[0], : first.shape[1]] / 2
    moved = np.stack([columns, rows, np.ones_like(rows)], 2) @ matrix.T
    flow = 2 * (moved - np.stack([columns, rows], axis=2))
    return int(inliers.sum()), np.asarray(flow, np.float32)


def _histogram(rgb: Pixels) -> NDArray[np.float64]:
    """Return the fraction of a frame's pixels in each of 8 x 8 x 8 colour bins."""
    counts = cv2.calcHist([rgb], [0, 1, 2], None, [_BINS] * 3, [0, 256] * 3)
    return counts.astype(np.float64) / (rgb.size // 3)
