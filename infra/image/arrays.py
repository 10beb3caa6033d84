"""Images as arrays, and why a file could not become one."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.lazy_modules import cv2

Pixels = NDArray[np.uint8]

MAX_PIXELS = 200_000_000
MAX_ASPECT = 8  # of reduced images: longer ones are reduced to this many times `short_side`


class DecodeError(Exception):
    """An image or video file cannot be used.

    ``type`` is ``empty``, ``unknown_format``, ``too_many_pixels``, ``truncated``, ``corrupt`` or
    ``unsupported_mode``, or a type of `infra.video.decode`. The message is a single line.
    """

    def __init__(self, type_: str, message: str) -> None:
        super().__init__(message)
        self.type = type_

    def __reduce__(self) -> tuple[type["DecodeError"], tuple[str, str]]:
        return DecodeError, (self.type, str(self))  # for errors of child processes


def check_size(width: int, height: int, max_pixels: int) -> None:
    """Raise DecodeError ``too_many_pixels`` for larger images."""
    if width * height > max_pixels:
        raise DecodeError("too_many_pixels", f"{width} x {height} pixels: more than {max_pixels:,}")


@dataclass(frozen=True)
class Decoded:
    """A decoded image and the properties of its file."""

    rgb: Pixels  # [h, w, 3], upright, possibly reduced
    width: int  # of the full image, upright
    height: int
    format: str
    mode: str  # of the stored pixels, as Pillow names it
    orientation: int  # EXIF value in the file, 1 to 8
    hdr: bool  # whether the file contains HDR, which is reduced to SDR
    repaired: tuple[str, ...]  # tolerated errors, as in `operators.image.probe`


def resize(rgb: Pixels, height: int, width: int) -> Pixels:
    """Reduce an image [h, w, 3] by area, or enlarge it by bicubic interpolation."""
    h, w = rgb.shape[:2]
    if (h, w) == (height, width):
        return np.ascontiguousarray(rgb)
    reduces = height <= h and width <= w
    method = cv2.INTER_AREA if reduces else cv2.INTER_CUBIC
    return np.asarray(cv2.resize(rgb, (width, height), interpolation=method), np.uint8)


def thumbnail(rgb: Pixels, max_side: int = 224) -> Pixels:
    """Halve an image, also a grey one, until its short side has at most ``max_side`` pixels.

    Each pixel is the mean of the four pixels under it. An odd last row or column is dropped. Other
    factors take several times as long.
    """
    while min(rgb.shape[:2]) > max_side:
        h, w = rgb.shape[0] // 2, rgb.shape[1] // 2
        half = cv2.resize(rgb[: 2 * h, : 2 * w], (w, h), interpolation=cv2.INTER_AREA)
        rgb = np.asarray(half, np.uint8)
    return rgb
