"""Bars, frames and plain backgrounds: how much of an image has no content.

Borders and backgrounds are distinguished by their edge. A bar (letterbox, pillarbox) or a frame has
one colour and ends in a straight edge along a whole side of the content. The background of a
product image, a night sky or a blank page may have one colour too, but it ends at an object or in a
gradient.
"""

import re
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.arrays import thumbnail
from nextscale.infra.image.pixels import Pixels, images_of, thumbnails_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows

_MAX_SIDE = 335  # pixels of the short side: larger images are halved
_SAME = 8  # levels per channel; JPEG noise on one colour is lower, even at quality 50
_OUTLIERS = 0.03  # share of a bar's row that may have other colours, such as scratches
_STEP = 10  # levels by which a pixel must differ across the end of a bar
_BLOCK = 16  # pixels of the decoded image: reach of JPEG ringing, with halved chroma
_CLIP = 64  # levels; larger steps count as this
_STRAIGHT = 0.7  # share of the content's side that must have such a step
_MISSING = 128  # grey of the pixels that a truncated JPEG does not contain
_MAX_NOISE = 0.5  # standard deviation of these pixels, which cameras exceed
_MIN_SIDE = 8  # pixels; shorter sides of the content are ignored
_LUMA = np.array([0.299, 0.587, 0.114])  # Rec. 601


class BorderScores(NamedTuple):
    """Scores of one image, as in `Borders.writes`."""

    border_fraction: float
    background_fraction: float
    background_luma: float


class _Rect(NamedTuple):
    """Rows [top, bottom) and columns [left, right)."""

    top: int
    bottom: int
    left: int
    right: int


@dataclass(frozen=True)
class Borders:
    """Write ``border_fraction``, ``background_fraction`` and ``background_luma``.

    ``border_fraction`` is the share of the area covered by letterbox, pillarbox and frames of any
    colour, including nested ones. A border consists of rows or columns of one colour (97% of the
    pixels within 8 levels) that end in a step along 70% of the content's side; for two opposite
    bars, one such step is enough. The grey part of an image whose download was interrupted counts
    as a border, too. Natural images without borders have 0, even with a clear sky or a studio wall,
    and an image of one colour has 1. The error is about 1% of the area for a JPEG quality of 30 or
    more. Bars below 2% of a side may be missed, and a rectangle on a plain background counts as a
    framed image.

    ``background_fraction`` is the share of pixels within 8 levels of the most frequent colour along
    the sides, in patches of at least 3 x 3 pixels. Natural images have 0 to 0.3, or up to 0.6 with
    a plain wall or snow, and product images and pages more. ``background_luma`` is the luma of that
    colour: ``background_fraction > 0.5 AND background_luma > 245`` is a plain white background.

    Borders are measured at a short side of 168 to 335 pixels, and backgrounds on thumbnails.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("border_fraction", pa.float32(), "0..1", "share of letterbox, pillarbox or frame"),
        column("background_fraction", pa.float32(), "0..1", "share of the plain background"),
        column("background_luma", pa.float32(), "0..255", "luma of the background colour"),
    )
    version: ClassVar[int] = 5

    def __call__(self, batch: pa.Table) -> pa.Table:
        images = zip(images_of(batch), thumbnails_of(batch), strict=True)
        scores = [{} if p is None else border_scores(p, small)._asdict() for p, small in images]
        return append_rows(batch, self.writes, scores)


def border_scores(rgb: Pixels, small: Pixels | None = None) -> BorderScores:
    """Return the scores of an image [h, w, 3] uint8, whose thumbnail may be given."""
    small = thumbnail(rgb) if small is None else small
    share = 0.0
    if any(_flat_rows(side[:1]) for side in _sides(small)):  # false for most images
        exact = thumbnail(rgb, _MAX_SIDE)
        h, w = exact.shape[:2]
        inner = _inside(exact, -(-_BLOCK * h // rgb.shape[0]))
        share = 1.0 - (inner.bottom - inner.top) * (inner.right - inner.left) / (h * w)
    colour = _background_colour(small)
    # Opening removes texture that happens to have the background colour.
    plain = cv2.morphologyEx(_like(small, colour), cv2.MORPH_OPEN, np.ones((3, 3), np.uint8))
    return BorderScores(share, cv2.countNonZero(plain) / plain.size, float(colour @ _LUMA))


class Bars(NamedTuple):
    """The shares of the height and of the width that each of two opposite bars covers."""

    rows: float = 0.0
    columns: float = 0.0

    def side_for(self, short_side: int, height: int, width: int) -> int:
        """Return the short side to which to reduce an image, so that its content has this one."""
        return -(-short_side * min(height, width) // min(self.box(height, width)[2:]))

    def box(self, height: int, width: int) -> tuple[int, int, int, int]:
        """Return top, left, height and width of the content of an image of this size."""
        top, left = round(self.rows * height), round(self.columns * width)
        return top, left, max(height - 2 * top, 1), max(width - 2 * left, 1)

    def crop(self, rgb: Pixels) -> Pixels:
        top, left, height, width = self.box(*rgb.shape[:2])
        return np.ascontiguousarray(rgb[top : top + height, left : left + width])

    def geometry(self, height: int, width: int) -> str | None:
        """Return the content as ImageMagick writes it, WIDTHxHEIGHT+LEFT+TOP; None without bars."""
        top, left, height, width = self.box(height, width)
        return f"{width}x{height}+{left}+{top}" if top or left else None

    @classmethod
    def parse(cls, geometry: str | None) -> "Bars":
        width, height, left, top = map(int, re.split("[x+]", geometry or "1x1+0+0"))
        return cls(top / (height + 2 * top), left / (width + 2 * left))


def find_bars(rgb: Pixels) -> Bars | None:
    """Return the padding of an image [h, w, 3] uint8, or None for an image of one colour.

    Padding consists of two opposite bars of equal width in black, white or grey. Frames, single
    bars and the stripes of a flag may belong to the image.
    """
    exact = thumbnail(rgb, _MAX_SIDE)
    h, w = exact.shape[:2]
    top, bottom, left, right = _bars(exact, -(-_BLOCK * h // rgb.shape[0]))
    if top == h:
        return None
    one, other, length = (top, bottom, h) if top else (left, right, w)
    is_pair = one and other and abs(one - other) <= 1 + length // 100
    if not is_pair or min(top + bottom, left + right) or length - one - other < _MIN_SIDE:
        return Bars()
    sides = _sides(exact)
    bar_sides, other_sides = (sides[:2], sides[2:]) if top else (sides[2:], sides[:2])
    if all(_flat_rows(side[:1]) for side in other_sides):  # a margin or background all around
        return Bars()
    colours = np.array([_median(side[0]) for side in bar_sides])
    share = (max(one, other) + 1) / length  # reducing the image blends one row with the bar
    bars = Bars(rows=share) if top else Bars(columns=share)
    content = bars.crop(exact)
    is_plain = _like(content, _median(content[len(content) // 2])).mean() > 255 / 2
    return Bars() if is_plain or np.ptp(colours) > 2 * _SAME else bars


def _inside(small: Pixels, block: int) -> _Rect:
    """Return the content within bars and frames."""
    rect = _Rect(0, small.shape[0], 0, small.shape[1])
    while rect.top < rect.bottom and rect.left < rect.right:
        part = small[rect.top : rect.bottom, rect.left : rect.right]
        top, bottom, left, right = _bars(part, block)
        if top + bottom + left + right == 0:
            break
        rect = _Rect(rect.top + top, rect.bottom - bottom, rect.left + left, rect.right - right)
    return rect


def _bars(part: Pixels, block: int) -> tuple[int, int, int, int]:
    """Return the widths in pixels of the bars at top, bottom, left and right of ``part``.

    Nested frames need several calls. An image of one colour is one bar. JPEG ringing reaches up to
    ``block`` pixels.
    """
    h, w = part.shape[:2]
    sides = _sides(part)
    flat = [_flat_rows(side) for side in sides]
    if not any(flat):
        return 0, 0, 0, 0  # most images
    top, bottom, left, right = flat
    if max(top, bottom) == h or max(left, right) == w:
        return h, 0, w, 0
    spans = [slice(left, w - right)] * 2 + [slice(top, h - bottom)] * 2
    bars = [
        _straight_end(side, rows, span, block) or _missing_end(side, rows, span, block)
        for side, rows, span in zip(sides, flat, spans, strict=True)
    ]
    for one, other in ((0, 1), (1, 0), (2, 3), (3, 2)):
        if bars[one] == 0 < flat[one] and flat[one] + block >= bars[other]:
            bars[one] = bars[other]  # a dark scene hides the end of one of two equal bars
    top, bottom, left, right = bars
    return top, bottom, left, right


def _sides(image: Pixels) -> tuple[Pixels, Pixels, Pixels, Pixels]:
    """Return views that turn the top, bottom, left and right side to the top."""
    across = image.transpose(1, 0, 2)
    return image, image[::-1], across, across[::-1]


def _flat_rows(side: NDArray[np.uint8]) -> int:
    """Count the rows, starting with the first, that have the colour of the first row."""
    few = int(_OUTLIERS * len(side[0]))
    green = side[0, :, 1].copy()
    green.sort(kind="stable")  # a radix sort, which is faster than a partition
    if int(green[-1 - few]) - int(green[few]) > 2 * _SAME:
        return 0  # true for nearly all images, and five times as fast
    colour = _median(side[0])
    depth, step = 0, 1
    while depth < len(side):
        alike = _like(np.ascontiguousarray(side[depth : depth + step]), colour)
        means = cv2.reduce(alike, 1, cv2.REDUCE_AVG, dtype=cv2.CV_64F)
        ends = np.flatnonzero(means < 255 * (1 - _OUTLIERS))
        if len(ends):
            return depth + int(ends[0])
        depth, step = depth + len(alike), 4 * step  # most sides end at their first row
    return depth


def _straight_end(side: NDArray[np.uint8], flat: int, span: slice, block: int) -> int:
    """Return the row at which ``flat`` rows, and up to ``block`` noisy ones, end in a step.

    Returns 0 if most of the columns ``span`` do not have such a step.
    """
    last = min(flat + block, len(side) - 2)
    if flat == 0 or last < flat or span.stop - span.start < _MIN_SIDE:
        return 0
    rows = np.ascontiguousarray(side[flat - 1 : last + 2, span])
    # [rows]: difference of row flat + i to the row before it
    jumps = np.minimum(_differences(rows[1:-1], rows[:-2]), _CLIP).mean(-1)
    end = int((jumps >= 0.75 * jumps.max()).argmax())  # first large step; the content has more
    # Over three rows, because reducing the image blends both sides in the middle row.
    steps = _differences(rows[end + 2 :][:1], rows[max(0, end - 1) :][:1]) > _STEP
    return flat + end if steps.mean() >= _STRAIGHT else 0


def _differences(one: Pixels, other: Pixels) -> NDArray[np.uint8]:
    """Return the largest difference of a channel for each pixel, [h, w]."""
    red, green, blue = cv2.split(cv2.absdiff(one, other))
    return np.asarray(cv2.max(cv2.max(red, green), blue), np.uint8)


def _missing_end(side: NDArray[np.uint8], flat: int, span: slice, block: int) -> int:
    """Return ``flat`` if these rows are the missing part of a truncated JPEG, else 0.

    Decoders fill it with grey. The image ends in a step of one block, and not at a straight edge.
    """
    is_noisy = side[0].std() > _MAX_NOISE  # a grey floor or wall
    if flat == 0 or is_noisy or np.abs(_median(side[0]) - _MISSING).max() > _SAME / 2:
        return 0
    edge = side[flat : flat + 2 * block, span].astype(np.int16)
    has_content = (np.abs(edge - _MISSING).max(axis=-1) > _STEP).any(axis=0)
    return flat if has_content.mean() >= 0.85 else 0


def _background_colour(small: Pixels) -> NDArray[np.float64]:
    """Return the most frequent colour [3] along the four sides."""
    colours = np.concatenate([side[0] for side in _sides(small)])
    luma = np.asarray(cv2.cvtColor(colours[None], cv2.COLOR_RGB2GRAY))[0]
    counts = np.convolve(np.bincount(luma, minlength=256), np.ones(2 * _SAME + 1), "same")
    near = np.abs(luma.astype(np.int16) - int(counts.argmax())) <= _SAME
    return _median(colours[near])


def _median(colours: NDArray[np.uint8]) -> NDArray[np.float64]:
    """Return the upper median per channel of colours [n, 3]."""
    half = len(colours) // 2
    return np.partition(colours, half, axis=0)[half].astype(np.float64)


def _like(pixels: NDArray[np.uint8], colour: NDArray[np.float64]) -> NDArray[np.uint8]:
    """Return a mask that is 255 where a pixel is close to ``colour``."""
    low, high = np.maximum(colour - _SAME, 0), np.minimum(colour + _SAME, 255)
    return np.asarray(cv2.inRange(pixels, low, high), np.uint8)
