"""A 64-bit hash that is similar for near-duplicates: re-encoded, resized, slightly edited images.

This is the DCT hash of C. Zauner, "Implementation and Benchmarking of Perceptual Image Hash
Functions" (2010), as in the pHash library. The image is reduced to 32 x 32 grey pixels and
transformed by a two-dimensional DCT-II. The 8 x 8 lowest frequencies, without the constant row and
column, give one bit each: whether they are above their median. Half of the coefficients of a
symmetric image are 0, and noise would decide their bits, so we then add a margin to the median.

Memes with one template, dialog boxes and colour variants of a product often have equal hashes. A
tiny thumbnail distinguishes them. Its thresholds were chosen on 60 photographs and their copies,
and on such templates.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.operator import Operator

_SIDE = 32
_MAX_GAIN = 1.4  # Changes of contrast are compensated up to this factor.
_EDGE_FRACTION = 0.05  # Extra tolerance at edges, as a fraction of the local range of the luma.
_MIN_BACKGROUND = 0.4  # Images share a background if this fraction of their pixels is equal.
_FULL_RANGE = 128  # Differences count more in a thumbnail whose luma has a smaller range.
_MAX_WEIGHT = 1.5
_NOISE = 0.06  # Copies differ by less than this fraction of the coefficients' mean magnitude.
_MIN_NOISE = 16.0  # All coefficients of stripes are noise. This is 1/16 of a grey level.
_LUMA_WEIGHTS = np.array([0.299, 0.587, 0.114])  # These are the RGB weights of Rec. 601.
_FREQUENCIES = np.arange(1, 9)
_BASIS = np.cos(np.pi / _SIDE * np.outer(_FREQUENCIES, np.arange(_SIDE) + 0.5))

THUMBNAIL_BYTES = _SIDE**2 + 2 * (_SIDE // 4) ** 2  # The length of a `tiny_thumbnail`.
DEFAULT_RADIUS = 4  # Maximum Hamming distance between the hashes of two copies.
DEFAULT_MAX_DIFFERENCE = 14.0  # Maximum result of `local_differences` for two copies.


@dataclass(frozen=True)
class PerceptualHash(Operator):
    """Write ``phash``; compare it by Hamming distance (DuckDB: ``bit_count(xor(a, b))``).

    Re-encoding and resizing change a few of the 64 bits. Different images differ in about half
    of them, and so do cropped, rotated and mirrored duplicates. An image without any detail has
    hash 0.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("phash", pa.uint64(), "bits", "DCT hash; near-duplicates differ in few bits"),
        column(
            "tiny_thumbnail", pa.binary(), "", "32 x 32 luma and 8 x 8 chroma; confirms duplicates"
        ),
    )
    version: ClassVar[int] = 6

    def __call__(self, batch: pa.Table) -> pa.Table:
        means = [None if rgb is None else _reduce(rgb) for rgb in images_of(batch)]
        hashes = [None if small is None else _hash_means(small) for small in means]
        tiny_thumbnails = [None if small is None else _encode_means(small) for small in means]
        batch = batch.append_column(self.writes.field("phash"), pa.array(hashes, pa.uint64()))
        return batch.append_column(
            self.writes.field("tiny_thumbnail"), pa.array(tiny_thumbnails, pa.binary())
        )


def tiny_thumbnail(rgb: Pixels) -> bytes:
    """Return the luma [32, 32] and then the chroma [8, 8, 2] of an image [h, w, 3], as uint8."""
    return _encode_means(_reduce(rgb))


def _reduce(rgb: Pixels) -> NDArray[np.float32]:
    """Return the exact means [32, 32, 3] of equal regions of an image [h, w, 3]."""
    # Sampling would lose 5% of the resized copies, and dropping an odd row would break a symmetry.
    small = cv2.resize(_average_rows(rgb), (_SIDE, _SIDE), interpolation=cv2.INTER_AREA)
    return np.asarray(small, np.float32)


def _encode_means(small: NDArray[np.float32]) -> bytes:
    planes = cv2.cvtColor(cv2.convertScaleAbs(small), cv2.COLOR_RGB2YCrCb)
    chroma = cv2.resize(planes[..., 1:], (_SIDE // 4, _SIDE // 4), interpolation=cv2.INTER_AREA)
    return bytes(planes[..., 0].tobytes() + chroma.tobytes())


def _average_rows(rgb: Pixels) -> NDArray[np.float32]:
    """Return the exact means [32, w, 3] of equally high bands of an image [h, w, 3].

    Adding whole rows is faster than OpenCV's area averaging.
    """
    height, width = rgb.shape[:2]
    rows = rgb.reshape(height, -1)
    border_rows, remainders = np.divmod(np.arange(_SIDE + 1) * height, _SIDE)
    sums = np.zeros((_SIDE, rows.shape[1]), np.float32)
    for band, (start, end) in enumerate(pairwise(border_rows.tolist())):
        if start < end:
            cv2.reduce(rows[start:end], 0, cv2.REDUCE_SUM, sums[band : band + 1], cv2.CV_32F)

    # A border between two bands lies in a row, whose upper part belongs to the earlier band.
    upper_parts = rows[border_rows[1:-1]].astype(np.float32)
    upper_parts *= remainders[1:-1, None].astype(np.float32) / _SIDE
    sums[:-1] += upper_parts
    sums[1:] -= upper_parts
    sums *= _SIDE / height
    return sums.reshape(_SIDE, width, 3)


def local_differences(one: bytes, others: Sequence[bytes]) -> NDArray[np.float32]:
    """Compare one tiny thumbnail with several others, to confirm that they are duplicates.

    Changes of brightness and moderate changes of contrast are ignored, unless they leave the
    background unchanged: a black and a grey shirt on white are different images.

    Returns:
        For each of ``others``, the largest difference of any pixel, on a scale of 255. Re-encoded
        and resized copies stay below 10. Another line of text or another colour gives more than 20.
    """
    # Row 0 is `one`. Each row has 32 x 32 luma values, followed by the chroma values.
    cells = np.frombuffer(b"".join((one, *others)), np.uint8).reshape(len(others) + 1, -1)
    luma, chroma = np.split(cells.astype(np.float32), [_SIDE**2], axis=1)
    # Resizing shifts edges by a fraction of a pixel, so edges may differ more.
    edges = cv2.morphologyEx(luma[0].reshape(_SIDE, _SIDE), cv2.MORPH_GRADIENT, np.ones((3, 3)))

    direct_differences = np.abs(luma[0] - luma[1:])
    has_same_background = (direct_differences <= 1).mean(axis=1) >= _MIN_BACKGROUND
    # Thin lines and small print are faint in a thumbnail, and so are their differences.
    weight = np.clip(_FULL_RANGE / (np.ptp(luma[0]) + 1), 1, _MAX_WEIGHT)

    # Match each thumbnail's brightness and contrast to the first one.
    luma -= luma.mean(axis=1, keepdims=True)
    contrast = luma.std(axis=1, keepdims=True) + 1e-3
    gain = np.clip(contrast[0] / contrast[1:], 1 / _MAX_GAIN, _MAX_GAIN)

    luma_differences = np.abs(luma[0] - gain * luma[1:])
    luma_differences[has_same_background] = weight * direct_differences[has_same_background]
    luma_differences -= _EDGE_FRACTION * edges.ravel()
    chroma_differences = np.abs(chroma[0] - chroma[1:])
    return np.maximum(luma_differences.max(axis=1), chroma_differences.max(axis=1))


def perceptual_hash(rgb: Pixels) -> int:
    """Return the 64-bit DCT hash of an image [h, w, 3] uint8.

    Each of 8 x 8 low frequencies gives one bit: whether its coefficient is above their median. The
    bits are in row-major order, and the highest bit is the lowest frequency.
    """
    return _hash_means(_reduce(rgb))


def _hash_means(small: NDArray[np.float32]) -> int:
    coefficients = _BASIS @ (small @ _LUMA_WEIGHTS) @ _BASIS.T

    # With rounding, the bits do not depend on how a processor rounds sums.
    coefficients = np.round(coefficients, 3)
    ordered = np.sort(coefficients, axis=None)
    median = (ordered[31] + ordered[32]) / 2  # np.median takes ten times as long.
    # The margin only applies as far as the middle fourth of the coefficients is closer together.
    noise = max(_NOISE * np.abs(ordered).mean(), _MIN_NOISE)
    margin = max(noise - (ordered[39] - ordered[24]), 0)
    bits = coefficients > median + margin
    return int.from_bytes(np.packbits(bits).tobytes(), "big")
