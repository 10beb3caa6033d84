"""Whether an image has usable tones, or is almost black, almost grey or blown out.

Night scenes have highlights, and fog has a darker subject, so both span a wide range of levels. A
product on white and a blown-out photograph both have much white, but differ in the other pixels.
The thresholds were chosen on the split `tune` of benchmarks/quality/tones.csv and images.csv.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows
from nextscale.operators.operator import Operator

_MAX_SIDE = 192  # At most this many pixels are sampled along the short side.
_TAIL = 0.001  # This fraction of the darkest and of the brightest pixels is ignored.
# These are 8-bit levels.
_NEARLY_WHITE = 235
_WHITE = 245
_CLIPPED = 250
_MAX_FLAT_CONTRAST = 4
_MIN_BACKDROP = 0.95  # A backdrop covers at least this fraction of the image's outline.


class _Evidence(NamedTuple):
    """The signs of overexposure. Each value is enough alone, and parts of both add up."""

    darkest: int  # The darkest level, if the shadows are lost.
    clipped_detail: float  # The fraction of the detail in which a channel is clipped.


_IN_SCENE = _Evidence(darkest=88, clipped_detail=0.35)
_ON_BACKDROP = _Evidence(darkest=220, clipped_detail=0.5)  # Products may be pale or vivid.


class ToneScores(NamedTuple):
    """Scores of one image, as in `Tones.writes`."""

    tonal_range: float
    blown_fraction: float


@dataclass(frozen=True)
class Tones(Operator):
    """Write ``tonal_range`` and ``blown_fraction``, which find badly exposed photographs.

    ``tonal_range`` is the distance between the percentiles 0.1 and 99.9 in the channel where it is
    largest. Almost black and almost grey images have less than 70. Night scenes, snow and fog with
    a subject have more than 120. A subject below 0.1% of the image is ignored.

    ``blown_fraction`` is the fraction of nearly white pixels, if the other pixels show
    overexposure: they lack shadows, or their detail has a clipped channel. It is 0 otherwise, as
    for pages, snow and products on white.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("tonal_range", pa.float32(), "0..255", "The range from dark to bright levels."),
        column("blown_fraction", pa.float32(), "0..1", "The area that overexposure made white."),
    )
    version: ClassVar[int] = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        scores = [{} if rgb is None else tone_scores(rgb)._asdict() for rgb in images_of(batch)]
        return append_rows(batch, self.writes, scores)


def tone_scores(rgb: Pixels) -> ToneScores:
    """Measure the tonal range and the overexposed area of an image [h, w, 3] uint8."""
    # Averaging instead of sampling would fade stars and small print.
    step = ceil_div(min(rgb.shape[:2]), _MAX_SIDE)
    size = (ceil_div(rgb.shape[1], step), ceil_div(rgb.shape[0], step))
    sampled = np.asarray(cv2.resize(rgb, size, interpolation=cv2.INTER_NEAREST), np.uint8)

    extremes = [_find_extremes(sampled, channel) for channel in range(3)]
    tonal_range = max(high - low for low, high in extremes)
    return ToneScores(float(tonal_range), _measure_blown_fraction(sampled))


def _find_extremes(image: Pixels, channel: int = 0) -> tuple[int, int]:
    """Return the darkest and the brightest level of a channel, without its outliers."""
    counts = cv2.calcHist([image], [channel], None, [256], [0, 256]).ravel().cumsum()
    low, high = np.searchsorted(counts, [_TAIL * counts[-1], (1 - _TAIL) * counts[-1]])
    return int(low), int(high)


def _measure_blown_fraction(rgb: Pixels) -> float:
    """Return the fraction of nearly white pixels, or 0 if nothing else shows overexposure."""
    luma = np.asarray(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY), np.uint8)
    is_bright = luma >= _NEARLY_WHITE
    outline = np.concatenate([is_bright[0], is_bright[-1], is_bright[:, 0], is_bright[:, -1]])
    enough = _ON_BACKDROP if outline.mean() >= _MIN_BACKDROP else _IN_SCENE

    darkest, _ = _find_extremes(luma)
    evidence = darkest / enough.darkest + _measure_clipped_detail(rgb) / enough.clipped_detail
    return int(np.count_nonzero(is_bright)) / luma.size if evidence > 1 else 0.0


def _measure_clipped_detail(rgb: Pixels) -> float:
    """Return the fraction of the pixels besides the white ones in which only some channels clip.

    Plain areas do not count, because drawings have pure colours.
    """
    red, green, blue = cv2.split(rgb)
    highest = cv2.max(cv2.max(red, green), blue)
    lowest = cv2.min(cv2.min(red, green), blue)
    contrast = cv2.morphologyEx(lowest, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8))
    is_content = lowest < _WHITE
    is_clipped = is_content & (highest >= _CLIPPED) & (contrast > _MAX_FLAT_CONTRAST)
    return int(np.count_nonzero(is_clipped)) / max(int(np.count_nonzero(is_content)), 1)
