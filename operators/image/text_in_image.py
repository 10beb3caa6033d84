"""Detect and read the text in images (OCR)."""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows
from nextscale.operators.models.ocr import load_ocr, ocr_identity

_MIN_SIDE = 8  # pixels; letters are not legible in smaller images
_MIN_OBJECT_FRACTION = 0.1  # of the image area; see `is_object`
_MAX_OBJECT_RATIO = 2.0  # long side / short side


class TextFound(NamedTuple):
    """The text boxes of an image, in reading order."""

    boxes: NDArray[np.float64]  # corners [n, 4, 2] as x, y in pixels
    texts: tuple[str, ...]  # text of each box; empty without recognition
    scores: tuple[float, ...]  # confidence of each text, 0 to 1


@dataclass(frozen=True)
class TextInImage:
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

    # Whether to read the text. Without, text and confidence are null, and it is a third faster.
    recognize: bool = True
    # Minimum confidence of a text, 0 to 1. Most textures that look like text are below it.
    min_score: float = 0.5

    def __post_init__(self) -> None:
        if not 0 <= self.min_score <= 1:
            raise ConfigError(f"min_score is {self.min_score}: expected 0 to 1")

    @property
    def identity(self) -> str:
        """Package version and hashes of the models. Raises ConfigError if it is not installed."""
        return ocr_identity(self.recognize)

    def __call__(self, batch: pa.Table) -> pa.Table:
        images, names = images_of(batch), self.writes.names
        rows = [{} if p is None else dict(zip(names, self._row(p), strict=True)) for p in images]
        return append_rows(batch, self.writes, rows)

    def find(self, rgb: Pixels) -> TextFound:
        """Return the text of an image [h, w, 3] uint8."""
        no_text = TextFound(np.empty((0, 4, 2)), (), ())
        if min(rgb.shape[:2]) < _MIN_SIDE:
            return no_text
        bgr = np.ascontiguousarray(rgb[..., ::-1])  # the channel order of PaddleOCR
        output = load_ocr(self.min_score)(bgr, use_rec=self.recognize)
        if output.boxes is None or len(output.boxes) == 0:
            return no_text
        boxes = np.asarray(output.boxes, np.float64)
        kept = [i for i, box in enumerate(boxes) if not is_object(box, *rgb.shape[:2])]
        order = [kept[i] for line in reading_order(boxes[kept]) for i in line]
        if not self.recognize:
            return TextFound(boxes[order], (), ())
        scores = tuple(float(output.scores[i]) for i in order)
        return TextFound(boxes[order], tuple(output.txts[i] for i in order), scores)

    def _row(self, rgb: Pixels) -> tuple[float, int, str | None, float | None]:
        boxes, texts, scores = self.find(rgb)
        share = covered(boxes, *rgb.shape[:2])
        if not texts:
            return share, len(boxes), None, None
        lines = (" ".join(texts[i] for i in line) for line in reading_order(boxes))
        return share, len(boxes), "\n".join(lines), float(np.mean(scores))


def reading_order(boxes: NDArray[np.float64]) -> list[list[int]]:
    """Group ``boxes`` [n, 4, 2] into lines and return the indices of each line.

    Lines are sorted from top to bottom, boxes from left to right. A box belongs to a line if the
    centre of either it or the line's first box is between the top and the bottom of the other.
    """
    if len(boxes) == 0:
        return []
    tops, bottoms = boxes[..., 1].min(1), boxes[..., 1].max(1)
    middles, lefts = (tops + bottoms) / 2, boxes[..., 0].min(1)
    lines: list[list[int]] = []
    for i in np.lexsort((lefts, middles)).tolist():
        first = lines[-1][0] if lines else i
        overlaps = tops[first] <= middles[i] <= bottoms[first] or (
            tops[i] <= middles[first] <= bottoms[i]
        )
        if lines and overlaps:
            lines[-1].append(i)
        else:
            lines.append([i])
    return [sorted(line, key=lambda i: (lefts[i], i)) for line in lines]


def is_object(box: NDArray[np.float64], height: int, width: int) -> bool:
    """Return whether a box [4, 2] is too large and too square for a line of text.

    The models confuse an object that fills the image, such as a cup or a face, with a character.
    In 90 images, all 20 such boxes covered more than 0.14 of the image with a ratio below 1.8, and
    no line of text did both.
    """
    _, sides, _ = cv2.minAreaRect(box.astype(np.float32))
    short, long = sorted(sides)
    return short * long > _MIN_OBJECT_FRACTION * height * width and long < _MAX_OBJECT_RATIO * short


def covered(boxes: NDArray[np.float64], height: int, width: int) -> float:
    """Return the share of an image's pixels in any of ``boxes`` [n, 4, 2]."""
    mask = np.zeros((height, width), np.uint8)
    for box in boxes:
        cv2.fillConvexPoly(mask, np.round(box).astype(np.int32), 1)
    return cv2.countNonZero(mask) / mask.size
