"""Screen recordings and screenshots, which are drawn by a computer instead of being filmed."""

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.operator import Operator

# These values were chosen on the split `tune` of benchmarks/quality/events.csv and videos.csv.
_SHORT_SIDE = 256
_FLAT_WINDOW = np.ones((5, 5), np.uint8)
_MAX_FLAT_RANGE = 1  # A window is flat if its grey levels differ by at most this value.
_MIN_EDGE = 24  # The Sobel filter has this response to a step of 6 grey levels.
_MAX_SLOPE = 0.05  # An edge counts as horizontal or vertical within 3 degrees.


@dataclass(frozen=True)
class Screen(Operator):
    """Write ``screen``: how much an image resembles the window of a program, from 0 to 1.

    The score is the geometric mean of two fractions: the area that has exactly one colour, and the
    edges that are horizontal or vertical. A cartoon only has the first, and a building only the
    second. Editors, terminals and web pages mostly exceed 0.38. A screen that is filled with
    photographs or a game is missed. It needs no network.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("screen", pa.float32(), "0..1", "how much it looks like a computer's screen")
    )
    version: ClassVar[int] = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        scores = [None if rgb is None else screen_score(rgb) for rgb in images_of(batch)]
        return batch.append_column(self.writes.field(0), pa.array(scores, pa.float32()))


def screen_score(rgb: Pixels) -> float:
    """Return the score of `Screen` for an image [h, w, 3] uint8. Without edges, it is 0."""
    height, width = rgb.shape[:2]
    scale = min(1.0, _SHORT_SIDE / min(height, width))
    small = resize(rgb, round(height * scale), round(width * scale))
    grey = cv2.cvtColor(small, cv2.COLOR_RGB2GRAY)
    is_flat = cv2.morphologyEx(grey, cv2.MORPH_GRADIENT, _FLAT_WINDOW) <= _MAX_FLAT_RANGE

    dx = np.abs(cv2.Sobel(grey, cv2.CV_32F, 1, 0))
    dy = np.abs(cv2.Sobel(grey, cv2.CV_32F, 0, 1))
    across_edge = np.maximum(dx, dy)
    along_edge = np.minimum(dx, dy)
    is_edge = across_edge > _MIN_EDGE
    is_upright = is_edge & (along_edge <= _MAX_SLOPE * across_edge)
    return math.sqrt(is_flat.mean() * is_upright.sum() / max(int(is_edge.sum()), 1))
