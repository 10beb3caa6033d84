"""Blur the boxes that the metadata of a sample contains, such as the faces of DataComp."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.arrays import Decoded, DecodeError, Pixels, resize
from nextscale.operators.metadata_fields import parse_metadata

FACES = "face_bboxes"
"""The field of DataComp's tables."""

_CELLS = 4  # of a box along each side, whatever its size
_MARGIN = 0.15  # of a box's side, added on each side, because detectors omit ears and hair
_MAX_OUTSIDE = 0.5  # of an image's side; detectors extend faces past the edge


class Boxes(NamedTuple):
    """The boxes of one image."""

    corners: NDArray[np.float64]  # [n, 4]: x0, y0, x1, y1, in pixels or from 0 to 1
    original: tuple[int, int] | None  # width and height before img2dataset resized the image

    def blur(self, decoded: Decoded) -> Pixels:
        """Return the pixels with blurred boxes. Raises DecodeError ``bad_boxes``.

        Boxes do not state whether they were found before or after an image was turned upright,
        padded or cropped. They are therefore blurred at each of the possible places.
        """
        rgb, width, height = decoded.rgb.copy(), decoded.width, decoded.height
        views = [(rgb, (width, height))]
        if decoded.orientation > 1:
            size = (height, width) if decoded.orientation >= 5 else (width, height)
            views.append((_as_stored(rgb, decoded.orientation), size))
        places = [(view, boxes) for view, size in views for boxes in self._places(size)]
        if not places:
            raise DecodeError("bad_boxes", f"a box is outside of the image of {width}x{height}")
        for view, boxes in places:
            for box in boxes:
                _blur_box(view, box)
        return rgb

    def _places(self, size: tuple[int, int]) -> Iterator[NDArray[np.float64]]:
        """Yield each possible meaning of the boxes, from 0 to 1 in an image of (width, height)."""
        is_normalized = self.corners.max() <= 1 + _MAX_OUTSIDE
        for reference in dict.fromkeys((size, self.original or size)):
            boxes = self.corners if is_normalized else self.corners / np.tile(reference, 2)
            is_inside = (boxes[:, :2] < 1).all() and (boxes[:, 2:] > 0).all()
            if is_inside and np.abs(boxes - 0.5).max() <= 0.5 + _MAX_OUTSIDE:
                ratios = np.tile(np.divide(reference, size), 2)
                for ratio in sorted({ratios.max(), ratios.min()}):  # padded, or cropped
                    yield (boxes - 0.5) * ratios / ratio + 0.5


def read_boxes(metadata: str | None, field: str) -> Boxes | None:
    """Return the boxes in a field of the metadata, or None if it is missing, null or empty.

    The field is one box or a list of them, also as JSON text. Raises DecodeError ``bad_boxes`` for
    other values, and if the source could not read the field.
    """
    values = parse_metadata(metadata or "{}")
    if not isinstance(values, dict):
        raise DecodeError("bad_boxes", "the metadata is not a JSON object")
    if field not in values and ("sidecar_error" in values or field in values.get("omitted", ())):
        problem = values.get("sidecar_error", "it is too large")
        raise DecodeError("bad_boxes", f"`{field}` was not read: {problem}")
    boxes = values.get(field)
    if isinstance(boxes, str) and (parsed := parse_metadata(boxes)) is not None:
        boxes = parsed
    if boxes in (None, [], "", "null"):
        return None
    boxes = [boxes] if _is_box(boxes) else boxes
    if not (isinstance(boxes, list) and all(map(_is_box, boxes))):
        problem = f"{values[field]!r:.100}, expected a list of [x0, y0, x1, y1]"
        raise DecodeError("bad_boxes", f"`{field}` is {problem}")
    width, height = values.get("original_width", 0), values.get("original_height", 0)
    has_size = all(_is_number(side) and side >= 1 for side in (width, height))
    return Boxes(np.array(boxes, np.float64), (width, height) if has_size else None)


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) and abs(value) < 1e9


def _is_box(value: Any) -> bool:
    has_numbers = isinstance(value, list) and len(value) == 4 and all(map(_is_number, value))
    return has_numbers and value[0] < value[2] and value[1] < value[3]


def _as_stored(rgb: Pixels, orientation: int) -> Pixels:
    """Return a view of an upright image, as it was before its EXIF orientation was applied."""
    if orientation in (3, 4, 7, 8):
        rgb = rgb[::-1]
    if orientation in (2, 3, 6, 7):
        rgb = rgb[:, ::-1]
    return rgb.transpose(1, 0, 2) if orientation >= 5 else rgb


def _blur_box(rgb: Pixels, box: NDArray[np.float64]) -> None:
    """Replace a box by a few mean colours. Unlike a Gaussian blur, this cannot be inverted."""
    size, margin = np.array(rgb.shape[1::-1]), _MARGIN * (box[2:] - box[:2])
    left, top = np.floor((box[:2] - margin).clip(0, 1) * size).astype(int)
    right, bottom = np.ceil((box[2:] + margin).clip(0, 1) * size).astype(int)
    if (region := rgb[top:bottom, left:right]).size:
        height, width = region.shape[:2]
        cells = resize(np.ascontiguousarray(region), min(_CELLS, height), min(_CELLS, width))
        region[:] = resize(cells, height, width)
