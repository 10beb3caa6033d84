"""How sharp an image is, independent of its size and contrast.

The idea is to blur the image again: a sharp image loses much of its local variation, and a blurred
one only a little (F. Crete et al., "The blur effect: perception and estimation with a new
no-reference perceptual blur metric", SPIE 6492, 2007). We change two details. Differences are
squared, so that edges count more than noise. Images are first downscaled to a common size, so that
the score does not depend on the resolution.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.operator import Operator

_WINDOW = 9  # Length of the box filter in pixels, as in the paper.
_STEP = 3  # Only every third row and column is measured, because neighbours are similar.
# Less variation than this, in squared grey levels per pixel, is rounding noise.
_NOISE_ENERGY = 1.0
_MIN_DIRECTION_ENERGY = 0.01  # A direction with a smaller fraction of the energy has no detail.


@dataclass(frozen=True)
class Clarity(Operator):
    """Write the sharpness score ``clarity``: the fraction of edge energy that blurring removes.

    Images in focus score 0.7 to 0.9, and about 0.35 after a Gaussian blur of 2 pixels at the
    working size. An image of one colour scores 0.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("clarity", pa.float32(), "0..1", "sharpness: fraction of edge energy a blur removes")
    )
    version: ClassVar[int] = 2

    short_side: int = 512  # Larger images are downscaled to this short side first, in pixels.

    def __post_init__(self) -> None:
        if self.short_side < 2 * _WINDOW:
            raise ConfigError(f"short_side is {self.short_side}: choose at least {2 * _WINDOW}")

    def __call__(self, batch: pa.Table) -> pa.Table:
        scores = [
            None if rgb is None else clarity(rgb, self.short_side) for rgb in images_of(batch)
        ]
        return batch.append_column(self.writes.field("clarity"), pa.array(scores, pa.float32()))


def clarity(rgb: Pixels, short_side: int = 512) -> float:
    """Return the sharpness of an image [h, w, 3] uint8, from 0 (blurred or plain) to 1.

    Larger images are first downscaled to ``short_side`` pixels. Images below 10 pixels score 0.
    """
    height, width = rgb.shape[:2]
    if min(height, width) <= _WINDOW:
        return 0.0
    if min(height, width) > short_side:
        scale = short_side / min(height, width)
        size = (round(width * scale), round(height * scale))
        rgb = np.asarray(cv2.resize(rgb, size, interpolation=cv2.INTER_AREA), np.uint8)

    # Blurring removes much of a sharp image's edge energy, but little of a blurred image's. The
    # score is therefore the fraction of this energy that is lost in a blur.
    grey = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY)
    vertical, lost_vertical = _energies(cv2.transpose(grey)[::_STEP])
    horizontal, lost_horizontal = _energies(grey[::_STEP])
    total_energy = vertical + horizontal

    # The blurrier direction decides, so that motion blur is found. A direction without detail, such
    # as along stripes, is ignored.
    lost_fractions = [
        lost / energy
        for energy, lost in ((vertical, lost_vertical), (horizontal, lost_horizontal))
        if energy > _MIN_DIRECTION_ENERGY * total_energy
    ]

    # Fade the score to 0 if the image has hardly more variation than rounding noise.
    noise_energy = _NOISE_ENERGY * grey.size / _STEP
    return min(lost_fractions, default=0.0) * total_energy / (total_energy + noise_energy)


def _energies(lines: "cv2.typing.MatLike") -> tuple[float, float]:
    """Return the edge energy along grey ``lines`` [n, length], and how much a box blur removes.

    The energy is the sum of squared differences between neighbouring pixels. Saturating uint8
    arithmetic is fast and exact, so every machine gets the same result.
    """
    half = _WINDOW // 2
    difference = cv2.absdiff(lines[:, 1:], lines[:, :-1])[:, half:-half]
    # The blur need not be computed, because two blurred neighbours differ by (x[i + _WINDOW] -
    # x[i]) / _WINDOW.
    window_difference = cv2.absdiff(lines[:, _WINDOW:], lines[:, :-_WINDOW])
    lost = cv2.subtract(difference, cv2.convertScaleAbs(window_difference, alpha=1.0 / _WINDOW))
    energy = cv2.norm(difference, cv2.NORM_L2SQR)

    # The lost energy is sum(lost * difference). It follows from a.b = (|a|² + |b|² - |a - b|²) / 2.
    squared_distance = cv2.norm(difference, lost, cv2.NORM_L2SQR)
    return energy, (energy + cv2.norm(lost, cv2.NORM_L2SQR) - squared_distance) / 2
