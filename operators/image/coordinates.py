"""Adjust the bounding boxes and points in a document's texts when its image is cropped and resized.

Regular expressions find the coordinates. Each box or point is converted to fractions of the crop,
and written back in its original notation. A notation's *scale* is the coordinate of the image's far
edge, such as 1 or 1000.

The notations come from the papers and model cards of Qwen-VL (arXiv:2308.12966), Qwen2-VL
(2409.12191), Qwen2.5-VL (2502.13923), InternVL, DeepSeek-VL2, LLaVA-1.5 (2310.03744), Molmo
(2409.17146), PaliGemma (2407.07726), Florence-2 (2311.06242) and Gemini. A box has two corners.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from nextscale.infra.image.pixels import DecodeError
from nextscale.operators.image.blurred_boxes import are_sized
from nextscale.operators.image.level_image import Placement

Unit = Literal["auto", "pixels", "thousandths", "ignore"]
"""The unit of coordinates whose notation defines none. `ignore` leaves all texts unchanged."""

MIN_VISIBLE = 0.5  # Fraction of a box that must remain after cropping.
# Coordinates may exceed the image by this factor, because some datasets refer to an image that was
# enlarged to whole patches.
_MAX_OUTSIDE = 1.1

_PIXELS = 0  # This special scale means that coordinates are in pixels.
_FRACTIONS = 1
_PERCENT = 100
_THOUSANDTHS = 1000
_PALIGEMMA_SCALE = 1024

_BOX = 4  # A box has four numbers, and a point has two.
_POINT = 2


@dataclass(frozen=True)
class _Notation:
    """One way to write boxes or points in a text."""

    pattern: str  # A regular expression whose first group contains the numbers.
    length: int  # Numbers per shape: `_BOX` or `_POINT`.
    scale: int | None = None  # The coordinate of the image's far edge, if the notation defines it.
    is_y_first: bool = False


_N = r"-?\d{1,6}(?:\.\d{1,20})?"
_NUMBER = re.compile(rf"(?<![xy\d.]){_N}")  # The digit in a name such as x1 is not a number.
_DIGIT = re.compile(r"\d")
_LIST = r"([\[(][-\d\s.,()\[\]]*[\])])"
_VALUE = rf"""["']?\s*[:=]\s*{_LIST}"""
_NOTATIONS = (
    _Notation(rf"<(?:box|\|box_start\||\|det\|)>\s*{_LIST}", _BOX, _THOUSANDTHS),
    _Notation(rf"<(?:point|\|point_start\||\|box_start\|)>\s*{_LIST}", _POINT, _THOUSANDTHS),
    _Notation(r"((?:<loc\d{4}>){4})", _BOX, _PALIGEMMA_SCALE, is_y_first=True),
    _Notation(r"((?:<loc_\d{1,3}>){4})", _BOX, _THOUSANDTHS),
    _Notation(r'<points? ((?:[xy]\d*="\d+\.\d+"\s*)+)', _POINT, _PERCENT),
    _Notation(r'<points? ((?:[xy]\d*="\d+"\s*)+)', _POINT),
    _Notation(rf"\bbox_2d{_VALUE}", _BOX, _THOUSANDTHS, is_y_first=True),
    _Notation(rf"\b(?:bbox_2d|bbox|bboxes|bounding_box|(?:box|boxes)(?=[\"'])){_VALUE}", _BOX),
    _Notation(rf"\b(?:point_2d|(?:points?|coordinate)(?=[\"'])){_VALUE}", _POINT),
    _Notation(rf"(?:[cC]lick|\btap|moveTo|dragTo)\(((?:x=)?{_N},\s*(?:y=)?{_N})", _POINT),
)
# Other lists of four numbers are only boxes if the document mentions boxes.
_PLAIN_BOX = _Notation(rf"[\[(]\s*({_N}(?:\s*,\s*{_N}){{3}})\s*[\])]", _BOX)
_MENTION = re.compile(r"bounding[ -]box|\bbbox|\bregion\b", re.IGNORECASE)


class _Shape(NamedTuple):
    """A box or point in a text."""

    numbers: list[re.Match[str]]  # The coordinates in the text, ordered as x, y or x0, y0, x1, y1.
    scale: int | None

    @property
    def values(self) -> list[float]:
        return [float(number[0]) for number in self.numbers]

    @property
    def is_ordered(self) -> bool:
        """Whether it is a point, or a box whose second corner is not before its first."""
        if len(self.numbers) == _POINT:
            return True
        left, top, right, bottom = self.values
        return left <= right and top <= bottom

    def __str__(self) -> str:
        in_text_order = sorted(self.numbers, key=re.Match.start)
        return f"[{', '.join(number[0] for number in in_text_order)}]"


def count_coordinates(texts: Sequence[str]) -> int:
    """Return the number of boxes and points in the texts of a document."""
    return sum(len(shapes) for shapes in _find_shapes(texts))


def find_sized_box(documents: Iterable[Sequence[str]]) -> str | None:
    """Return a box of some documents' texts, if many look like [x, y, width, height]."""
    shapes = (shape for texts in documents for shapes in _find_shapes(texts) for shape in shapes)
    boxes = [shape for shape in shapes if len(shape.numbers) == _BOX]
    sized = [box for box in boxes if not box.is_ordered]
    return str(sized[0]) if are_sized(len(sized), len(boxes)) else None


def find_unitless_shape(texts: Iterable[str]) -> str | None:
    """Return a box or point of some separate texts whose notation defines no unit, if any."""
    shapes = (shape for text in texts for shape in _find_shapes([text])[0])
    return next((str(shape) for shape in shapes if shape.scale is None), None)


def move_coordinates(
    texts: Sequence[str], images: Sequence[dict[str, Any]], unit: Unit
) -> list[str]:
    """Rewrite the boxes and points in texts, so that they refer to the cropped and resized images.

    The notation and the unit stay the same. Boxes are clipped at the edges of the crop. If no image
    was cropped or resized, the texts stay as they are, and their unit need not be known.

    Args:
        texts: The texts of one document.
        images: The document's images, as returned by `LevelImage.of_file`.
        unit: The unit of coordinates whose notation defines none.

    Raises:
        DecodeError: The type is ``coordinates_cropped`` if a point or most of a box is cropped
            away. It is ``coordinates_unclear`` if the unit or the image that coordinates refer to
            is ambiguous, or if they are outside the image.
    """
    # A placement states how an image was cropped and resized.
    placements = dict.fromkeys(image["placement"] for image in images)
    # Most captions have no digits, and need no further search.
    has_digits = any(_DIGIT.search(text) for text in texts)
    is_unchanged = all(placement.is_unchanged for placement in placements)
    if unit == "ignore" or is_unchanged or not has_digits:
        return list(texts)

    shapes_per_text = _find_shapes(texts)
    if not any(shapes_per_text):
        return list(texts)
    unitless: list[_Shape] = []
    for shapes in shapes_per_text:
        unitless.extend(shape for shape in shapes if shape.scale is None)

    # A text does not state which image it refers to, so all images must give the same result.
    results = []
    for placement in placements:
        scale = _choose_scale(unitless, placement, unit)
        pairs = zip(texts, shapes_per_text, strict=True)
        results.append([_rewrite(text, shapes, scale, placement) for text, shapes in pairs])
    if any(result != results[0] for result in results):
        raise _unclear("the images differ in size, and coordinates may refer to any of them")
    return results[0]


def _find_shapes(texts: Sequence[str]) -> list[list[_Shape]]:
    """Return the boxes and points in each text. If notations overlap, the first one wins."""
    # A bare list of four numbers is only a box if a text mentions boxes, and if its corners are in
    # order.
    mentions_boxes = any(_MENTION.search(text) for text in texts)
    notations = (*_NOTATIONS, _PLAIN_BOX) if mentions_boxes else _NOTATIONS

    shapes_per_text: list[list[_Shape]] = [[] for _ in texts]
    for text, shapes in zip(texts, shapes_per_text, strict=True):
        used_starts: set[int] = set()
        for notation in notations:
            for shape in _shapes_of(notation, text):
                starts = {number.start() for number in shape.numbers}
                is_plausible = shape.is_ordered or notation is not _PLAIN_BOX
                if is_plausible and used_starts.isdisjoint(starts):
                    shapes.append(shape)
                    used_starts |= starts
    return shapes_per_text


def _shapes_of(notation: _Notation, text: str) -> Iterator[_Shape]:
    """Yield the boxes or points that a text contains in one notation."""
    # Group 1 has the numbers of one or more shapes, `notation.length` for each.
    for match in re.finditer(notation.pattern, text):
        numbers = list(_NUMBER.finditer(text, match.start(1), match.end(1)))
        if not numbers or len(numbers) % notation.length:
            continue
        if notation.is_y_first:
            numbers[0::2], numbers[1::2] = numbers[1::2], numbers[0::2]

        # Decimals up to 1 are fractions of the image, unless the notation uses percentages.
        # The scale is the coordinate of the image's far edge, such as 1000.
        scale = notation.scale
        is_fraction = "." in match[1] and all(float(number[0]) <= 1 for number in numbers)
        if is_fraction and scale != _PERCENT:
            scale = _FRACTIONS

        for start in range(0, len(numbers), notation.length):
            yield _Shape(numbers[start : start + notation.length], scale)


def _choose_scale(shapes: Sequence[_Shape], placement: Placement, unit: Unit) -> int:
    """Decide whether coordinates without a unit are pixels (Qwen2.5-VL) or thousandths (Qwen3-VL).

    With ``auto``, a value above 1000 implies pixels, and a value beyond the image's size implies
    thousandths. Raises DecodeError if both are possible.
    """
    if unit != "auto" or not shapes:
        return _THOUSANDTHS if unit == "thousandths" else _PIXELS
    if any(max(shape.values) > _THOUSANDTHS for shape in shapes):
        return _PIXELS
    height, width = placement.full
    if not all(_is_inside(shape, (width, height)) for shape in shapes):
        return _THOUSANDTHS
    raise _unclear(f"{shapes[0]} may be pixels or thousandths of the image")


def _is_inside(shape: _Shape, edges: Sequence[float]) -> bool:
    """Return whether a box or point is within ``edges`` (width, height), with some tolerance."""
    return all(value <= _MAX_OUTSIDE * edges[index % 2] for index, value in enumerate(shape.values))


def _rewrite(text: str, shapes: Sequence[_Shape], scale: int, placement: Placement) -> str:
    """Replace the boxes and points in a text by their coordinates in the cropped image.

    ``placement`` describes the crop. ``scale`` is the coordinate of the image's far edge (such as
    1000) or `_PIXELS`, for shapes whose notation does not define it.
    """
    changes: list[tuple[re.Match[str], str]] = []
    for shape in shapes:
        new_numbers = _move(shape, shape.scale or scale, placement)
        changes.extend(zip(shape.numbers, new_numbers, strict=True))

    # Splice the new numbers into the text from left to right.
    pieces = []
    end = 0
    for old_match, new_number in sorted(changes, key=lambda change: change[0].start()):
        pieces += [text[end : old_match.start()], new_number]
        end = old_match.end()
    return "".join(pieces) + text[end:]


def _move(shape: _Shape, scale: int, placement: Placement) -> list[str]:
    """Return the coordinates of a box or point in the cropped image, formatted like the old ones.

    ``scale`` is the coordinate of the image's far edge, or `_PIXELS`. Raises DecodeError if the
    shape is invalid or mostly cropped away.
    """
    height, width = placement.full
    if scale == _PIXELS:
        target_height, target_width = placement.target
        old_edges = (width, height)
        new_edges = (target_width, target_height)
    else:
        old_edges = new_edges = (scale, scale)
    if not shape.is_ordered or not _is_inside(shape, old_edges):
        raise _unclear(f"{shape} is not a point or two corners in an image of {width}x{height}")

    # Convert the coordinates, which alternate between x and y, to fractions of the crop.
    top, left, crop_height, crop_width = placement.box
    axes = ((width, left, crop_width), (height, top, crop_height))
    fractions = []
    for index, value in enumerate(shape.values):
        full_length, crop_start, crop_length = axes[index % 2]
        pixel = min(max(value / old_edges[index % 2], 0), 1) * full_length
        fractions.append(round((pixel - crop_start) / crop_length, 9))
    clipped = [min(max(fraction, 0), 1) for fraction in fractions]
    if _visible_fraction(fractions, clipped) < MIN_VISIBLE:
        raise DecodeError("coordinates_cropped", f"{shape} is cropped from {width}x{height}")

    # Convert the fractions back to the text's unit and precision. Unchanged numbers keep their
    # original spelling.
    decimals = max(len(match[0].partition(".")[2]) for match in shape.numbers)
    if scale == _FRACTIONS:
        decimals = max(decimals, 2)
    digits = 4 if scale == _PALIGEMMA_SCALE else 0  # PaliGemma's tokens look like <loc0042>.

    numbers = []
    for index, (match, fraction) in enumerate(zip(shape.numbers, clipped, strict=True)):
        old_value = float(match[0])
        value = round(fraction * new_edges[index % 2], decimals)
        if scale >= _THOUSANDTHS and old_value < scale:  # Most such notations end at scale - 1.
            value = min(value, scale - 1)
        numbers.append(match[0] if value == old_value else f"{value:0{digits}.{decimals}f}")
    return numbers


def _visible_fraction(coordinates: Sequence[float], clipped: Sequence[float]) -> float:
    """Return the fraction of a box's area that remains after clipping, or 0 or 1 for a point.

    Both sequences alternate between x and y.
    """
    visible = 1.0
    for axis in (0, 1):
        before = coordinates[axis::2]
        after = clipped[axis::2]
        length = before[-1] - before[0]
        if length:
            visible *= (after[-1] - after[0]) / length
        elif before != after:  # Clipping has moved a point, so it lies outside the crop.
            return 0.0
    return visible


def _unclear(message: str) -> DecodeError:
    """Return the row error for coordinates whose meaning is ambiguous."""
    return DecodeError("coordinates_unclear", message)
