"""Convert pixels with a colour profile (ICC.1:2022) to sRGB.

LittleCMS needs 19 ms per megapixel, which is more than decoding takes. Most profiles of RGB images
consist of three curves and a matrix, which OpenCV applies in 4 ms. Each conversion is compared
with LittleCMS once. Profiles that are equal to sRGB need no conversion.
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
"""Converts [h, w, 3] to sRGB."""

_SAME = 2  # levels; conversions that differ less are equal
ADOBE_RGB: Primaries = (0.64, 0.33), (0.21, 0.71), (0.15, 0.06)


class ProfileError(ValueError):
    """The profile is damaged, or it belongs to another kind of pixels."""


def convert_image(image: Image.Image, profile: bytes | None) -> Image.Image:
    """Convert an image of mode CMYK or LAB to sRGB. LAB needs no profile. Raises ProfileError."""
    return _transform(profile, image.mode).apply(image)


@lru_cache(maxsize=64)
def rgb_conversion(profile: bytes, is_grey: bool) -> Conversion | None:
    """Return the conversion for pixels [h, w, 3], or None if they are sRGB. Raises ProfileError.

    If ``is_grey``, the three channels are equal, and the profile may be one for grey images.
    """
    ramp = np.arange(256, dtype=np.uint8)
    if is_grey and profile[16:20] == b"GRAY":
        grey = Image.fromarray(ramp[None])
        table = np.asarray(_transform(profile, "L").apply(grey)).reshape(1, 256, 3)
        if np.abs(table[0] - ramp[:, None].astype(int)).max() <= _SAME:
            return None
        return lambda rgb: np.asarray(cv2.LUT(rgb, table), np.uint8)
    transform = _transform(profile, "RGB")
    levels = np.arange(0, 256, 51, dtype=np.uint8)
    colours = np.stack(np.meshgrid(levels, levels, levels), -1).reshape(1, -1, 3)
    expected = np.asarray(transform.apply(Image.fromarray(colours))).astype(int)
    if np.abs(expected - colours).max() <= _SAME:
        return None
    conversion = _curves_and_matrix(profile)
    if conversion and np.abs(conversion(colours) - expected).max() <= _SAME:
        return conversion
    return lambda rgb: np.asarray(transform.apply(Image.fromarray(rgb)), np.uint8)


@lru_cache(maxsize=64)
def gamma_conversion(gamma: float, primaries: Primaries) -> Conversion:
    """Return the conversion from RGB with these colours and a gamma curve."""
    curve = (np.arange(256) / 255) ** gamma
    return _conversion(np.repeat(curve[:, None], 3, axis=1), srgb_matrix(primaries))


@lru_cache(maxsize=16)
def _transform(profile: bytes | None, mode: str) -> ImageCms.ImageCmsTransform:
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
    """Return the conversion of a profile with three curves and a matrix."""
    (num_tags,) = struct.unpack_from(">I", profile, 128)
    tags = {}
    for i in range(min(num_tags, 100)):
        name, start, length = struct.unpack_from(">4sII", profile, 132 + 12 * i)
        tags[name] = profile[start : start + length]
    try:
        curves = np.stack([_curve(tags[name]) for name in (b"rTRC", b"gTRC", b"bTRC")], axis=1)
        colours = [struct.unpack_from(">3i", tags[name], 8) for name in (b"rXYZ", b"gXYZ", b"bXYZ")]
    except (KeyError, ValueError, struct.error):
        return None
    srgb = ImageCms.createProfile("sRGB")
    channels = (srgb.red_colorant, srgb.green_colorant, srgb.blue_colorant)
    to_xyz = np.array([channel[0] for channel in channels if channel]).T
    return _conversion(curves, np.linalg.inv(to_xyz) @ np.array(colours).T / 65536)


def _curve(tag: bytes) -> NDArray[np.float64]:
    """Return the linear light of the values 0 to 255, for the common types of curves."""
    value = np.arange(256) / 255
    type_, count = struct.unpack_from(">4s4xI", tag)
    if type_ == b"curv":
        numbers = np.frombuffer(tag, ">u2", count, 12)
        if count > 1:
            return np.interp(value, np.linspace(0, 1, count), numbers / 65535)
        return value ** (numbers[0] / 256 if count else 1.0)
    kind = count >> 16
    if type_ != b"para" or kind not in (0, 3):
        raise ValueError(f"type {type_!r} {kind}")
    if kind == 0:
        return value ** (struct.unpack_from(">i", tag, 12)[0] / 65536)
    gamma, a, b, c, d = (number / 65536 for number in struct.unpack_from(">5i", tag, 12))
    return np.where(value >= d, (a * value + b).clip(0) ** gamma, c * value)


def _conversion(curves: NDArray[np.float64], matrix: NDArray[np.float64]) -> Conversion:
    """Return the conversion for linear light [256, 3] and a matrix [3, 3] to linear sRGB."""
    light = np.round(curves * 65535).astype(np.uint16)[None]
    if (light == light[..., :1]).all():
        light = light[..., :1]  # twice as fast
    values = srgb_values()[None]

    def convert(rgb: NDArray[np.uint8]) -> NDArray[np.uint8]:
        # `transform` clips colours that sRGB does not contain.
        return np.asarray(cv2.LUT(cv2.transform(cv2.LUT(rgb, light), matrix), values), np.uint8)

    return convert
