"""Decoded images as NumPy arrays: their type, decoding errors, and resizing."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.lazy_modules import cv2

Pixels = NDArray[np.uint8]

MAX_PIXELS = 200_000_000
# When an image is downscaled, its long side is limited to this multiple of `short_side`.
MAX_ASPECT = 8
TRANSPOSED_ORIENTATIONS = (5, 6, 7, 8)  # These EXIF orientations swap rows and columns.
# `resize_by_halving` is fast between these factors. Its interpolation would blur an image that
# shrinks less, and would make thin lines uneven in an image that shrinks more.
_MIN_HALVING_FACTOR = 1.25
MAX_HALVING_FACTOR = 2.5
_MAX_ROUNDING_DISTORTION = 0.01  # Decoders round the sides, which changes the aspect ratio.


class DecodeError(Exception):
    """An image or video file cannot be used.

    ``type`` is ``empty``, ``unknown_format``, ``too_many_pixels``, ``truncated``, ``corrupt`` or
    ``unsupported_mode``, or a type of `infra.video.decode`. The message is a single line.
    """

    def __init__(self, type_: str, message: str) -> None:
        super().__init__(message)
        self.type = type_

    def __reduce__(self) -> tuple[type["DecodeError"], tuple[str, str]]:
        return DecodeError, (self.type, str(self))  # Decoder processes pickle their errors.


def check_size(width: int, height: int, max_pixels: int) -> None:
    """Raise DecodeError ``too_many_pixels`` if an image has more than ``max_pixels`` pixels."""
    if width * height > max_pixels:
        raise DecodeError("too_many_pixels", f"{width} x {height} pixels: more than {max_pixels:,}")


@dataclass(frozen=True)
class Unscaled:
    """A decoder's output. Colours and orientation are corrected after downscaling, to save time."""

    rgb: Pixels  # The pixels [h, w, 3], in the file's colour space and orientation.
    size: tuple[int, int]  # The file's width and height with square pixels.
    convert_to_srgb: Callable[[Pixels], Pixels] | None = None
    orientation: int = 1  # The EXIF orientation that is not applied yet.

    def downscale(self, short_side: int | None) -> Pixels:
        """Return upright sRGB pixels [h, w, 3] with at most ``short_side``. None keeps the size."""
        width, height = reduced_size(*self.size, short_side)
        rgb = self.rgb
        # Halving is several times as fast as resizing by other factors.
        while rgb.shape[0] >= 2 * height and rgb.shape[1] >= 2 * width:
            rgb = halve(rgb)
        return self._to_upright_srgb(resize(rgb, height, width))

    def downscale_if_distorted(self, short_side: int | None) -> Pixels:
        """Return upright sRGB pixels [h, w, 3], at the decoder's size if its pixels are square."""
        width, height = self.size
        pixel_ratio = (width / self.rgb.shape[1]) / (height / self.rgb.shape[0])
        if abs(pixel_ratio - 1) > _MAX_ROUNDING_DISTORTION:
            return self.downscale(short_side)
        return self._to_upright_srgb(self.rgb)

    def _to_upright_srgb(self, rgb: Pixels) -> Pixels:
        if self.convert_to_srgb is not None:
            rgb = self.convert_to_srgb(rgb)
        return _apply_orientation(rgb, self.orientation)


@dataclass(frozen=True)
class Decoded:
    """A decoded image and the properties of its file."""

    rgb: Pixels  # The upright pixels [h, w, 3], possibly downscaled.
    width: int  # Width and height describe the upright image before downscaling.
    height: int
    format: str
    mode: str  # Pillow's name for the stored pixel format, such as "CMYK".
    orientation: int  # The EXIF orientation in the file, from 1 to 8.
    hdr: bool  # Whether the file contains HDR, which decoding converts to SDR.
    repaired: tuple[str, ...]  # The defects that were tolerated (see `operators.image.probe`).
    unscaled: Unscaled | None = None  # All pixels of the file, if `full_size` was requested.


def reduced_size(width: int, height: int, short_side: int | None) -> tuple[int, int]:
    """Return (width, height) after downscaling to ``short_side``. None keeps the size.

    The long side is limited to ``MAX_ASPECT * short_side``. Sizes are rounded up, as in scaled JPEG
    decoding.
    """
    short = min(width, height)
    long = max(width, height)
    if short_side is None or (short <= short_side and long <= MAX_ASPECT * short_side):
        return width, height

    if long > MAX_ASPECT * short:
        old_side = long
        new_side = MAX_ASPECT * short_side
    else:
        old_side = short
        new_side = short_side
    return ceil_div(width * new_side, old_side), ceil_div(height * new_side, old_side)


def _apply_orientation(rgb: Pixels, orientation: int) -> Pixels:
    """Turn an image [h, w, 3] upright, given its EXIF orientation (CIPA DC-008, tag 274)."""
    if orientation in TRANSPOSED_ORIENTATIONS:
        rgb = rgb.transpose(1, 0, 2)
    if orientation in (2, 3, 6, 7):
        rgb = rgb[:, ::-1]
    if orientation in (3, 4, 7, 8):
        rgb = rgb[::-1]
    return np.ascontiguousarray(rgb)


def resize(rgb: Pixels, height: int, width: int) -> Pixels:
    """Resize an image [h, w, 3], with area averaging to shrink it and bicubic to enlarge it."""
    old_height, old_width = rgb.shape[:2]
    if (old_height, old_width) == (height, width):
        return np.ascontiguousarray(rgb)
    is_shrinking = height <= old_height and width <= old_width
    method = cv2.INTER_AREA if is_shrinking else cv2.INTER_CUBIC
    return np.asarray(cv2.resize(rgb, (width, height), interpolation=method), np.uint8)


def resize_by_halving(rgb: Pixels, height: int, width: int) -> Pixels:
    """Resize an image [h, w, 3] nearly as `resize` does, but in half the time for common factors.

    OpenCV's area averaging is slow unless it halves. The image is therefore interpolated to twice
    the new size and then halved, if this is about as accurate.
    """
    factor = max(rgb.shape[0] / height, rgb.shape[1] / width)
    if not _MIN_HALVING_FACTOR < factor <= MAX_HALVING_FACTOR:
        return resize(rgb, height, width)
    doubled = cv2.resize(rgb, (2 * width, 2 * height), interpolation=cv2.INTER_LINEAR)
    return halve(np.asarray(doubled, np.uint8))


def thumbnail(rgb: Pixels, max_side: int = 224) -> Pixels:
    """Halve an RGB or grey image until its short side has at most ``max_side`` pixels.

    Other factors take several times as long.
    """
    while min(rgb.shape[:2]) > max_side:
        rgb = halve(rgb)
    return rgb


def halve(rgb: Pixels) -> Pixels:
    """Average blocks of 2 x 2 pixels of an RGB or grey image, without an odd last row or column."""
    height, width = rgb.shape[0] // 2, rgb.shape[1] // 2
    return resize(rgb[: 2 * height, : 2 * width], height, width)
