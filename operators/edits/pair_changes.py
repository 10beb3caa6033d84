"""Where the output of an edit differs from its input, after both are aligned.

Editing models often shift, stretch or crop the whole image. Without alignment, every edge of the
image would count as a change. We therefore fit one affine transform, and warp the input onto the
output. Pixels that still differ after subtracting the overall colour cast are grouped into changed
regions. `PairDocument` applies the same transform to the images of documents and exports.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.image.alignment import (
    IDENTITY,
    TRACKED_SIDE,
    Box,
    Transform,
    common_boxes,
    estimate_transform,
    fit_size,
    largest_shift,
    warp,
)
from nextscale.infra.image.pixels import Pixels, from_struct, images_of
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows
from nextscale.operators.edits.edit_types import classify_edits
from nextscale.operators.operator import Operator

_COMPARED_SIDE = 256  # Colours are compared at this long side, in pixels.
_MAX_REGIONS = 8  # Only the largest changed regions are stored.
_MIN_SHIFT = 1.0  # A smaller movement, in output pixels, is not worth resampling an image.
_SHIFT_NOISE = 0.25 / TRACKED_SIDE  # The error of a movement, as a fraction of the long side.
_WEAK_EDGE = 20  # An edge with this response of the Sobel filter has half the weight.
_MIN_WHITE = 250  # A mask's pixel is white if all channels reach this value.
_MIN_DIFFERENCE = 24  # A pixel has changed if a channel differs by this much, out of 255.
# Changed regions with a smaller fraction of the image are compression artefacts.
_MIN_REGION = 0.0005
_MAX_ALIGNED_SHIFT = 1.25  # A pair counts as aligned if less movement remains, in pixels.
_MIN_COMMON = 0.6  # A pair is only aligned if this fraction of each image remains.

CHANGE = pa.struct([(name, pa.float32()) for name in ("left", "top", "right", "bottom", "share")])
"""A changed region. Its box and its area (``share``) are fractions of the image."""

_WRITES = make_schema(
    column("aspect_change", pa.float32(), "", "ratio of both aspect ratios, at least 1"),
    column("matched_fraction", pa.float32(), "0..1", "points that move with the whole image"),
    column("shift", pa.float32(), "pixels", "largest movement in the output; null if unknown"),
    column("zoom", pa.float32(), "", "size of the content compared with the input; 1: equal"),
    column("stretch", pa.float32(), "", "distortion of the content's proportions; 1: none"),
    column("common_fraction", pa.float32(), "0..1", "least area of an image that both show"),
    column("alignment", pa.list_(pa.float32()), "", "affine matrix that documents apply, or null"),
    column("alignment_error", pa.float32(), "pixels", "median movement after the alignment"),
    column("is_aligned", pa.bool_(), "", "whether the unedited parts match, after any alignment"),
    column("edge_similarity", pa.float32(), "-1..1", "agreement of the edges; 0: unrelated"),
    column("colour_cast", pa.float32(), "0..255", "typical difference of the colours"),
    column("changed_fraction", pa.float32(), "0..1", "pixels that differ after the alignment"),
    column("num_changes", pa.int32(), "count", "separate regions that differ"),
    column("changes", pa.list_(CHANGE), "0..1", "box and area of the largest regions"),
    column("mask_fraction", pa.float32(), "0..1", "area that the dataset's mask allows to edit"),
    column("outside_fraction", pa.float32(), "0..1", "fraction of the changes outside the mask"),
)


@dataclass(frozen=True)
class PairChanges(Operator):
    """Write how the output image of a pair differs from its first input.

    ``alignment`` has the two rows of a matrix that maps (x, y, 1) from the input to the output, in
    fractions of their sizes. It is null if the movement is unknown, if the images have too little
    in common, or if the edit is meant to move the view (see `EditTypes`). Such images are compared
    as they are. If the dataset has masks of the regions to edit, changes outside them are errors.
    """

    reads: ClassVar[tuple[str, ...]] = (
        "image",
        "input_image",
        "mask_bytes",
        "width",
        "caption",
        "metadata",
        "error",
    )
    writes: ClassVar[pa.Schema] = _WRITES
    version: ClassVar[int] = 4

    def __call__(self, batch: pa.Table) -> pa.Table:
        outputs = images_of(batch)
        inputs = from_struct(batch["input_image"])
        widths = batch["width"].to_pylist()
        masks = batch["mask_bytes"].to_pylist()
        categories = [category for _, category in classify_edits(batch)]
        rows: list[dict[str, Any]] = [{} for _ in outputs]
        for row, (before, after) in enumerate(zip(inputs, outputs, strict=True)):
            if before is not None and after is not None:
                align = categories[row] != "View"
                rows[row] = self.compare(before, after, widths[row], masks[row], align=align)
        return append_rows(batch, self.writes, rows)

    def compare(
        self, before: Pixels, after: Pixels, width: int, mask: bytes | None, *, align: bool
    ) -> dict[str, Any]:
        """Align an edit's input with its output, and return the values of all score columns.

        Args:
            before: The input image, uint8 [h, w, 3].
            after: The output image, uint8 [h, w, 3]. It may have been downscaled.
            width: The output's original width in pixels, to which ``shift`` is scaled.
            mask: An encoded image that shows the region to edit (see `read_mask`).
            align: Whether a movement of the whole image is unintended.
        """
        aspects = [image.shape[0] / image.shape[1] for image in (before, after)]
        scores: dict[str, Any] = {"aspect_change": max(aspects) / min(aspects)}
        movement, matched_fraction, error = estimate_transform(before, after)
        scores["matched_fraction"] = matched_fraction
        transform = IDENTITY
        if movement is not None:
            output_size = (width, width * aspects[1])
            scores |= _describe_movement(movement, aspects[0], output_size)
            if align and scores["common_fraction"] >= _MIN_COMMON:
                if scores["shift"] >= max(_MIN_SHIFT, _SHIFT_NOISE * max(output_size)):
                    transform = movement
                scores["alignment"] = transform.ravel().tolist()
                scores["alignment_error"] = error * width
        remaining_shifts = [scores[name] for name in ("shift", "alignment_error") if name in scores]
        scores["is_aligned"] = bool(min(remaining_shifts, default=np.inf) < _MAX_ALIGNED_SHIFT)

        compared_size = fit_size(after, _COMPARED_SIDE)
        before = warp(_reduce(before, compared_size), transform, compared_size)
        after = _reduce(after, compared_size)
        _, common_box = common_boxes(transform)
        changed, colour_cast = self._find_changed_pixels(before, after, common_box)

        # Each row of the statistics has a region's left, top, width, height and area.
        _, region_ids, statistics, _ = cv2.connectedComponentsWithStats(changed)
        is_large_change = statistics[:, cv2.CC_STAT_AREA] >= _MIN_REGION * changed.size
        is_large_change[0] = False  # Region 0 is the unchanged background.
        regions = np.asarray(statistics[is_large_change], np.int32)
        areas = regions[:, cv2.CC_STAT_AREA]
        largest = regions[np.argsort(-areas, kind="stable")][:_MAX_REGIONS]
        largest[:, 2:4] += largest[:, :2]  # Convert width and height to right and bottom.
        # Express (left, top, right, bottom, area) as fractions of the image.
        fractions = largest / np.array([*compared_size, *compared_size, changed.size])

        scores |= {
            "edge_similarity": _compare_edges(before, after),
            "colour_cast": colour_cast,
            "changed_fraction": float(areas.sum()) / changed.size,
            "num_changes": len(regions),
            "changes": [dict(zip(CHANGE.names, row, strict=True)) for row in fractions],
        }
        editable = None if mask is None else read_mask(mask, compared_size)
        if editable is not None:
            editable = warp(editable.astype(np.uint8), transform, compared_size) > 0
            is_changed = is_large_change[np.asarray(region_ids, np.int32)]
            scores |= _compare_with_mask(is_changed, editable)
        return scores

    def _find_changed_pixels(
        self, before: Pixels, after: Pixels, box: Box
    ) -> tuple[NDArray[np.uint8], float]:
        """Compare two images of the same size within a box.

        Returns:
            A mask [h, w] that is 1 for changed pixels, and the colour cast from 0 to 255. The cast
            is the largest median difference of a channel, and does not count as a change.
        """
        is_overlap = np.zeros(after.shape[:2], np.bool_)
        is_overlap[box.slices(after)] = True

        # Blurring hides the small differences that interpolation leaves at edges.
        aligned = cv2.blur(before, (3, 3))
        output = cv2.blur(after, (3, 3))
        difference = cv2.subtract(output, aligned, dtype=cv2.CV_16S)

        sampled_differences = difference[box.slices(after)][::4, ::4]
        cast = np.median(sampled_differences, axis=(0, 1))
        cast_scalar: Any = (*cast, 0.0)  # OpenCV's scalars have four channels.
        red, green, blue = cv2.split(cv2.absdiff(difference, cast_scalar))
        distance = np.asarray(cv2.max(cv2.max(red, green), blue))

        # Opening removes isolated pixels, and closing fills small holes.
        changed: Any = ((distance >= _MIN_DIFFERENCE) & is_overlap).astype(np.uint8)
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


def _reduce(image: Pixels, size: tuple[int, int]) -> Pixels:
    return np.asarray(cv2.resize(image, size, interpolation=cv2.INTER_AREA), np.uint8)


def _describe_movement(
    transform: Transform, input_aspect: float, output_size: tuple[float, float]
) -> dict[str, float]:
    """Return a transform's scores, given the input's height / width and the output's size."""
    linear = transform[:, :2]
    in_pixels = np.diag(output_size) @ linear @ np.diag([1, 1 / input_aspect])
    return {
        "shift": largest_shift(transform, output_size),
        "zoom": float(np.sqrt(np.linalg.det(linear))),
        "stretch": float(np.linalg.cond(in_pixels)),
        "common_fraction": min(box.area for box in common_boxes(transform)),
    }


def _compare_edges(before: Pixels, after: Pixels) -> float:
    """Return the correlation of the directions of coarse edges, which survive a change of style."""
    fields = []
    for image in (before, after):
        grey = cv2.pyrDown(cv2.pyrDown(cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)))
        gradients = cv2.Sobel(grey, cv2.CV_32F, 1, 0) + 1j * cv2.Sobel(grey, cv2.CV_32F, 0, 1)
        # Squaring doubles the angle, so it does not matter which side of an edge is brighter.
        directions = gradients**2 / (np.abs(gradients) ** 2 + _WEAK_EDGE**2)
        fields.append(directions - directions.mean())
    first, second = fields
    norm = np.linalg.norm(first) * np.linalg.norm(second)
    return float(np.vdot(first, second).real / norm) if norm else 0.0
