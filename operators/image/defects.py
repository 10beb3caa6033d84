"""Defects that size and format of a file hide: earlier JPEG compression, and enlargement."""

from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.pixels import Pixels, decode
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows, compute_rows

Floats = NDArray[np.float32]

_MAX_SIDE = 1024  # pixels of the central part that is analysed

# The lowest frequencies of the luminance table of JPEG (ITU-T T.81, table K.1).
_STEPS = np.array([[16, 11, 10, 16], [12, 12, 14, 19], [14, 13, 16, 24], [14, 17, 22, 29]])
_BASIS = (np.cos(np.pi / 8 * np.outer(range(4), np.arange(8) + 0.5)) / 2).astype(np.float32)
_BASIS[0] /= 2**0.5
_QUALITIES = np.arange(2, 91)  # the steps of higher ones are lost in the rounding of pixels
_MAX_COEFFICIENT, _MIN_COEFFICIENTS, _MIN_AGREEMENT = 1024, 30, 0.5

_TILE, _SHARP_TILES = 64, 4  # pixels, and how many tiles decide
# Chosen on 325 ImageNet photographs and their enlarged copies.
_MIN_DETAIL = 0.55  # of the amplitude that a sharp photograph would have at a frequency


@dataclass(frozen=True)
class Defects:
    """Write ``jpeg_quality`` and ``enlargement``, from the pixels at their full size.

    The rule ``jpeg_quality > 35 AND enlargement < 1.5`` rejects a quality of 30, and a factor of 2.
    Both are null for an image with too little detail. A blurred image looks like an enlarged one,
    and neural upscalers are not found. Sharp text or borders that were added later hide an
    enlargement, and so does a JPEG after the nearest neighbour. Resizing a JPEG hides its quality.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("jpeg_quality", pa.int32(), "1..100", "of the worst JPEG so far; 100: above 90"),
        column("enlargement", pa.float32(), "factor", "side / side that its detail would need"),
    )
    version: ClassVar[int] = 1
    enough_pixels: ClassVar[int] = 64  # it decodes the file itself

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        rows = compute_rows(errors, "defects", batch["bytes"], lambda b: _measure(b.as_py()))
        return append_rows(batch, self.writes, rows, errors)


def _measure(data: bytes) -> dict[str, float | None]:
    luma = central_luma(decode(data).rgb)
    return {"jpeg_quality": jpeg_quality(luma), "enlargement": enlargement(luma)}


def central_luma(rgb: Pixels) -> Floats:
    """Return the luma [h, w] of the centre, whose corner is on the grid of JPEG's blocks."""
    top, left = (max(side - _MAX_SIDE, 0) // 16 * 8 for side in rgb.shape[:2])
    part = rgb[top : top + _MAX_SIDE, left : left + _MAX_SIDE].astype(np.float32)
    return np.asarray(cv2.cvtColor(part, cv2.COLOR_RGB2GRAY))


def jpeg_quality(luma: Floats) -> int | None:
    """Return the lowest quality of libjpeg whose steps the DCT coefficients are multiples of.

    They stay near these multiples in a PNG, and in a better JPEG (Z. Fan and R. de Queiroz,
    "Identification of bitmap compression history", IEEE TIP 2003).
    """
    if min(luma.shape) < 32 or np.ptp(luma) == 0:
        return None
    # Cropping moves the grid of the blocks, and a rotation transposes the table.
    corners = {(0, 0), (_grid_start(luma), _grid_start(luma.T))}
    counts = [_count_coefficients(luma[top:, left:]) for top, left in corners]
    cosines, is_nonzero = _lattices()
    agreement = np.zeros(len(_QUALITIES))
    for histograms in (each.ravel() for cube in counts for each in (cube, cube.transpose(1, 0, 2))):
        total = is_nonzero @ histograms
        agreement = np.maximum(
            agreement, cosines @ histograms / np.maximum(total, _MIN_COEFFICIENTS)
        )
    matches = np.flatnonzero(agreement >= _MIN_AGREEMENT)
    if not len(matches):
        return 100
    # Half of the true steps would also agree, so only the first peak counts.
    near = 1.3 * _QUALITIES[matches[0]] >= _QUALITIES
    return int(_QUALITIES[near][agreement[near].argmax()])


def _grid_start(luma: Floats) -> int:
    """Return the first row of a block: that after the most frequent small steps between rows."""
    steps = np.minimum(np.abs(np.diff(luma, axis=0)), 8).mean(axis=1)
    return (int(steps[: len(steps) // 8 * 8].reshape(-1, 8).mean(axis=0).argmax()) + 1) % 8


def _count_coefficients(luma: Floats) -> Floats:
    """Return histograms [4, 4, values] of the absolute, rounded DCT coefficients of all blocks."""
    blocks = _tiles(luma, 8)
    values = np.abs(_BASIS @ blocks @ _BASIS.T).round().clip(0, _MAX_COEFFICIENT - 1).astype(int)
    bins = values.reshape(-1, 16) + np.arange(16) * _MAX_COEFFICIENT
    counts = np.bincount(bins.ravel(), minlength=16 * _MAX_COEFFICIENT).reshape(4, 4, -1)
    counts[0, 0] = 0  # the mean of a block has an offset
    return counts.astype(np.float32)


@lru_cache(maxsize=1)
def _lattices() -> tuple[Floats, Floats]:
    """Return how near each value is to a multiple of the step, and whether this is not 0.

    Both are [qualities, 4 x 4 x values]. The steps are scaled as in libjpeg's jcparam.c.
    """
    percent = np.where(_QUALITIES < 50, 5000 // _QUALITIES, 200 - 2 * _QUALITIES)
    steps = ((percent[:, None] * _STEPS.ravel() + 50) // 100).clip(1, 255)[..., None]
    multiples = np.arange(_MAX_COEFFICIENT) / steps
    is_nonzero = ((multiples > 0.5) & (steps > 2)).astype(np.float32)
    cosines = np.cos(2 * np.pi * multiples).astype(np.float32) * is_nonzero
    return cosines.reshape(len(steps), -1), is_nonzero.reshape(len(steps), -1)


def enlargement(luma: Floats) -> float | None:
    """Return the highest possible frequency divided by that at which the detail ends, at least 1.

    The amplitudes of sharp photographs fall with 1 / frequency (D. J. Field, "Relations between the
    statistics of natural images and the response properties of cortical cells", JOSA A 1987).
    """
    tiles = _tiles(luma, _TILE)
    if not len(tiles) or not np.ptp(tiles, axis=(1, 2)).any():
        return None
    # The nearest neighbour creates sharp edges instead of blur, but repeats rows and columns.
    changes = (np.flatnonzero(np.diff(lines, axis=0).any(axis=1)) for lines in (luma, luma.T))
    repeats = min(
        float(np.median(np.diff(rows))) if len(rows) > _TILE // 2 else 1 for rows in changes
    )
    lines = np.concatenate([tiles, tiles.transpose(0, 2, 1)], axis=1)
    spectra = np.fft.rfft((lines - lines.mean(axis=2, keepdims=True)) * np.hanning(_TILE + 2)[1:-1])
    detail = np.sqrt(np.square(np.abs(spectra)).mean(axis=1)) * np.arange(_TILE // 2 + 1)
    # The sharpest tiles decide, because the background of a good photograph may be blurred.
    detail = detail[np.argsort(-detail[:, 20:30].sum(axis=1))[:_SHARP_TILES]].mean(axis=0)
    smooth = np.convolve(detail, np.full(5, 0.2), "same")[10:-2]
    lacking = np.flatnonzero(smooth < _MIN_DETAIL * detail[4:10].mean())
    return max(repeats, _TILE / 2 / (10 + lacking[0]) if len(lacking) else 1.0)


def _tiles(luma: Floats, side: int) -> Floats:
    """Return the complete tiles [n, side, side] of an image."""
    rows, columns = len(luma) // side, luma.shape[1] // side
    grid = luma[: rows * side, : columns * side].reshape(rows, side, columns, side)
    return grid.transpose(0, 2, 1, 3).reshape(-1, side, side)
