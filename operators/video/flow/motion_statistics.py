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
from nextscale.operators.video.flow.plain_areas import find_texture
from nextscale.operators.video.flow.scene_change import compare_frames, match_points

Statistics = dict[str, float | None]
"""Values by name, see `STATISTICS`."""

STATISTICS: tuple[tuple[str, str, str], ...] = (
    ("short_s", "s", "time from this frame to its partner, for all `short_` statistics"),
    ("short_speed", "px/s", "mean length of the flow"),
    ("short_direction_variance", "0..1", "circular variance of its directions, by length"),
    ("short_camera_speed", "px/s", "mean length of the flow that the camera causes"),
    ("short_camera_fraction", "0..1", "share of the texture that moves with the camera"),
    ("short_object_speed", "px/s", "mean speed of moving objects, relative to the camera"),
    ("short_object_fraction", "0..1", "share of the frame covered by moving objects"),
    ("short_unlike", "0..1", "share of the detail that the partner does not show"),
    ("short_contrast", "ratio", "contrast of the matching detail, relative to this frame"),
    ("short_detail_fraction", "0..1", "share of this frame that has detail"),
    ("across_s", "s", "time from the previous candidate to this one, for all `across_` statistics"),
    ("across_shift", "px", "mean length of the flow"),
    ("across_direction_variance", "0..1", "circular variance of its directions, by length"),
    ("across_camera_shift", "px", "mean length of the flow that the camera causes"),
    ("across_camera_fraction", "0..1", "share of the texture that moves with the camera"),
    ("across_object_shift", "px", "mean shift of moving objects, relative to the camera"),
    ("across_object_fraction", "0..1", "share of the frame covered by moving objects"),
    ("across_changed_fraction", "0..1", "share of the frame that camera motion does not explain"),
    ("across_unlike", "0..1", "share of the previous detail that is no longer visible"),
    ("across_contrast", "ratio", "contrast of the matching detail, relative to before"),
    ("across_colours", "0..1", "total variation between the colour histograms"),
    ("across_points", "count", "SIFT points that agree on one similarity; null if not computed"),
)
"""Name, unit and meaning of each statistic; null if its pair of frames is missing."""

SIDE = 256
FOLLOWED = 0.3  # `unlike` above this may be an error of the flow, so SIFT points are matched


@dataclass(frozen=True)
class Pair:
    """Two frames [h, w, 3] uint8 RGB of one size, and the flow between them."""

    first: Pixels
    second: Pixels
    flow: FlowField  # from the first to the second
    baseline_s: float  # seconds between them


def measure(short: Pair | None, across: Pair | None) -> Statistics:
    """Compute the `STATISTICS`; those of a missing pair are None."""
    statistics: Statistics = dict.fromkeys(name for name, *_ in STATISTICS)
    for name, pair in (("short", short), ("across", across)):
        if pair is None:
            continue
        camera = fit_camera(pair.flow)
        objects = find_moving(pair.first, pair.second, pair.flow, camera)
        still = np.zeros_like(pair.flow)
        alike = compare_frames(pair.first, pair.second, still, pair.flow, camera.flow)
        scale = SIDE / min(pair.flow.shape[:2])
        if name == "short":
            scale /= pair.baseline_s
        distances = lengths(pair.flow)
        # Plain areas always move with the camera.
        follows = lengths(camera.residual)[find_texture(pair.first)] <= camera.tolerance
        total = float(distances.sum(dtype=np.float64))
        toward = math.hypot(*cv2.sumElems(pair.flow))
        away = "speed" if name == "short" else "shift"
        statistics |= {
            f"{name}_s": pair.baseline_s,
            f"{name}_{away}": total / distances.size * scale,
            f"{name}_direction_variance": 1 - toward / total if total else 0.0,
            f"{name}_camera_{away}": float(lengths(camera.flow).mean()) * scale,
            f"{name}_camera_fraction": float(follows.mean()) if follows.size else camera.inliers,
            f"{name}_object_{away}": objects.length * scale,
            f"{name}_object_fraction": objects.share,
            f"{name}_unlike": alike.unlike,
        }
        if name == "short":
            statistics |= {"short_contrast": alike.contrast, "short_detail_fraction": alike.detail}
        else:
            if alike.unlike > FOLLOWED:
                points, along = match_points(pair.first, pair.second)
                statistics["across_points"] = float(points)
                if along is not None:
                    by_points = compare_frames(pair.first, pair.second, along)
                    alike = min(alike, by_points, key=lambda change: change.unlike)
            statistics |= {
                "across_changed_fraction": objects.changed,
                "across_unlike": alike.unlike,
                "across_contrast": alike.contrast,
                "across_colours": alike.colours,
            }
    return statistics
