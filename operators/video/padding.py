"""Find the padding around the content of a clip: bars, and wings that show a blurred copy of it.

Padding has no sharp detail, and ends in a straight edge at the same place in all frames. That is
more evidence than one image has, so each side is measured alone, unlike in `find_bars`. Each side
is first turned to the top, so that the same code handles all four.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.arrays import resize, thumbnail
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.operators.image.borders import Bars

Side = NDArray[np.int16]
"""The luma [frames, rows, columns] of a clip, turned so that one of its sides is at the top."""

_MAX_SIDE = 335  # Frames with a larger short side, in pixels, are halved.
_MIN_SIDE = 32  # Smaller frames are not examined.
_MAX_DEPTH = 0.45  # Padding covers at most this fraction of the frame on each side.
# These are differences of grey levels.
_MIN_STEP = 4  # Even a dark scene differs by more from a black bar.
_MIN_DETAIL = 10  # Blur and compression noise cause smaller steps.
_MAX_BAR_DEVIATION = 3.0
_BLACK = 24
# These are fractions of the pixels.
_MIN_STRAIGHT = 0.5  # An edge must have a step along this fraction of the content.
_MAX_DETAIL = 0.04  # Two equally wide sides may have this much detail, such as a logo.
_MAX_BAR_DETAIL = 0.001
_CONTENT_DETAIL = 0.1  # The content starts in the first row with more detail.


class _Padding(NamedTuple):
    """The rows before an edge."""

    num_rows: int
    grey: float | None  # The grey level of a plain bar. Blurred wings have None.


def find_padding(frames: Sequence[Pixels]) -> Bars:
    """Return the padding that the frames [h, w, 3] uint8 of a clip have in common.

    A resting camera also shows straight edges with plain areas beyond them, such as a horizon. A
    side is therefore only padding if it is black, or if the opposite side has padding of the same
    width or colour. Frames of one colour, as in a fade, are ignored.
    """
    luma = _stack_luma(frames)
    if luma is None:
        return Bars()
    transposed = luma.transpose(0, 2, 1)
    top, bottom = _measure_opposite_sides(luma, _content_rows(transposed))
    left, right = _measure_opposite_sides(transposed, _content_rows(luma))
    return Bars(top, bottom, left, right)


def _stack_luma(frames: Sequence[Pixels]) -> Side | None:
    """Return the downscaled luma of the frames that show something, or None if none does."""
    greys = [np.asarray(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY), np.uint8) for rgb in frames]
    greys = [thumbnail(grey, _MAX_SIDE) for grey in greys]
    greys = [grey for grey in greys if np.ptp(grey) > _MIN_DETAIL]
    if not greys or min(greys[0].shape) < _MIN_SIDE:
        return None
    # The frame size may change within a stream, so the first frame decides for all.
    return np.array([resize(grey, *greys[0].shape) for grey in greys], np.int16)


def _content_rows(side: Side) -> slice:
    """Return the rows from the first to the last with detail. An edge only shows between them."""
    depths = []
    for view in (side, side[:, ::-1]):
        has_detail = (_measure_steps(view) > _MIN_DETAIL).mean(axis=(0, 2)) > _CONTENT_DETAIL
        depths.append(int(has_detail.argmax()))
    return slice(depths[0], side.shape[1] - depths[1])


def _measure_opposite_sides(side: Side, columns: slice) -> tuple[float, float]:
    """Return the fractions of the rows that are padding above and below these ``columns``."""
    height = side.shape[1]
    top = _find_edge(side, columns)
    bottom = _find_edge(side[:, ::-1], columns)
    top = top or _find_hidden_bar(side, opposite=bottom)
    bottom = bottom or _find_hidden_bar(side[:, ::-1], opposite=top)

    # One more row is removed, because downscaling blends it with the padding.
    if top and bottom and abs(top.num_rows - bottom.num_rows) <= 1 + height // 100:
        fraction = (max(top.num_rows, bottom.num_rows) + 1) / height
        return fraction, fraction

    def measure_bar(bar: _Padding | None, opposite: _Padding | None) -> float:
        if bar is None or bar.grey is None:
            return 0.0
        is_pair = opposite is not None and _is_near(opposite.grey, bar.grey)
        return (bar.num_rows + 1) / height if is_pair or bar.grey < _BLACK else 0.0

    return measure_bar(top, bottom), measure_bar(bottom, top)


def _find_edge(side: Side, columns: slice) -> _Padding | None:
    """Return the rows before the first straight edge of most frames, if these rows lack detail."""
    steps = _measure_steps(side)
    has_step = steps[:, :, columns] > _MIN_STEP
    is_straight = np.median(has_step.mean(axis=2), axis=0) >= _MIN_STRAIGHT
    if not is_straight.any():
        return None

    # Compression causes faint steps just before a strong edge, so the largest one nearby decides.
    first_row = int(is_straight.argmax())
    nearby = side[:, first_row : first_row + 5, columns]
    differences = np.abs(np.diff(nearby, axis=1)).mean(axis=(0, 2))
    num_rows = first_row + 1 + int((differences >= 0.75 * differences.max()).argmax())

    if first_row == 0:
        return None
    detail = (steps[:, :first_row] > _MIN_DETAIL).mean(axis=(1, 2)).max()
    if detail > _MAX_DETAIL:
        return None
    # A black sky with a firework is not a bar.
    is_plain = detail <= _MAX_BAR_DETAIL
    return _Padding(num_rows, _measure_grey(side[:, :first_row]) if is_plain else None)


def _find_hidden_bar(side: Side, opposite: _Padding | None) -> _Padding | None:
    """Return the ``opposite`` bar if this side has one like it, whose edge a dark scene hides."""
    if opposite is None or opposite.grey is None:
        return None
    grey = _measure_grey(side[:, : opposite.num_rows - 1])
    return opposite if _is_near(grey, opposite.grey) else None


def _measure_steps(side: Side) -> Side:
    """Return by how much the luma changes more across each outer row than just before it.

    The result [frames, rows, columns] is about 0 in plain and blurred areas. The differences span
    two rows, because downscaling blends an edge.
    """
    num_rows = int(_MAX_DEPTH * side.shape[1])
    padded = np.pad(side[:, : num_rows + 1], ((0, 0), (3, 0), (0, 0)), mode="edge")
    slopes = np.abs(padded[:, 2:] - padded[:, :-2])
    return np.asarray(slopes[:, 2:] - slopes[:, :-2], np.int16)


def _measure_grey(rows: Side) -> float | None:
    """Return the grey level of rows that have only one in all frames, and otherwise None."""
    grey = float(np.median(rows))
    return grey if np.abs(rows - grey).mean() <= _MAX_BAR_DEVIATION else None


def _is_near(grey: float | None, other: float) -> bool:
    return grey is not None and abs(grey - other) <= _MAX_BAR_DEVIATION
