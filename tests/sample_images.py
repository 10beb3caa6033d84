"""Encode images for tests, draw a portrait, and compute reference hashes."""

import io
import zlib
from typing import Any

import numpy as np
import pytest
from PIL import Image

FACE_BOX = [0.25, 0.125, 0.375, 0.375]


def encode(image: Image.Image, format_: str, **options: Any) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, format_, **options)
    return buffer.getvalue()


def png_chunk(name: bytes, content: bytes, wrong: int = 0) -> bytes:
    crc = zlib.crc32(name + content) ^ wrong
    return len(content).to_bytes(4, "big") + name + content + crc.to_bytes(4, "big")


def pdq_of(image: Image.Image) -> str:
    """Return the hash of the full image, as Meta's tools write it."""
    bits, _ = pytest.importorskip("pdqhash").compute(np.array(image.convert("RGB")))
    return f"{int(''.join(map(str, bits)), 2):064x}"


def portrait(scale=1):
    """Return a grey image of 512x384 whose only detail is a chessboard in `FACE_BOX`."""
    grey = np.full((384, 512), 128, np.uint8)
    grey[48:144, 128:192] = (np.indices((96, 64)) // 8).sum(axis=0) % 2 * 255
    return Image.fromarray(grey.repeat(scale, 0).repeat(scale, 1)).convert("RGB")


def encode_png(rgb):
    buffer = io.BytesIO()
    Image.fromarray(rgb).save(buffer, "PNG")
    return buffer.getvalue()
