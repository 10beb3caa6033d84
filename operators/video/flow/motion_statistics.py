"""Motion statistics of two pairs of frames, which `MotionRule` classifies.

Lengths are in pixels of a frame whose short side is 256. Names that start with ``short_`` refer to
the ``short_s`` seconds after a candidate, names with ``across_`` to the ``across_s`` seconds before
it.
"""

import math
from dataclasses import dataclass

import numpy as np

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.operators.video.flow.camera_motion import FlowField, find_moving, fit_camera, lengths
from nextscale.operators.video.flow.parallax import measure_prominence
from nextscale.operators.video.flow.plain_areas import find_texture
from nextscale.operators.video.flow.scene_change import compare_frames, match_points

Statistics = dict[str, float | None]
"""Values by name, see `STATISTICS`."""

STATISTICS: tuple[tuple[str, str, str], ...] = (
    (
        "short_s",
        "s",
        "The time from this frame to its partner. All `short_` statistics compare these two "
        "frames.",
    ),
    ("short_speed", "px/s", "The mean speed of the optical flow."),
    (
        "short_direction_variance",
        "0..1",
        "The circular variance of the flow's direction, weighted by length.",
    ),
    ("short_camera_speed", "px/s", "The mean speed of the flow that the camera causes."),
    ("short_camera_fraction", "0..1", "The fraction of the texture that moves with the camera."),
    ("short_object_speed", "px/s", "The mean speed of moving objects, relative to the camera."),
    ("short_object_fraction", "0..1", "The fraction of the frame that moving objects cover."),
    (
        "short_prominence",
        "ratio",
        "How much the strongest change that no camera motion explains stands out from the rest.",
    ),
    ("short_unlike", "0..1", "The fraction of the detail that the partner does not show."),
    (
        "short_contrast",
        "ratio",
        "The contrast of matching detail in the partner, relative to this frame.",
    ),
    ("short_detail_fraction", "0..1", "The fraction of this frame that has detail."),
    (
        "across_s",
        "s",
        "The time from the previous candidate to this one. All `across_` statistics compare "
        "these two frames.",
    ),
    ("across_shift", "px", "The mean length of the optical flow."),
    (
        "across_direction_variance",
        "0..1",
        "The circular variance of the flow's direction, weighted by length.",
    ),
    ("across_camera_shift", "px", "The mean length of the flow that the camera causes."),
    ("across_camera_fraction", "0..1", "The fraction of the texture that moves with the camera."),
    ("across_object_shift", "px", "The mean shift of moving objects, relative to the camera."),
    ("across_object_fraction", "0..1", "The fraction of the frame that moving objects cover."),
    (
        "across_changed_fraction",
        "0..1",
        "The fraction of the frame that camera motion does not explain.",
    ),
    ("across_unlike", "0..1", "The fraction of the previous detail that is no longer visible."),
    (
        "across_contrast",
        "ratio",
        "The contrast of matching detail, relative to the previous candidate.",
    ),
    ("across_colours", "0..1", "The total variation distance between the colour histograms."),
    (
        "across_points",
        "count",
        "The number of SIFT keypoints that agree on one similarity transform. Null if not "
        "computed.",
    ),
)
"""Name, unit and meaning of each statistic; null if its pair of frames is missing."""

SIDE = 256  # Lengths are scaled to frames with this short side, in pixels.
# If a larger fraction of the detail seems lost, the flow may have failed to track the motion. SIFT
# keypoints are then matched as well.
MAX_UNLIKE_IF_TRACKED = 0.3


@dataclass(frozen=True)
class Pair:
    """Two frames [h, w, 3] uint8 RGB of one size, and the flow between them."""

    first: Pixels
    second: Pixels
    flow: FlowField  # The flow leads from the first frame to the second.
    baseline_s: float  # The time between the two frames.


def measure(short: Pair | None, across: Pair | None) -> Statistics:
    """Compute the motion `STATISTICS` of a candidate frame.

    ``short`` pairs the candidate with a frame shortly after it, and ``across`` pairs the
    previous candidate with it. The statistics of a missing pair are None.
    """
    statistics: Statistics = dict.fromkeys(name for name, *_ in STATISTICS)
    for name, pair in (("short", short), ("across", across)):
        if pair is None:
            continue

        camera = fit_camera(pair.flow)
        objects = find_moving(pair.first, pair.second, pair.flow, camera)
        no_motion = np.zeros_like(pair.flow)
        comparison = compare_frames(pair.first, pair.second, no_motion, pair.flow, camera.flow)

        # Scale lengths to a common frame size. The short pair reports them per second.
        scale = SIDE / min(pair.flow.shape[:2])
        if name == "short":
            scale /= pair.baseline_s
        distances = lengths(pair.flow)
        # Count only textured pixels, because plain areas always seem to move with the camera.
        follows_camera = lengths(camera.residual)[find_texture(pair.first)] <= camera.tolerance
        camera_fraction = float(follows_camera.mean()) if follows_camera.size else camera.inliers
        # The summed vector is as long as all vectors together only if they are parallel.
        total_length = float(distances.sum(dtype=np.float64))
        resultant_length = math.hypot(*cv2.sumElems(pair.flow))
        direction_variance = 1 - resultant_length / total_length if total_length else 0.0

        quantity = "speed" if name == "short" else "shift"
        statistics |= {
            f"{name}_s": pair.baseline_s,
            f"{name}_{quantity}": total_length / distances.size * scale,
            f"{name}_direction_variance": direction_variance,
            f"{name}_camera_{quantity}": float(lengths(camera.flow).mean()) * scale,
            f"{name}_camera_fraction": camera_fraction,
            f"{name}_object_{quantity}": objects.length * scale,
            f"{name}_object_fraction": objects.fraction,
            f"{name}_unlike": comparison.unlike,
        }

        if name == "short":
            statistics |= {
                "short_prominence": measure_prominence(
                    pair.first, pair.second, pair.flow, camera.flow
                ),
                "short_contrast": comparison.contrast,
                "short_detail_fraction": comparison.detail,
            }
        else:
            # `unlike` is the fraction of detail without a match. If it is high, the motion may be
            # too large for optical flow, so also try to align the frames by keypoints.
            if comparison.unlike > MAX_UNLIKE_IF_TRACKED:
                num_points, keypoint_flow = match_points(pair.first, pair.second)
                statistics["across_points"] = float(num_points)
                if keypoint_flow is not None:
                    by_points = compare_frames(pair.first, pair.second, keypoint_flow)
                    comparison = min(comparison, by_points, key=lambda change: change.unlike)
            statistics |= {
                "across_changed_fraction": objects.changed,
                "across_unlike": comparison.unlike,
                "across_contrast": comparison.contrast,
                "across_colours": comparison.colours,
            }
    return statistics
