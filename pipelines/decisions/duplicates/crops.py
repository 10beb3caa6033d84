"""Confirm by their thumbnails that an image is a cropped or mirrored copy of another image.

A coarse-to-fine search finds the window of one thumbnail that best matches the whole other one.
The largest local difference then decides. A correlation would not be enough, because two charts
or two colours of a product agree nearly everywhere.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import product
from typing import ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.config import check_range
from nextscale.infra.lazy_modules import cv2
from nextscale.operators.image.detail import split_thumbnail
from nextscale.pipelines.decisions.duplicates.buckets import NO_PAIRS, Integers, Mask, ranks_in_runs
from nextscale.pipelines.decisions.duplicates.embeddings import (
    EmbeddingSearch,
    Semantic,
    group_indices,
    index_blocks,
    normalize,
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
_LUMA_SIDE = 64
_COARSE_RANK = 32  # The blurred windows of the coarse search span this many dimensions.
_BLUR = 0.6  # The standard deviation of the resampling filter, in resampled pixels.
_STORED_VARIANCE = 0.25  # The variance of the filter of `smooth_thumbnail`, in squared pixels.
_MAX_COARSE_ERROR = 0.35  # Relative to the contrast. Most copies stay below 0.15.
_MIN_CONTRAST = 15  # This is added to the local contrast, to tolerate noise in plain areas.
_MAX_TONE_SHIFT = 6  # In grey levels. A larger shift may be another colour of a product.
# An image is compared with at most this many others, so that costs stay linear.
MAX_CANDIDATES = 4
CANDIDATE_BYTES = 4700  # The size of a pair of row numbers with one thumbnail.


@dataclass(frozen=True, kw_only=True)
class Cropped(Semantic):
    """Finds cropped and mirrored duplicates. Embeddings propose them, and thumbnails decide."""

    # Minimum cosine similarity of candidates, from 0.5 to 1. With null, the recipe uses the
    # default for its image encoder.
    threshold: float | None = None
    # Largest difference that any region of two aligned duplicates may have, as a fraction of the
    # region's contrast. Most duplicates stay below 0.15, and similar charts are above 0.35.
    max_difference: float = 0.25

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("max_difference",), 0)


@dataclass(frozen=True)
class CandidateSearch(EmbeddingSearch):
    """The search for the few most similar images, which are worth comparing by their pixels."""

    # A task takes up to three minutes for this many copies of one image.
    max_set_rows: ClassVar[int] = 1 << 15

    def find_candidates(self, entries: pa.Table) -> tuple[Integers, Floats]:
        """Pair each query with up to `MAX_CANDIDATES` earlier rows in each of its clusters.

        Rows are in the order of their generations and contents. If rows chose among all others, the
        copies of an image and the copies of its crop could each keep to themselves.

        Returns:
            The indices [2, pairs] of the queries and of their candidates, and the cosines [pairs].
        """
        contents = entries["content"].to_numpy()
        is_query = entries["is_query"].to_numpy()
        is_stored = entries["is_stored"].to_numpy()
        order = np.lexsort((entries["row"].to_numpy(), contents, entries["generation"].to_numpy()))

        pair_blocks = [NO_PAIRS]
        cosine_blocks = [np.zeros(0, np.float32)]
        for indices in group_indices(entries["slot"].to_numpy()[order]):
            rows = order[indices]
            # Other blocks may have the same content. Such repeats are paired with the first one as
            # the best possible candidates, and then left out, so that they displace no others.
            _, firsts, inverse = np.unique(contents[rows], return_index=True, return_inverse=True)
            repeats = np.stack([rows, rows[firsts[inverse]]])
            repeats = repeats[:, repeats[0] != repeats[1]]
            pair_blocks.append(repeats)
            cosine_blocks.append(np.full(repeats.shape[1], np.inf, np.float32))

            distinct = rows[np.sort(firsts)]
            if is_query[distinct].any():
                vectors = normalize(entries["key"].take(distinct))
                pairs, cosines = self._nearest_earlier(
                    vectors, is_query[distinct], is_stored[distinct]
                )
                pair_blocks.append(distinct[pairs])
                cosine_blocks.append(cosines)
        return np.hstack(pair_blocks), np.concatenate(cosine_blocks)

    def find_neighbours(self, queries: pa.Table, rows: pa.Table) -> pa.Table:
        """Return the ``position`` of rows, with their ``query`` and ``cosine``.

        These include the `MAX_CANDIDATES` nearest contents of each query. The caller chooses among
        the results for all rows, because some image of a large dataset resembles nearly any query.
        """
        _, distinct = np.unique(rows["content"].to_numpy(), return_index=True)
        pair_blocks = [NO_PAIRS]
        cosine_blocks = [np.zeros(0, np.float32)]
        for numbers, positions, cosines in self._probe(queries, rows.take(distinct)):
            for best_queries, best_rows, best_cosines in self._take_nearest(cosines):
                pair_blocks.append(np.stack([numbers[best_queries], positions[best_rows]]))
                cosine_blocks.append(best_cosines)
        numbers, positions = np.hstack(pair_blocks)
        cosines = np.concatenate(cosine_blocks)
        return pa.table({"position": distinct[positions], "query": numbers, "cosine": cosines})

    def find_pairs(self, keys: pa.Array, linked_sets: Integers) -> Integers:
        """Pair each key with up to `MAX_CANDIDATES` earlier keys of its linked set.

        Returns indices [2, pairs], sorted by the later key in row 0, and then from near to far.
        """
        pair_blocks = [NO_PAIRS]
        cosine_blocks = [np.zeros(0, np.float32)]
        for rows, vectors, is_stored in self._clusters_of_sets(keys, linked_sets):
            pairs, cosines = self._nearest_earlier(vectors, np.ones(len(rows), np.bool_), is_stored)
            pair_blocks.append(rows[pairs])
            cosine_blocks.append(cosines)

        # A key may have candidates in several clusters.
        pairs = np.hstack(pair_blocks)
        pairs = pairs[:, np.lexsort((-np.concatenate(cosine_blocks), pairs[0]))]
        return pairs[:, ranks_in_runs(pairs[0]) < MAX_CANDIDATES]

    def _nearest_earlier(
        self, vectors: Floats, is_query: Mask, is_stored: Mask
    ) -> tuple[Integers, Floats]:
        """Pair each query with the `MAX_CANDIDATES` most similar stored vectors before it.

        Both masks select from the unit ``vectors`` [n, dim]. Returns the index pairs [2, pairs]
        that reach the threshold, and their cosines [pairs].
        """
        stored = np.flatnonzero(is_stored)
        stored_vectors = vectors[stored]
        pair_blocks = [NO_PAIRS]
        cosine_blocks = [np.zeros(0, np.float32)]
        for queries in index_blocks(np.flatnonzero(is_query)):
            num_earlier = np.searchsorted(stored, queries[-1])
            cosines = vectors[queries] @ stored_vectors[:num_earlier].T
            cosines[queries[:, None] <= stored[:num_earlier]] = -1
            for best_queries, best_rows, best_cosines in self._take_nearest(cosines):
                pair_blocks.append(np.stack([queries[best_queries], stored[best_rows]]))
                cosine_blocks.append(best_cosines)
        return np.hstack(pair_blocks), np.concatenate(cosine_blocks)

    def _take_nearest(self, cosines: Floats) -> Iterator[tuple[Integers, Integers, Floats]]:
        """Yield the rows, columns and values of each row's `MAX_CANDIDATES` largest cosines.

        Values below the threshold are left out. The matrix ``cosines`` is overwritten.
        """
        rows = np.arange(len(cosines))
        for _ in range(min(MAX_CANDIDATES, cosines.shape[1])):
            columns = cosines.argmax(axis=1)
            values = cosines[rows, columns]
            is_similar = values >= self.threshold
            yield rows[is_similar], columns[is_similar], values[is_similar]
            cosines[rows, columns] = -1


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
        max_error = _MAX_COARSE_ERROR * (crop[0].std() + 1)
        for is_mirrored, errors in enumerate(_coarse_errors(whole[0], crop[0])):
            row, column = divmod(int(errors.argmin()), len(_WINDOWS))
            error = errors[row, column]
            if error <= max_error:
                planes = [np.fliplr(plane) for plane in crop] if is_mirrored else crop
                matches.append((error, whole, planes, _WINDOWS[[row]], _WINDOWS[[column]]))

    # The coarse search cannot distinguish a nearly symmetric image from its mirror image.
    matches.sort(key=lambda match: match[0])
    differences = [np.inf]
    for _, whole, crop, rows, columns in matches[:2]:
        windows = _refine_windows(whole[0], crop[0], rows, columns)
        differences.append(_largest_difference(whole, crop, *windows))
    return min(differences)


def _coarse_errors(whole: Floats, crop: Floats) -> Floats:
    """Return the RMS errors [2, windows, windows] of all coarse views against a crop's luma plane.

    The second result is for the mirrored crop. Most candidates end here, so the views are never
    formed: |view - target|² = |view|² - 2 view·target + |target|², in a basis of few dimensions.
    """
    basis, filters, filter_products = _coarse_filters()
    num_windows = len(filters)
    mean = whole.mean()  # Smaller values keep the rounding errors of the sum small.
    unscaled = filters[0] @ basis.T  # The first window is the whole image.
    target = unscaled @ (crop - mean) @ unscaled.T
    targets = np.stack([target, np.fliplr(target)])

    # These are the views' rows [windows, side, rank], before their columns are filtered.
    reduced = basis.T @ (whole - mean) @ basis
    rows = (filters.reshape(-1, _COARSE_RANK) @ reduced).reshape(filters.shape)
    row_products = (rows.swapaxes(1, 2).copy() @ rows).reshape(num_windows, -1)
    view_norms = row_products @ filter_products.T
    columns = (targets[:, None] @ filters).reshape(2, num_windows, -1)
    products = rows.reshape(num_windows, -1) @ columns.swapaxes(1, 2)
    squared_errors = view_norms - 2 * products + np.square(target).sum()
    return np.asarray(np.sqrt(np.maximum(squared_errors, 0) / target.size), np.float32)


@cache
def _coarse_filters() -> tuple[Floats, Floats, Floats]:
    """Return a basis [64, rank], the coarse filters [windows, side, rank] in it, and their FᵀF."""
    filters = _filters(_WINDOWS, _COARSE_SIDE, _LUMA_SIDE)
    basis = np.linalg.svd(filters, full_matrices=False).Vh[:_COARSE_RANK].T.copy()
    filters = (filters @ basis).reshape(len(_WINDOWS), _COARSE_SIDE, _COARSE_RANK)
    return basis, filters, (filters.swapaxes(1, 2) @ filters).reshape(len(_WINDOWS), -1)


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
            row, column = _best_view(views, target)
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


def _best_view(views: Floats, target: Floats) -> tuple[int, int]:
    """Return both window indices of the view that is closest to ``target``."""
    differences = views - target
    errors = np.einsum("rcyx,rcyx->rc", differences, differences)
    return divmod(int(errors.argmin()), errors.shape[1])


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
