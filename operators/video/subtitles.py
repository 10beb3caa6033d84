"""Text that was burnt into a clip: subtitles, titles, names of channels and time stamps."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.schema import column, make_schema
from nextscale.infra.video.frames import Frame, frames_of
from nextscale.operators.columns import append_rows
from nextscale.operators.models.ocr import load_ocr, ocr_identity
from nextscale.operators.video.logo import find_fixed_edges

_AREA = 512 * 288  # Text is detected in frames with about this number of pixels.
_STRIDE = 32  # The detector needs sides that are multiples of this.
_MAX_DEGREES = 3  # Added text is horizontal, which text in the scene rarely is.
_MIN_CHARACTERS = 3
_MIN_FIXED_FRACTION = 0.4  # A line stays in place if this fraction of its edges does.
_MAX_LINES = 2  # Reading a line takes half as long as detecting all, so only the widest are read.

# These lengths are fractions of the frame's sides. They were chosen on public videos.
_MAX_HEIGHT = 0.4  # Taller boxes are textures instead of lines of text.
_MAX_OFF_CENTRE = 0.05
_SUBTITLE_ZONE = 0.35  # Subtitles lie within this distance from the bottom.
_MIN_TITLE_WIDTH = 0.35
_NEAR_EDGE = 0.12
_BANNER_ZONE = 0.2  # News banners lie within this distance from the bottom, and are not centred.
_MIN_BANNER_WIDTH = 0.2


@dataclass(frozen=True)
class Subtitles:
    """Detect subtitles, titles and other text that was added to a clip.

    OCR reads every second frame. A horizontal line counts if it stays in place, and is in a corner,
    along the bottom like a news banner, or centred like a subtitle or a title. Signs in the scene
    move with it, so they only count if a static camera shows them in such a place. Scrolling and
    vertical text is missed.

    Raises ConfigError (from ``identity``) if the extra `ocr` is not installed.
    """

    reads: ClassVar[tuple[str, ...]] = ("frames", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("subtitles", pa.float32(), "0..1", "The OCR confidence of burnt-in text, or 0."),
        column("subtitles_text", pa.string(), "", "The most confident line of burnt-in text."),
    )
    version: ClassVar[int] = 1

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
    def is_in_corner(self) -> bool:
        to_side = min(self.left, 1 - self.right)
        to_top_or_bottom = min(self.top, 1 - self.bottom)
        return max(to_side, to_top_or_bottom) <= _NEAR_EDGE

    def crop(self, rgb: Pixels) -> Pixels:
        """Return the box's pixels in a frame [h, w, 3] of any size."""
        height, width = rgb.shape[:2]
        rows = slice(int(self.top * height), int(self.bottom * height) + 1)
        columns = slice(int(self.left * width), int(self.right * width) + 1)
        return rgb[rows, columns]


def _measure_clip(clip: Sequence[Frame]) -> dict[str, float | str]:
    """Return the confidence and text of a clip's most confident added line, or a score of 0."""
    frames = [frame for frame in clip if frame.rgb is not None]
    if not frames:
        return {}

    lines = []
    for frame in frames[::2]:
        assert frame.rgb is not None
        boxes = [box for box in _detect_lines(frame.rgb) if _is_added(box, frame, frames)]
        boxes.sort(key=lambda box: box.width, reverse=True)
        for box in boxes[:_MAX_LINES]:
            result = load_ocr(0.0)(box.crop(frame.rgb)[..., ::-1], use_det=False, use_rec=True)
            text = result.txts[0]
            if sum(character.isalnum() for character in text) >= _MIN_CHARACTERS:
                lines.append((float(result.scores[0]), text))
    if not lines:
        return {"subtitles": 0.0}
    score, text = max(lines)
    return {"subtitles": score, "subtitles_text": text}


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


def _is_added(box: _Box, frame: Frame, clip: Sequence[Frame]) -> bool:
    """Return whether a line in ``frame`` is placed like added text, and stays in this place."""
    is_subtitle = box.is_centred and 1 - box.top <= _SUBTITLE_ZONE
    is_title = box.is_centred and box.width >= _MIN_TITLE_WIDTH
    is_banner = 1 - box.top <= _BANNER_ZONE and box.width >= _MIN_BANNER_WIDTH
    if not (is_subtitle or is_title or is_banner or box.is_in_corner):
        return False

    other_images = [other.rgb for other in clip if other is not frame]
    if is_subtitle:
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
