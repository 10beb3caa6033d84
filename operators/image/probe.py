"""Decode an image once: its metadata, its exact hash, and the pixels that other operators read."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, ClassVar, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.image.arrays import thumbnail
from nextscale.infra.image.pixels import MAX_PIXELS, Decoded, DecodeError, Pixels, decode, to_struct
from nextscale.infra.schema import IMAGE_TYPE, column, hash_file, make_schema
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.image.blurred_boxes import Boxes
from nextscale.operators.image.borders import Bars, find_bars, halve_for_bars
from nextscale.operators.image.detail import EDGE_SHARPNESS, measure_sharpness
from nextscale.operators.operator import Operator

_METADATA = make_schema(
    column("format", pa.string(), "", "JPEG, PNG, WEBP, GIF, BMP, TIFF, JPEG2000, HEIF or AVIF"),
    column("width", pa.int32(), "pixels", "width of the full image, upright, square pixels"),
    column("height", pa.int32(), "pixels", "height of the full image, upright, square pixels"),
    column("aspect", pa.float32(), "height/width", "aspect ratio of the image"),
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


class Content(NamedTuple):
    """An image as a `Probe` decodes it."""

    decoded: Decoded  # The whole image, and the properties of its file.
    bars: Bars
    rgb: Pixels  # The pixels [h, w, 3] between the bars.
    halved: Pixels  # The same pixels after any halving so far, from which a thumbnail continues.

    @property
    def crop(self) -> str | None:
        """The value of the column ``crop``."""
        return self.bars.geometry(self.decoded.height, self.decoded.width)


@dataclass(frozen=True)
class Probe(Operator):
    """Decode ``bytes`` (encoded files) into metadata and the column ``image``.

    ``image`` is upright RGB (uint8) and is not stored. A row that cannot be decoded gets ``error``
    = {stage: probe, type: see `infra.image.pixels.DecodeError`, message}.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    version: ClassVar[int] = 5

    short_side: int = 512  # Larger images are downscaled to this short side, in pixels.
    max_pixels: int = MAX_PIXELS  # Images with more pixels than this fail.
    # Whether to remove the bars of letterboxed and padded images. Sizes, scores and documents then
    # refer to the content between the bars.
    crop_bars: bool = False
    # Whether to decode all pixels, and to write their `edge_sharpness`. Large JPEGs then take
    # longer, but `detail` does not decode them again.
    full_size: bool = False

    def __post_init__(self) -> None:
        check_range(self, ("short_side", "max_pixels"), 1)

    @property
    def writes(self) -> pa.Schema:
        return make_schema(
            *self._metadata,
            column("image", IMAGE_TYPE, "", "decoded image; dropped before storage"),
            column("thumbnail", IMAGE_TYPE, "", "the image at up to 224 pixels; not stored"),
        )

    @property
    def working_memory_gb(self) -> float:
        return 0.5 if self.full_size else 0.0  # A photograph of 100 megapixels needs this much.

    @property
    def _metadata(self) -> pa.Schema:
        return _METADATA.append(EDGE_SHARPNESS) if self.full_size else _METADATA

    def __call__(self, batch: pa.Table) -> pa.Table:
        from nextscale.infra.image.pillow_settings import decoding  # This imports Pillow.

        errors = batch.column("error").to_pylist()
        with decoding:  # Changing Pillow's settings for each image would cost 2% of the time.
            rows = compute_rows(errors, "probe", _contents(batch.column("bytes")), self._open)

        # Each row is (metadata, image, thumbnail), or None if it failed.
        metadata = [row[0] if row else None for row in rows]
        images = [row[1] if row else None for row in rows]
        thumbnails = [row[2] if row else None for row in rows]
        batch = append_rows(batch, self._metadata, metadata, errors)
        batch = batch.append_column(self.writes.field("image"), to_struct(images))
        return batch.append_column(self.writes.field("thumbnail"), to_struct(thumbnails))

    def _open(self, data: bytes | None) -> tuple[dict[str, Any], Pixels, Pixels]:
        """Decode a file into its metadata columns, pixels and thumbnail. Raises DecodeError."""
        if data is None:
            raise DecodeError("missing_bytes", "the row has no bytes to decode")
        content = self.decode_file(data)
        decoded = content.decoded
        _, _, height, width = content.bars.box(decoded.height, decoded.width)
        values = {
            "format": decoded.format,
            "width": width,
            "height": height,
            "aspect": height / width,
            "crop": content.crop,
            "file_bytes": len(data),
            "bytes_per_pixel": len(data) / (decoded.width * decoded.height),
            "mode": decoded.mode,
            "orientation": decoded.orientation,
            "hdr": decoded.hdr,
            "repaired": decoded.repaired,
            "sha256": hash_file(data),
        }
        if decoded.unscaled is not None:
            all_pixels = decoded.unscaled.rgb if len(content.rgb) < height else content.rgb
            values[EDGE_SHARPNESS.name] = measure_sharpness(all_pixels)
        return values, content.rgb, thumbnail(content.halved)

    def decode_file(self, data: bytes, boxes: Boxes | None = None) -> Content:
        """Decode a file, blur its ``boxes``, and remove its bars. Raises DecodeError."""
        decoded = decode(data, self.short_side, self.max_pixels, full_size=self.full_size)
        rgb = decoded.rgb
        halved = rgb
        bars = Bars()
        if self.crop_bars:
            halved = halve_for_bars(rgb)
            bars = find_bars(rgb, halved)
        if not any(bars) and not boxes:
            return Content(decoded, bars, rgb, halved)

        if any(bars):
            # The content must still have the wanted short side without the bars.
            side = bars.side_for(self.short_side, decoded.height, decoded.width)
            if decoded.unscaled is not None:
                rgb = decoded.unscaled.downscale(side)
            elif rgb.shape[:2] != (decoded.height, decoded.width):
                rgb = decode(data, side, self.max_pixels).rgb
        if boxes:
            rgb = boxes.blur(replace(decoded, rgb=rgb))
        rgb = bars.crop(rgb)
        return Content(decoded, bars, rgb, halved=rgb)


def _contents(column: pa.ChunkedArray) -> Iterator[bytes | None]:
    """Yield the values of a binary column. Arrow's scalars would copy each of them twice."""
    for chunk in column.cast(pa.large_binary()).chunks:
        _, offsets_buffer, data = chunk.buffers()
        offsets = np.frombuffer(offsets_buffer, np.int64)[chunk.offset :]
        validity = chunk.is_valid().to_pylist()
        for start, end, is_valid in zip(offsets, offsets[1:], validity, strict=False):
            content = data.slice(start, end - start).to_pybytes() if start < end else b""
            yield content if is_valid else None
