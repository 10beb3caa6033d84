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
from nextscale.operators.operator import Operator

_MAX_GREY_CHROMA = 8  # A pixel looks grey if its channels differ by at most this, out of 255.
_MAX_FLAT_CONTRAST = 4  # A 3 x 3 patch is flat if its luma varies by at most this.
_MIN_SHARP_CONTRAST = 64  # A 3 x 3 patch has a hard edge if its luma varies by at least this.


class ColourScores(NamedTuple):
    """Scores of one image, as in `Colour.writes`."""

    colourfulness: float
    entropy: float
    grey_fraction: float
    line_art: float


@dataclass(frozen=True)
class Colour(Operator):
    """Write ``colourfulness``, ``entropy``, ``grey_fraction`` and ``line_art``.

    ``colourfulness`` is M = σ + 0.3 μ of the opponent colours R - G and (R + G) / 2 - B (D. Hasler
    and S. Süsstrunk, "Measuring colourfulness in natural images", SPIE 5007, 2003). Their study
    found: 0 not, 15 slightly, 33 moderately, 45 averagely, 59 quite, 82 highly and 109 extremely
    colourful. The maximum is 298.

    ``entropy`` is the entropy of the luma histogram (256 levels) in bits. Natural images have 5.4
    to 7.9, a starry sky 4.2, a page of text or a diagram 0.2 to 3.6, and an empty image 0.

    ``grey_fraction`` is the fraction of pixels without chroma: 1 for grey images in any format, and
    at most about 0.9 for colour images. Toned images (sepia, cyanotype) are not grey, because
    a model would learn their tint.

    ``line_art`` is high for drawings, charts, screenshots and pages, which consist of flat areas
    and sharp edges. It is the fraction of non-flat pixels that are sharp, times a factor that rises
    from 0 to 1 as the flat area grows from 30% to 60%. Natural images score below 0.2 (a brick wall
    0.26), drawings above 0.4, and small or strongly compressed drawings above 0.28.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("colourfulness", pa.float32(), "0..298", "Hasler and Süsstrunk's metric; 0 is grey"),
        column("entropy", pa.float32(), "bits", "entropy of the luma histogram, 0..8; 0 is empty"),
        column("grey_fraction", pa.float32(), "0..1", "fraction of pixels without colour"),
        column("line_art", pa.float32(), "0..1", "how much the image looks like a drawing"),
    )
    version: ClassVar[int] = 3

    def __call__(self, batch: pa.Table) -> pa.Table:
        images = thumbnails_of(batch)
        scores = [{} if rgb is None else colour_scores(rgb)._asdict() for rgb in images]
        return append_rows(batch, self.writes, scores)


def colour_scores(rgb: Pixels) -> ColourScores:
    """Measure colourfulness, entropy, greyness and line art for an image [h, w, 3] uint8."""
    small = thumbnail(rgb)
    channels = cv2.split(small)
    red, green, blue = channels
    grey = cv2.cvtColor(small, cv2.COLOR_RGB2GRAY)
    largest = cv2.max(cv2.max(red, green), blue)
    smallest = cv2.min(cv2.min(red, green), blue)
    chroma = cv2.subtract(largest, smallest)
    contrast = cv2.morphologyEx(grey, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8))
    return ColourScores(
        colourfulness=_colourfulness(small, channels),
        entropy=_entropy(grey),
        grey_fraction=int(np.count_nonzero(chroma <= _MAX_GREY_CHROMA)) / grey.size,
        line_art=_line_art(contrast),
    )


def _colourfulness(small: Pixels, channels: "Sequence[cv2.typing.MatLike]") -> float:
    """Return Hasler and Süsstrunk's colourfulness, given an RGB thumbnail and its three channels.

    It is the standard deviation plus 0.3 times the mean of the opponent colours rg = R - G and
    yb = (R + G) / 2 - B. Here, yb is doubled until the end, so that all sums are exact integers.
    """
    # The variances follow from the squared distances between channels, which are fastest in OpenCV.
    red, green, blue = channels
    red_green = round(cv2.norm(red, green, cv2.NORM_L2SQR))
    red_blue = round(cv2.norm(red, blue, cv2.NORM_L2SQR))
    green_blue = round(cv2.norm(green, blue, cv2.NORM_L2SQR))

    red_sum, green_sum, blue_sum, _ = cv2.sumElems(small)
    mean_rg = (red_sum - green_sum) / red.size
    mean_yb = (red_sum + green_sum - 2 * blue_sum) / red.size
    variance_rg = red_green / red.size - mean_rg**2
    variance_yb = (2 * red_blue + 2 * green_blue - red_green) / red.size - mean_yb**2
    spread = math.sqrt(max(0.0, variance_rg) + max(0.0, variance_yb) / 4)
    return spread + 0.3 * math.hypot(mean_rg, mean_yb / 2)


def _entropy(grey: "cv2.typing.MatLike") -> float:
    """Return the Shannon entropy of a grey image's histogram, in bits."""
    counts = cv2.calcHist([grey], [0], None, [256], [0, 256]).reshape(-1).astype(np.float64)
    probabilities = counts[counts > 0] / grey.size
    entropy = float(-(probabilities * np.log2(probabilities)).sum())
    return entropy + 0.0  # Adding zero turns -0.0 into 0.0.


def _line_art(contrast: "cv2.typing.MatLike") -> float:
    """Score from 0 to 1 how much an image consists of flat areas and sharp edges, like a drawing.

    ``contrast`` [h, w] is the range of the luma in the 3 x 3 patch around each pixel.
    """
    num_flat = int(np.count_nonzero(contrast <= _MAX_FLAT_CONTRAST))
    if num_flat == contrast.size:
        return 0.0

    num_sharp = int(np.count_nonzero(contrast >= _MIN_SHARP_CONTRAST))
    sharp_fraction = num_sharp / (contrast.size - num_flat)
    # The weight rises from 0 to 1 as the flat area grows from 30% to 60% of the image.
    flat_weight = min(1.0, max(0.0, (num_flat / contrast.size - 0.3) / 0.3))
    return flat_weight * sharp_fraction
