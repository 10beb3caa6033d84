"""What deduplication needs to recognise altered copies of an image, and to keep the best copy.

The number of pixels does not identify the original, because copies are often enlarged. Enlarging
lowers the frequencies of the edges by the same factor, so size times frequency stays the same.
"""

import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.arrays import MAX_HALVING_FACTOR, resize_by_halving
from nextscale.infra.image.pixels import Pixels, decode, images_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.operator import Operator

_LUMA_SIDE = 64
_CHROMA_SIDE = 16
_OVERSAMPLING = 3  # Thumbnails are blurred at this multiple of their size.
_LINES = 128  # About this many rows and columns are measured.
_NOISE_ENERGY = 9  # Rounding and mild compression cause squared second differences up to this.
# With 0.5, an ideal enlargement would tie with its original. This value prefers the original.
_SHARPNESS_POWER = 0.75
_HALVING_STEP = 85  # This mean quantization step (JPEG quality 34) halves the detail.
_JPEG_START = b"\xff\xd8"

EDGE_SHARPNESS = column("edge_sharpness", pa.float32(), "", "detail per pixel at full resolution")


@dataclass(frozen=True)
class Detail(Operator):
    """Write ``detail``, which ranks an image's duplicates, and a thumbnail that confirms crops.

    ``detail`` is the number of pixels, weighted by the sharpness of the edges at full resolution.
    Cropping, downscaling and heavy compression lower it, and smooth enlarging hardly changes it.
    Added noise, sharpening and enlarging without interpolation raise it.

    Large images are decoded a second time, unless the recipe has ``probe: {full_size: true}``.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "image", "width", "height", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("detail", pa.float32(), "pixels", "pixels weighted by sharpness; ranks duplicates"),
        column(
            "smooth_thumbnail", pa.binary(), "", "64 x 64 luma and 16 x 16 chroma; confirms crops"
        ),
    )
    version: ClassVar[int] = 3

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        names = ["bytes", "width", "height", EDGE_SHARPNESS.name]
        files = batch.select([name for name in names if name in batch.column_names])
        images = images_of(batch)

        def score(row: int) -> dict[str, Any]:
            [file] = files.slice(row, 1).to_pylist()
            rgb = images[row]
            assert rgb is not None
            weight = _file_sharpness(file, rgb) / _compression_loss(file["bytes"])
            return {
                "detail": file["width"] * file["height"] * weight,
                "smooth_thumbnail": smooth_thumbnail(rgb),
            }

        rows = compute_rows(errors, "detail", range(len(batch)), score)
        return append_rows(batch, self.writes, rows, errors)


def _compression_loss(data: bytes) -> float:
    """Return a divisor of at least 1, because a JPEG's blocks and ringing count as sharp edges."""
    from nextscale.infra.image.pillow_settings import decoding, open_image  # This imports Pillow.

    quantization_step = 0.0
    if data.startswith(_JPEG_START):
        # Pillow may fail although `Probe` accepted the file after a repair.
        with decoding, suppress(OSError, ValueError, SyntaxError):
            tables = getattr(open_image(data), "quantization", {})
            quantization_step = float(np.mean(tables.get(0, 0)))
    return 1 + (quantization_step / _HALVING_STEP) ** 3


def _file_sharpness(file: dict[str, Any], rgb: Pixels) -> float:
    """Return the sharpness of a file. It is decoded again if `Probe` has skipped pixels."""
    if EDGE_SHARPNESS.name in file:
        return float(file[EDGE_SHARPNESS.name])
    if len(rgb) < file["height"]:
        # `Probe` has checked the size, and the downscaled image is not needed.
        decoded = decode(file["bytes"], short_side=1, max_pixels=sys.maxsize, full_size=True)
        assert decoded.unscaled is not None
        rgb = decoded.unscaled.rgb
    return measure_sharpness(rgb)


def measure_sharpness(rgb: Pixels) -> float:
    """Return the detail per pixel of an image [h, w, 3], about 1 for a sharp photograph."""
    height, width = rgb.shape[:2]
    grey = np.asarray(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY), np.uint8)
    # An odd stride visits all rows and columns of the JPEG blocks.
    rows = grey[:: (height // _LINES) | 1]
    columns = grey[:, :: (width // _LINES) | 1]
    return _sharpness_along(rows, axis=1) * _sharpness_along(columns, axis=0)


def _sharpness_along(grey: Pixels, axis: int) -> float:
    """Return the detail per pixel along one axis of a grey image [h, w]."""
    slopes = np.diff(grey.astype(np.int16), axis=axis)
    curvature_energies = np.square(np.diff(slopes, axis=axis), dtype=np.float32)
    curvature_energies -= _NOISE_ENERGY
    curvature_energy = curvature_energies.clip(0, np.inf, out=curvature_energies).sum()
    slope_energy = np.square(slopes, dtype=np.float32).sum()
    # This ratio grows with the squared frequency. It is 1 for a plain image, so its size decides.
    return float(((curvature_energy + 1) / (slope_energy + 1)) ** _SHARPNESS_POWER)


def smooth_thumbnail(rgb: Pixels) -> bytes:
    """Return the luma [64, 64] and then the chroma [2, 16, 16] of an image [h, w, 3], as uint8.

    Unlike `tiny_thumbnail`, it is anti-aliased, so thin lines look the same after a crop has
    shifted them. Otherwise, a chart would differ from its crop as much as from another chart.
    """
    small_side = _OVERSAMPLING * _LUMA_SIDE
    reduced = _halve_long_sides(rgb, MAX_HALVING_FACTOR * small_side)
    small = resize_by_halving(reduced, small_side, small_side)
    planes = cv2.split(cv2.cvtColor(small, cv2.COLOR_RGB2YCrCb))
    data = b""
    for plane, side in zip(planes, (_LUMA_SIDE, _CHROMA_SIDE, _CHROMA_SIDE), strict=True):
        # The chroma is reduced before the blur, whose time grows with its radius.
        fine_side = _OVERSAMPLING * side
        fine = cv2.resize(plane, (fine_side, fine_side), interpolation=cv2.INTER_AREA)
        blurred = cv2.GaussianBlur(fine, (0, 0), 0.4 * _OVERSAMPLING)
        data += cv2.resize(blurred, (side, side), interpolation=cv2.INTER_AREA).tobytes()
    return data


def _halve_long_sides(rgb: Pixels, max_side: float) -> Pixels:
    """Halve each side of an image [h, w, 3] until it has at most ``max_side`` pixels.

    This drops an odd last row or column, which `crop_differences` treats as a tiny crop.
    """
    while max(rgb.shape[:2]) > max_side:
        row_step = 2 if rgb.shape[0] > max_side else 1
        column_step = 2 if rgb.shape[1] > max_side else 1
        height = rgb.shape[0] // row_step
        width = rgb.shape[1] // column_step
        even_part = rgb[: height * row_step, : width * column_step]
        # Bilinear interpolation averages pairs of pixels here, and is fast for a single side too.
        halved = cv2.resize(even_part, (width, height), interpolation=cv2.INTER_LINEAR)
        rgb = np.asarray(halved, np.uint8)
    return rgb


def split_thumbnail(data: bytes) -> list[NDArray[np.float32]]:
    """Return the planes of a `smooth_thumbnail`: luma [64, 64], and two of chroma [16, 16]."""
    luma, chroma = np.split(np.frombuffer(data, np.uint8).astype(np.float32), [_LUMA_SIDE**2])
    return [luma.reshape(_LUMA_SIDE, -1), *chroma.reshape(2, _CHROMA_SIDE, -1)]
