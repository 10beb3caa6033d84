"""A 64-bit hash that is similar for near-duplicates: re-encoded, resized, slightly edited images.

The DCT hash of C. Zauner, "Implementation and Benchmarking of Perceptual Image Hash Functions"
(2010), as in the pHash library: 32 x 32 grey, two-dimensional DCT-II, the 8 x 8 lowest frequencies
without the constant row and column, each compared with their median.
"""

from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.arrays import thumbnail
from nextscale.infra.image.pixels import Pixels, thumbnails_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema

_SIDE = 32
_FREQUENCIES = np.arange(1, 9)
_BASIS = np.cos(np.pi / _SIDE * np.outer(_FREQUENCIES, np.arange(_SIDE) + 0.5))


@dataclass(frozen=True)
class PerceptualHash:
    """Write ``phash``; compare it by Hamming distance (DuckDB: ``bit_count(xor(a, b))``).

    Re-encoding and resizing change a few of the 64 bits. Different images differ in about half
    of them, and so do cropped, rotated and mirrored copies. An image without any detail has hash 0.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("phash", pa.uint64(), "bits", "DCT hash; near-duplicates differ in few bits")
    )
    version: ClassVar[int] = 3
    enough_pixels: ClassVar[int] = 2 * _SIDE  # of the short side, see `ImageRecipe.score_operators`

    def __call__(self, batch: pa.Table) -> pa.Table:
        hashes = [None if p is None else perceptual_hash(p) for p in thumbnails_of(batch)]
        return batch.append_column(self.writes.field("phash"), pa.array(hashes, pa.uint64()))


def perceptual_hash(rgb: Pixels) -> int:
    """Return the hash of an image [h, w, 3] uint8: bit 63 is the lowest frequency, row-major."""
    # The odd rows that halving drops have no visible effect on 32 x 32 pixels.
    grey = np.asarray(cv2.cvtColor(thumbnail(rgb), cv2.COLOR_RGB2GRAY), np.uint8)
    grey = thumbnail(grey, 4 * _SIDE - 1)
    coefficients = _basis(len(grey)) @ grey @ _basis(grey.shape[1]).T
    # With rounding, an image of one colour has exactly 0 instead of noise, and the bits do not
    # depend on how a processor rounds sums.
    coefficients = np.round(coefficients, 3)
    ordered = np.sort(coefficients, axis=None)
    bits = coefficients > (ordered[31] + ordered[32]) / 2  # the median; np.median takes ten times
    return int.from_bytes(np.packbits(bits).tobytes(), "big")


@lru_cache(1024)
def _basis(length: int) -> NDArray[np.float64]:
    """Return the matrix [8, length] that reduces pixels to 32 by area and applies the DCT."""
    reduction = cv2.resize(np.eye(length), (length, _SIDE), interpolation=cv2.INTER_AREA)
    return np.asarray(_BASIS @ reduction, np.float64)
