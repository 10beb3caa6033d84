"""Four scores of colour and flatness: colourful or dull, grey, empty, natural or drawn.

They are measured on thumbnails, which have less noise and fewer JPEG artefacts.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.image.arrays import thumbnail
from nextscale.infra.image.pixels import Pixels, thumbnails_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows

_GREY = 8  # levels between a pixel's largest and smallest channel; less looks grey
_FLAT = 4  # levels of luma within 3 x 3 pixels; less is one flat colour
_SHARP = 64  # levels of luma within 3 x 3 pixels; more is a hard edge


class ColourScores(NamedTuple):
    """Scores of one image, as in `Colour.writes`."""

    colourfulness: float
    entropy: float
    grey_fraction: float
    line_art: float


@dataclass(frozen=True)
class Colour:
    """Write ``colourfulness``, ``entropy``, ``grey_fraction`` and ``line_art``.

    ``colourfulness`` is M = σ + 0.3 μ of the opponent colours R - G and (R + G) / 2 - B (D. Hasler
    and S. Süsstrunk, "Measuring colourfulness in natural images", SPIE 5007, 2003). Their study
    found: 0 not, 15 slightly, 33 moderately, 45 averagely, 59 quite, 82 highly and 109 extremely
    colourful. The maximum is 298.

    ``entropy`` is the entropy of the luma histogram (256 levels) in bits. Natural images have 5.4
    to 7.9, a starry sky 4.2, a page of text or a diagram 0.2 to 3.6, and an empty image 0.

    ``grey_fraction`` is the share of pixels without chroma: 1 for grey images in any format, and
    at most about 0.9 for colour images. Toned images (sepia, cyanotype) are not grey, because
    a model would learn their tint.

    ``line_art`` is high for drawings, charts, screenshots and pages, which consist of flat areas
    and sharp edges. It is the share of sharp pixels among those that are not flat, scaled from 0 to
    1 as the share of flat pixels rises from 0.3 to 0.6. Natural images score below 0.2 (a brick
    wall 0.26), drawings above 0.4, and small or strongly compressed drawings above 0.28.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("colourfulness", pa.float32(), "0..298", "M of Hasler and Süsstrunk; 0 is grey"),
        column("entropy", pa.float32(), "bits", "of the luma histogram, 0..8; 0 is empty"),
        column("grey_fraction", pa.float32(), "0..1", "share of pixels without chroma; 1 is grey"),
        column("line_art", pa.float32(), "0..1", "flat areas and sharp edges: a drawing"),
    )
    version: ClassVar[int] = 3

    def __call__(self, batch: pa.Table) -> pa.Table:
        images = thumbnails_of(batch)
        scores = [{} if p is None else colour_scores(p)._asdict() for p in images]
        return append_rows(batch, self.writes, scores)


def colour_scores(rgb: Pixels) -> ColourScores:
    """Return the scores of an image [h, w, 3] uint8."""
    small = thumbnail(rgb)
    red, green, blue = channels = cv2.split(small)
    grey = cv2.cvtColor(small, cv2.COLOR_RGB2GRAY)
    largest = cv2.max(cv2.max(red, green), blue)
    chroma = cv2.subtract(largest, cv2.min(cv2.min(red, green), blue))
    contrast = cv2.morphologyEx(grey, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8))
    return ColourScores(
        colourfulness=_colourfulness(small, channels),
        entropy=_entropy(grey),
        grey_fraction=int(np.count_nonzero(chroma <= _GREY)) / grey.size,
        line_art=_line_art(contrast),
    )


def _colourfulness(small: Pixels, channels: "Sequence[cv2.typing.MatLike]") -> float:
    # Squares of sums follow from the distances of the channels, which OpenCV computes fastest.
    # The second opponent colour is doubled, so that all sums are integers and therefore exact.
    red, green, blue = channels
    red_green, red_blue, green_blue = (
        round(cv2.norm(one, other, cv2.NORM_L2SQR))
        for one, other in ((red, green), (red, blue), (green, blue))
    )
    sums = cv2.sumElems(small)
    mean_rg = (sums[0] - sums[1]) / red.size
    mean_yb = (sums[0] + sums[1] - 2 * sums[2]) / red.size
    variance_rg = red_green / red.size - mean_rg**2
    variance_yb = (2 * red_blue + 2 * green_blue - red_green) / red.size - mean_yb**2
    spread = math.sqrt(max(0.0, variance_rg) + max(0.0, variance_yb) / 4)
    return spread + 0.3 * math.hypot(mean_rg, mean_yb / 2)


def _entropy(grey: "cv2.typing.MatLike") -> float:
    counts = cv2.calcHist([grey], [0], None, [256], [0, 256]).reshape(-1).astype(np.float64)
    shares = counts[counts > 0] / grey.size
    return float(-(shares * np.log2(shares)).sum()) + 0.0  # + 0.0 turns -0 into 0


def _line_art(contrast: "cv2.typing.MatLike") -> float:
    num_flat = int(np.count_nonzero(contrast <= _FLAT))
    if num_flat == contrast.size:
        return 0.0
    sharp = int(np.count_nonzero(contrast >= _SHARP)) / (contrast.size - num_flat)
    return min(1.0, max(0.0, (num_flat / contrast.size - 0.3) / 0.3)) * sharp
