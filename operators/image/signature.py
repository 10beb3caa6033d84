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

# All lengths are in pixels of the resized image. They were chosen on some of the photographs in
# benchmarks/starter_labels.csv.
_LANDSCAPE_WIDTH = 624
_PORTRAIT_WIDTH = 496
_TOP_ROWS = 56  # Text is only detected in two strips with these heights.
_BOTTOM_ROWS = 88
_PADDING = 8  # The detector misses text that touches the edge.
_MAX_HEIGHT = 48  # Taller boxes are textures instead of lines of text.
_MAX_DEGREES = 3  # Added text is horizontal, which text in the scene rarely is.
_NEAR_EDGE = 24  # Maximum distance from the top or the bottom.
_NEAR_SIDE = 48  # Maximum distance from the left or the right.
_MIN_BOX_SCORE = 0.25  # Half of PaddleOCR's default, because signatures are small or translucent.
_MIN_LETTERS = 3

# These strings are common in credits and date stamps, but rare on signs.
_CREDIT = re.compile(r"©|\(c\)|copyright|photo|www|http|@|\.(com|net|org)|(19|20)\d\d", re.I)


class Line(NamedTuple):
    """A horizontal line of text near the top or the bottom of an image."""

    text: str
    score: float  # OCR confidence, from 0 to 1.
    is_at_top: bool
    to_edge: int  # Distance to the top or the bottom, in pixels.
    to_side: int  # Distance to the nearer of the left and right sides, in pixels.

    @property
    def is_signature(self) -> bool:
        """Whether the text's position or wording suggests that it was added to the image."""
        is_near_edge = self.to_edge <= _NEAR_EDGE
        is_near_side = self.to_side <= _NEAR_SIDE
        if self.is_at_top:  # Signs in the scene are often at the top, so only corners count there.
            is_in_place = is_near_edge and is_near_side
        else:
            is_in_place = is_near_edge or is_near_side

        is_word = sum(character.isalpha() for character in self.text) >= _MIN_LETTERS
        return (is_in_place and is_word) or bool(_CREDIT.search(self.text))


@dataclass(frozen=True)
class Signature:
    """Detect signatures, credits and date stamps that were added along an image's edge.

    OCR reads only a strip at the top and one at the bottom, which takes a quarter of the time of
    `text_in_image`. A horizontal line counts if it is in a corner, is at the bottom edge, or
    contains a string such as "©", "www" or a year. Horizontal signs at the very edge count too.
    Logos without text, vertical text and text in the middle are missed, but `overlays` finds some.

    Raises ConfigError (from ``identity``) if the extra `ocr` is not installed.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("signature", pa.float32(), "0..1", "confidence of text that was added at an edge"),
        column("signature_text", pa.string(), "", "text of the signature; null if there is none"),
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
    """Return the score and text of an image's most confident signature, or a score of 0."""
    lines = [line for line in read_edges(rgb) if line.is_signature]
    if not lines:
        return {"signature": 0.0}
    best = max(lines, key=lambda line: line.score)
    return {"signature": best.score, "signature_text": best.text}


def read_edges(rgb: Pixels) -> list[Line]:
    """Read the horizontal lines of text at the top and the bottom of an image [h, w, 3] uint8."""
    strips = _join_strips(rgb)
    ocr = load_ocr(0.0, _MIN_BOX_SCORE)
    height, width = strips.shape[:2]
    boxes = ocr(strips, use_det=True, use_rec=False).boxes
    if boxes is None:
        return []

    lines = []
    for box in boxes:  # A box has the corners [4, 2], clockwise from the top left.
        left, top = box.min(axis=0).astype(int)
        right, bottom = box.max(axis=0).astype(int)
        dx, dy = box[1] - box[0]
        is_horizontal = abs(np.degrees(np.arctan2(dy, dx))) <= _MAX_DEGREES
        is_too_tall = bottom - top > min(_MAX_HEIGHT, right - left)
        # Skip boxes before reading, because one box takes half as long as detecting all of them.
        if not is_horizontal or is_too_tall:
            continue

        result = ocr(strips[top:bottom, left:right], use_det=False, use_rec=True)
        is_at_top = (top + bottom) / 2 < _PADDING + _TOP_ROWS
        to_edge = (top if is_at_top else height - bottom) - _PADDING
        to_side = min(left, width - right) - _PADDING
        lines.append(Line(result.txts[0], float(result.scores[0]), is_at_top, to_edge, to_side))
    return lines


def _join_strips(rgb: Pixels) -> Pixels:
    """Stack an image's top and bottom strips into one padded BGR image, for a single OCR pass."""
    height, width = rgb.shape[:2]
    new_width = _LANDSCAPE_WIDTH if width >= height else _PORTRAIT_WIDTH
    top_rows = max(round(_TOP_ROWS * width / new_width), 1)
    bottom_rows = max(round(_BOTTOM_ROWS * width / new_width), 1)
    top_strip = resize(rgb[:top_rows], _TOP_ROWS, new_width)
    bottom_strip = resize(rgb[-bottom_rows:], _BOTTOM_ROWS, new_width)

    strips = np.concatenate([top_strip, bottom_strip])
    padding = ((_PADDING, _PADDING), (_PADDING, _PADDING), (0, 0))
    return np.pad(strips[..., ::-1], padding, constant_values=128)
