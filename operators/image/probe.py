"""Decode an image once: its metadata, its exact hash, and the pixels that other operators read."""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.image.arrays import thumbnail
from nextscale.infra.image.pixels import MAX_PIXELS, DecodeError, Pixels, decode, to_struct
from nextscale.infra.schema import IMAGE_TYPE, column, make_schema
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.image.borders import Bars, find_bars

_METADATA = make_schema(
    column("format", pa.string(), "", "JPEG, PNG, WEBP, GIF, BMP, TIFF, JPEG2000, HEIF or AVIF"),
    column("width", pa.int32(), "pixels", "width of the full image, upright, square pixels"),
    column("height", pa.int32(), "pixels", "height of the full image, upright, square pixels"),
    column("aspect", pa.float32(), "height/width", "ratio, as in the schedules"),
    column("crop", pa.string(), "pixels", "WIDTHxHEIGHT+LEFT+TOP if `crop_bars` has removed bars"),
    column("file_bytes", pa.int64(), "bytes", "size of the encoded file"),
    column("bytes_per_pixel", pa.float32(), "bytes", "file_bytes / pixels; JPEG photos 0.05..1"),
    column("mode", pa.string(), "", "Pillow mode of the stored pixels: L, RGB, CMYK, I;16"),
    column("orientation", pa.int8(), "EXIF", "1..8, already applied to width and height"),
    column("hdr", pa.bool_(), "", "whether the file contains HDR; the image is SDR"),
    column(
        "repaired",
        pa.list_(pa.string()),
        "",
        "tolerated errors of the file: truncated (less than 1% of a JPEG or WebP is missing), "
        "checksum (damaged metadata of a PNG), colour_profile, animation (damaged, and "
        "ignored), orientation (of an AVIF, not marked as essential)",
    ),
    column("sha256", pa.string(), "", "SHA-256 of the file's bytes as hex: exact duplicates"),
)


@dataclass(frozen=True)
class Probe:
    """Decode ``bytes`` (encoded files) into metadata and the column ``image``.

    ``image`` is upright RGB (uint8) and is not stored. A row that cannot be decoded gets ``error``
    = {stage: probe, type: see `infra.image.pixels.DecodeError`, message}.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        *_METADATA,
        column("image", IMAGE_TYPE, "", "decoded image; dropped before storage"),
        column("thumbnail", IMAGE_TYPE, "", "the image at up to 224 pixels; not stored either"),
    )
    version: ClassVar[int] = 5

    short_side: int = 512  # pixels; larger images are reduced to it, smaller ones stay as they are
    max_pixels: int = MAX_PIXELS  # larger images are errors
    # Remove the bars of letterboxed and padded images. Sizes, scores and documents are then those
    # of the content.
    crop_bars: bool = False

    def __post_init__(self) -> None:
        check_range(self, ("short_side", "max_pixels"), 1)

    def __call__(self, batch: pa.Table) -> pa.Table:
        from nextscale.infra.image.pillow_settings import decoding  # imports Pillow

        errors = batch.column("error").to_pylist()
        with decoding:  # changing Pillow's settings for each image takes 2% of the time
            rows = compute_rows(errors, "probe", _contents(batch.column("bytes")), self._open)
        batch = append_rows(batch, _METADATA, [row and row[0] for row in rows], errors)
        images, thumbnails = [row and row[1] for row in rows], [row and row[2] for row in rows]
        batch = batch.append_column(self.writes.field("image"), to_struct(images))
        return batch.append_column(self.writes.field("thumbnail"), to_struct(thumbnails))

    def _open(self, data: bytes | None) -> tuple[dict[str, object], Pixels, Pixels]:
        """Return the metadata, the image and its thumbnail."""
        if data is None:
            raise DecodeError("missing_bytes", "the row has no bytes to decode")
        decoded = decode(data, self.short_side, self.max_pixels)
        bars = (self.crop_bars and find_bars(decoded.rgb)) or Bars()
        rgb, (_, _, height, width) = decoded.rgb, bars.box(decoded.height, decoded.width)
        if any(bars):
            side = bars.side_for(self.short_side, decoded.height, decoded.width)
            rgb = bars.crop(decode(data, side, self.max_pixels).rgb)
        values = {
            "format": decoded.format,
            "width": width,
            "height": height,
            "aspect": height / width,
            "crop": bars.geometry(decoded.height, decoded.width),
            "file_bytes": len(data),
            "bytes_per_pixel": len(data) / (decoded.width * decoded.height),
            "mode": decoded.mode,
            "orientation": decoded.orientation,
            "hdr": decoded.hdr,
            "repaired": decoded.repaired,
            "sha256": hashlib.sha256(data).hexdigest(),
        }
        return values, rgb, thumbnail(rgb)


def _contents(column: pa.ChunkedArray) -> Iterator[bytes | None]:
    """Yield the values of a binary column. Arrow's scalars would copy each of them twice."""
    for chunk in column.cast(pa.large_binary()).chunks:
        _, offsets, data = chunk.buffers()
        ends = np.frombuffer(offsets, np.int64)[chunk.offset :]
        for start, end, is_valid in zip(ends, ends[1:], chunk.is_valid().to_pylist(), strict=False):
            content = data.slice(start, end - start).to_pybytes() if start < end else b""
            yield content if is_valid else None
