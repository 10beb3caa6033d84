"""Convert encoded image files to pixels and back.

Images are decoded to 8-bit sRGB, upright and with square pixels. Colour profiles are applied, HDR
is reduced to SDR, and transparent images are placed on a background on which they are visible. Of
an animation, the first frame with visible content is used.

Decoding and resizing use one thread, because each core already has a worker. The thread pools of
OpenCV and of the AVIF and HEIF decoders are disabled for the whole process.
"""

import io
from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from nextscale.infra.image.arrays import (
    MAX_ASPECT,
    MAX_PIXELS,
    Decoded,
    DecodeError,
    Pixels,
    resize,
    thumbnail,
)
from nextscale.infra.schema import IMAGE_TYPE

__all__ = ["MAX_ASPECT", "MAX_PIXELS", "DecodeError", "Decoded", "Pixels"]


def decode(data: bytes, short_side: int | None = None, max_pixels: int = MAX_PIXELS) -> Decoded:
    """Decode an image, turn it upright, and reduce it to ``short_side`` pixels if it is larger.

    JPEGs are reduced by 2, 4 or 8 while decoding (scaled DCT), and all images by area afterwards.
    The long side is at most ``MAX_ASPECT * short_side``. Raises DecodeError. Images with more than
    ``max_pixels`` are rejected before decoding. A MemoryError is not an error of the file and is
    raised unchanged.
    """
    # Commands that only read tables import this module, but do not need the decoders.
    from nextscale.infra.image.decoding import decode_file

    return decode_file(data, short_side, max_pixels)


def resize_crop(rgb: Pixels, height: int, width: int) -> tuple[Pixels, float]:
    """Crop ``rgb`` around its centre to the ratio of ``height`` x ``width``, and scale it.

    Returns the crop [height, width, 3] and the share of pixels that was cropped away, 0..1. Images
    are reduced by area and enlarged by bicubic interpolation.
    """
    h, w = rgb.shape[:2]
    crop_h, crop_w = h, w
    if w * height >= h * width:
        crop_w = min(w, max(1, round(h * width / height)))
    else:
        crop_h = min(h, max(1, round(w * height / width)))
    top, left = (h - crop_h) // 2, (w - crop_w) // 2
    crop = rgb[top : top + crop_h, left : left + crop_w]
    return resize(crop, height, width), 1.0 - crop_h * crop_w / (h * w)


def encode_jpeg(rgb: Pixels, quality: int = 95) -> bytes:
    """Encode [h, w, 3] uint8 as a JPEG with full-resolution chroma (4:4:4), without metadata.

    The tokenizer is trained on these pixels and would learn the artefacts of reduced chroma.
    """
    from PIL import Image

    buffer = io.BytesIO()
    Image.fromarray(rgb).save(buffer, "JPEG", quality=quality, subsampling=0)
    return buffer.getvalue()


def to_struct(images: Sequence[Pixels | None]) -> pa.StructArray:
    """Convert images to an Arrow array of `schema.IMAGE_TYPE`. None becomes null."""
    sizes = [0 if image is None else image.size for image in images]
    offsets = np.concatenate([[0], np.cumsum(sizes, dtype=np.int64)]).astype(np.int64)
    # Arrow's pool reuses its pages between batches, so that they do not fault in again.
    buffer = pa.allocate_buffer(int(offsets[-1]))
    data = np.frombuffer(buffer, np.uint8) if len(buffer) else np.empty(0, np.uint8)
    for image, start, size in zip(images, offsets, sizes, strict=False):
        if image is not None:
            data[start : start + size] = image.reshape(-1)
    rgb = pa.LargeBinaryArray.from_buffers(
        pa.large_binary(), len(images), [None, pa.py_buffer(offsets), buffer]
    )
    missing = pa.array([image is None for image in images], pa.bool_())
    heights = pa.array([0 if p is None else p.shape[0] for p in images], pa.int32())
    widths = pa.array([0 if p is None else p.shape[1] for p in images], pa.int32())
    return pa.StructArray.from_arrays([heights, widths, rgb], fields=list(IMAGE_TYPE), mask=missing)


def from_struct(column: pa.ChunkedArray | pa.StructArray) -> list[Pixels | None]:
    """Return the images [h, w, 3] of a column of `schema.IMAGE_TYPE`, as read-only views."""
    chunks = column.chunks if isinstance(column, pa.ChunkedArray) else [column]
    images: list[Pixels | None] = []
    for chunk in chunks:
        if len(chunk) == 0:
            continue
        rgb = chunk.field("rgb")
        _, offset_buffer, data_buffer = rgb.buffers()
        offsets = np.frombuffer(offset_buffer, np.int64)[rgb.offset : rgb.offset + len(rgb) + 1]
        data = np.frombuffer(data_buffer, np.uint8) if data_buffer else np.empty(0, np.uint8)
        data.setflags(write=False)  # other tables may share these bytes
        heights = chunk.field("height").to_pylist()
        widths = chunk.field("width").to_pylist()
        for i, valid in enumerate(chunk.is_valid().to_pylist()):
            pixels = data[offsets[i] : offsets[i + 1]]
            images.append(pixels.reshape(heights[i], widths[i], 3) if valid else None)
    return images


def images_of(batch: pa.Table, column: str = "image") -> list[Pixels | None]:
    """Return the images of a column of a batch; None for nulls and failed rows."""
    failed = batch.column("error").is_valid().to_pylist()
    images = from_struct(batch.column(column))
    return [None if bad else image for bad, image in zip(failed, images, strict=True)]


def thumbnails_of(batch: pa.Table) -> list[Pixels | None]:
    """Return thumbnails of the column ``image``. `Probe` has computed them for all operators."""
    if "thumbnail" in batch.column_names:
        return images_of(batch, "thumbnail")
    return [None if image is None else thumbnail(image) for image in images_of(batch)]
