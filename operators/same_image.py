"""The one test for whether two files show the same image, also if they are resized or re-encoded.

Takedowns, drops, the validation split and a mixture's `exclude` use it, whatever a recipe's
`duplicates` says. Perceptual hashes within `RADIUS` find the candidates, and `compare_images`
decides. Only pixels prove a copy. If a file is gone, its *sketch*, which is its tiny thumbnail or
its 4 x 4 colours, can only show that a candidate is another image.

Crops, mirrored images and images with other texts or objects are other images. A brightened or
recoloured image is uncertain. `benchmarks.same_image` measures the limits.
"""

import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.image.pixels import DecodeError, Pixels, decode
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import UNCERTAIN_COPY
from nextscale.operators.image.borders import find_bars
from nextscale.operators.image.perceptual_hash import (
    THUMBNAIL_BYTES,
    perceptual_hash,
    tiny_thumbnail,
)

RADIUS = 6  # The largest Hamming distance between the hashes of two copies.
MIN_BITS = 8
"""A hash with fewer ones comes from a plain image or a gradient, and identifies nothing."""
COLOURS_BYTES = 3 * 4 * 4  # The length of a result of `reduce_to_colours`.

_HASHED_SIDE = 256  # A JPEG is decoded at a fraction of its size, which hardly changes its hash.
_COMPARED_SIDE = 1024  # Small print is still readable at this size.
_CODEC_BLOCK = 16  # Codecs smear colours over this many pixels.
_MAX_CELLS = 16
_MAX_ASPECT_CHANGE = 0.03

# The limits are differences in levels of 255. "Detail" is the slightly blurred luma.
_COPY_DETAIL = 45
_COPY_CELLS = 7
# The next limits apply after the brightness and the tint have been matched. They grow by the change
# of the mean brightness, because clipped channels change lumas and colours in ways of their own.
_OTHER_DETAIL = 65
_OTHER_THUMBNAIL = 20
_OTHER_CHROMA = 20
_MAX_BRIGHTENING = 80
_MAX_SLACK = 30
_MAX_TINT = 30
_MAX_SATURATION_GAIN = 1.4
_EDGE_FRACTION = 0.05  # Resizing shifts edges, so they may differ by this fraction of their height.

_MARKED_SIDE = 256
_PATCH_SIDE = 8
_MARK_HEAD = struct.Struct("<BBH")  # The top and left of the patch, and its tolerance.
_MARK_TOLERANCE = 0.4  # This fraction of the way from the lookalike to the original.

type Levels = NDArray[np.uint8]


class Verdict(StrEnum):
    """What an image is to an original."""

    COPY = "copy"
    OTHER = "other"
    UNCERTAIN = UNCERTAIN_COPY


class View(NamedTuple):
    """What is stored about an image, or about its content between bars, to find its copies."""

    phash: int
    thumbnail: bytes


@dataclass(frozen=True, eq=False)
class Evidence:
    """All that is known of an image."""

    sketch: bytes = b""  # Its tiny thumbnail or its colours, if they are known.
    rgb: Pixels | None = None  # The result of `read_pixels`, unless its file is gone.
    marks: Sequence[bytes] = ()  # Results of `mark_difference` for its known lookalikes.

    @cached_property
    def marked_planes(self) -> Levels:
        assert self.rgb is not None
        return _to_planes(self.rgb, (_MARKED_SIDE, _MARKED_SIDE))


def compare_images(original: Evidence, image: Evidence) -> Verdict:
    """Return whether an image is a copy of an original, given that their hashes are similar."""
    if original.rgb is not None and image.rgb is not None:
        return _compare_views(original.rgb, image.rgb)
    has_sketches = bool(original.sketch and image.sketch)
    if has_sketches and Sketches([original.sketch]).differ_from(image.sketch, [0])[0]:
        return Verdict.OTHER
    if original.marks and image.rgb is not None and _has_mark(image.marked_planes, original.marks):
        return Verdict.OTHER
    return Verdict.UNCERTAIN


def are_candidates(phash: int, hashes: ArrayLike) -> NDArray[np.bool_]:
    """Return for each of several perceptual hashes whether it may belong to a copy of one image."""
    others = np.asarray(hashes, np.uint64)
    is_similar = np.bitwise_count(others ^ np.uint64(phash)) <= RADIUS
    has_detail = (np.bitwise_count(others) >= MIN_BITS) & (phash.bit_count() >= MIN_BITS)
    return np.asarray(is_similar & has_detail)


def hash_views(data: bytes) -> list[View]:
    """Describe a file, and also its content between bars. A damaged file has no views."""
    try:
        rgb = decode(data, _HASHED_SIDE, exact=False).rgb
    except DecodeError:  # The scores report it.
        return []
    bars = find_bars(rgb)
    views = (rgb, bars.crop(rgb)) if any(bars) else (rgb,)
    return [View(perceptual_hash(view), tiny_thumbnail(view)) for view in views]


def read_pixels(data: bytes) -> Pixels | None:
    """Decode a file for `compare_images`, or return None if it is damaged."""
    try:
        rgb = decode(data, 2 * _COMPARED_SIDE, exact=False).rgb
    except DecodeError:
        return None
    return _resize(rgb, _common_size(rgb, rgb))


def reduce_to_colours(sketch: bytes) -> bytes:
    """Return the luma [4, 4] and chroma [4, 4, 2] of a sketch, which show nothing recognisable."""
    if len(sketch) != THUMBNAIL_BYTES:
        return sketch
    luma, chroma = _split_sketches([sketch])
    planes = (luma.reshape(32, 32), chroma.reshape(8, 8, 2))
    return b"".join(_resize(plane, (4, 4)).tobytes() for plane in planes)


class Sketches:
    """The sketches of many originals, which all have the same length."""

    def __init__(self, sketches: Sequence[bytes]) -> None:
        self._has_thumbnails = len(sketches[0]) == THUMBNAIL_BYTES
        self._luma, self._chroma = _split_sketches(sketches)
        self._sorted, self._ranks = _sort_levels(self._luma)
        self._means = self._luma.mean(axis=1)

    def differ_from(self, sketch: bytes, indices: ArrayLike) -> NDArray[np.bool_]:
        """Return for the originals at some indices whether a tiny thumbnail shows another image."""
        rows = np.asarray(indices)
        luma, chroma = _split_sketches(
            [sketch if self._has_thumbnails else reduce_to_colours(sketch)]
        )
        [own_sorted], [own_ranks] = _sort_levels(luma)
        side = math.isqrt(luma.size)
        edges = cv2.morphologyEx(luma.reshape(side, side), cv2.MORPH_GRADIENT, np.ones((3, 3)))
        tolerance = (_EDGE_FRACTION * edges.ravel()).astype(np.uint8)
        slack = np.minimum(np.abs(self._means[rows] - luma.mean()), _MAX_SLACK)

        def differ_in(subset: NDArray[np.intp], cells: NDArray[np.intp]) -> NDArray[np.bool_]:
            """Return for some of the ``rows`` whether any of their ``cells`` [n, k] differs."""
            others = rows[subset, None]
            # Giving a cell the other image's level of the same rank undoes any curve of brightness.
            # That fails from an image with clipped highlights, so the better direction counts.
            forward = _subtract(self._sorted[others, own_ranks[cells]], self._luma[others, cells])
            backward = _subtract(own_sorted[self._ranks[others, cells]], luma[0, cells])
            largest = ((item - tolerance[cells]).max(axis=1) for item in (forward, backward))
            return np.asarray(np.minimum(*largest) > _OTHER_THUMBNAIL + slack[subset])

        # The one cell that differs most rules out nearly all memes of a template.
        peaks = cv2.absdiff(self._luma[rows], luma.repeat(len(rows), axis=0)).argmax(axis=1)
        is_other = differ_in(np.arange(len(rows)), peaks[:, None])
        remaining = np.flatnonzero(~is_other)
        is_other[remaining] = differ_in(remaining, np.arange(luma.size)[None])

        remaining = np.flatnonzero(~is_other)
        if len(remaining):
            brightening = _subtract(self._sorted[rows[remaining]], own_sorted).max(axis=1)
            colours = _measure_recolouring(chroma, self._chroma[rows[remaining]])
            has_other_colours = colours > _OTHER_CHROMA + slack[remaining]
            is_other[remaining] = has_other_colours | (brightening > _MAX_BRIGHTENING)
        return is_other


def _subtract(first: Levels, second: Levels) -> NDArray[np.int16]:
    """Return the absolute differences of levels."""
    return np.abs(first.astype(np.int16) - second)


def _split_sketches(sketches: Sequence[bytes]) -> tuple[Levels, Levels]:
    """Return the luma [n, cells] and the chroma [n, cells, 2] of equally long sketches."""
    values = np.frombuffer(b"".join(sketches), np.uint8).reshape(len(sketches), -1)
    num_cells = 32 * 32 if values.shape[1] == THUMBNAIL_BYTES else 4 * 4
    return values[:, :num_cells], values[:, num_cells:].reshape(len(sketches), -1, 2)


def _sort_levels(luma: Levels) -> tuple[Levels, NDArray[np.int16]]:
    """Return the sorted levels of each row, and the rank of each cell."""
    order = np.argsort(luma, axis=1, kind="stable")
    ranks = np.argsort(order.astype(np.int16), axis=1, kind="stable")
    return np.take_along_axis(luma, order, axis=1), ranks.astype(np.int16)


def _measure_recolouring(first: Levels, second: Levels) -> NDArray[np.float32]:
    """Return the largest differences [n] of chroma [n, cells, 2] that no tint or gain explains."""
    own, other = (chroma.astype(np.float32) - 128 for chroma in (first, second))
    spreads = (chroma.std(axis=1).sum(axis=1) + 1 for chroma in (own, other))
    gain = np.clip(np.divide(*spreads), 1 / _MAX_SATURATION_GAIN, _MAX_SATURATION_GAIN)
    differences = own - gain[:, None, None] * other
    # With the median, a background keeps the new colour of an object from counting as a tint.
    differences -= np.clip(np.median(differences, axis=1, keepdims=True), -_MAX_TINT, _MAX_TINT)
    return np.asarray(np.abs(differences).max(axis=(1, 2)))


def _compare_views(first: Pixels, second: Pixels) -> Verdict:
    """Compare two images [h, w, 3], and then their contents between bars if only one has any."""
    verdict = _compare_pixels(first, second)
    aspect_change = first.shape[0] * second.shape[1] / (first.shape[1] * second.shape[0])
    if verdict == Verdict.COPY or abs(aspect_change - 1) <= _MAX_ASPECT_CHANGE:
        return verdict
    first_bars, second_bars = find_bars(first), find_bars(second)
    if not any(first_bars) and not any(second_bars):
        return verdict
    first, second = first_bars.crop(first), second_bars.crop(second)
    if _compare_pixels(first, second) == Verdict.COPY:
        return Verdict.COPY
    # The bars may end a few pixels off, which shifts all details.
    is_other = Sketches([tiny_thumbnail(first)]).differ_from(tiny_thumbnail(second), [0])[0]
    return verdict if is_other else Verdict.UNCERTAIN


def _compare_pixels(first_rgb: Pixels, second_rgb: Pixels) -> Verdict:
    """Compare two images [h, w, 3] at the size of the smaller one."""
    size = _common_size(first_rgb, second_rgb)
    first, second = _to_planes(first_rgb, size), _to_planes(second_rgb, size)
    first_luma, second_luma = (np.ascontiguousarray(item[..., 0]) for item in (first, second))
    num_cells = int(np.clip(min(size) // _CODEC_BLOCK, 1, _MAX_CELLS))
    first_cells, second_cells = (_resize(item, (num_cells, num_cells)) for item in (first, second))

    detail = _measure_detail(first_luma, second_luma)
    if detail <= _COPY_DETAIL and cv2.absdiff(first_cells, second_cells).max() <= _COPY_CELLS:
        return Verdict.COPY

    chroma = (cells[..., 1:].reshape(1, -1, 2) for cells in (first_cells, second_cells))
    slack = min(abs(first_cells[..., 0].mean() - second_cells[..., 0].mean()), _MAX_SLACK)
    if _measure_recolouring(*chroma)[0] > _OTHER_CHROMA + slack:
        return Verdict.OTHER
    if detail > _OTHER_DETAIL + slack:
        pairs = ((first_luma, second_luma), (second_luma, first_luma))
        detail = min(_measure_detail(_match_brightness(own, other), other) for own, other in pairs)
    return Verdict.OTHER if detail > _OTHER_DETAIL + slack else Verdict.UNCERTAIN


def _measure_detail(first: Levels, second: Levels) -> float:
    """Return the largest difference of two lumas [h, w], without the noise of single pixels."""
    blurred = cv2.GaussianBlur(cv2.subtract(first, second, dtype=cv2.CV_32F), (0, 0), 1)
    return float(cv2.norm(blurred, cv2.NORM_INF))


def _match_brightness(luma: Levels, target: Levels) -> Levels:
    """Return a luma [h, w] with the histogram of another one, within `_MAX_BRIGHTENING`."""
    own, wanted = (cv2.calcHist([item], [0], None, [256], [0, 256]) for item in (luma, target))
    middle_ranks = np.cumsum(own) - own.ravel() / 2
    levels = np.arange(256)
    matched = np.searchsorted(np.cumsum(wanted), middle_ranks)
    matched = np.clip(matched, levels - _MAX_BRIGHTENING, levels + _MAX_BRIGHTENING)
    return np.asarray(cv2.LUT(luma, np.minimum(matched, 255).astype(np.uint8)))


def _common_size(first: Pixels, second: Pixels) -> tuple[int, int]:
    """Return the width and the height at which two images are compared."""
    height, width = np.minimum(first.shape[:2], second.shape[:2]).tolist()
    scale = min(1, _COMPARED_SIDE / max(height, width))
    return max(1, round(width * scale)), max(1, round(height * scale))


def _resize(pixels: Levels, size: tuple[int, int]) -> Levels:
    return np.asarray(cv2.resize(pixels, size, interpolation=cv2.INTER_AREA))


def _to_planes(rgb: Pixels, size: tuple[int, int]) -> Levels:
    return np.asarray(cv2.cvtColor(_resize(rgb, size), cv2.COLOR_RGB2YCrCb))


def mark_difference(original: Evidence, lookalike: Evidence) -> bytes:
    """Return a *mark*: a patch of 8 x 8 cells of a lookalike, where it differs most.

    When the original is gone, the lookalike still has this patch in any encoding, and no copy of
    the original has it. The lookalike needs its pixels. Both need thumbnails if the original's file
    is gone already.
    """
    if original.rgb is None:
        lumas, _ = _split_sketches([original.sketch, lookalike.sketch])
        differences = _subtract(lumas[0], lumas[1]).reshape(32, 32)
        top, left = (_PATCH_SIDE * index for index in _locate_largest(differences))
        distance = float(_PATCH_SIDE * differences.max())  # A patch is one cell of a thumbnail.
    else:
        top, left = _locate_patch(original.marked_planes, lookalike.marked_planes)
        patch, own_patch = (_cut(item.marked_planes, top, left) for item in (original, lookalike))
        distance = cv2.norm(patch, own_patch)
    head = _MARK_HEAD.pack(top, left, int(_MARK_TOLERANCE * distance))
    return head + _cut(lookalike.marked_planes, top, left).tobytes()


def _locate_patch(first: Levels, second: Levels) -> tuple[int, int]:
    """Return the top and the left of the patch in which two images differ most."""
    differences = cv2.subtract(first, second, dtype=cv2.CV_32F)
    # A blurred or brightened image differs a little everywhere, which must not choose the place.
    differences -= np.array(cv2.mean(differences)[:3], np.float32)
    smooth = np.square(cv2.blur(differences, (2, 2))).sum(axis=2)
    sums = cv2.boxFilter(smooth, -1, (_PATCH_SIDE, _PATCH_SIDE), anchor=(0, 0), normalize=False)
    return _locate_largest(sums[: 1 - _PATCH_SIDE, : 1 - _PATCH_SIDE])


def _locate_largest(values: ArrayLike) -> tuple[int, int]:
    row, column = np.unravel_index(np.argmax(values), np.shape(values))
    return int(row), int(column)


def _cut(planes: Levels, top: int, left: int) -> Levels:
    return planes[top : top + _PATCH_SIDE, left : left + _PATCH_SIDE]


def _has_mark(planes: Levels, marks: Sequence[bytes]) -> bool:
    """Return whether an image has the patch of any of some marks."""
    rows = np.frombuffer(b"".join(marks), np.uint8).reshape(len(marks), -1)
    heads, patches = np.split(rows, [_MARK_HEAD.size], axis=1)
    tolerances = np.ascontiguousarray(heads[:, 2:]).view("<u2").ravel()
    windows = np.lib.stride_tricks.sliding_window_view(planes, (_PATCH_SIDE, _PATCH_SIDE, 3))
    found = windows[heads[:, 0], heads[:, 1]].reshape(len(marks), -1)
    return bool((np.linalg.norm(found.astype(np.float32) - patches, axis=1) < tolerances).any())
