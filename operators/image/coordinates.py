"""Move the boxes and points in the texts of a document with the crop and size of its image.

The notations are those in the papers and model cards of Qwen-VL (arXiv:2308.12966), Qwen2-VL
(2409.12191), Qwen2.5-VL (2502.13923), InternVL, DeepSeek-VL2, LLaVA-1.5 (2310.03744), Molmo
(2409.17146), PaliGemma (2407.07726), Florence-2 (2311.06242) and Gemini. A box has two corners.
"""

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from nextscale.infra.image.pixels import DecodeError
from nextscale.operators.image.level_image import Placement

Unit = Literal["auto", "pixels", "thousandths", "ignore"]
"""Of coordinates whose notation has no unit. `ignore` leaves all texts as they are."""

MIN_VISIBLE = 0.5  # share of a box that must remain after the crop
# Datasets also state pixels of an image that was resized to whole patches, and is a little larger.
_MAX_OUTSIDE = 1.1
_PIXELS = 0  # as a scale


@dataclass(frozen=True)
class _Notation:
    pattern: str  # its group contains the numbers
    length: int  # 4 numbers for a box, 2 for a point
    scale: int | None = None  # the value at the far edge of the image; None: not defined
    is_y_first: bool = False


_N = r"-?\d{1,6}(?:\.\d{1,20})?"
_NUMBER = re.compile(rf"(?<![xy\d.]){_N}")  # not the digit of the name x1
_DIGIT = re.compile(r"\d")
_LIST = r"([\[(][-\d\s.,()\[\]]*[\])])"
_VALUE = rf"""["']?\s*[:=]\s*{_LIST}"""
_NOTATIONS = (
    _Notation(rf"<(?:box|\|box_start\||\|det\|)>\s*{_LIST}", 4, 1000),
    _Notation(rf"<(?:point|\|point_start\||\|box_start\|)>\s*{_LIST}", 2, 1000),
    _Notation(r"((?:<loc\d{4}>){4})", 4, 1024, is_y_first=True),
    _Notation(r"((?:<loc_\d{1,3}>){4})", 4, 1000),
    _Notation(r'<points? ((?:[xy]\d*="\d+\.\d+"\s*)+)', 2, 100),
    _Notation(r'<points? ((?:[xy]\d*="\d+"\s*)+)', 2),
    _Notation(rf"\bbox_2d{_VALUE}", 4, 1000, is_y_first=True),
    _Notation(rf"\b(?:bbox_2d|bbox|bboxes|bounding_box|(?:box|boxes)(?=[\"'])){_VALUE}", 4),
    _Notation(rf"\b(?:point_2d|(?:points?|coordinate)(?=[\"'])){_VALUE}", 2),
    _Notation(rf"(?:[cC]lick|\btap|moveTo|dragTo)\(((?:x=)?{_N},\s*(?:y=)?{_N})", 2),
)
# Other lists of four numbers are only boxes if the document mentions boxes.
_PLAIN_BOX = _Notation(rf"[\[(]\s*({_N}(?:\s*,\s*{_N}){{3}})\s*[\])]", 4)
_MENTION = re.compile(r"bounding[ -]box|\bbbox|\bregion\b", re.IGNORECASE)


class _Shape(NamedTuple):
    """A box or point in a text."""

    numbers: list[re.Match[str]]  # in the order x, y, x, y
    scale: int | None

    @property
    def values(self) -> list[float]:
        return [float(number[0]) for number in self.numbers]

    @property
    def is_ordered(self) -> bool:
        """Whether it is a point, or a box whose second corner is not before its first."""
        return all(low <= high for low, high in zip(self.values, self.values[2:], strict=False))

    def __str__(self) -> str:
        return f"[{', '.join(number[0] for number in sorted(self.numbers, key=re.Match.start))}]"


def count_coordinates(texts: Sequence[str]) -> int:
    """Return the number of boxes and points in the texts of a document."""
    return sum(map(len, _find_shapes(texts)))


def move_coordinates(
    texts: Sequence[str], images: Sequence[dict[str, Any]], unit: Unit
) -> list[str]:
    """Return texts whose coordinates refer to ``images``, the results of `LevelImage.of_file`.

    Notation and unit stay the same, and boxes are cut at the edges. Raises DecodeError:
    ``coordinates_cropped`` if a point or most of a box is cropped away, and ``coordinates_unclear``
    if their unit or their image is unknown, or if they are not in the image.
    """
    placements = dict.fromkeys(image["placement"] for image in images)
    has_numbers = any(map(_DIGIT.search, texts))  # most captions need no further search
    if unit == "ignore" or not (placements and has_numbers and any(shapes := _find_shapes(texts))):
        return list(texts)
    results = []
    for placement in placements:
        unitless = [shape for some in shapes for shape in some if shape.scale is None]
        scale = _choose_scale(unitless, placement, unit)
        pairs = zip(texts, shapes, strict=True)
        results.append([_rewrite(text, some, scale, placement) for text, some in pairs])
    if any(result != results[0] for result in results):
        raise _unclear("the images differ in size, and coordinates may refer to any of them")
    return results[0]


def _find_shapes(texts: Sequence[str]) -> list[list[_Shape]]:
    """Return the boxes and points of each text. The first notation that fits a number counts."""
    notations = (*_NOTATIONS, _PLAIN_BOX) if any(map(_MENTION.search, texts)) else _NOTATIONS
    found: list[list[_Shape]] = [[] for _ in texts]
    for text, shapes in zip(texts, found, strict=True):
        used: set[int] = set()
        for notation in notations:
            for shape in _shapes_of(notation, text):
                starts = {number.start() for number in shape.numbers}
                if used.isdisjoint(starts) and (shape.is_ordered or notation is not _PLAIN_BOX):
                    shapes.append(shape)
                    used |= starts
    return found


def _shapes_of(notation: _Notation, text: str) -> Iterator[_Shape]:
    for match in re.finditer(notation.pattern, text):
        numbers = list(_NUMBER.finditer(text, *match.span(1)))
        if not numbers or len(numbers) % notation.length:
            continue
        if notation.is_y_first:
            numbers = [numbers[index ^ 1] for index in range(len(numbers))]
        scale = notation.scale
        is_fraction = "." in match[1] and all(float(number[0]) <= 1 for number in numbers)
        if is_fraction and scale != 100:
            scale = 1
        for start in range(0, len(numbers), notation.length):
            yield _Shape(numbers[start : start + notation.length], scale)


def _choose_scale(shapes: Sequence[_Shape], placement: Placement, unit: Unit) -> int:
    """Return the scale of shapes without one. Qwen2.5-VL has pixels, and Qwen3-VL thousandths."""
    if unit != "auto" or not shapes:
        return 1000 if unit == "thousandths" else _PIXELS
    if any(max(shape.values) > 1000 for shape in shapes):
        return _PIXELS
    if not all(_is_inside(shape, placement.full[::-1]) for shape in shapes):
        return 1000
    raise _unclear(f"{shapes[0]} may be pixels or thousandths of the image")


def _is_inside(shape: _Shape, edges: Sequence[float]) -> bool:
    """Return whether a shape is within the width and height ``edges``."""
    return all(v <= _MAX_OUTSIDE * edges[index % 2] for index, v in enumerate(shape.values))


def _rewrite(text: str, shapes: Sequence[_Shape], scale: int, placement: Placement) -> str:
    """Return a text with moved shapes. ``scale`` is for those that have none."""
    changes = [
        change
        for shape in shapes
        for change in zip(shape.numbers, _move(shape, shape.scale or scale, placement), strict=True)
    ]
    pieces, end = [], 0
    for number, value in sorted(changes, key=lambda change: change[0].start()):
        pieces += [text[end : number.start()], value]
        end = number.end()
    return "".join(pieces) + text[end:]


def _move(shape: _Shape, scale: int, placement: Placement) -> list[str]:
    """Return the new numbers of a shape, with as many decimals as it has."""
    (height, width), (top, left, crop_height, crop_width), target = placement
    before, after = ((scale, scale),) * 2 if scale else ((width, height), target[::-1])
    if not shape.is_ordered or not _is_inside(shape, before):
        raise _unclear(f"{shape} is not a point or two corners in an image of {width}x{height}")
    axes = ((width, left, crop_width), (height, top, crop_height)) * 2
    # From 0 to 1 within the crop
    shares = [
        round((min(max(value / before[index % 2], 0), 1) * full - start) / length, 9)
        for index, (value, (full, start, length)) in enumerate(
            zip(shape.values, axes, strict=False)
        )
    ]
    clipped = [min(max(share, 0), 1) for share in shares]
    if _visible_fraction(shares, clipped) < MIN_VISIBLE:
        raise DecodeError("coordinates_cropped", f"{shape} is cropped from {width}x{height}")
    decimals = max(len(number[0].partition(".")[2]) for number in shape.numbers)
    decimals = max(decimals, 2) if scale == 1 else decimals
    digits = 4 if scale == 1024 else 0  # the tokens of PaliGemma
    numbers = []
    for index, (number, share) in enumerate(zip(shape.numbers, clipped, strict=True)):
        value, old = round(share * after[index % 2], decimals), float(number[0])
        if scale >= 1000 and old < scale:  # most such notations end before their scale
            value = min(value, scale - 1)
        numbers.append(number[0] if value == old else f"{value:0{digits}.{decimals}f}")
    return numbers


def _visible_fraction(shares: Sequence[float], clipped: Sequence[float]) -> float:
    """Return how much of a box or point remains in the crop."""
    return math.prod(
        (after[-1] - after[0]) / length if (length := before[-1] - before[0]) else before == after
        for before, after in ((shares[axis::2], clipped[axis::2]) for axis in (0, 1))
    )


def _unclear(message: str) -> DecodeError:
    return DecodeError("coordinates_unclear", message)
