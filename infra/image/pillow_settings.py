"""The supported image formats, and global Pillow settings that apply in ``with decoding:``."""

import io
import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from PIL import AvifImagePlugin, Image, ImageFile, PngImagePlugin, features

from nextscale.infra.global_settings import SharedSettings
from nextscale.infra.image.repair import MAX_PNG_TEXT

_SETTINGS: list[tuple[object, str, object]] = [
    (Image, "MAX_IMAGE_PIXELS", None),  # `pixels.decode` checks the size itself.
    (ImageFile, "LOAD_TRUNCATED_IMAGES", False),  # Many training programs enable this.
    (PngImagePlugin, "MAX_TEXT_CHUNK", MAX_PNG_TEXT),
    (AvifImagePlugin, "DEFAULT_MAX_THREADS", 1),
]
try:
    import pillow_heif
except ImportError:  # Photos from iPhones are then reported as an unknown format.
    HAS_HEIF = False
else:
    HAS_HEIF = True
    _DISABLED = ("THUMBNAILS", "DEPTH_IMAGES", "AUX_IMAGES", "DISABLE_SECURITY_LIMITS")
    _SETTINGS += [(pillow_heif.options, name, False) for name in _DISABLED]
    _SETTINGS += [(pillow_heif.options, "DECODE_THREADS", 1)]

FORMATS: tuple[str, ...] = ("JPEG", "PNG", "WEBP", "GIF", "BMP", "TIFF", "JPEG2000")
if HAS_HEIF:
    FORMATS += ("HEIF",)
if features.check("avif"):
    FORMATS += ("AVIF",)
_PILLOW_FORMATS = tuple(name for name in FORMATS if name != "HEIF")
_HEIF = re.compile(rb"....ftyp(he[iv][cxms]|mif1|msf1)", re.DOTALL)
_EXTENDED_WEBP = re.compile(rb"RIFF....WEBPVP8X.....", re.DOTALL)  # The last byte has the flags.
_WEBP_ANIMATION = 0x02
_WEBP_ALPHA = 0x10


def open_image(data: bytes) -> ImageFile.ImageFile:
    """Open a file in one of `FORMATS`. Call this in ``with decoding:``. Raises Pillow's errors."""
    # Call the HEIF plugin directly, because registering it would affect the whole program.
    if HAS_HEIF and _HEIF.match(data):
        with suppress(SyntaxError):  # A file with the brand mif1 or msf1 may also be an AVIF.
            return pillow_heif.HeifImageFile(io.BytesIO(data))  # type: ignore[no-untyped-call]
    if _EXTENDED_WEBP.match(data) and data[20] & _WEBP_ANIMATION:
        # Without this flag, Pillow 13 reads the transparent canvas around the frames as black.
        data = data[:20] + bytes([data[20] | _WEBP_ALPHA]) + data[21:]
    return Image.open(io.BytesIO(data), formats=_PILLOW_FORMATS)


@contextmanager
def _our_settings() -> Iterator[None]:
    """Apply `_SETTINGS` and ignore warnings about images in the block, and then restore both."""
    previous_settings = [(module, name, getattr(module, name)) for module, name, _ in _SETTINGS]
    try:
        for module, name, value in _SETTINGS:
            setattr(module, name, value)
        with warnings.catch_warnings():
            # Pillow reports damaged and very large images with these categories.
            warnings.simplefilter("ignore", UserWarning)
            warnings.simplefilter("ignore", RuntimeWarning)
            yield
    finally:
        for module, name, value in previous_settings:
            setattr(module, name, value)


decoding = SharedSettings(_our_settings)
"""Applies our settings and hides warnings about images, while a thread is in ``with decoding:``."""
