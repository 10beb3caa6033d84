"""Text that was burnt into a clip: subtitles, titles, names of channels, time stamps and scores."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.schema import column, make_schema
from nextscale.infra.video.frames import Frame, frames_of
from nextscale.operators.columns import append_rows
from nextscale.operators.models.ocr import load_ocr, ocr_identity
from nextscale.operators.operator import Operator
from nextscale.operators.video.logo import find_fixed_edges
from nextscale.operators.video.moving_area import find_changes

_AREA = 512 * 288  # Text is detected in frames with about this number of pixels.
_STRIDE = 32  # The detector needs sides that are multiples of this.
_MAX_DEGREES = 3  # Added text is horizontal, which text in the scene rarely is.
_MIN_CHARACTERS = 3
_MIN_FIXED_FRACTION = 0.4  # A line stays in place if this fraction of its edges does.
_MIN_CHANGED = 0.05  # A line moves if this fraction of its box changes.
_MAX_OTHER_CHANGES = 0.15  # The image is still if at most this fraction of its changes is not text.
_MAX_LINES = 2  # Reading a line takes half as long as detecting all, so only the widest are read.

# These lengths are fractions of the frame's sides. They were chosen on public videos.
_MAX_HEIGHT = 0.4  # Taller boxes are textures instead of lines of text.
_MAX_OFF_CENTRE = 0.05
_CHANGE_MARGIN = 0.06  # A moving line causes changes up to this distance from its box.
_SUBTITLE_ZONE = 0.35  # Subtitles lie within this distance from the bottom.
_MIN_TITLE_WIDTH = 0.35
_NEAR_EDGE = 0.12
_BANNER_ZONE = 0.2  # News banners lie within this distance from the bottom, and are not centred.
_MIN_BANNER_WIDTH = 0.2
# Broadcasters keep their graphics a tenth away from the edges, and a score has up to two lines.
_SCORE_TO_SIDE = 0.16
_SCORE_TO_TOP_OR_BOTTOM = 0.3
_MAX_INDENT = 0.02  # The names in a score box start at nearly the same position.
_RESULT = re.compile(r"(?<![\d-])\d{1,3}\s*-\s*\d{1,3}(?![\d-])")  # This matches 2-1, but no date.


@dataclass(frozen=True)
class Subtitles(Operator):
    """Detect subtitles, titles and other text that was added to a clip.

    OCR reads every second frame. A horizontal line counts if it stays in place, and is in a corner,
    along the bottom like a news banner, or centred like a subtitle or a title. Signs in the scene
    move with it, so they only count if a static camera shows them in such a place. A line that
    scrolls, like a news ticker or credits, counts if nothing but text moves between a frame and its
    partner. Text that scrolls over a moving scene is missed, and so is vertical text.

    ``score_box`` is for the scores of sports broadcasts. These are lines near a corner that stay in
    place, and that are written one above the other or contain a result such as 2-1.

    Raises ConfigError (from ``identity``) if the extra `ocr` is not installed.
    """

    reads: ClassVar[tuple[str, ...]] = ("frames", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("subtitles", pa.float32(), "0..1", "The OCR confidence of burnt-in text, or 0."),
        column("subtitles_text", pa.string(), "", "The most confident line of burnt-in text."),
        column("score_box", pa.float32(), "0..1", "The OCR confidence of a match's score, or 0."),
    )
    version: ClassVar[int] = 3

    @property
    def identity(self) -> str:
        return ocr_identity()

    def __call__(self, batch: pa.Table) -> pa.Table:
        rows = [_measure_clip(clip or ()) for clip in frames_of(batch)]
        return append_rows(batch, self.writes, rows)


class _Box(NamedTuple):
    """The position of a line of text, in fractions of the frame's width and height."""

    left: float
    top: float
    right: float
    bottom: float

    @property
    def width(self) -> float:
        return self.right - self.left

    @property
    def is_centred(self) -> bool:
        return abs((self.left + self.right) / 2 - 0.5) <= _MAX_OFF_CENTRE

    @property
    def to_side(self) -> float:
        return min(self.left, 1 - self.right)

    @property
    def to_top_or_bottom(self) -> float:
        return min(self.top, 1 - self.bottom)

    @property
    def is_subtitle(self) -> bool:
        return self.is_centred and 1 - self.top <= _SUBTITLE_ZONE

    @property
    def is_placed_like_added_text(self) -> bool:
        is_title = self.is_centred and self.width >= _MIN_TITLE_WIDTH
        is_banner = 1 - self.top <= _BANNER_ZONE and self.width >= _MIN_BANNER_WIDTH
        is_in_corner = max(self.to_side, self.to_top_or_bottom) <= _NEAR_EDGE
        return self.is_subtitle or is_title or is_banner or is_in_corner

    @property
    def is_placed_like_score(self) -> bool:
        return self.to_side <= _SCORE_TO_SIDE and self.to_top_or_bottom <= _SCORE_TO_TOP_OR_BOTTOM

    def is_stacked_with(self, other: "_Box") -> bool:
        """Return whether another line starts directly above or below this one."""
        height = self.bottom - self.top
        is_next_line = height / 2 < abs(other.top - self.top) < 2 * height
        return is_next_line and abs(other.left - self.left) <= _MAX_INDENT

    def expand(self, margin: float) -> "_Box":
        """Return the box with a margin on each side, which may extend past the frame."""
        return _Box(
            self.left - margin, self.top - margin, self.right + margin, self.bottom + margin
        )

    def crop(self, image: NDArray[Any]) -> NDArray[Any]:
        """Return a view of the box's pixels in a frame or a mask [h, w, ...] of any size."""
        height, width = image.shape[:2]
        rows = slice(max(int(self.top * height), 0), int(self.bottom * height) + 1)
        columns = slice(max(int(self.left * width), 0), int(self.right * width) + 1)
        return image[rows, columns]


class _Line(NamedTuple):
    """A line of text that OCR has read."""

    confidence: float
    text: str
    box: _Box


def _measure_clip(clip: Sequence[Frame]) -> dict[str, float | str | None]:
    """Return the confidence of a clip's added text and of its score box, which may be 0."""
    frames = [frame for frame in clip if frame.rgb is not None]
    if not frames:
        return {}

    added_lines = []
    score_lines = []
    for frame in frames[::2]:
        assert frame.rgb is not None
        boxes = _detect_lines(frame.rgb)
        added = [box for box in boxes if box.is_placed_like_added_text]
        added_lines += _read_fixed_lines(added, frame, frames)
        added_lines += _read_lines(_find_scrolling(boxes, frame), frame.rgb)

        near_corner = [box for box in boxes if box.is_placed_like_score]
        for line in _read_fixed_lines(near_corner, frame, frames):
            if _RESULT.search(line.text) or any(map(line.box.is_stacked_with, near_corner)):
                score_lines.append(line)

    best = max(added_lines, default=None)
    return {
        "subtitles": best.confidence if best else 0.0,
        "subtitles_text": best.text if best else None,
        "score_box": max((line.confidence for line in score_lines), default=0.0),
    }


def _read_fixed_lines(boxes: Sequence[_Box], frame: Frame, clip: Sequence[Frame]) -> list[_Line]:
    """Read the widest of those boxes of a frame that stay in place during the clip."""
    assert frame.rgb is not None
    return _read_lines([box for box in boxes if _stays_in_place(box, frame, clip)], frame.rgb)


def _find_scrolling(boxes: Sequence[_Box], frame: Frame) -> list[_Box]:
    """Return the lines that move between a frame and its partner, unless the scene moves too."""
    if not boxes or frame.rgb is None or frame.partner is None:
        return []
    [has_changed] = find_changes([frame.rgb, frame.partner])
    moving_boxes = [box for box in boxes if box.crop(has_changed).mean() >= _MIN_CHANGED]

    other_changes = has_changed.copy()
    for box in moving_boxes:
        box.expand(_CHANGE_MARGIN).crop(other_changes).fill(False)
    return moving_boxes if other_changes.sum() <= _MAX_OTHER_CHANGES * has_changed.sum() else []


def _read_lines(boxes: Sequence[_Box], rgb: Pixels) -> list[_Line]:
    """Read the widest boxes of a frame [h, w, 3]."""
    lines = []
    for box in sorted(boxes, key=lambda box: box.width, reverse=True)[:_MAX_LINES]:
        result = load_ocr(0.0)(box.crop(rgb)[..., ::-1], use_det=False, use_rec=True)
        text = result.txts[0]
        if sum(character.isalnum() for character in text) >= _MIN_CHARACTERS:
            lines.append(_Line(float(result.scores[0]), text, box))
    return lines


def _detect_lines(rgb: Pixels) -> list[_Box]:
    """Return the horizontal lines of text in a frame [h, w, 3] uint8, without reading them."""
    if min(rgb.shape[:2]) < _STRIDE:
        return []
    scale = (_AREA / (rgb.shape[0] * rgb.shape[1])) ** 0.5
    height, width = (max(round(side * scale / _STRIDE), 1) * _STRIDE for side in rgb.shape[:2])
    bgr = resize(rgb, height, width)[..., ::-1]
    detections = load_ocr(0.0)(bgr, use_det=True, use_rec=False).boxes
    if detections is None:
        return []

    boxes = []
    for corners in detections:  # The corners [4, 2] run clockwise from the top left.
        dx, dy = corners[1] - corners[0]
        is_horizontal = abs(np.degrees(np.arctan2(dy, dx))) <= _MAX_DEGREES
        is_too_tall = np.ptp(corners[:, 1]) > min(_MAX_HEIGHT * height, dx)
        if is_horizontal and not is_too_tall:
            fractions = corners / (width, height)
            boxes.append(_Box(*fractions.min(axis=0), *fractions.max(axis=0)))
    return boxes


def _stays_in_place(box: _Box, frame: Frame, clip: Sequence[Frame]) -> bool:
    """Return whether another frame of the clip shows a line of ``frame`` at the same place."""
    other_images = [other.rgb for other in clip if other is not frame]
    if box.is_subtitle:
        # A subtitle may be gone in the next frame, but the partner follows much sooner.
        other_images.append(frame.partner)

    assert frame.rgb is not None
    for other in other_images:
        if other is None:
            continue
        resized = resize(frame.rgb, other.shape[0], other.shape[1])  # Partners are smaller.
        if find_fixed_edges([box.crop(resized), box.crop(other)]).fraction >= _MIN_FIXED_FRACTION:
            return True
    return False
