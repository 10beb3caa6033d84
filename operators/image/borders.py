"""Bars, frames and plain backgrounds: how much of an image has no content.

Borders and backgrounds are distinguished by their edge. A bar (letterbox, pillarbox) or a frame has
one colour and ends in a straight edge along a whole side of the content. The background of a
product image, a night sky or a blank page may have one colour too, but it ends at an object or in a
gradient.

To find a bar, we count the rows of one colour from a side inwards, and check that they end in a
colour step along most of their length. Each side is first turned to the top, so that the same code
handles all four. Colour differences are in 8-bit values, from 0 to 255.
"""

import re
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.image.arrays import thumbnail
from nextscale.infra.image.pixels import Pixels, images_of, thumbnails_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows
from nextscale.operators.operator import Operator

_MAX_SIDE = 335  # Images with a larger short side, in pixels, are halved.
_COLOUR_TOLERANCE = 8  # JPEG noise in a plain area stays below this difference, even at quality 50.
_MAX_OUTLIERS = 0.03  # Fraction of a bar's row that may have other colours, such as scratches.
_MIN_STEP = 10  # The colour must change by more than this at the end of a bar.
_JPEG_BLOCK = 16  # JPEG ringing reaches this many pixels if the chroma is subsampled.
_MAX_STEP = 64  # Larger colour steps are clipped to this value.
_LARGE_STEP = 0.75  # A step is large if it reaches this fraction of the largest one.
_MIN_STRAIGHT = 0.7  # Fraction of the content's side along which a bar must end in a step.
_MIN_FRAME_SIDES = 2  # A frame needs this many straight sides. Dark content may hide the others.
_MISSING_GREY = 128  # Decoders fill the missing part of a truncated JPEG with this grey.
_MAX_NOISE = 0.5  # Maximum standard deviation of that fill. Camera noise exceeds it.
_MIN_CONTENT = 0.85  # Fraction of the columns in which content must follow that fill.
_MIN_SIDE = 8  # Content with a shorter side, in pixels, is ignored.
# The RGB weights of Rec. 601, in thousandths. Whole numbers add up exactly on every processor.
_LUMA_WEIGHTS = np.array([299, 587, 114])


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
class Borders(Operator):
    """Write ``border_fraction``, ``background_fraction`` and ``background_luma``.

    ``border_fraction`` is the fraction of the image that is letterbox, pillarbox or frames of any
    colour, including nested ones. A border consists of rows or columns of one colour (97% of the
    pixels within 8 levels) that end in a step along 70% of the content's side; for two opposite
    bars, one such step is enough. The grey part of an image whose download was interrupted counts
    as a border, too. Natural images without borders have 0, even with a clear sky or a studio wall,
    and an image of one colour has 1. The error is about 1% of the area for a JPEG quality of 30 or
    more. Bars below 2% of a side may be missed. An object on a plain background only counts as a
    framed image if several of its sides are straight.

    ``background_fraction`` is the fraction of pixels within 8 levels of the most frequent colour
    along the sides, in patches of at least 3 x 3 pixels. Natural images have 0 to 0.3, or up to 0.6
    with a plain wall or snow. Product images and pages have more. ``background_luma`` is the luma
    of that colour, so ``background_fraction > 0.5 AND background_luma > 245`` selects images with a
    plain white background.

    Borders are measured at a short side of 168 to 335 pixels, and backgrounds on thumbnails.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("border_fraction", pa.float32(), "0..1", "area of letterbox, pillarbox or frame"),
        column("background_fraction", pa.float32(), "0..1", "area of the plain background"),
        column("background_luma", pa.float32(), "0..255", "luma of the background colour"),
    )
    version: ClassVar[int] = 6

    def __call__(self, batch: pa.Table) -> pa.Table:
        images = zip(images_of(batch), thumbnails_of(batch), strict=True)
        scores = [
            {} if rgb is None else border_scores(rgb, small)._asdict() for rgb, small in images
        ]
        return append_rows(batch, self.writes, scores)


def border_scores(rgb: Pixels, small: Pixels | None = None) -> BorderScores:
    """Measure the borders and the background of an image [h, w, 3] uint8.

    ``small`` is the image's thumbnail. It is computed if the caller does not have it.
    """
    if small is None:
        small = thumbnail(rgb)

    border_fraction = 0.0
    # Most images have no side of one colour, and skip the search at a higher resolution.
    if any(_count_flat_rows(side[:1]) for side in _sides(small)):
        reduced = halve_for_bars(rgb)
        height, width = reduced.shape[:2]
        # The size of a JPEG block after downscaling tells how far ringing can reach.
        block = ceil_div(_JPEG_BLOCK * height, rgb.shape[0])
        content = _find_content(reduced, block)
        content_area = (content.bottom - content.top) * (content.right - content.left)
        border_fraction = 1.0 - content_area / (height * width)

    colour = _background_colour(small)
    # Opening removes texture that happens to have the background colour.
    plain = cv2.morphologyEx(_colour_mask(small, colour), cv2.MORPH_OPEN, np.ones((3, 3), np.uint8))
    background_fraction = cv2.countNonZero(plain) / plain.size
    background_luma = float(colour @ _LUMA_WEIGHTS) / 1000
    return BorderScores(border_fraction, background_fraction, background_luma)


class Bars(NamedTuple):
    """Padding around an image's content, in fractions of the image's height and width."""

    top: float = 0.0
    bottom: float = 0.0
    left: float = 0.0
    right: float = 0.0

    def side_for(self, short_side: int, height: int, width: int) -> int:
        """Return the short side at which to decode an image, so that cropping leaves enough pixels.

        Args:
            short_side: The short side that the content should have without the bars, in pixels.
            height: The height of the full image, including its bars.
            width: The width of the full image, including its bars.
        """
        _, _, content_height, content_width = self.box(height, width)
        return ceil_div(short_side * min(height, width), min(content_height, content_width))

    def box(self, height: int, width: int) -> tuple[int, int, int, int]:
        """Return top, left, height and width of the content of an image of this size."""
        top = round(self.top * height)
        left = round(self.left * width)
        content_height = height - top - round(self.bottom * height)
        content_width = width - left - round(self.right * width)
        return top, left, max(content_height, 1), max(content_width, 1)

    def crop(self, rgb: Pixels) -> Pixels:
        """Return the image [h, w, 3] without its bars."""
        top, left, height, width = self.box(*rgb.shape[:2])
        return np.ascontiguousarray(rgb[top : top + height, left : left + width])

    def geometry(self, height: int, width: int) -> str | None:
        """Return the content's box as ImageMagick's WIDTHxHEIGHT+LEFT+TOP, or None without bars."""
        top, left, content_height, content_width = self.box(height, width)
        if (content_height, content_width) == (height, width):
            return None
        return f"{content_width}x{content_height}+{left}+{top}"

    @classmethod
    def parse(cls, geometry: str | None, size: tuple[int, int] | None = None) -> "Bars":
        """Return the bars around a content box WIDTHxHEIGHT+LEFT+TOP. None means no bars.

        ``size`` is the (height, width) with the bars. Without it, opposite bars are equally wide,
        as in all results of `find_bars`.
        """
        if not geometry:
            return cls()
        width, height, left, top = [int(number) for number in re.split("[x+]", geometry)]
        full_height, full_width = size or size_with_bars(height, width, geometry)
        bottom = full_height - top - height
        right = full_width - left - width
        return cls(top / full_height, bottom / full_height, left / full_width, right / full_width)


def size_with_bars(height: int, width: int, geometry: str | None) -> tuple[int, int]:
    """Return an image's height and width, given those of its content, and the score ``crop``."""
    if not geometry:
        return height, width
    _, left, top = geometry.split("+")
    return height + 2 * int(top), width + 2 * int(left)  # Opposite bars are equally wide.


def halve_for_bars(rgb: Pixels) -> Pixels:
    """Halve an image [h, w, 3] to the size at which bars and frames are measured."""
    return thumbnail(rgb, _MAX_SIDE)


def find_bars(rgb: Pixels, reduced: Pixels | None = None) -> Bars:
    """Return the padding of an image [h, w, 3] uint8. An image of one colour has none.

    Padding consists of two opposite bars of equal width in black, white or grey. Frames, single
    bars and the stripes of a flag may belong to the content, so they give empty `Bars`.

    ``reduced`` is the result of `halve_for_bars`. It is computed if the caller does not have it.
    """
    if reduced is None:
        reduced = halve_for_bars(rgb)
    height, width = reduced.shape[:2]
    jpeg_block = ceil_div(_JPEG_BLOCK * height, rgb.shape[0])
    top, bottom, left, right = _measure_bars(reduced, jpeg_block)
    if top == height:
        return Bars()

    # Require two opposite bars of nearly equal width, and none on the other two sides.
    is_letterbox = top > 0
    first_bar, second_bar = (top, bottom) if is_letterbox else (left, right)
    length = height if is_letterbox else width
    is_pair = first_bar and second_bar and abs(first_bar - second_bar) <= 1 + length // 100
    is_frame = top + bottom > 0 and left + right > 0
    if not is_pair or is_frame or length - first_bar - second_bar < _MIN_SIDE:
        return Bars()

    sides = _sides(reduced)
    bar_sides = sides[:2] if is_letterbox else sides[2:]
    other_sides = sides[2:] if is_letterbox else sides[:2]
    if all(_count_flat_rows(side[:1]) for side in other_sides):
        return Bars()  # A margin or a plain background surrounds the whole content.

    # Remove one more row, because downscaling blends it with the bar.
    fraction = (max(first_bar, second_bar) + 1) / length
    bars = Bars(fraction, fraction) if is_letterbox else Bars(left=fraction, right=fraction)

    # Coloured bars, or a mostly plain area between them, suggest stripes instead of padding.
    content = bars.crop(reduced)
    middle_colour = _median(content[len(content) // 2])
    is_plain = _colour_mask(content, middle_colour).mean() > 255 / 2
    bar_colours = np.array([_median(side[0]) for side in bar_sides])
    are_same_grey = np.ptp(bar_colours) <= 2 * _COLOUR_TOLERANCE
    return bars if are_same_grey and not is_plain else Bars()


def _find_content(small: Pixels, block: int) -> _Rect:
    """Peel off bars and nested frames, and return the rectangle that remains.

    ``block`` is the size of a JPEG block in pixels of the downscaled image ``small``.
    """
    rect = _Rect(0, small.shape[0], 0, small.shape[1])
    while rect.top < rect.bottom and rect.left < rect.right:
        region = small[rect.top : rect.bottom, rect.left : rect.right]
        top, bottom, left, right = _measure_bars(region, block)
        if top + bottom + left + right == 0:
            break
        rect = _Rect(rect.top + top, rect.bottom - bottom, rect.left + left, rect.right - right)
    return rect


def _measure_bars(region: Pixels, block: int) -> tuple[int, int, int, int]:
    """Return the widths in pixels of the bars at top, bottom, left and right of ``region``.

    Nested frames need several calls. An image of one colour is one bar. JPEG ringing reaches up to
    ``block`` pixels.
    """
    height, width = region.shape[:2]
    # Turn each side to the top, and count its leading rows of one colour. All lists below have the
    # order top, bottom, left, right.
    sides = _sides(region)
    flat_rows = [_count_flat_rows(side) for side in sides]
    if not any(flat_rows):
        return 0, 0, 0, 0
    top, bottom, left, right = flat_rows
    if max(top, bottom) == height or max(left, right) == width:
        return height, 0, width, 0

    # A bar's end is only visible between the two bars that are perpendicular to it.
    inner_columns = slice(left, width - right)
    inner_rows = slice(top, height - bottom)
    spans = [inner_columns, inner_columns, inner_rows, inner_rows]
    bars = [
        _straight_bar_width(side, rows, span, block) or _truncation_width(side, rows, span, block)
        for side, rows, span in zip(sides, flat_rows, spans, strict=True)
    ]

    # An object on a plain background may have one straight side, such as the hem of a shirt.
    if all(flat_rows) and np.count_nonzero(bars) < _MIN_FRAME_SIDES:
        return 0, 0, 0, 0

    # A dark scene can hide the end of one of two equal bars. Then copy the opposite bar's width.
    for index, opposite in ((0, 1), (1, 0), (2, 3), (3, 2)):
        has_hidden_end = bars[index] == 0 and flat_rows[index] > 0
        if has_hidden_end and flat_rows[index] + block >= bars[opposite]:
            bars[index] = bars[opposite]
    top, bottom, left, right = bars
    return top, bottom, left, right


def _sides(image: Pixels) -> tuple[Pixels, Pixels, Pixels, Pixels]:
    """Return four views of an image, whose first rows are its top, bottom, left and right edge."""
    transposed = image.transpose(1, 0, 2)
    return image, image[::-1], transposed, transposed[::-1]


def _count_flat_rows(side: NDArray[np.uint8]) -> int:
    """Count how many leading rows of an image [h, w, 3] have one and the same plain colour."""
    # Checking one channel of the first row is five times as fast, and rules out nearly all images.
    num_outliers = int(_MAX_OUTLIERS * len(side[0]))
    green = side[0, :, 1].copy()
    green.sort(kind="stable")  # This selects a radix sort, which is faster than a partition.
    green_range = int(green[-1 - num_outliers]) - int(green[num_outliers])
    if green_range > 2 * _COLOUR_TOLERANCE:
        return 0

    # Scan chunks of growing size, because most sides already end at their first row.
    colour = _median(side[0])
    depth = 0
    chunk_rows = 1
    while depth < len(side):
        mask = _colour_mask(np.ascontiguousarray(side[depth : depth + chunk_rows]), colour)
        row_means = cv2.reduce(mask, 1, cv2.REDUCE_AVG, dtype=cv2.CV_64F)
        other_rows = np.flatnonzero(row_means < 255 * (1 - _MAX_OUTLIERS))
        if len(other_rows):
            return depth + int(other_rows[0])
        depth += len(mask)
        chunk_rows *= 4
    return depth


def _straight_bar_width(side: NDArray[np.uint8], flat_rows: int, span: slice, block: int) -> int:
    """Return the width of the bar at the top of ``side``, or 0 if it has no straight edge.

    Args:
        side: The image [h, w, 3], turned so that the examined side is at the top.
        flat_rows: The number of leading rows that have one colour.
        span: The columns to examine. Most of them must have a colour step in the same row.
        block: The number of rows with JPEG ringing that may lie before the step.
    """
    max_bar_width = min(flat_rows + block, len(side) - 2)
    if flat_rows == 0 or max_bar_width < flat_rows or span.stop - span.start < _MIN_SIDE:
        return 0

    # Search for the step from the last row of one colour to just beyond the ringing.
    rows = np.ascontiguousarray(side[flat_rows - 1 : max_bar_width + 2, span])
    # jumps[i] is the mean difference between row flat_rows + i and the row above it.
    jumps = np.minimum(_differences(rows[1:-1], rows[:-2]), _MAX_STEP).mean(axis=-1)
    # The first large step ends the bar. Later ones belong to the content.
    step_offset = int((jumps >= _LARGE_STEP * jumps.max()).argmax())

    # Compare rows that are three apart, because downscaling blends bar and content between them.
    bar_row = rows[max(0, step_offset - 1)]
    content_row = rows[step_offset + 2]
    has_step = _differences(content_row[None], bar_row[None]) > _MIN_STEP
    return flat_rows + step_offset if has_step.mean() >= _MIN_STRAIGHT else 0


def _differences(first: Pixels, second: Pixels) -> NDArray[np.uint8]:
    """Return the largest channel difference between two RGB images at each pixel, [h, w]."""
    red, green, blue = cv2.split(cv2.absdiff(first, second))
    return np.asarray(cv2.max(cv2.max(red, green), blue), np.uint8)


def _truncation_width(side: NDArray[np.uint8], flat_rows: int, span: slice, block: int) -> int:
    """Return ``flat_rows`` if these leading rows are the grey fill of a truncated JPEG, or else 0.

    ``side`` is the image [h, w, 3], turned so that the examined side is at the top. Its first
    ``flat_rows`` rows have one colour.

    Such a file ends in the middle of a row of blocks, so the fill has no straight edge. Instead,
    most columns of ``span`` must have content within two JPEG blocks of ``block`` pixels each.
    """
    is_noisy = side[0].std() > _MAX_NOISE  # A photograph of a grey floor or wall has noise.
    if flat_rows == 0 or is_noisy:
        return 0
    if np.abs(_median(side[0]) - _MISSING_GREY).max() > _COLOUR_TOLERANCE / 2:
        return 0

    edge = side[flat_rows : flat_rows + 2 * block, span].astype(np.int16)
    has_content = (np.abs(edge - _MISSING_GREY).max(axis=-1) > _MIN_STEP).any(axis=0)
    return flat_rows if has_content.mean() >= _MIN_CONTENT else 0


def _background_colour(small: Pixels) -> NDArray[np.float64]:
    """Return the most frequent colour [3] along the four sides."""
    colours = np.concatenate([side[0] for side in _sides(small)])
    luma = np.asarray(cv2.cvtColor(colours[None], cv2.COLOR_RGB2GRAY))[0]

    # Smooth the histogram, so that noisy variants of one colour count together.
    histogram = np.bincount(luma, minlength=256)
    counts = np.convolve(histogram, np.ones(2 * _COLOUR_TOLERANCE + 1), mode="same")
    is_background = np.abs(luma.astype(np.int16) - int(counts.argmax())) <= _COLOUR_TOLERANCE
    return _median(colours[is_background])


def _median(colours: NDArray[np.uint8]) -> NDArray[np.float64]:
    """Return the upper median per channel of colours [n, 3]."""
    half = len(colours) // 2
    return np.partition(colours, half, axis=0)[half].astype(np.float64)


def _colour_mask(pixels: NDArray[np.uint8], colour: NDArray[np.float64]) -> NDArray[np.uint8]:
    """Return a mask that is 255 where a pixel is close to ``colour``."""
    low = np.maximum(colour - _COLOUR_TOLERANCE, 0)
    high = np.minimum(colour + _COLOUR_TOLERANCE, 255)
    return np.asarray(cv2.inRange(pixels, low, high), np.uint8)
