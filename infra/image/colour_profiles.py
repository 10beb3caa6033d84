"""Convert pixels with a colour profile (ICC.1:2022) to sRGB.

LittleCMS needs 19 ms per megapixel, which is more than decoding takes. Most profiles of RGB images
consist of three tone curves and a matrix, which OpenCV applies in 4 ms. This fast path is only used
if it agrees with LittleCMS on a set of test colours. Profiles equal to sRGB need no conversion.
"""

import io
import struct
from collections.abc import Callable
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageCms

from nextscale.infra.image.tone_mapping import Primaries, srgb_matrix, srgb_values
from nextscale.infra.lazy_modules import cv2

Conversion = Callable[[NDArray[np.uint8]], NDArray[np.uint8]]
"""A function that converts pixels [h, w, 3] to sRGB."""

_TOLERANCE = 2  # Conversions count as equal if they differ by at most this many of 255 levels.
_HEADER_BYTES = 128
_TAG_ENTRY_BYTES = 12
_MAX_TAGS = 100
_FIXED_POINT_ONE = 65536  # Profiles store numbers with 16 fractional bits.
ADOBE_RGB: Primaries = (0.64, 0.33), (0.21, 0.71), (0.15, 0.06)


class ProfileError(ValueError):
    """The colour profile is damaged, or does not fit the image's colour mode."""


def convert_image(image: Image.Image, profile: bytes | None) -> Image.Image:
    """Convert an image of mode CMYK or LAB to sRGB. LAB needs no profile. Raises ProfileError."""
    return _littlecms_transform(profile, image.mode).apply(image)


@lru_cache(maxsize=64)
def rgb_conversion(profile: bytes, is_grey: bool) -> Conversion | None:
    """Return a function that converts pixels with an ICC profile to sRGB, or None if they are sRGB.

    If ``is_grey``, the three channels are equal, and the profile may be a greyscale profile. Raises
    ProfileError.
    """
    ramp = np.arange(256, dtype=np.uint8)
    # Bytes 16 to 19 name the profile's colour space. For grey, a lookup table is enough.
    if is_grey and profile[16:20] == b"GRAY":
        grey = Image.fromarray(ramp[None])
        table = np.asarray(_littlecms_transform(profile, "L").apply(grey)).reshape(1, 256, 3)
        if np.abs(table[0] - ramp[:, None].astype(int)).max() <= _TOLERANCE:
            return None
        return lambda rgb: np.asarray(cv2.LUT(rgb, table), np.uint8)

    # Convert a grid of colours with LittleCMS, and use the cheapest method that gives the same
    # result: no conversion, curves and a matrix, or LittleCMS itself.
    transform = _littlecms_transform(profile, "RGB")
    levels = np.arange(0, 256, 51, dtype=np.uint8)
    test_colours = np.stack(np.meshgrid(levels, levels, levels), -1).reshape(1, -1, 3)
    expected = np.asarray(transform.apply(Image.fromarray(test_colours))).astype(int)
    if np.abs(expected - test_colours).max() <= _TOLERANCE:
        return None

    conversion = _curves_and_matrix(profile)
    if conversion and np.abs(conversion(test_colours) - expected).max() <= _TOLERANCE:
        return conversion
    return lambda rgb: np.asarray(transform.apply(Image.fromarray(rgb)), np.uint8)


@lru_cache(maxsize=64)
def gamma_conversion(gamma: float, primaries: Primaries) -> Conversion:
    """Return the conversion to sRGB for pixels with these primaries and a plain gamma curve."""
    curve = (np.arange(256) / 255) ** gamma
    return _matrix_conversion(np.repeat(curve[:, None], 3, axis=1), srgb_matrix(primaries))


@lru_cache(maxsize=16)
def _littlecms_transform(profile: bytes | None, mode: str) -> ImageCms.ImageCmsTransform:
    """Build the transform to sRGB for an ICC profile (None means LAB). Raises ProfileError."""
    # Perceptual tables of printer profiles would also change colours that sRGB contains.
    intent = ImageCms.Intent.RELATIVE_COLORIMETRIC
    try:
        file = ImageCms.createProfile("LAB") if profile is None else io.BytesIO(profile)
        source = ImageCms.ImageCmsProfile(file)
        srgb = ImageCms.createProfile("sRGB")
        return ImageCms.buildTransform(source, srgb, mode, "RGB", intent)
    except (OSError, ImageCms.PyCMSError) as error:
        raise ProfileError(f"{mode} pixels with an unsuitable colour profile: {error}") from error


def _curves_and_matrix(profile: bytes) -> Conversion | None:
    """Return a fast conversion from a profile's tone curves and matrix, or None without them."""
    # After the header, a table lists the name, position and length of each tag (data block).
    (num_tags,) = struct.unpack_from(">I", profile, _HEADER_BYTES)
    tags = {}
    for i in range(min(num_tags, _MAX_TAGS)):
        entry_start = _HEADER_BYTES + 4 + _TAG_ENTRY_BYTES * i
        name, start, length = struct.unpack_from(">4sII", profile, entry_start)
        tags[name] = profile[start : start + length]

    try:
        curves = np.stack([_tone_curve(tags[name]) for name in (b"rTRC", b"gTRC", b"bTRC")], axis=1)
        colours = [struct.unpack_from(">3i", tags[name], 8) for name in (b"rXYZ", b"gXYZ", b"bXYZ")]
    except KeyError, ValueError, struct.error:
        return None

    # Combine two matrices: from the profile's linear RGB to XYZ, and from XYZ to linear sRGB.
    srgb = ImageCms.createProfile("sRGB")
    channels = (srgb.red_colorant, srgb.green_colorant, srgb.blue_colorant)
    srgb_to_xyz = np.array([channel[0] for channel in channels if channel]).T
    matrix = np.linalg.inv(srgb_to_xyz) @ np.array(colours).T / _FIXED_POINT_ONE
    return _matrix_conversion(curves, matrix)


def _tone_curve(tag: bytes) -> NDArray[np.float64]:
    """Evaluate an ICC tone curve, and return the linear light of the pixel values 0 to 255.

    Lookup tables, gamma curves and sRGB-like parametric curves are supported. Other types raise
    ValueError.
    """
    value = np.arange(256) / 255
    type_, count = struct.unpack_from(">4s4xI", tag)
    if type_ == b"curv":
        numbers = np.frombuffer(tag, ">u2", count, 12)
        if count > 1:
            return np.interp(value, np.linspace(0, 1, count), numbers / 65535)
        return value ** (numbers[0] / 256 if count else 1.0)  # A single entry is a gamma.

    function_type = count >> 16  # A parametric curve has its type in the place of the count.
    if type_ != b"para" or function_type not in (0, 3):
        raise ValueError(f"type {type_!r} {function_type}")
    if function_type == 0:
        return value ** (struct.unpack_from(">i", tag, 12)[0] / _FIXED_POINT_ONE)
    parameters = struct.unpack_from(">5i", tag, 12)
    gamma, a, b, c, d = [parameter / _FIXED_POINT_ONE for parameter in parameters]
    return np.where(value >= d, (a * value + b).clip(0) ** gamma, c * value)


def _matrix_conversion(curves: NDArray[np.float64], matrix: NDArray[np.float64]) -> Conversion:
    """Return a function that converts pixels to sRGB with two lookup tables and a matrix.

    Args:
        curves: The linear light, from 0 to 1, of each pixel value and channel [256, 3].
        matrix: The map [3, 3] from this linear RGB to linear sRGB.
    """
    to_linear = np.round(curves * 65535).astype(np.uint16)[None]
    if (to_linear == to_linear[..., :1]).all():
        to_linear = to_linear[..., :1]  # One table for all channels is twice as fast.
    to_srgb = srgb_values()[None]

    def convert(rgb: NDArray[np.uint8]) -> NDArray[np.uint8]:
        # `transform` clips colours that sRGB does not contain.
        linear_srgb = cv2.transform(cv2.LUT(rgb, to_linear), matrix)
        return np.asarray(cv2.LUT(linear_srgb, to_srgb), np.uint8)

    return convert
