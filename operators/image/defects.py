"""Detect earlier JPEG compression and upscaling, which a file's size and format do not reveal.

JPEG rounds the DCT coefficients of each 8 x 8 block to multiples of a quantisation step, and this
pattern survives saving the image again. Upscaling leaves the highest frequencies empty, so the
frequency at which the detail ends gives the factor.
"""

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
from nextscale.operators.operator import Operator

Floats = NDArray[np.float32]

_MAX_SIDE = 1024  # Only a centre crop with this side, in pixels, is analysed.

# JPEG's luminance quantisation steps for the 4 x 4 lowest frequencies (ITU-T T.81, table K.1).
_STEPS = np.array([[16, 11, 10, 16], [12, 12, 14, 19], [14, 13, 16, 24], [14, 17, 22, 29]])
# The DCT basis [4, 8] for these frequencies.
_BASIS = (np.cos(np.pi / 8 * np.outer(range(4), np.arange(8) + 0.5)) / 2).astype(np.float32)
_BASIS[0] /= 2**0.5
_QUALITIES = np.arange(2, 91)  # At higher qualities, the steps are lost when pixels are rounded.
_MAX_COEFFICIENT = 1024
_MIN_COEFFICIENTS = 30  # With fewer non-zero coefficients, the agreement is scaled down.
_MIN_AGREEMENT = 0.5
_PEAK_WIDTH = 1.3  # A peak of agreement extends to this multiple of its first quality.

_TILE = 64  # Side of the tiles whose spectra are measured, in pixels.
_SHARP_TILES = 4  # Number of tiles that decide about an enlargement.
_LOW_FREQUENCIES = slice(4, 10)  # Both ranges are in cycles per tile.
_HIGH_FREQUENCIES = slice(20, 30)
# A frequency lacks detail below this fraction of the amplitude that a sharp photograph would have.
# The value was chosen on 325 ImageNet photographs and their enlarged copies.
_MIN_DETAIL = 0.55


@dataclass(frozen=True)
class Defects(Operator):
    """Estimate an image's earlier ``jpeg_quality`` and ``enlargement`` from its full-size pixels.

    The rule ``jpeg_quality > 35 AND enlargement < 1.5`` rejects images that were once saved at
    quality 30 or upscaled by 2. Both scores are null for an image with too little detail.

    A blurred image looks like an enlarged one, and neural upscalers are not detected. Sharp text or
    borders that were added later hide an enlargement, and so does JPEG compression after
    nearest-neighbour upscaling. Resizing a JPEG hides its quality.
    """

    modalities: ClassVar[tuple[str, ...]] = ("image", "pair")
    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("jpeg_quality", pa.int32(), "1..100", "lowest past JPEG quality; 100 if above 90"),
        column("enlargement", pa.float32(), "factor", "estimated upscaling factor; 1 if none"),
    )
    version: ClassVar[int] = 1
    enough_pixels: ClassVar[int] = 64  # The operator decodes the file itself.

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        rows = compute_rows(errors, "defects", batch["bytes"], lambda data: _measure(data.as_py()))
        return append_rows(batch, self.writes, rows, errors)


def _measure(data: bytes) -> dict[str, float | None]:
    """Decode an image file at full size, and return both defect scores by column name."""
    luma = central_luma(decode(data).rgb)
    return {"jpeg_quality": jpeg_quality(luma), "enlargement": enlargement(luma)}


def central_luma(rgb: Pixels) -> Floats:
    """Return the luma [h, w] of a centre crop that is aligned with JPEG's 8 x 8 blocks."""
    height, width = rgb.shape[:2]
    # Start at half of the excess, rounded down to a multiple of 8.
    top = max(height - _MAX_SIDE, 0) // 16 * 8
    left = max(width - _MAX_SIDE, 0) // 16 * 8
    crop = rgb[top : top + _MAX_SIDE, left : left + _MAX_SIDE].astype(np.float32)
    return np.asarray(cv2.cvtColor(crop, cv2.COLOR_RGB2GRAY))


def jpeg_quality(luma: Floats) -> int | None:
    """Estimate the lowest libjpeg quality at which an image [h, w] was ever saved.

    The DCT coefficients stay near multiples of that quality's quantisation steps, even after saving
    as a PNG or a better JPEG (Z. Fan and R. de Queiroz, "Identification of bitmap compression
    history", IEEE TIP 2003).

    Returns:
        A quality from 2 to 90, or 100 if none fits. None if the image is tiny or plain.
    """
    if min(luma.shape) < 32 or np.ptp(luma) == 0:
        return None

    # Cropping shifts the block grid, and rotating transposes the quantisation table, so try both.
    grid_offsets = {(0, 0), (_grid_start(luma), _grid_start(luma.T))}
    # A quality's agreement is 1 if all non-zero coefficients are multiples of its steps, and about
    # 0 if they are unrelated to them.
    cosines, is_nonzero = _quantisation_patterns()
    agreement = np.zeros(len(_QUALITIES))
    for top, left in grid_offsets:
        counts = _count_coefficients(luma[top:, left:])
        for histograms in (counts.ravel(), counts.transpose(1, 0, 2).ravel()):
            # For each quality, average cos(2π · coefficient / step) over non-zero coefficients.
            num_coefficients = np.maximum(is_nonzero @ histograms, _MIN_COEFFICIENTS)
            agreement = np.maximum(agreement, cosines @ histograms / num_coefficients)

    matches = np.flatnonzero(agreement >= _MIN_AGREEMENT)
    if not len(matches):
        return 100
    # A higher quality whose steps are half as large would also agree, so only compare
    # the qualities up to `_PEAK_WIDTH` times the lowest match.
    in_first_peak = _PEAK_WIDTH * _QUALITIES[matches[0]] >= _QUALITIES
    best = agreement[in_first_peak].argmax()
    return int(_QUALITIES[in_first_peak][best])


def _grid_start(luma: Floats) -> int:
    """Estimate the row, from 0 to 7, at which the grid of JPEG blocks starts.

    Block boundaries cause small jumps in brightness every 8 rows. Differences are clipped, so that
    real edges do not dominate.
    """
    jumps = np.minimum(np.abs(np.diff(luma, axis=0)), 8).mean(axis=1)
    num_blocks = len(jumps) // 8
    jump_per_offset = jumps[: num_blocks * 8].reshape(-1, 8).mean(axis=0)
    return (int(jump_per_offset.argmax()) + 1) % 8


def _count_coefficients(luma: Floats) -> Floats:
    """Return a histogram of absolute DCT coefficients for each low frequency, [4, 4, values]."""
    blocks = _tiles(luma, 8)
    magnitudes = np.abs(_BASIS @ blocks @ _BASIS.T)
    values = magnitudes.round().clip(0, _MAX_COEFFICIENT - 1).astype(int)

    # Give each of the 16 frequencies its own range of bins, so that one call counts them all.
    bins = values.reshape(-1, 16) + np.arange(16) * _MAX_COEFFICIENT
    counts = np.bincount(bins.ravel(), minlength=16 * _MAX_COEFFICIENT).reshape(4, 4, -1)
    counts[0, 0] = 0  # Ignore the mean of each block, which JPEG shifts before quantising.
    return counts.astype(np.float32)


def quantisation_steps(qualities: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the steps [qualities, 4 * 4] of the lowest frequencies, as in libjpeg's jcparam.c."""
    percent = np.where(qualities < 50, 5000 // qualities, 200 - 2 * qualities)
    return np.asarray((percent[:, None] * _STEPS.ravel() + 50) // 100).clip(1, 255)


@lru_cache(maxsize=1)
def _quantisation_patterns() -> tuple[Floats, Floats]:
    """Return two tables that rate how well DCT coefficients fit each JPEG quality.

    Returns:
        Two arrays [qualities, 4 * 4 * values]. The first is 1 for a value at a multiple of its
        step, and -1 halfway between two multiples. The second is 1 for the values that count. Both
        are 0 for values that round to zero, and for steps of 2 or less.
    """
    steps = quantisation_steps(_QUALITIES)[..., None]
    multiples = np.arange(_MAX_COEFFICIENT) / steps
    is_nonzero = ((multiples > 0.5) & (steps > 2)).astype(np.float32)
    cosines = np.cos(2 * np.pi * multiples).astype(np.float32) * is_nonzero
    return cosines.reshape(len(steps), -1), is_nonzero.reshape(len(steps), -1)


def enlargement(luma: Floats) -> float | None:
    """Estimate by which factor an image [h, w] was upscaled. Return None if it is tiny or plain.

    The factor is the highest possible frequency divided by the frequency at which the detail ends.

    The amplitudes of sharp photographs fall with 1 / frequency (D. J. Field, "Relations between the
    statistics of natural images and the response properties of cortical cells", JOSA A 1987).
    """
    tiles = _tiles(luma, _TILE)
    if not len(tiles) or not np.ptp(tiles, axis=(1, 2)).any():
        return None

    # A tile's spectrum is the average over its pixel rows and columns.
    lines = np.concatenate([tiles, tiles.transpose(0, 2, 1)], axis=1)
    window = np.hanning(_TILE + 2)[1:-1]
    spectra = np.fft.rfft((lines - lines.mean(axis=2, keepdims=True)) * window)
    amplitudes = np.sqrt(np.square(np.abs(spectra)).mean(axis=1))
    # Multiplying by the frequency makes the spectrum of a sharp photograph flat.
    detail_per_tile = amplitudes * np.arange(_TILE // 2 + 1)

    # The sharpest tiles decide, because the background of a good photograph may be blurred.
    sharpness = detail_per_tile[:, _HIGH_FREQUENCIES].sum(axis=1)
    sharpest_tiles = np.argsort(-sharpness)[:_SHARP_TILES]
    detail = detail_per_tile[sharpest_tiles].mean(axis=0)

    # Find where a moving average over five frequencies drops. Its last two values are incomplete.
    first_frequency = _LOW_FREQUENCIES.stop
    smoothed = np.convolve(detail, np.full(5, 0.2), mode="same")[first_frequency:-2]
    weak_bins = np.flatnonzero(smoothed < _MIN_DETAIL * detail[_LOW_FREQUENCIES].mean())
    blur_factor = _TILE / 2 / (first_frequency + weak_bins[0]) if len(weak_bins) else 1.0

    # Nearest-neighbour upscaling creates sharp edges instead of blur, but repeats rows and columns.
    repeat_factor = min(_median_row_run(luma), _median_row_run(luma.T))
    return max(repeat_factor, blur_factor)


def _median_row_run(luma: Floats) -> float:
    """Return the median length of runs of identical rows, or 1 if there are too few runs."""
    run_ends = np.flatnonzero(np.diff(luma, axis=0).any(axis=1))
    if len(run_ends) <= _TILE // 2:
        return 1
    return float(np.median(np.diff(run_ends)))


def _tiles(luma: Floats, side: int) -> Floats:
    """Return the complete tiles [n, side, side] of an image."""
    rows = luma.shape[0] // side
    columns = luma.shape[1] // side
    grid = luma[: rows * side, : columns * side].reshape(rows, side, columns, side)
    return grid.transpose(0, 2, 1, 3).reshape(-1, side, side)
