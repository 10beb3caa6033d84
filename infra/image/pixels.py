"""Convert between encoded image files, pixel arrays and Arrow columns.

Images are decoded to 8-bit sRGB, upright and with square pixels. Colour profiles are applied, HDR
is converted to SDR, and transparent images are placed on a background on which they are visible.
For an animation, the first frame with visible content is used.

Workers decode and resize with one thread, because each core already has a worker. The thread pools
of OpenCV and of the AVIF and HEIF decoders are disabled there.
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


def decode(
    data: bytes,
    short_side: int | None = None,
    max_pixels: int = MAX_PIXELS,
    *,
    full_size: bool = False,
    exact: bool = True,
) -> Decoded:
    """Decode an image file to upright sRGB pixels, and optionally downscale it.

    JPEGs are downscaled by 2, 4 or 8 while decoding (scaled DCT). The remaining downscaling uses
    area averaging.

    Args:
        data: The bytes of the file.
        short_side: The maximum short side in pixels. The long side is then at most ``MAX_ASPECT *
            short_side``. None keeps the full size.
        max_pixels: Images with more pixels are rejected before decoding.
        full_size: Whether to decode all pixels, and to return them too, as ``unscaled``. This is
            slower for large JPEGs, but faster than decoding them twice.
        exact: Whether to downscale to exactly ``short_side``. Otherwise, the image is only reduced
            by whole factors and may stay larger, which suits callers that resize it anyway.

    Raises:
        DecodeError: The file is damaged, too large or in an unsupported format.
        MemoryError: It is passed on unchanged, because it is not the file's fault.
    """
    # Commands that only read tables import this module, but do not need the decoders.
    from nextscale.infra.image.decoding import decode_file

    return decode_file(data, short_side, max_pixels, full_size=full_size, exact=exact)


def resize_crop(rgb: Pixels, height: int, width: int) -> tuple[Pixels, float]:
    """Centre-crop an image to the aspect ratio of ``height`` x ``width``, and resize it to that.

    Returns the result [height, width, 3], and the fraction of the pixels that was cropped away.
    Downscaling uses area averaging, and upscaling is bicubic.
    """
    crop, cropped_fraction = crop_to_aspect(rgb, height, width)
    return resize(crop, height, width), cropped_fraction


def crop_to_aspect(rgb: Pixels, height: int, width: int) -> tuple[Pixels, float]:
    """Return an image's centre in the shape of ``height`` x ``width``, and the lost fraction."""
    old_height, old_width = rgb.shape[:2]
    crop_height, crop_width, cropped_fraction = measure_crop(old_height, old_width, height, width)
    top = (old_height - crop_height) // 2
    left = (old_width - crop_width) // 2
    return rgb[top : top + crop_height, left : left + crop_width], cropped_fraction


def measure_crop(
    old_height: int, old_width: int, height: int, width: int
) -> tuple[int, int, float]:
    """Return the height and width that `crop_to_aspect` keeps, and the lost fraction."""
    crop_height = old_height
    crop_width = old_width
    if old_width * height >= old_height * width:
        crop_width = min(old_width, max(1, round(old_height * width / height)))
    else:
        crop_height = min(old_height, max(1, round(old_width * height / width)))
    return crop_height, crop_width, 1.0 - crop_height * crop_width / (old_height * old_width)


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

    # Arrow's memory pool reuses its pages between batches, which avoids page faults.
    buffer = pa.allocate_buffer(int(offsets[-1]))
    data = np.frombuffer(buffer, np.uint8) if len(buffer) else np.empty(0, np.uint8)
    for image, start, size in zip(images, offsets, sizes, strict=False):
        if image is not None:
            data[start : start + size] = image.reshape(-1)
    rgb = pa.LargeBinaryArray.from_buffers(
        pa.large_binary(), len(images), [None, pa.py_buffer(offsets), buffer]
    )

    missing = pa.array([image is None for image in images], pa.bool_())
    heights = pa.array([0 if image is None else image.shape[0] for image in images], pa.int32())
    widths = pa.array([0 if image is None else image.shape[1] for image in images], pa.int32())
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
        data.setflags(write=False)  # Other tables may share these bytes.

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
    return [None if has_failed else image for has_failed, image in zip(failed, images, strict=True)]


def thumbnails_of(batch: pa.Table) -> list[Pixels | None]:
    """Return a thumbnail of each image in a batch, or None for nulls and failed rows.

    If `Probe` has already added the column ``thumbnail``, it is reused.
    """
    if "thumbnail" in batch.column_names:
        return images_of(batch, "thumbnail")
    return [None if image is None else thumbnail(image) for image in images_of(batch)]
