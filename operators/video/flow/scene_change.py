"""Compare two frames to detect a cut or a fade between them."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.operators.video.flow.camera_motion import FlowField, average, grey, warp

_CELL, _WIDTH = 4, 4  # pixels, and cells: squares of 16 x 16 pixels are compared
_DETAIL = 16.0  # variance in (grey levels)²; areas with less are flat and match everything
_MIN_DETAIL = 0.01  # share of the frame; less detail is not compared
_ALIKE = 0.5  # correlation at which two windows show the same content
_MIN_POINTS = 6  # any two points define a similarity
_CLEARER = 0.75  # maximum ratio of distances of the best and the second-best match
_BINS = 8  # per channel of the histogram


@dataclass(frozen=True)
class Change:
    """Differences between two frames after motion compensation."""

    # Share of a frame's detail (by contrast) that the other frame does not show. The lower value of
    # the two frames is used, because an object that enters hides only a part, unlike a cut.
    unlike: float
    contrast: float | None  # of the second frame to the first, in matching areas; None without any
    colours: float  # total variation between the colour histograms, 0..1
    detail: float  # share of the first frame that has detail


def compare_frames(first: Pixels, second: Pixels, *flows: FlowField) -> Change:
    """Compare two frames [h, w, 3] of one size along the best of ``flows`` at each pixel.

    Pixels that all flows move out of the frame are ignored.
    """
    one, two = grey(first), grey(second)
    mean = average(one, _CELL, _WIDTH)
    spread = average(one * one, _CELL, _WIDTH) - mean * mean
    best = np.full(mean.shape, -1.0, np.float32)
    other = spread.copy()
    visible = np.zeros(mean.shape, np.bool_)
    for flow in flows:
        back, is_visible = warp(two, flow)
        inside = is_visible[::_CELL, ::_CELL]
        other_mean = average(back, _CELL, _WIDTH)
        around = average(back * back, _CELL, _WIDTH) - other_mean * other_mean
        shared = average(one * back, _CELL, _WIDTH) - mean * other_mean
        alike = shared / np.sqrt(np.maximum(spread, 1) * np.maximum(around, 1))
        better = (alike > best) & inside
        np.copyto(best, alike, where=better)
        np.copyto(other, around, where=better)
        visible |= inside
    matched = visible & (best >= _ALIKE)
    lost_fractions = []
    for variance in (spread, other):
        detail = np.where(visible & (variance > _DETAIL), np.sqrt(np.maximum(variance, 0)), 0)
        if (detail > 0).mean() >= _MIN_DETAIL:
            lost_fractions.append(1 - float(detail[matched].sum() / detail.sum()))
    both = matched & (np.maximum(spread, other) > _DETAIL)
    ratio = np.sqrt(np.maximum(other[both], 0.5) / np.maximum(spread[both], 0.5))
    return Change(
        unlike=max(0.0, min(lost_fractions, default=0.0)),
        contrast=float(np.median(ratio)) if both.mean() >= _MIN_DETAIL else None,
        colours=float(np.abs(_histogram(first) - _histogram(second)).sum() / 2),
        detail=float((spread > _DETAIL).mean()),
    )


def match_points(first: Pixels, second: Pixels) -> tuple[int, FlowField | None]:
    """Match the frames by SIFT features, for motion that is too large for optical flow.

    Returns the number of points that agree on one similarity, and its flow (D. Lowe, IJCV 60,
    2004).
    """
    sift = cv2.SIFT.create(nfeatures=400)
    # SIFT enlarges frames first, so half the size still has most of the points.
    one, two = (
        cv2.resize(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY), None, fx=0.5, fy=0.5)
        for rgb in (first, second)
    )
    points, described = sift.detectAndCompute(one, None)
    others, described_others = sift.detectAndCompute(two, None)
    if len(points) < _MIN_POINTS or len(others) < _MIN_POINTS:
        return 0, None
    matches = cv2.BFMatcher(cv2.NORM_L2).knnMatch(described, described_others, k=2)
    clear = [best for best, next_ in matches if best.distance < _CLEARER * next_.distance]
    if len(clear) < _MIN_POINTS:
        return 0, None
    a = np.array([points[match.queryIdx].pt for match in clear], np.float32)
    b = np.array([others[match.trainIdx].pt for match in clear], np.float32)
    # Deterministic, because OpenCV always uses the same seed.
    matrix, agree = cv2.estimateAffinePartial2D(a, b, method=cv2.RANSAC, ransacReprojThreshold=3.0)
    if matrix is None or agree is None or agree.sum() < _MIN_POINTS:
        return 0, None
    rows, columns = np.mgrid[: first.shape[0], : first.shape[1]] / 2
    moved = np.stack([columns, rows, np.ones_like(rows)], 2) @ matrix.T
    return int(agree.sum()), np.asarray(2 * (moved - np.stack([columns, rows], 2)), np.float32)


def _histogram(rgb: Pixels) -> NDArray[np.float64]:
    counts = cv2.calcHist([rgb], [0, 1, 2], None, [_BINS] * 3, [0, 256] * 3)
    return counts.astype(np.float64) / (rgb.size // 3)
