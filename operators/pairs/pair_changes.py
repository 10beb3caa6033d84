"""Where the output of an edit differs from its input, after both are aligned.

Editing models often shift, zoom or crop the whole image by a few pixels. Without alignment, every
edge of the image would count as a change. We therefore track corner points, fit one transform to
them, and warp the input onto the output. Pixels that still differ after subtracting the overall
colour cast are grouped into changed regions.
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

_TRACKED_SIDE = 512  # Points are tracked at this long side, in pixels.
_COMPARED_SIDE = 256  # Colours are compared at this long side, in pixels.
_MAX_POINTS = 150
_MAX_ERROR = 0.5  # Pixels by which a matched point may deviate from the fitted transform.
_MIN_POINTS = 8
_MAX_REGIONS = 8  # Only the largest changed regions are stored.
_MIN_MATCHED = 0.15  # Fraction of points that must match. Unrelated images reach 0.05 by chance.
_MIN_WHITE = 250  # A mask's pixel is white if all channels reach this value.

CHANGE = pa.struct([(name, pa.float32()) for name in ("left", "top", "right", "bottom", "share")])
"""A changed region. Its box and its area (``share``) are fractions of the image."""

_WRITES = make_schema(
    column("aspect_change", pa.float32(), "", "ratio of both aspect ratios, at least 1"),
    column("matched_fraction", pa.float32(), "0..1", "points that move with the whole image"),
    column("shift", pa.float32(), "pixels", "movement of the whole image, in output pixels"),
    column("zoom", pa.float32(), "", "size of the content compared with the input; 1: equal"),
    column("colour_cast", pa.float32(), "0..255", "typical difference of the colours"),
    column("changed_fraction", pa.float32(), "0..1", "pixels that differ after the alignment"),
    column("num_changes", pa.int32(), "count", "separate regions that differ"),
    column("changes", pa.list_(CHANGE), "0..1", "box and area of the largest regions"),
    column("mask_fraction", pa.float32(), "0..1", "area that the dataset's mask allows to edit"),
    column("outside_fraction", pa.float32(), "0..1", "fraction of the changes outside the mask"),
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

    min_difference: int = 24  # A pixel has changed if a channel differs by this much, out of 255.
    # Minimum area of a changed region, as a fraction of the image. Smaller regions are ignored as
    # compression artefacts.
    min_region: float = 0.0005

    def __call__(self, batch: pa.Table) -> pa.Table:
        outputs = images_of(batch)
        inputs = from_struct(batch["input_image"])
        widths = batch["width"].to_pylist()
        masks = batch["mask_bytes"].to_pylist()
        rows: list[dict[str, Any]] = [
            {} if before is None or after is None else self.compare(before, after, width, mask)
            for before, after, width, mask in zip(inputs, outputs, widths, masks, strict=True)
        ]
        return append_rows(batch, self.writes, rows)

    def compare(
        self, before: Pixels, after: Pixels, width: int, mask: bytes | None = None
    ) -> dict[str, Any]:
        """Align an edit's input with its output, and return the values of all score columns.

        Args:
            before: The input image, uint8 [h, w, 3].
            after: The output image, uint8 [h, w, 3]. It may have been downscaled.
            width: The output's original width in pixels, to which ``shift`` is scaled.
            mask: An encoded image that shows the region to edit (see `read_mask`).
        """
        aspects = [image.shape[0] / image.shape[1] for image in (before, after)]
        tracked_size = _fit_size(after, _TRACKED_SIDE)
        compared_size = _fit_size(after, _COMPARED_SIDE)

        matrix, matched_fraction = _estimate_transform(
            _to_grey(before, tracked_size), _to_grey(after, tracked_size)
        )
        # `matrix` [2, 3] is a scaled rotation, with the translation in its last column.
        zoom = float(np.hypot(matrix[0, 0], matrix[1, 0]))
        centre = np.array(tracked_size) / 2
        shift_x, shift_y = matrix[:, :2] @ centre + matrix[:, 2] - centre

        matrix[:, 2] *= compared_size[0] / tracked_size[0]  # Rescale the translation.
        changed, colour_cast = self._find_changed_pixels(before, after, matrix, compared_size)

        # Each row of the statistics has a region's left, top, width, height and area.
        _, region_ids, statistics, _ = cv2.connectedComponentsWithStats(changed)
        is_large_change = statistics[:, cv2.CC_STAT_AREA] >= self.min_region * changed.size
        is_large_change[0] = False  # Region 0 is the unchanged background.
        regions = np.asarray(statistics[is_large_change], np.int32)
        areas = regions[:, cv2.CC_STAT_AREA]
        largest = regions[np.argsort(-areas, kind="stable")][:_MAX_REGIONS]
        largest[:, 2:4] += largest[:, :2]  # Convert width and height to right and bottom.
        # Express (left, top, right, bottom, area) as fractions of the image.
        fractions = largest / np.array([*compared_size, *compared_size, changed.size])

        scores: dict[str, Any] = {
            "aspect_change": max(aspects) / min(aspects),
            "matched_fraction": matched_fraction,
            "shift": float(np.hypot(shift_x, shift_y)) * width / tracked_size[0],
            "zoom": zoom,
            "colour_cast": colour_cast,
            "changed_fraction": float(areas.sum()) / changed.size,
            "num_changes": len(regions),
            "changes": [dict(zip(CHANGE.names, row, strict=True)) for row in fractions],
        }
        editable = None if mask is None else read_mask(mask, compared_size)
        if editable is not None:
            scores |= _compare_with_mask(is_large_change[region_ids], editable)
        return scores

    def _find_changed_pixels(
        self, before: Pixels, after: Pixels, matrix: NDArray[np.float64], size: tuple[int, int]
    ) -> tuple[NDArray[np.uint8], float]:
        """Compare two images at ``size`` (width, height), after warping ``before`` by ``matrix``.

        Returns:
            A mask [h, w] that is 1 for changed pixels, and the colour cast from 0 to 255. The cast
            is the largest median difference of a channel, and does not count as a change.
        """
        aligned: Any = cv2.resize(before, size, interpolation=cv2.INTER_AREA)
        aligned = cv2.warpAffine(aligned, matrix, size)
        output: Any = cv2.resize(after, size, interpolation=cv2.INTER_AREA)
        white = np.full(output.shape[:2], 255, np.uint8)
        is_overlap = cv2.warpAffine(white, matrix, size) == 255

        # Blurring hides the small differences that interpolation leaves at edges.
        aligned = cv2.blur(aligned, (3, 3))
        output = cv2.blur(output, (3, 3))
        difference = cv2.subtract(output, aligned, dtype=cv2.CV_16S)

        sampled_differences = difference[::4, ::4][is_overlap[::4, ::4]]
        cast = np.median(sampled_differences, axis=0)
        cast_scalar: Any = (*cast, 0.0)  # OpenCV's scalars have four channels.
        red, green, blue = cv2.split(cv2.absdiff(difference, cast_scalar))
        distance = np.asarray(cv2.max(cv2.max(red, green), blue))

        # Opening removes isolated pixels, and closing fills small holes.
        changed: Any = ((distance >= self.min_difference) & is_overlap).astype(np.uint8)
        changed = cv2.morphologyEx(changed, cv2.MORPH_OPEN, np.ones((2, 2), np.uint8))
        changed = cv2.morphologyEx(changed, cv2.MORPH_CLOSE, np.ones((5, 5), np.uint8))
        return changed, float(np.abs(cast).max())


def read_mask(data: bytes, size: tuple[int, int]) -> NDArray[np.bool_] | None:
    """Decode an editing mask at ``size`` (width, height), or return None if it is damaged.

    The result is True where the image may be edited: at the mask's transparent pixels, or at its
    white pixels if none is transparent. The mask's other pixels may show the input image.
    """
    image: Any = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_UNCHANGED)
    if image is None:
        return None

    image = np.atleast_3d(image)
    alpha = image[..., 3:]  # This is empty if the mask has no alpha channel.
    is_editable = alpha == 0
    if not is_editable.any():
        is_editable = image[..., :3] >= _MIN_WHITE
    coverage = is_editable.all(axis=2).astype(np.float32)
    return np.asarray(cv2.resize(coverage, size, interpolation=cv2.INTER_AREA)) >= 0.5


def _compare_with_mask(
    changed: NDArray[np.bool_], editable: NDArray[np.bool_]
) -> dict[str, float | None]:
    """Return the editable fraction of the image, and the fraction of changes outside that area."""
    # Blurring and closing spread changes past the mask's edge, so widen the mask too.
    widened: Any = cv2.dilate(editable.astype(np.uint8), np.ones((7, 7), np.uint8))
    is_outside = (widened == 0)[changed]
    outside_fraction = float(is_outside.mean()) if len(is_outside) else None
    return {"mask_fraction": float(editable.mean()), "outside_fraction": outside_fraction}


def _fit_size(image: Pixels, side: int) -> tuple[int, int]:
    """Return the width and height at which the longer side has at most ``side`` pixels."""
    height, width = image.shape[:2]
    scale = min(1.0, side / max(height, width))
    return max(1, round(width * scale)), max(1, round(height * scale))


def _to_grey(image: Pixels, size: tuple[int, int]) -> Pixels:
    grey = cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)
    return np.asarray(cv2.resize(grey, size, interpolation=cv2.INTER_AREA), np.uint8)


def _estimate_transform(before: Pixels, after: Pixels) -> tuple[NDArray[np.float64], float]:
    """Estimate the shift, zoom and rotation between two grey images by tracking corner points.

    Returns:
        The affine matrix [2, 3], and the fraction of points that agree with it. If too few points
        agree, the images cannot be aligned, and the matrix is the identity.
    """
    identity = np.eye(2, 3)
    points: Any = cv2.goodFeaturesToTrack(before, _MAX_POINTS, qualityLevel=0.01, minDistance=12)
    if points is None:
        return identity, 0.0

    tracked, status, _ = cv2.calcOpticalFlowPyrLK(before, after, points, points.copy(), maxLevel=2)
    is_tracked = status[:, 0] > 0
    if is_tracked.sum() < _MIN_POINTS:
        return identity, 0.0

    matrix: Any
    matrix, inliers = cv2.estimateAffinePartial2D(
        points[is_tracked], tracked[is_tracked], ransacReprojThreshold=_MAX_ERROR
    )
    matched_fraction = 0.0 if matrix is None else float(inliers.sum()) / len(points)
    if matched_fraction < _MIN_MATCHED:
        return identity, matched_fraction
    return matrix, matched_fraction
