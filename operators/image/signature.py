"""Signatures, credits, addresses and date stamps that were written along the edge of an image."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import reduce
from typing import Any, ClassVar, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows
from nextscale.operators.models.ocr import detect_lines, load_ocr, ocr_identity
from nextscale.operators.operator import Operator

# All lengths are in pixels of the resized image. They were chosen on some of the photographs in
# benchmarks/starter_labels.csv.
_LANDSCAPE_WIDTH = 624
_PORTRAIT_WIDTH = 496
_TOP_ROWS = 56  # Text is only detected in two strips with these heights.
_BOTTOM_ROWS = 88
_PADDING = 8  # The detector misses text that touches the edge.
_MIN_HEIGHT = 10  # The text in lower boxes is too small to read.
_MAX_HEIGHT = 48  # Taller boxes are textures instead of lines of text.
_MIN_ASPECT = 1.5  # Width divided by height. Narrower boxes contain too few letters.
_MAX_DEGREES = 3  # Added text is horizontal, which text in the scene rarely is.
_NEAR_EDGE = 24  # Maximum distance from the top or the bottom.
_NEAR_SIDE = 48  # Maximum distance from the left or the right.
_MIN_BOX_SCORE = 0.4  # PaddleOCR's default of 0.5 misses small or translucent signatures.
_MIN_LINE_WIDTH = 96  # Padding short words to PaddleOCR's 320 pixels triples their time.
_MIN_LETTERS = 3
# The recogniser returns no letters for Cyrillic or Arabic, but invents some for a texture. A box
# without letters and with this aspect ratio is therefore taken for a word in another script.
_MIN_UNREAD_ASPECT = 3.5
_SURE_SCORE = 0.95  # After a signature with this confidence, no further lines are read.

# The search for regions with text was tuned on the split `tune` of benchmarks/quality/images.csv,
# and on further photographs of ImageNet.
_WORD_WIDTH = 56
_LETTER_HEIGHTS = (5, 9, 17)
_COLUMN_STEP = 4  # This many columns share one line contrast.
_NOISE_STEP = 2  # Steps of this many levels also occur in plain areas.
_MIN_LINE_CONTRAST = 0.42
_MIN_LINE_PLACES = 3  # A region needs this many places with a higher contrast.
_MARGIN_ROWS = 12  # The margins of a region include the fainter parts of its text.
_MARGIN_COLUMNS = 64
_DETECTOR_STRIDE = 32  # The detector resizes images whose sides are not multiples of this.

# These strings are common in credits and date stamps, but rare on signs.
_CREDIT = re.compile(r"©|\(c\)|copyright|photo|www|http|@|\.(com|net|org)|(19|20)\d\d", re.I)


class Line(NamedTuple):
    """A horizontal line of text near the top or the bottom of an image."""

    text: str
    score: float  # The confidence of the recogniser, or of the detector if `is_unread`, 0 to 1.
    is_at_top: bool
    to_edge: int  # Distance to the top or the bottom, in pixels.
    to_side: int  # Distance to the nearer of the left and right sides, in pixels.
    is_unread: bool = False  # Whether the text is in a script that the recogniser does not know.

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
        return (is_in_place and (is_word or self.is_unread)) or bool(_CREDIT.search(self.text))


@dataclass(frozen=True)
class Signature(Operator):
    """Detect signatures, credits and date stamps that were added along an image's edge.

    OCR reads only a strip at the top and one at the bottom, and only regions in them that resemble
    text. A horizontal line counts if it is in a corner, is at the bottom edge, or contains a string
    such as "©", "www" or a year. Horizontal signs at the very edge count too. Lines in other
    scripts, such as Cyrillic, count by their place, and ``signature_text`` then has no letters.
    Logos without text, vertical text and text in the middle are missed, but `overlays` finds some.

    Raises ConfigError (from ``identity``) if the extra `ocr` is not installed.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("signature", pa.float32(), "0..1", "confidence of text that was added at an edge"),
        column("signature_text", pa.string(), "", "text of the signature; null if there is none"),
    )
    version: ClassVar[int] = 4
    is_detector: ClassVar[bool] = True

    @property
    def identity(self) -> str:
        return ocr_identity()

    def __call__(self, batch: pa.Table) -> pa.Table:
        rows = [{} if rgb is None else _measure(rgb) for rgb in images_of(batch)]
        return append_rows(batch, self.writes, rows)


def _measure(rgb: Pixels) -> dict[str, float | str]:
    """Return the score and text of an image's most confident signature, or a score of 0."""
    lines = []
    for line in read_edges(rgb):
        if line.is_signature:
            lines.append(line)
            if line.score >= _SURE_SCORE:
                break
    if not lines:
        return {"signature": 0.0}
    best = max(lines, key=lambda line: line.score)
    return {"signature": best.score, "signature_text": best.text}


def read_edges(rgb: Pixels) -> Iterator[Line]:
    """Read the horizontal lines of text at the top and the bottom of an image [h, w, 3] uint8."""
    strips = _join_strips(rgb)
    ocr = load_ocr(0.0, _MIN_BOX_SCORE, _MIN_LINE_WIDTH)
    height, width = strips.shape[:2]
    for box, box_score in _detect_boxes(ocr, strips):
        left, top = box.min(axis=0).astype(int)
        right, bottom = box.max(axis=0).astype(int)
        dx, dy = box[1] - box[0]
        is_horizontal = abs(np.degrees(np.arctan2(dy, dx))) <= _MAX_DEGREES
        max_height = min(_MAX_HEIGHT, (right - left) / _MIN_ASPECT)
        has_line_shape = _MIN_HEIGHT <= bottom - top <= max_height
        # Skip boxes before reading, which takes longer than detecting them.
        if not is_horizontal or not has_line_shape:
            continue

        result = ocr(strips[top:bottom, left:right], use_det=False, use_rec=True)
        is_at_top = (top + bottom) / 2 < _PADDING + _TOP_ROWS
        to_edge = (top if is_at_top else height - bottom) - _PADDING
        to_side = min(left, width - right) - _PADDING
        text = result.txts[0]
        is_long = right - left >= _MIN_UNREAD_ASPECT * (bottom - top)
        is_unread = bool(is_long) and not any(map(str.isalnum, text))
        score = box_score if is_unread else float(result.scores[0])
        yield Line(text, score, is_at_top, to_edge, to_side, is_unread)


def _detect_boxes(ocr: Any, strips: Pixels) -> Iterator[tuple[NDArray[np.float32], float]]:
    """Yield each text box's corners [4, 2], clockwise from the top left, and its confidence.

    The detector's time grows with the area, so it only gets regions with a high line contrast.
    """
    is_line = _measure_line_contrast(strips) > _MIN_LINE_CONTRAST
    margins = np.ones((2 * _MARGIN_ROWS + 1, 2 * _MARGIN_COLUMNS // _COLUMN_STEP + 1), np.uint8)
    regions = cv2.dilate(is_line.astype(np.uint8), margins)
    contours, _ = cv2.findContours(regions, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)
    for contour in contours:
        left, top, width, height = cv2.boundingRect(contour)
        if is_line[top : top + height, left : left + width].sum() < _MIN_LINE_PLACES:
            continue

        rows = _widen_to_stride(top, height, strips.shape[0])
        columns = _widen_to_stride(left * _COLUMN_STEP, width * _COLUMN_STEP, strips.shape[1])
        for box, score in detect_lines(ocr, strips[rows, columns]):
            yield box.astype(np.float32) + np.array([columns.start, rows.start], np.float32), score


def _widen_to_stride(start: int, length: int, limit: int) -> slice:
    """Widen a range on both sides to a multiple of the detector's stride, within 0 to ``limit``."""
    new_length = ceil_div(length, _DETECTOR_STRIDE) * _DETECTOR_STRIDE
    new_start = int(np.clip(start - (new_length - length) // 2, 0, limit - new_length))
    return slice(new_start, new_start + new_length)


def _measure_line_contrast(strips: Pixels) -> NDArray[np.float32]:
    """Return how much each place in the strips resembles a line of text, [h, w / _COLUMN_STEP].

    Unlike a texture, a line has more vertical strokes than the rows both above and below it.
    """
    content = strips[_PADDING:-_PADDING, _PADDING:-_PADDING]
    # All channels count, because an orange date stamp may be as bright as its background.
    blue, green, red = cv2.split(cv2.absdiff(content[:, 2:], content[:, :-2]))
    steps = _pad(cv2.max(cv2.max(blue, green), red), rows=0, columns=_PADDING + 1)
    # Because of the roots, many faint strokes count more than a few strong edges.
    roots = np.sqrt(steps, dtype=np.float32)
    column_means = cv2.resize(roots, None, fx=1 / _COLUMN_STEP, fy=1, interpolation=cv2.INTER_AREA)
    mean_steps = cv2.blur(column_means, (_WORD_WIDTH // _COLUMN_STEP, 1)) ** 2
    strokes = np.sqrt(np.sqrt(mean_steps + _NOISE_STEP))
    # The padding has no strokes, so text that touches the edge is only compared with one side.
    strokes = _pad(strokes, rows=_PADDING, columns=0)

    background = cv2.blur(strokes, (1, 3))
    contrasts = []
    for height in _LETTER_HEIGHTS:
        distance = height // 2 + 3
        wrapped = cv2.copyMakeBorder(background, distance, distance, 0, 0, cv2.BORDER_WRAP)
        above = wrapped[: -2 * distance]
        below = wrapped[2 * distance :]
        contrasts.append(cv2.blur(strokes, (1, height)) - np.maximum(above, below))
    return np.asarray(reduce(np.maximum, contrasts), np.float32)


def _join_strips(rgb: Pixels) -> Pixels:
    """Stack an image's top and bottom strips into one padded BGR image, for a single OCR pass."""
    height, width = rgb.shape[:2]
    new_width = _LANDSCAPE_WIDTH if width >= height else _PORTRAIT_WIDTH
    top_rows = max(round(_TOP_ROWS * width / new_width), 1)
    bottom_rows = max(round(_BOTTOM_ROWS * width / new_width), 1)
    top_strip = resize(rgb[:top_rows], _TOP_ROWS, new_width)
    bottom_strip = resize(rgb[-bottom_rows:], _BOTTOM_ROWS, new_width)

    strips = cv2.cvtColor(np.concatenate([top_strip, bottom_strip]), cv2.COLOR_RGB2BGR)
    return _pad(strips, rows=_PADDING, columns=_PADDING, level=128)


def _pad(image: NDArray[Any], rows: int, columns: int, level: int = 0) -> NDArray[Any]:
    """Add rows and columns of one grey level on all sides, several times as fast as `np.pad`."""
    sides = (rows, rows, columns, columns)
    return cv2.copyMakeBorder(image, *sides, cv2.BORDER_CONSTANT, value=(level, level, level))
