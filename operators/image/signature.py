"""Signatures, credits, addresses and date stamps that were written along the edge of an image."""

import re
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows
from nextscale.operators.models.ocr import load_ocr, ocr_identity

# All lengths are pixels of the resized image. They were chosen on a part of the photographs in
# benchmarks/starter_labels.csv.
_WIDTH, _UPRIGHT_WIDTH = 624, 496
_TOP, _BOTTOM = 56, 88  # rows in which text is detected
_PADDING = 8  # the detector misses text that touches the edge
_MAX_HEIGHT = 48  # of a line; larger boxes are textures
_MAX_DEGREES = 3  # text in a scene is rarely level
_NEAR_EDGE, _NEAR_SIDE = 24, 48  # distances from the top or the bottom, and from a side
_MIN_BOX_SCORE = 0.25  # half of PaddleOCR's default, because signatures are small or translucent
_MIN_LETTERS = 3

# What credits and date stamps contain, and signs rarely do.
_CREDIT = re.compile(r"©|\(c\)|copyright|photo|www|http|@|\.(com|net|org)|(19|20)\d\d", re.I)


class Line(NamedTuple):
    """A level line of text near the top or the bottom of an image."""

    text: str
    score: float  # confidence of the text, 0 to 1
    is_at_top: bool
    to_edge: int  # pixels to the top or the bottom
    to_side: int  # pixels to the nearer side

    @property
    def is_signature(self) -> bool:
        is_near = (self.to_edge <= _NEAR_EDGE, self.to_side <= _NEAR_SIDE)
        is_in_place = all(is_near) if self.is_at_top else any(is_near)  # signs are often at the top
        is_word = sum(map(str.isalpha, self.text)) >= _MIN_LETTERS
        return (is_in_place and is_word) or bool(_CREDIT.search(self.text))


@dataclass(frozen=True)
class Signature:
    """Write ``signature``, the confidence that text was added at an edge, and this text.

    OCR reads only a strip at the top and one at the bottom, which takes a quarter of the time of
    `text_in_image`. A line counts if it is level, and is in a corner, is at the bottom edge, or
    contains a mark such as "©", "www" or a year. Logos without text, upright text and text in the
    middle are not found: `overlays` finds some of them. Level signs at the very edge count, too.

    Raises ConfigError (from ``identity``) if the extra `ocr` is not installed.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("signature", pa.float32(), "0..1", "confidence of text that was added at an edge"),
        column("signature_text", pa.string(), "", "this text; null if there is none"),
    )
    version: ClassVar[int] = 1
    is_detector: ClassVar[bool] = True

    @property
    def identity(self) -> str:
        return ocr_identity()

    def __call__(self, batch: pa.Table) -> pa.Table:
        rows = [{} if rgb is None else _measure(rgb) for rgb in images_of(batch)]
        return append_rows(batch, self.writes, rows)


def _measure(rgb: Pixels) -> dict[str, float | str]:
    lines = [line for line in read_edges(rgb) if line.is_signature]
    if not lines:
        return {"signature": 0.0}
    best = max(lines, key=lambda line: line.score)
    return {"signature": best.score, "signature_text": best.text}


def read_edges(rgb: Pixels) -> list[Line]:
    """Return the level lines of text at the top and the bottom of an image [h, w, 3] uint8."""
    strips, ocr = _join_strips(rgb), load_ocr(0.0, _MIN_BOX_SCORE)
    height, width = strips.shape[:2]
    boxes = ocr(strips, use_det=True, use_rec=False).boxes
    lines = []
    for box in () if boxes is None else boxes:  # [4, 2], clockwise from the top left
        (left, top), (right, bottom) = box.min(0).astype(int), box.max(0).astype(int)
        dx, dy = box[1] - box[0]
        is_level = abs(np.degrees(np.arctan2(dy, dx))) <= _MAX_DEGREES
        # Reading a box takes half as long as finding all of them.
        if not is_level or bottom - top > min(_MAX_HEIGHT, right - left):
            continue
        result = ocr(strips[top:bottom, left:right], use_det=False, use_rec=True)
        is_at_top = (top + bottom) / 2 < _PADDING + _TOP
        to_edge = (top if is_at_top else height - bottom) - _PADDING
        to_side = min(left, width - right) - _PADDING
        lines.append(Line(result.txts[0], float(result.scores[0]), is_at_top, to_edge, to_side))
    return lines


def _join_strips(rgb: Pixels) -> Pixels:
    """Return the strips at the top and the bottom as one padded image in BGR."""
    h, w = rgb.shape[:2]
    width = _WIDTH if w >= h else _UPRIGHT_WIDTH
    top, bottom = (max(round(rows * w / width), 1) for rows in (_TOP, _BOTTOM))
    strips = np.concatenate([resize(rgb[:top], _TOP, width), resize(rgb[-bottom:], _BOTTOM, width)])
    padding = ((_PADDING, _PADDING), (_PADDING, _PADDING), (0, 0))
    return np.pad(strips[..., ::-1], padding, constant_values=128)
