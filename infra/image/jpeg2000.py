"""Correct the colours of JPEG 2000 images with more than 8 bits per channel."""

import numpy as np
from PIL import Image

from nextscale.infra.image.arrays import DecodeError
from nextscale.infra.lazy_modules import cv2

_CODESTREAM = b"\xff\x4f\xff\x51"  # The markers SOC and SIZ (ISO/IEC 15444-1, A.5.1).
_DEPTH_OFFSET = 42  # The first channel's depth is this many bytes after the start.


def restore_highlights(image: Image.Image, data: bytes) -> None:
    """Fix the highlights of a loaded JPEG 2000 with more than 8 bits per channel, in place.

    Pillow 13 rounds the brightest values up to 256, which overflows to 0. OpenCV therefore decodes
    the file ``data`` again. Raises DecodeError ``unsupported_mode`` if OpenCV cannot do so and the
    image contains a 0, which may be an overflow.
    """
    # Read the bit depth from the codestream, which is the whole file or lies in its "jp2c" box.
    start = 0 if data.startswith(_CODESTREAM) else data.index(_CODESTREAM, data.index(b"jp2c"))
    bits = (data[start + _DEPTH_OFFSET] & 0x7F) + 1
    if bits <= 8 or image.mode.startswith("I"):  # Modes such as "I;16" keep all bits.
        return

    num_channels = len(image.getbands())
    samples = None
    if image.mode in ("RGB", "RGBA"):
        samples = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_UNCHANGED)

    if samples is not None and samples.shape == (image.height, image.width, num_channels):
        pixels = (np.asarray(samples, np.uint16) >> (bits - 8)).clip(max=255).astype(np.uint8)
        image.frombytes(pixels.tobytes(), "raw", image.mode.replace("RGB", "BGR"))
    elif not np.asarray(image).all():  # The image contains a 0.
        raise DecodeError(
            "unsupported_mode",
            f"white may be read as black in this {bits}-bit {image.mode} JPEG 2000",
        )
