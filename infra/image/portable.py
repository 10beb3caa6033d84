"""Portable files for exports: images without metadata that other programs decode as we do.

A portable file is a JPEG, PNG or WebP for which ``Image.open(file).convert("RGB")`` gives the
pixels of `infra.image.pixels.decode`, with Pillow's default settings and without plugins. OpenCV
and `ImageOps.exif_transpose` give the same pixels.
"""

import io
import math
from typing import NamedTuple

from PIL import Image

from nextscale.infra.image.arrays import Pixels, resize
from nextscale.infra.image.pillow_settings import decoding, open_image
from nextscale.infra.image.pixels import encode_jpeg
from nextscale.infra.image.properties import (
    code_points,
    colour_conversion,
    orientation,
    pixel_ratio,
)
from nextscale.infra.image.stripping import strip_metadata

# By default, Pillow warns above this size, and raises above twice this size.
PILLOW_MAX_PIXELS = 89_478_485
_JPEG_MAX_SIDE = 65_500  # This is libjpeg's limit in pixels.


class Portable(NamedTuple):
    """A portable file and its size in pixels."""

    data: bytes
    width: int
    height: int


def copy_portable(data: bytes) -> Portable | None:
    """Strip a file's metadata without re-encoding it, if the result is portable.

    Returns None if other programs would see different pixels, so that `encode_portable` is needed.
    JPEGs are not decoded here, so ``data`` should be a file that `decode` accepts.
    """
    file = strip_metadata(data)
    if file is None or file.width * file.height > PILLOW_MAX_PIXELS:
        return None
    is_portable = file.is_plain or _is_shown_as_stored(data)
    return Portable(file.data, file.width, file.height) if is_portable else None


def _is_shown_as_stored(data: bytes) -> bool:
    """Return whether `decode` changes neither the geometry nor the colours of a file."""
    try:
        with decoding, open_image(data) as image:
            return (
                orientation(image) == 1
                and pixel_ratio(image) == 1
                and colour_conversion(image, code_points(image, data)) is None
                and not _is_transparent(image)
            )
    except OSError, SyntaxError, ValueError:  # `decode` will repair the file or report it.
        return False


def _is_transparent(image: Image.Image) -> bool:
    if not image.has_transparency_data:
        return False
    return image.convert("RGBA").getchannel("A").getextrema() != (255, 255)


def encode_portable(rgb: Pixels, original: bytes, format_: str) -> Portable:
    """Encode decoded pixels as a portable file.

    Lossy formats become a JPEG of quality 95, and the others a PNG. An image with more than
    `PILLOW_MAX_PIXELS` is downscaled.

    Args:
        rgb: The pixels [h, w, 3].
        original: The file that they were decoded from. It shows whether a WebP was lossless.
        format_: The `Decoded.format` of that file.
    """
    height, width = rgb.shape[:2]
    scale = min(1.0, math.sqrt(PILLOW_MAX_PIXELS / (height * width)))
    height = max(1, int(height * scale))
    width = max(1, int(width * scale))
    rgb = resize(rgb, height, width)

    is_lossy_webp = format_ == "WEBP" and b"VP8L" not in original
    is_lossy = format_ in ("JPEG", "HEIF", "AVIF") or is_lossy_webp
    if is_lossy and max(height, width) <= _JPEG_MAX_SIDE:
        return Portable(encode_jpeg(rgb), width, height)
    file = io.BytesIO()
    Image.fromarray(rgb).save(file, "PNG", compress_level=3)
    return Portable(file.getvalue(), width, height)
