"""How much of a clip's frame changes over seconds, which also reveals small and slow subjects.

Frames are compared by the contrast and structure terms of SSIM (Z. Wang et al., "Image Quality
Assessment: From Error Visibility to Structural Similarity", 2004), so that noise, compression and
changes of exposure do not count.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.infra.video.frames import decoded_images, frames_of
from nextscale.operators.operator import Operator

# These values were chosen on the split `tune` of benchmarks/quality/videos.csv.
_SHORT_SIDE = 128
_WINDOW = (7, 7)
_NOISE_VARIANCE = 50.0  # Windows with much less variance, in squared grey levels, always match.
_MIN_SIMILARITY = 0.8


@dataclass(frozen=True)
class MovingArea(Operator):
    """Write ``moving_fraction``, the fraction of the frame that differs between decoded frames.

    Unlike ``motion``, it is not diluted by a static background. It is the highest value among
    consecutive frames, so a single short event counts. Clips with fewer than two frames get null.

    The margin around a subject counts too. An empty room has less than 0.002, a person who signs
    about 0.1, and a pan more than 0.4.
    """

    reads: ClassVar[tuple[str, ...]] = ("frames", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column(
            "moving_fraction",
            pa.float32(),
            "0..1",
            "The fraction of the frame that changes between the clip's decoded frames.",
        )
    )
    version: ClassVar[int] = 2

    def __call__(self, batch: pa.Table) -> pa.Table:
        fractions = []
        for clip in frames_of(batch):
            images = decoded_images(clip)
            fractions.append(max(changed_fractions(images), default=None))
        return batch.append_column(self.writes.field(0), pa.array(fractions, pa.float32()))


def changed_fractions(images: Sequence[Pixels]) -> list[float]:
    """Return the fraction of dissimilar windows between each two consecutive images [h, w, 3]."""
    return [float(mask.mean()) for mask in find_changes(images)]


def find_changes(images: Sequence[Pixels]) -> list[NDArray[np.bool_]]:
    """Return where each two consecutive images [h, w, 3] differ, at a short side of up to 128."""
    if not images:
        return []
    # The frame size may change within a stream, so the first frame decides for all.
    height, width = images[0].shape[:2]
    scale = min(1.0, _SHORT_SIDE / min(height, width))
    details = [_detail(resize(rgb, round(height * scale), round(width * scale))) for rgb in images]

    masks = []
    for first, second in pairwise(details):
        covariance = cv2.blur(first * second, _WINDOW)
        variances = cv2.blur(first * first + second * second, _WINDOW)
        similarity = (2 * covariance + _NOISE_VARIANCE) / (variances + _NOISE_VARIANCE)
        masks.append(np.asarray(similarity < _MIN_SIMILARITY))
    return masks


def _detail(rgb: Pixels) -> NDArray[np.float32]:
    """Return an image's grey levels without fine noise and without the local brightness."""
    grey = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY).astype(np.float32)
    smooth = cv2.GaussianBlur(grey, (3, 3), 0)
    return np.asarray(smooth - cv2.blur(smooth, (15, 15)), np.float32)
