"""Near-duplicates of clips: copies that were re-encoded, resized, recoloured or given a logo.

Two clips are copies if they show the same scene, and if the same happens in it. The perceptual hash
of the mean frame finds the scene. All clips of a static camera share it, so a copy must also have
the same changes over time. A logo does not change, and therefore hardly affects this comparison.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.infra.video.frames import decoded_images, frames_of
from nextscale.operators.columns import append_rows
from nextscale.operators.image.perceptual_hash import perceptual_hash
from nextscale.operators.operator import Operator

MAX_CHANGE_DISTANCE = 0.1  # Maximum result of `change_distances` for two copies.
_NUM_FRAMES = 4
_SIDE = 64  # The side of the mean frame, in pixels.
_MARGIN = 10  # The hash ignores these outer pixels, which contain most logos and subtitles.
_CHANGES_SIDE = 16
# The scene is added to its changes with this weight, so that it decides if nothing moves.
_SCENE_WEIGHT = 0.005


@dataclass(frozen=True)
class ClipHash(Operator):
    """Write ``phash`` and ``frame_changes``, which perceptual deduplication compares for clips.

    Use it instead of `perceptual_hash`, which only describes a clip's middle frame. Duplicates must
    start and end at nearly the same frames. Cropped, mirrored and rotated duplicates are not found.
    """

    reads: ClassVar[tuple[str, ...]] = ("frames", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("phash", pa.uint64(), "bits", "The DCT hash of the centre of the mean frame."),
        column(
            "frame_changes",
            pa.binary(),
            "",
            "How 4 grey frames of 16 x 16 pixels differ from their mean. It confirms duplicates.",
        ),
    )
    version: ClassVar[int] = 2

    def __call__(self, batch: pa.Table) -> pa.Table:
        rows = []
        for clip in frames_of(batch):
            images = decoded_images(clip)
            rows.append(_hash_frames(images) if images else {})
        return append_rows(batch, self.writes, rows)


def change_distances(one: bytes, others: Sequence[bytes]) -> NDArray[np.float32]:
    """Return the cosine distance, from 0 to 2, of one value of ``frame_changes`` to each other one.

    Most copies stay below 0.05. Different clips of a static camera have about 1.
    """
    values = np.frombuffer(b"".join((one, *others)), np.int8).reshape(len(others) + 1, -1)
    vectors = values.astype(np.float32)
    vectors /= np.maximum(np.linalg.norm(vectors, axis=1, keepdims=True), 1)
    return np.asarray(1 - (vectors[1:] * vectors[0]).sum(axis=1), np.float32)


def _hash_frames(images: Sequence[Pixels]) -> dict[str, int | bytes]:
    """Return the columns of `ClipHash` for a clip's frames [h, w, 3] uint8."""
    # All clips need the same number of values, whatever the number of their decoded frames.
    indices = np.linspace(0, len(images) - 1, _NUM_FRAMES).round().astype(int)
    frames = [_shrink(images[index], _SIDE) for index in indices]
    mean_frame = np.mean(frames, axis=0).round().astype(np.uint8)
    centre = mean_frame[_MARGIN:-_MARGIN, _MARGIN:-_MARGIN]

    greys = np.array(
        [cv2.cvtColor(_shrink(frame, _CHANGES_SIDE), cv2.COLOR_RGB2GRAY) for frame in frames],
        np.float32,
    )
    # Without this normalisation, two clips would be similar just because both fade in.
    greys -= greys.mean(axis=(1, 2), keepdims=True)
    greys /= np.maximum(greys.std(axis=(1, 2), keepdims=True), 1)
    scene = greys.mean(axis=0)
    changes = greys - scene + _SCENE_WEIGHT * scene
    # Scaling to the range of int8 preserves the faint changes that a small subject causes.
    changes *= 127 / max(np.abs(changes).max(), _SCENE_WEIGHT)
    return {
        "phash": perceptual_hash(centre),
        "frame_changes": changes.round().astype(np.int8).tobytes(),
    }


def _shrink(image: Pixels | NDArray[np.float32], side: int) -> NDArray[np.float32]:
    """Return the means [side, side, 3] of the regions of an image [h, w, 3], without rounding."""
    means = cv2.resize(image.astype(np.float32), (side, side), interpolation=cv2.INTER_AREA)
    return np.asarray(means, np.float32)
