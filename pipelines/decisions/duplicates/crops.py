"""Confirm by their thumbnails that an image is a cropped or mirrored copy of another image.

A coarse-to-fine search finds the window of one thumbnail that best matches the whole other one.
The largest local difference then decides. A correlation would not be enough, because two charts
or two colours of a product agree nearly everywhere.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.config import check_range
from nextscale.infra.lazy_modules import cv2
from nextscale.operators.image.detail import split_thumbnail
from nextscale.pipelines.decisions.duplicates.buckets import NO_PAIRS, Integers
from nextscale.pipelines.decisions.duplicates.embeddings import (
    EmbeddingSearch,
    Semantic,
    index_blocks,
)

Floats = NDArray[np.float32]

# A window is the start and the end of a crop along one axis, as fractions of the image's side.
_WHOLE = np.array([[0, 1]], np.float32)
_STEP = 0.04  # The distance between the windows of the coarse search.
_MAX_STEPS = 7  # The coarse search cuts up to 28% off each axis.
_WINDOWS = np.array(
    [
        (before * _STEP, 1 - after * _STEP)
        for before in range(_MAX_STEPS + 1)
        for after in range(_MAX_STEPS + 1 - before)
    ],
    np.float32,
)
_MOVES = np.array(list(product((0, -1, 1), repeat=2)), np.float32)
_FINE_STEPS = (0.02, 0.01, 0.005, 0.0025, 0.00125)
_MAX_MOVES = 6  # The fine search moves a window at most this often with each step.
# Windows are resampled to these sides in pixels: for both searches, and for comparing each plane.
_COARSE_SIDE = 10
_FINE_SIDE = 20
_PLANE_SIDES = (36, 8, 8)
_BLUR = 0.6  # The standard deviation of the resampling filter, in resampled pixels.
_STORED_VARIANCE = 0.25  # The variance of the filter of `smooth_thumbnail`, in squared pixels.
_MAX_COARSE_ERROR = 0.35  # Relative to the contrast. Most copies stay below 0.15.
_MIN_CONTRAST = 15  # This is added to the local contrast, to tolerate noise in plain areas.
_MAX_TONE_SHIFT = 6  # In grey levels. A larger shift may be another colour of a product.
# An image is compared with at most this many others, so that costs stay linear.
MAX_CANDIDATES = 4


@dataclass(frozen=True, kw_only=True)
class Cropped(Semantic):
    """Finds cropped and mirrored copies. Embeddings propose candidates, and thumbnails decide."""

    # Minimum cosine similarity of candidates, from 0.5 to 1. With null, the recipe uses the
    # default for its image encoder.
    threshold: float | None = None
    # Largest difference that any region of two aligned copies may have, as a fraction of the
    # region's contrast. Most copies stay below 0.15, and similar charts are above 0.35.
    max_difference: float = 0.25

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("max_difference",), 0)


@dataclass(frozen=True)
class CandidateSearch(EmbeddingSearch):
    """The search for the few most similar images, which are worth comparing by their pixels."""

    def find_pairs(self, keys: pa.Array, linked_sets: Integers) -> Integers:
        """Pair each key with up to `MAX_CANDIDATES` earlier keys of its linked set.

        Returns indices [2, pairs], sorted by the later key in row 0, and then from near to far.
        """
        pair_blocks = [NO_PAIRS]
        cosine_blocks = [np.zeros(0, np.float32)]
        for rows, vectors, is_stored in self._clusters_of_sets(keys, linked_sets):
            stored_rows = rows[is_stored]
            stored_vectors = vectors[is_stored]
            for queries in index_blocks(np.arange(len(rows))):
                cosines = vectors[queries] @ stored_vectors.T
                cosines[rows[queries, None] <= stored_rows] = -1
                nearest = np.argsort(-cosines, axis=1, kind="stable")[:, :MAX_CANDIDATES]
                cosines = np.take_along_axis(cosines, nearest, axis=1)
                is_similar = cosines >= self.threshold
                later_rows = np.repeat(rows[queries], is_similar.sum(axis=1))
                pair_blocks.append(np.stack([later_rows, stored_rows[nearest[is_similar]]]))
                cosine_blocks.append(cosines[is_similar])

        # A key may have candidates in several clusters.
        pairs = np.hstack(pair_blocks)
        pairs = pairs[:, np.lexsort((-np.concatenate(cosine_blocks), pairs[0]))]
        ranks = np.arange(pairs.shape[1]) - np.searchsorted(pairs[0], pairs[0])
        return pairs[:, ranks < MAX_CANDIDATES]


def crop_differences(thumbnail: bytes, others: Sequence[bytes]) -> Floats:
    """Compare one `smooth_thumbnail` with several others. Either image of a pair may be the crop.

    Returns:
        For each of ``others``, the largest difference of any region as a fraction of its contrast,
        or infinity if the images cannot be aligned.
    """
    planes = split_thumbnail(thumbnail)
    return np.array([_compare(planes, split_thumbnail(other)) for other in others], np.float32)


def _compare(first: list[Floats], second: list[Floats]) -> float:
    """Align the planes of two thumbnails, and return their largest relative difference."""
    matches = []
    for whole, crop in ((first, second), (second, first)):
        views = _resample(whole[0], _WINDOWS, _WINDOWS, _COARSE_SIDE)
        for planes in (crop, [np.fliplr(plane) for plane in crop]):
            target = _resample(planes[0], _WHOLE, _WHOLE, _COARSE_SIDE)
            error, row, column = _best_view(views, target)
            if error <= _MAX_COARSE_ERROR * (planes[0].std() + 1):
                matches.append((error, whole, planes, _WINDOWS[[row]], _WINDOWS[[column]]))

    # The coarse search cannot distinguish a nearly symmetric image from its mirror image.
    matches.sort(key=lambda match: match[0])
    differences = [np.inf]
    for _, whole, crop, rows, columns in matches[:2]:
        windows = _refine_windows(whole[0], crop[0], rows, columns)
        differences.append(_largest_difference(whole, crop, *windows))
    return min(differences)


def _refine_windows(
    whole: Floats, crop: Floats, rows: Floats, columns: Floats
) -> tuple[Floats, Floats]:
    """Move the ends of both windows [1, 2] in ever smaller steps, until they match ``crop``."""
    target = _resample(crop, _WHOLE, _WHOLE, _FINE_SIDE)
    for step in _FINE_STEPS:
        for _ in range(_MAX_MOVES):
            moved_rows = rows + step * _MOVES
            moved_columns = columns + step * _MOVES
            views = _resample(whole, moved_rows, moved_columns, _FINE_SIDE)
            _, row, column = _best_view(views, target)
            if row == column == 0:  # The first move leaves a window in place.
                break
            rows = moved_rows[[row]]
            columns = moved_columns[[column]]
    return rows, columns


def _largest_difference(
    whole: list[Floats], crop: list[Floats], rows: Floats, columns: Floats
) -> float:
    """Return the largest difference between a window and a crop, relative to the local contrast."""
    differences = []
    for whole_plane, crop_plane, side in zip(whole, crop, _PLANE_SIDES, strict=True):
        view = _resample(whole_plane, rows, columns, side)[0, 0]
        target = _resample(crop_plane, _WHOLE, _WHOLE, side)[0, 0]
        contrast = cv2.morphologyEx(target, cv2.MORPH_GRADIENT, np.ones((3, 3)))
        residuals = view - target
        if whole_plane is whole[0]:
            residuals -= _tone_shift(target, residuals)
        differences.append((np.abs(residuals) / (contrast + _MIN_CONTRAST)).max())
    return float(max(differences))


def _tone_shift(luma: Floats, residuals: Floats) -> Floats:
    """Return the part of the residuals that a slight change of brightness and contrast explains.

    JPEG compression darkens small print, because its ringing is clipped at white.
    """
    centred = luma - luma.mean()
    slope = (centred * residuals).sum() / (np.square(centred).sum() + 1)
    shift = residuals.mean() + slope * centred
    return np.asarray(np.clip(shift, -_MAX_TONE_SHIFT, _MAX_TONE_SHIFT), np.float32)


def _best_view(views: Floats, target: Floats) -> tuple[float, int, int]:
    """Return the RMS error and both window indices of the view that is closest to ``target``."""
    differences = views - target
    errors = np.einsum("rcyx,rcyx->rc", differences, differences)
    row, column = divmod(int(errors.argmin()), errors.shape[1])
    return float(np.sqrt(errors[row, column] / target.size)), row, column


def _resample(plane: Floats, rows: Floats, columns: Floats, side: int) -> Floats:
    """Return views [r, c, side, side] of a square plane, for the windows [r, 2] and [c, 2]."""
    views = _filters(rows, side, len(plane)) @ plane @ _filters(columns, side, len(plane)).T
    return np.ascontiguousarray(views.reshape(len(rows), side, len(columns), side).swapaxes(1, 2))


def _filters(windows: Floats, side: int, length: int) -> Floats:
    """Return Gaussian weights [n * side, length] that resample each of the windows [n, 2]."""
    starts, ends = windows.T[:, :, None, None] * length
    # The margin keeps the filters inside the window, because a crop has no pixels beyond it.
    spacing = (ends - starts) / (side + 2)
    centres = starts + spacing * (np.arange(side, dtype=np.float32)[:, None] + 1.5)
    offsets = np.arange(length, dtype=np.float32) + 0.5 - centres
    # A crop's thumbnail is less blurred than the same window of the whole, so it needs more blur.
    variance = np.maximum((_BLUR * spacing) ** 2 - _STORED_VARIANCE, 0.2)
    # The limit avoids denormal numbers, which are slow.
    weights = np.exp(-np.minimum(offsets**2 / (2 * variance), 20)).reshape(-1, length)
    return np.asarray(weights / weights.sum(axis=1, keepdims=True), np.float32)
