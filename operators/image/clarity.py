"""How sharp an image is, independent of its size and contrast.

The idea is F. Crete et al., "The blur effect: perception and estimation with a new no-reference
perceptual blur metric" (SPIE 6492, 2007): blur the image again. A sharp image loses much of its
local variation, a blurred one only a little. There are two changes. Energies replace sums, so that
edges count more than noise. Images are first reduced to a common size, so that the score does not
depend on the number of pixels.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema

_WINDOW = 9  # pixels of the box filter, as in the paper
_STEP = 3  # every third row and column is measured, because neighbours are similar
_FLOOR = 1.0  # (grey levels)² per pixel: less variation than this is rounding noise


@dataclass(frozen=True)
class Clarity:
    """Write ``clarity``, the share of the edge energy that another blur removes, 0..1.

    Images in focus score 0.7 to 0.9, and about 0.35 after a Gaussian blur of 2 pixels at the
    working size. An image of one colour scores 0.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("clarity", pa.float32(), "0..1", "share of edge energy that another blur removes")
    )
    version: ClassVar[int] = 2

    short_side: int = 512  # pixels; larger images are reduced to it before they are measured

    def __post_init__(self) -> None:
        if self.short_side < 2 * _WINDOW:
            raise ConfigError(f"short_side is {self.short_side}: choose at least {2 * _WINDOW}")

    def __call__(self, batch: pa.Table) -> pa.Table:
        scores = [None if p is None else clarity(p, self.short_side) for p in images_of(batch)]
        return batch.append_column(self.writes.field("clarity"), pa.array(scores, pa.float32()))


def clarity(rgb: Pixels, short_side: int = 512) -> float:
    """Return the score of an image [h, w, 3] uint8; images below 10 pixels score 0."""
    h, w = rgb.shape[:2]
    if min(h, w) <= _WINDOW:
        return 0.0
    if min(h, w) > short_side:
        scale = short_side / min(h, w)
        size = (round(w * scale), round(h * scale))
        rgb = np.asarray(cv2.resize(rgb, size, interpolation=cv2.INTER_AREA), np.uint8)
    grey = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY)
    down, lost_down = _energies(cv2.transpose(grey)[::_STEP])
    across, lost_across = _energies(grey[::_STEP])
    floor = _FLOOR * grey.size / _STEP
    # The blurrier direction decides, so that motion blur is found. A direction without detail, such
    # as along stripes, is ignored.
    shares = [
        lost / energy
        for energy, lost in ((down, lost_down), (across, lost_across))
        if energy > 0.01 * (down + across)
    ]
    return min(shares, default=0.0) * (down + across) / (down + across + floor)


def _energies(lines: "cv2.typing.MatLike") -> tuple[float, float]:
    """Return the energy of the differences within lines, and how much a blur along them removes.

    Saturated bytes are exact integers, so the result is the same on every machine, and fast.
    """
    half = _WINDOW // 2
    difference = cv2.absdiff(lines[:, 1:], lines[:, :-1])[:, half:-half]
    # After a box blur, the difference of neighbours is that of the ends of the box, divided by 9.
    ends = cv2.absdiff(lines[:, _WINDOW:], lines[:, :-_WINDOW])
    lost = cv2.subtract(difference, cv2.convertScaleAbs(ends, alpha=1.0 / _WINDOW))
    energy = cv2.norm(difference, cv2.NORM_L2SQR)
    # sum(lost * difference), from three norms
    kept = cv2.norm(difference, lost, cv2.NORM_L2SQR)
    return energy, (energy + cv2.norm(lost, cv2.NORM_L2SQR) - kept) / 2
