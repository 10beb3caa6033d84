"""Find a mark that the outputs of many edits share, such as an editor's logo, and crop it away.

A mark has the same edges in different images, like a logo in the frames of a clip.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.config import check_range
from nextscale.infra.image.alignment import Box
from nextscale.infra.image.arrays import Pixels, resize
from nextscale.infra.lazy_modules import cv2
from nextscale.operators.video.logo import find_fixed_edges, is_static, measure_densities

MAX_MARGIN = 0.25  # The largest fraction of a side that a margin may have.
_SIDE = 512  # Images are compared at this size, to which all lengths refer.
_MIN_EDITS = 3  # In fewer images, too many edges agree by chance.
# A mark is invisible on some backgrounds, so only a part of several groups has to show it.
_GROUP_EDITS = 3
_MAX_GROUPS = 8
_MIN_GROUP_FRACTION = 0.3
_MAX_SPREAD = 16  # The levels of an opaque mark differ by at most this much.
_MAX_AREA = 0.03  # An opaque mark covers at most this fraction of the image.
_MIN_DENSITY = 0.1  # A mark that the inputs have too needs this score of `logo`.
_MAX_GAP = 17  # Edges that are closer belong to one mark.
_MIN_PIXELS = 40  # A mark has at least this many pixels on its edges.
_PADDING = 6  # Faint outlines and the artefacts of JPEG reach this far.

Mask = NDArray[np.bool_]


@dataclass(frozen=True)
class Margins:
    """The strips to crop from an image, as fractions of its height or width."""

    top: float = 0.0  # The fraction of the height to remove at the top.
    bottom: float = 0.0  # The fraction of the height to remove at the bottom.
    left: float = 0.0  # The fraction of the width to remove on the left.
    right: float = 0.0  # The fraction of the width to remove on the right.

    def __post_init__(self) -> None:
        check_range(self, ("top", "bottom", "left", "right"), 0, MAX_MARGIN)

    @property
    def box(self) -> Box:
        """The area that remains."""
        return Box(self.left, self.top, 1 - self.right, 1 - self.bottom)


class Edit(NamedTuple):
    """The first input and the output of an edit, uint8 [h, w, 3], which may be reduced."""

    input: Pixels
    output: Pixels
    short_side: int  # The short side of the output's file, in pixels.


def find_mark(edits: Sequence[Edit]) -> dict[str, float] | None:
    """Return how deep a mark reaches from each side, as in `Margins`, or None without a mark.

    The edits must show different scenes. The values exceed `MAX_MARGIN` if no crop helps.
    """
    if len(edits) < _MIN_EDITS:
        return None
    # If the sizes differ, a mark may be stretched, follow the short side, or have a fixed size.
    smallest = min(edit.short_side for edit in edits)
    layouts: list[Callable[[Edit], tuple[int, int]]] = [
        lambda edit: (_SIDE, _SIDE),
        lambda edit: _with_short_side(edit.output, _SIDE),
        lambda edit: _with_short_side(edit.output, _SIDE * min(edit.short_side / smallest, 4)),
    ]
    is_marked = np.zeros((_SIDE, _SIDE), np.bool_)
    for sizes in dict.fromkeys(tuple(map(layout, edits)) for layout in layouts):
        pairs = list(zip(edits, sizes, strict=True))
        inputs = [_join_corners(edit.input, size) for edit, size in pairs]
        outputs = [_join_corners(edit.output, size) for edit, size in pairs]
        is_marked |= _find_marked_pixels(inputs, outputs)
    return _measure_depths(is_marked) or None


def _with_short_side(image: Pixels, short_side: float) -> tuple[int, int]:
    height, width = image.shape[:2]
    scale = short_side / min(height, width)
    limit = 8 * _SIDE  # This bounds the memory for an extreme aspect ratio.
    return min(round(height * scale), limit), min(round(width * scale), limit)


def _join_corners(image: Pixels, size: tuple[int, int]) -> Pixels:
    """Resize an image to a height and a width, and return a square of its four corners."""
    indices = np.arange(_SIDE)
    indices[_SIDE // 2 :] -= _SIDE
    return resize(image, *size)[indices][:, indices]


def _find_marked_pixels(inputs: Sequence[Pixels], outputs: Sequence[Pixels]) -> Mask:
    """Return the pixels [h, w] that the outputs share, unless they are a part of the scenes."""
    count = len(outputs)
    starts = range(0, count, ceil_div(count, _MAX_GROUPS))
    votes = np.zeros((_SIDE, _SIDE), np.int32)
    for start in starts:
        group = [(start + offset) % count for offset in range(_GROUP_EDITS)]
        group_outputs = [outputs[index] for index in group]
        before = find_fixed_edges([inputs[index] for index in group]).directions
        after = find_fixed_edges(group_outputs).directions
        # Edits keep their scenes, so edges that agree by chance also agree in the inputs.
        is_marked = ~_grow(before.any(axis=0), 5)
        if not is_static(group_outputs):
            is_marked |= _grow(measure_densities(after) > _MIN_DENSITY, _MAX_GAP)
        votes += after.any(axis=0) & is_marked
    return (votes >= _MIN_GROUP_FRACTION * len(starts)) | _find_opaque_pixels(inputs, outputs)


def _find_opaque_pixels(inputs: Sequence[Pixels], outputs: Sequence[Pixels]) -> Mask:
    """Return the pixels [h, w] of a plain mark, whose edges depend on the scene around it."""
    is_constant = np.ptp(outputs, axis=0).max(axis=2) <= _MAX_SPREAD
    is_opaque: Mask = is_constant & (np.ptp(inputs, axis=0).max(axis=2) > 4 * _MAX_SPREAD)
    # The edits themselves may paint a large area, such as a white background.
    return is_opaque if is_constant.mean() <= _MAX_AREA else np.zeros_like(is_opaque)


def _grow(mask: Mask, side: int) -> Mask:
    return np.asarray(cv2.dilate(mask.astype(np.uint8), np.ones((side, side), np.uint8)), np.bool_)


def _measure_depths(is_marked: Mask) -> dict[str, float]:
    """Return the margins that remove each mark at the side to which it is nearest."""
    _, labels = cv2.connectedComponents(_grow(is_marked, _MAX_GAP).astype(np.uint8))
    marks = []
    sizes = np.bincount(labels[is_marked].astype(np.int64))
    for label in np.flatnonzero(sizes >= _MIN_PIXELS):
        rows, columns = np.nonzero(is_marked & (labels == label))
        reach = {
            "bottom": _SIDE - rows.min(),
            "top": rows.max() + 1,
            "right": _SIDE - columns.min(),
            "left": columns.max() + 1,
        }
        side = min(reach, key=reach.__getitem__)
        marks.append((side, round(float(reach[side] + _PADDING) / _SIDE, 3)))

    # Similar edits may also agree in the middle, which must not hide a mark at the edge.
    removable = [(side, depth) for side, depth in marks if depth <= MAX_MARGIN]
    return dict(sorted(removable or marks))  # The deepest mark of each side is last.
