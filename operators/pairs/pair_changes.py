"""Where the output of an edit differs from its input, after both are aligned.

Editing models often shift, zoom or crop the whole image by a few pixels. Without alignment, every
edge of the image would count as a change.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.pixels import Pixels, from_struct, images_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows

_TRACKED_SIDE = 512  # pixels of the longer side, on which points are tracked
_COMPARED_SIDE = 256  # pixels of the longer side, on which colours are compared
_POINTS = 150
_MAX_ERROR = 0.5  # pixels between a tracked point and the common movement of all points
_MIN_POINTS = 8
_MAX_REGIONS = 8  # that are stored
_MIN_MATCHED = 0.15  # share of the points; different images reach 0.05 by chance

CHANGE = pa.struct([(name, pa.float32()) for name in ("left", "top", "right", "bottom", "share")])
"""A region that differs, as shares of the image's width, height and area."""

_WRITES = make_schema(
    column("aspect_change", pa.float32(), "", "ratio of both aspect ratios, at least 1"),
    column("matched_fraction", pa.float32(), "0..1", "points that move with the whole image"),
    column("shift", pa.float32(), "pixels", "movement of the whole image, of the output's"),
    column("zoom", pa.float32(), "", "size of the content compared with the input; 1: equal"),
    column("colour_cast", pa.float32(), "0..255", "typical difference of the colours"),
    column("changed_fraction", pa.float32(), "0..1", "pixels that differ after the alignment"),
    column("num_changes", pa.int32(), "count", "separate regions that differ"),
    column("changes", pa.list_(CHANGE), "0..1", "box and area of the largest regions"),
    column("mask_fraction", pa.float32(), "0..1", "area that the dataset's mask allows to edit"),
    column("outside_fraction", pa.float32(), "0..1", "share of the changes outside this mask"),
)


@dataclass(frozen=True)
class PairChanges:
    """Write how the output image of a pair differs from its first input.

    A good edit has ``shift`` near 0, ``zoom`` near 1, and changes in a part of the image. Edits of
    style and light change everything. If the dataset has masks of the regions to edit, changes
    outside of them are errors.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "input_image", "mask_bytes", "width", "error")
    writes: ClassVar[pa.Schema] = _WRITES
    version: ClassVar[int] = 2

    min_difference: int = 24  # grey levels of a channel from which a pixel has changed
    min_region: float = 0.0005  # share of the image; smaller regions are artefacts of compression

    def __call__(self, batch: pa.Table) -> pa.Table:
        outputs, inputs = images_of(batch), from_struct(batch["input_image"])
        widths, masks = (batch[name].to_pylist() for name in ("width", "mask_bytes"))
        rows: list[dict[str, Any]] = [
            {} if before is None or after is None else self.compare(before, after, width, mask)
            for before, after, width, mask in zip(inputs, outputs, widths, masks, strict=True)
        ]
        return append_rows(batch, self.writes, rows)

    def compare(
        self, before: Pixels, after: Pixels, width: int, mask: bytes | None = None
    ) -> dict[str, Any]:
        """Return the columns of two images [h, w, 3], given the full width of the output.

        ``mask`` is an encoded image, see `read_mask`.
        """
        aspects = [image.shape[0] / image.shape[1] for image in (before, after)]
        size, small = _fit(after, _TRACKED_SIDE), _fit(after, _COMPARED_SIDE)
        matrix, matched_fraction = _track(*(_to_grey(image, size) for image in (before, after)))
        zoom = float(np.hypot(*matrix[:, 0]))
        centre = np.array(size) / 2
        moved = matrix[:, :2] @ centre + matrix[:, 2] - centre
        first: Any
        second: Any
        first, second = (
            cv2.resize(image, small, interpolation=cv2.INTER_AREA) for image in (before, after)
        )
        matrix[:, 2] *= small[0] / size[0]
        first = cv2.warpAffine(first, matrix, small)
        inside = cv2.warpAffine(np.full(second.shape[:2], 255, np.uint8), matrix, small) == 255
        # Interpolation leaves small differences at edges.
        first, second = (cv2.blur(image, (3, 3)) for image in (first, second))
        difference = cv2.subtract(second, first, dtype=cv2.CV_16S)
        cast = np.median(difference[::4, ::4][inside[::4, ::4]], axis=0)
        typical: Any = (*cast, 0.0)
        red, green, blue = cv2.split(cv2.absdiff(difference, typical))
        distance = np.asarray(cv2.max(cv2.max(red, green), blue))
        changed: Any = ((distance >= self.min_difference) & inside).astype(np.uint8)
        changed = cv2.morphologyEx(changed, cv2.MORPH_OPEN, np.ones((2, 2), np.uint8))
        changed = cv2.morphologyEx(changed, cv2.MORPH_CLOSE, np.ones((5, 5), np.uint8))
        _, labels, found, _ = cv2.connectedComponentsWithStats(changed)
        is_region = found[:, 4] >= self.min_region * changed.size
        is_region[0] = False  # the background
        regions = found[is_region]  # x, y, width, height, area
        editable = None if mask is None else read_mask(mask, small)
        largest = regions[np.argsort(-regions[:, 4], kind="stable")][:_MAX_REGIONS]
        largest[:, 2:4] += largest[:, :2]
        scale = np.array([*small, *small, changed.size])
        return {
            "aspect_change": max(aspects) / min(aspects),
            "matched_fraction": matched_fraction,
            "shift": float(np.hypot(*moved)) * width / size[0],
            "zoom": zoom,
            "colour_cast": float(np.abs(cast).max()),
            "changed_fraction": float(regions[:, 4].sum()) / changed.size,
            "num_changes": len(regions),
            "changes": [dict(zip(CHANGE.names, row, strict=True)) for row in largest / scale],
            **({} if editable is None else _compare_with_mask(is_region[labels], editable)),
        }


def read_mask(data: bytes, size: tuple[int, int]) -> NDArray[np.bool_] | None:
    """Return which pixels of an encoded mask may be edited, or None if it is damaged.

    They are transparent, or white if no pixel is. Other pixels may show the input image.
    """
    image: Any = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_UNCHANGED)
    if image is None:
        return None
    image = np.atleast_3d(image)
    is_editable = image[..., 3:] == 0
    if not is_editable.any():
        is_editable = image[..., :3] >= 250
    share = is_editable.all(axis=2).astype(np.float32)
    return np.asarray(cv2.resize(share, size, interpolation=cv2.INTER_AREA)) >= 0.5


def _compare_with_mask(
    changed: NDArray[np.bool_], editable: NDArray[np.bool_]
) -> dict[str, float | None]:
    # Changes are blurred and closed, so that they extend past the edge of the mask.
    near: Any = cv2.dilate(editable.astype(np.uint8), np.ones((7, 7), np.uint8))
    outside = (near == 0)[changed]
    share = float(outside.mean()) if len(outside) else None
    return {"mask_fraction": float(editable.mean()), "outside_fraction": share}


def _fit(image: Pixels, side: int) -> tuple[int, int]:
    """Return the width and height at which the longer side has at most ``side`` pixels."""
    height, width = image.shape[:2]
    scale = min(1.0, side / max(height, width))
    return max(1, round(width * scale)), max(1, round(height * scale))


def _to_grey(image: Pixels, size: tuple[int, int]) -> Pixels:
    grey = cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)
    return np.asarray(cv2.resize(grey, size, interpolation=cv2.INTER_AREA), np.uint8)


def _track(before: Pixels, after: Pixels) -> tuple[NDArray[np.float64], float]:
    """Return the movement [2, 3] that most points have in common, and the share of these points.

    If there are too few such points, the images cannot be aligned, and nothing moves.
    """
    still = np.eye(2, 3)
    points: Any = cv2.goodFeaturesToTrack(before, _POINTS, 0.01, 12)
    if points is None:
        return still, 0.0
    tracked, status, _ = cv2.calcOpticalFlowPyrLK(before, after, points, points.copy(), maxLevel=2)
    found = status[:, 0] > 0
    if found.sum() < _MIN_POINTS:
        return still, 0.0
    matrix: Any
    matrix, inliers = cv2.estimateAffinePartial2D(
        points[found], tracked[found], ransacReprojThreshold=_MAX_ERROR
    )
    share = 0.0 if matrix is None else float(inliers.sum()) / len(points)
    return (still if share < _MIN_MATCHED else matrix), share
