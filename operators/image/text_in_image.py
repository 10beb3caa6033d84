"""Detect and read the text in images (OCR)."""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows
from nextscale.operators.models.ocr import load_ocr, ocr_identity
from nextscale.operators.operator import Operator

_MIN_SIDE = 8  # Letters are not legible in images with a shorter side, in pixels.
_MIN_OBJECT_FRACTION = 0.1  # An object's box covers more of the image than this (see `is_object`).
_MAX_OBJECT_RATIO = 2.0  # An object's box has a smaller ratio of its long side to its short side.
_MIN_SCORE = 0.5  # Most textures that look like text have a lower confidence.


class TextFound(NamedTuple):
    """The text boxes of an image, in reading order."""

    boxes: NDArray[np.float64]  # The corners [n, 4, 2], as x and y in pixels.
    texts: tuple[str, ...]  # The text in each box. It is empty if recognition is off.
    scores: tuple[float, ...]  # The confidence of each text, from 0 to 1.


@dataclass(frozen=True)
class TextInImage(Operator):
    """Write the area, the number of boxes, the text and the confidence of text in an image.

    The models are PP-OCRv6 small (PaddleOCR), which the package rapidocr contains. They read
    Chinese, Japanese and Latin script. Text in other scripts is detected, but misread or dropped.
    At a short side of 512 pixels, the text of a printed page is just legible.

    A box is a line of text or a part of it. ``text_fraction`` is 0.02 to 0.1 for an image with one
    caption line, and at least 0.3 for a page. ``ocr_text`` contains the lines from top to bottom,
    across columns. Large, nearly square boxes are ignored, because they are usually objects.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("text_fraction", pa.float32(), "0..1", "area covered by text boxes"),
        column("num_text_boxes", pa.int32(), "boxes", "lines of text, or parts of lines"),
        column("ocr_text", pa.string(), "", "recognized text, line by line; null if none"),
        column("ocr_score", pa.float32(), "0..1", "mean confidence of the text; null if none"),
    )
    version: ClassVar[int] = 1

    # Whether to read the detected text. If false, `ocr_text` and `ocr_score` are null, and the
    # operator is a third faster.
    recognize: bool = True

    @property
    def identity(self) -> str:
        """Package version and hashes of the models. Raises ConfigError if it is not installed."""
        return ocr_identity(recognize=self.recognize)

    def __call__(self, batch: pa.Table) -> pa.Table:
        rows = [{} if rgb is None else self._measure(rgb) for rgb in images_of(batch)]
        return append_rows(batch, self.writes, rows)

    def find(self, rgb: Pixels) -> TextFound:
        """Run OCR on an image [h, w, 3] uint8, and return its text boxes in reading order."""
        height, width = rgb.shape[:2]
        no_text = TextFound(np.empty((0, 4, 2)), (), ())
        if min(height, width) < _MIN_SIDE:
            return no_text

        bgr = np.ascontiguousarray(rgb[..., ::-1])  # PaddleOCR expects BGR.
        ocr = load_ocr(_MIN_SCORE)
        output = ocr(bgr, use_rec=self.recognize)
        if output.boxes is None or len(output.boxes) == 0:
            return no_text

        boxes = np.asarray(output.boxes, np.float64)
        # Drop large, nearly square boxes, which are objects that were mistaken for a letter.
        kept = [index for index, box in enumerate(boxes) if not is_object(box, height, width)]
        order: list[int] = []
        for line in reading_order(boxes[kept]):
            order.extend(kept[index] for index in line)

        if not self.recognize:
            return TextFound(boxes[order], (), ())
        texts = tuple(output.txts[index] for index in order)
        scores = tuple(float(output.scores[index]) for index in order)
        return TextFound(boxes[order], texts, scores)

    def _measure(self, rgb: Pixels) -> dict[str, float | str]:
        """Run OCR on an image, and return its values by column name."""
        boxes, texts, scores = self.find(rgb)
        height, width = rgb.shape[:2]
        values: dict[str, float | str] = {
            "text_fraction": covered(boxes, height, width),
            "num_text_boxes": len(boxes),
        }
        if texts:
            lines = []
            for line in reading_order(boxes):
                lines.append(" ".join(texts[index] for index in line))
            values["ocr_text"] = "\n".join(lines)
            values["ocr_score"] = float(np.mean(scores))
        return values


def reading_order(boxes: NDArray[np.float64]) -> list[list[int]]:
    """Group ``boxes`` [n, 4, 2] into lines and return the indices of each line.

    Lines are sorted from top to bottom, boxes from left to right. A box belongs to a line if the
    centre of either it or the line's first box is between the top and the bottom of the other.
    """
    if len(boxes) == 0:
        return []
    tops = boxes[..., 1].min(axis=1)
    bottoms = boxes[..., 1].max(axis=1)
    middles = (tops + bottoms) / 2
    lefts = boxes[..., 0].min(axis=1)

    lines: list[list[int]] = []
    for box in np.lexsort((lefts, middles)).tolist():
        first = lines[-1][0] if lines else box
        is_within_first = tops[first] <= middles[box] <= bottoms[first]
        contains_first = tops[box] <= middles[first] <= bottoms[box]
        if lines and (is_within_first or contains_first):
            lines[-1].append(box)
        else:
            lines.append([box])
    return [sorted(line, key=lambda box: (lefts[box], box)) for line in lines]


def is_object(box: NDArray[np.float64], height: int, width: int) -> bool:
    """Return whether a box [4, 2] is too large and too square for a line of text.

    The models confuse an object that fills the image, such as a cup or a face, with a character.
    In 90 images, all 20 such boxes covered more than 0.14 of the image with a ratio below 1.8, and
    no line of text did both.
    """
    _, sides, _ = cv2.minAreaRect(box.astype(np.float32))
    short, long = sorted(sides)
    is_large = short * long > _MIN_OBJECT_FRACTION * height * width
    is_nearly_square = long < _MAX_OBJECT_RATIO * short
    return is_large and is_nearly_square


def covered(boxes: NDArray[np.float64], height: int, width: int) -> float:
    """Return the fraction of an image's pixels in any of ``boxes`` [n, 4, 2]."""
    mask = np.zeros((height, width), np.uint8)
    for box in boxes:
        cv2.fillConvexPoly(mask, np.round(box).astype(np.int32), 1)
    return cv2.countNonZero(mask) / mask.size
