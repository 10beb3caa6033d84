"""Logos and watermarks in clips: shapes that stay in place while the scene moves.

A watermark has the same gradients in all images, even if it is translucent (T. Dekel et al., "On
the effectiveness of visible watermarks", CVPR 2017). The constants were chosen on public videos.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.infra.video.frames import decoded_images, frames_of
from nextscale.operators.operator import Operator

_AREA = 640 * 360  # Frames are resized to this number of pixels, to which all lengths refer.
_MARGIN = 6  # The remains of black bars are fixed too, so the outermost pixels are ignored.
_WINDOW = 31  # The side of a small logo.
_MIN_STEP = 12  # An edge has a larger difference of grey levels.
_MIN_AGREEMENT = 0.99  # The mean of a fixed edge's unit gradients is longer. It allows 8 degrees.
_MAX_FIXED_FRACTION = 0.24  # If consecutive frames share more of their edges, the scene is static.
_MIN_FRAMES = 3  # In fewer frames, too many edges agree by chance.


@dataclass(frozen=True)
class Logo(Operator):
    """Write ``logo``: how densely fixed edges cover a small area of a clip whose scene moves.

    Logos, watermarks and permanent titles mostly score 0.2 to 0.6, and other clips below 0.1.
    The score is 0 for a static scene, in which a logo cannot be distinguished from an object, and
    for fewer than 3 frames. The centre of the frame is ignored. An object that is attached to the
    camera may count as a logo.
    """

    reads: ClassVar[tuple[str, ...]] = ("frames", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("logo", pa.float32(), "0..1", "The density of fixed edges in a moving scene.")
    )
    version: ClassVar[int] = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        scores = []
        for clip in frames_of(batch):
            images = decoded_images(clip)
            scores.append(logo_score(images) if images else None)
        return batch.append_column(self.writes.field("logo"), pa.array(scores, pa.float32()))


class FixedEdges(NamedTuple):
    """The edges that have the same position and direction in several images."""

    directions: NDArray[np.float32]  # Unit gradients [2, h, w], which are 0 at all other pixels.
    fraction: float  # Their number, divided by the mean number of edge pixels in an image.


def find_fixed_edges(images: Sequence[Pixels]) -> FixedEdges:
    """Return the edges that images [h, w, 3] uint8 of one size have in common."""
    greys = [cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY) for rgb in images]
    # The Sobel filter multiplies a step by 4. The shape is [images, 2, h, w].
    gradients = np.array([cv2.spatialGradient(grey) for grey in greys], np.float32) / 4
    steps = np.linalg.norm(gradients, axis=1)
    is_edge = steps > _MIN_STEP

    directions = (gradients / np.maximum(steps[:, None], 1)).mean(axis=0, dtype=np.float32)
    is_fixed = is_edge.all(axis=0) & (np.linalg.norm(directions, axis=0) > _MIN_AGREEMENT)
    edges_per_image = is_edge.sum() / len(images)
    return FixedEdges(directions * is_fixed, float(is_fixed.sum() / max(edges_per_image, 1)))


def logo_score(images: Sequence[Pixels]) -> float:
    """Return the score of `Logo`, from 0 to 1, for a clip's frames [h, w, 3] uint8."""
    height, width = images[0].shape[:2]
    scale = (_AREA / (height * width)) ** 0.5
    height, width = round(height * scale), round(width * scale)
    if len(images) < _MIN_FRAMES or min(height, width) < _WINDOW:
        return 0.0

    inside = slice(_MARGIN, -_MARGIN)
    images = [resize(rgb, height, width)[inside, inside] for rgb in images]
    if is_static(images):
        return 0.0

    # The centre stays in place during a zoom, and if the camera follows a subject.
    directions = find_fixed_edges(images).directions
    directions[:, height // 3 : -height // 3, width // 3 : -width // 3] = 0
    return round(float(measure_densities(directions).max()), 4)


def is_static(images: Sequence[Pixels]) -> bool:
    """Return whether consecutive images share too many edges to distinguish a logo from them."""
    fixed_fractions = [find_fixed_edges(pair).fraction for pair in pairwise(images)]
    return bool(np.mean(fixed_fractions) > _MAX_FIXED_FRACTION)


def measure_densities(directions: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return the score of a logo around each pixel [h, w], given `FixedEdges.directions`."""
    # A horizon stays in place during a pan, so a logo needs edges in two directions. As in corner
    # detection, the structure tensor's smaller eigenvalue measures this. The score is twice that.
    dx, dy = directions
    xx, yy, xy = (
        cv2.blur(product, (_WINDOW, _WINDOW), borderType=cv2.BORDER_CONSTANT)
        for product in (dx * dx, dy * dy, dx * dy)
    )
    return np.asarray(xx + yy - np.hypot(xx - yy, 2 * xy), np.float32)
