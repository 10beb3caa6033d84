"""Classify the motion at a frame: static, camera, objects or a cut (paper, 5.4).

Each candidate frame is compared in two pairs. The ``short`` pair is the candidate and its partner
about 1/8 s later. It separates camera from object motion, because flow is reliable over such a
short time. The ``across`` pair is the previous candidate and this one, up to 2 s apart. It shows
whether the scene has changed at all. Lengths are in pixels of a frame whose short side is 256.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import mean, median
from typing import ClassVar, Literal

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.operators.video.flow.motion_statistics import (
    MAX_UNLIKE_IF_TRACKED,
    SIDE,
    Pair,
    Statistics,
    measure,
)

CLASSES = ("static", "camera", "object", "cut")

_DETAIL_FRACTION = 0.01  # If less of the frame has detail, camera motion is not visible.
# Frames that are seconds apart are comparable only if the camera moved less than this shift, and if
# more than this fraction of the texture moved with it.
_STEADY_SHIFT = SIDE / 16
_STEADY_FRACTION = 0.7
# The camera rests if, at its current speed, it moves less than this between two candidates.
_RESTING_SHIFT = SIDE / 8
_OUT_OF_SIGHT = 0.75 * SIDE  # After a larger shift, most of the previous view is gone.
# A fade changes the short pair's contrast by more than this factor, unlike flicker and noise.
_FADING = 1.05
_MIN_SPEED = 3.0  # Slower motion, in pixels per second, counts as static.
_MIN_SHIFT = 2.0  # A smaller shift since the previous candidate frame counts as static.
# The measured shift and speed of a camera on a tripod stay below these values.
_TRIPOD_SHIFT = 0.2
_TRIPOD_SPEED = 1.0
_PEAK_WEIGHT = 0.25  # A brief subject must be four times as prominent as a lasting one.
_SAME_POINTS = 12  # Two frames show the same scene if this many SIFT keypoints match.
# A larger distance between the colour histograms of two frames indicates a cut. The distance is the
# total variation, from 0 to 1.
_OTHER_COLOURS = 0.7
# A fade or dissolve is a cut if the contrast changes by more than this factor.
_FADE_CONTRAST = 1.25
# With the rule `paper`, flow is camera motion if the circular variance of its direction, from 0 to
# 1, is below this value.
_CAMERA_VARIANCE = 0.02
_CUT_SHIFT = 160.0  # With the rule `paper`, a larger shift since the previous candidate is a cut.


@dataclass(frozen=True)
class MotionVerdict:
    """The class of a candidate and the reason for it."""

    class_: str  # One of `CLASSES`.
    evidence: str  # The reason for the class, for people to read.
    statistics: Statistics  # The measurements that `motion_statistics.STATISTICS` describes.


@dataclass(frozen=True, kw_only=True)
class MotionRule:
    """How the motion at a candidate frame is classified.

    The rule ``residual`` returns the first class that applies:

    - cut: a fade or a dissolve changes the contrast, or most of the detail has disappeared. A fast
      camera motion also makes detail disappear, so in that case the colours must differ, too. A cut
      into a fast pan with similar colours is therefore missed.
    - object: regions move relative to the camera, or have moved since the previous candidate.
    - camera: the camera moves, or has moved since the previous candidate.
    - static.

    The parallax of a camera that travels through a scene also moves regions. Unless the camera
    rests, the objects of a shot therefore need the confirmation of `dismiss_parallax`.

    The rule ``paper`` follows section 5.4, which does not give thresholds: a large shift or other
    colours are a cut, little motion is static, flow in one direction is camera, and the rest is
    object.

    If one pair is missing, only the other is used. The short pair alone cannot detect a cut. Raises
    ValueError for invalid settings.
    """

    version: ClassVar[int] = 9

    # How motion is classified. `residual` subtracts the camera motion from the optical flow to find
    # objects. `paper` uses the variance of the flow's direction (paper, 5.4).
    rule: Literal["residual", "paper"] = "residual"
    # A cut requires that more than this fraction of the previous frame's detail has disappeared.
    other_scene: float = 0.6
    # A cut also requires this distance between the colour histograms, from 0 to 1. After shots have
    # been cut, about 0.4 keeps fast motion from counting as a cut.
    min_cut_colours: float = 0.0
    # If the camera moves, a shot only has objects if its mean `short_prominence` reaches this
    # value, or one frame has four times as much. A lower value keeps more followed vehicles and
    # more scenery, and 0 ignores parallax.
    min_prominence: float = 0.14

    def __post_init__(self) -> None:
        if not 0 < self.other_scene < 1:
            raise ConfigError(f"other_scene is {self.other_scene}: choose between 0 and 1")
        check_range(self, ("min_cut_colours",), 0, 1)
        check_range(self, ("min_prominence",), 0)

    def classify(self, short: Pair | None, across: Pair | None) -> MotionVerdict:
        """Classify the motion at a candidate frame.

        ``short`` is the pair (this frame, a frame about 1/8 s later). ``across`` is the pair
        (previous candidate frame, this frame). A pair is None if its other frame does not exist.
        """
        return self.decide(measure(short, across))

    def decide(self, statistics: Statistics) -> MotionVerdict:
        """Classify the statistics that `measure` returned.

        ``short_s`` and ``across_s`` are the seconds to the later and from the earlier frame with
        which this frame was compared. They are None if there is no such frame.
        """
        if statistics["short_s"] is None and statistics["across_s"] is None:
            return MotionVerdict("static", "no other frame to compare with", statistics)
        if self.rule == "paper":
            class_, evidence = self._classify_as_in_paper(statistics)
        else:
            class_, evidence = self._classify_by_residual(statistics)
        return MotionVerdict(class_, evidence, statistics)

    def dismiss_parallax(self, shot: Sequence[MotionVerdict]) -> list[MotionVerdict]:
        """Return the verdicts of one shot, all as "camera" if it only shows scenery.

        One frame is weak evidence, because a subject may rest in it or move like scenery. The mean
        and the peak of the shot therefore decide for all its frames. Cuts and the frames of a
        resting camera keep their class, and so does everything with the rule ``paper``.
        """
        prominences = _list_values(shot, "short_prominence")
        if self.rule == "paper" or not prominences:
            return list(shot)
        prominence = max(mean(prominences), _PEAK_WEIGHT * max(prominences))
        if prominence >= self.min_prominence:
            return list(shot)

        # A slow camera is "static" in each frame, but its shifts add up to a change.
        speed = median(_list_values(shot, "short_camera_speed"))
        shift = median(_list_values(shot, "across_camera_shift") or [0.0])
        dismissed_classes = []
        if speed >= _TRIPOD_SPEED:
            dismissed_classes = ["object", "static"]
        elif shift >= _TRIPOD_SHIFT:
            dismissed_classes = ["static"]

        evidence = f"only the camera moves: the shot's prominence is {prominence:.2f}"
        return [
            MotionVerdict("camera", evidence, verdict.statistics)
            if verdict.class_ in dismissed_classes
            else verdict
            for verdict in shot
        ]

    def _classify_as_in_paper(self, values: Statistics) -> tuple[str, str]:
        """Return the motion class and its reason, from the flow's length and direction (5.4).

        The ``short_`` values compare the frame with one shortly after it, and the ``across_``
        values with the previous candidate frame. Flow that has one direction everywhere is camera
        motion.
        """
        speed = values["short_speed"] or 0.0
        shift = values["across_shift"] or 0.0
        colours = values["across_colours"] or 0.0
        short_period = _describe_period(values["short_s"])
        across_period = _describe_period(values["across_s"])
        if shift > _CUT_SHIFT:
            return "cut", f"flow of {shift:.0f} px {across_period}"
        if colours > _OTHER_COLOURS:
            return "cut", f"colours differ by {colours:.2f} {across_period}"

        if short_period:
            motion = f"flow of {speed:.1f} px/s {short_period}"
        else:
            motion = f"flow of {shift:.1f} px {across_period}"
        if speed < _MIN_SPEED and shift < _MIN_SHIFT:
            return "static", motion

        pair_name = "short" if speed >= _MIN_SPEED else "across"
        variance = values[f"{pair_name}_direction_variance"] or 0.0
        class_ = "camera" if variance < _CAMERA_VARIANCE else "object"
        period = _describe_period(values[f"{pair_name}_s"])
        return class_, f"{motion}, variance of direction {variance:.2f} {period}"

    def _classify_by_residual(self, values: Statistics) -> tuple[str, str]:
        """Return the motion class and its reason, with camera and object motion separated.

        The first class that applies wins, in the order cut, object, camera and static. The
        ``short_`` values compare the frame with one shortly after it, and the ``across_`` values
        with the previous candidate frame. ``unlike`` is the fraction of detail that has
        disappeared.
        """
        cut_evidence = self._cut_evidence(values)
        if cut_evidence:
            return "cut", cut_evidence

        short_period = _describe_period(values["short_s"])
        across_period = _describe_period(values["across_s"])
        # Optical flow is unreliable if a cut directly follows the frame, or if the frame is blank.
        is_before_cut = (values["short_unlike"] or 0.0) > self.other_scene
        is_blank = (values["short_detail_fraction"] or 0.0) < _DETAIL_FRACTION
        object_fraction = values["short_object_fraction"]
        object_speed = values["short_object_speed"]
        if object_fraction and not is_before_cut:
            return "object", (
                f"{object_fraction:.1%} of the frame moves on its own, "
                f"{object_speed:.0f} px/s {short_period}"
            )

        speed = values["short_camera_speed"] or 0.0
        if is_before_cut or is_blank:
            speed = 0.0
        shift = values["across_camera_shift"] or 0.0
        camera_fraction = values["across_camera_fraction"] or 0.0
        is_camera_static = speed < _MIN_SPEED and shift < _MIN_SHIFT

        # An object may be at rest now, but have moved since the previous candidate.
        has_object_moved = (values["across_object_shift"] or 0.0) >= _MIN_SHIFT
        # Changes over seconds only indicate an object if the camera has hardly moved.
        is_camera_steady = shift < _STEADY_SHIFT and camera_fraction > _STEADY_FRACTION
        changed = values["across_changed_fraction"]
        moved_fraction = values["across_object_fraction"] or 0.0
        # Ignore a change that tiny object motion explains, such as a standing person who sways.
        is_swaying = not has_object_moved and moved_fraction > (changed or 0.0)
        is_change_reliable = is_camera_steady or (is_camera_static and has_object_moved)
        if changed and not is_swaying and is_change_reliable:
            return (
                "object",
                f"{changed:.1%} of the frame has changed {across_period} without camera motion",
            )

        if speed >= _MIN_SPEED:
            return "camera", f"the camera moves the view by {speed:.0f} px/s {short_period}"
        if shift >= _MIN_SHIFT:
            return "camera", f"the camera has moved the view by {shift:.1f} px {across_period}"

        motion = []
        if short_period:
            motion.append(f"{speed:.1f} px/s {short_period}")
        if across_period:
            motion.append(f"{shift:.1f} px {across_period}")
        return "static", f"the view moves by {' and '.join(motion)}"

    def _cut_evidence(self, values: Statistics) -> str:
        """Return the evidence for a cut or fade since the previous candidate, or "".

        In a fade, the detail remains but its contrast changes. In a cut, the detail disappears. The
        ``across_`` values compare the frame with the previous candidate frame, and the ``short_``
        values with a frame shortly after it. Contrasts are ratios, so 1 means no change.
        """
        lost_detail = values["across_unlike"]
        contrast = values["across_contrast"]
        if lost_detail is None or (values["across_colours"] or 0.0) < self.min_cut_colours:
            return ""
        across_period = _describe_period(values["across_s"])
        expected_shift = (values["short_camera_speed"] or 0.0) * (values["across_s"] or 0.0)
        is_resting = expected_shift < _RESTING_SHIFT

        # Test for a fade, which requires that enough detail remains. A resting camera allows more
        # lost detail, because its frames can be compared without tracking.
        max_lost_detail = self.other_scene if is_resting else MAX_UNLIKE_IF_TRACKED
        if contrast and lost_detail < max_lost_detail:
            # Unlike a change of lighting, a fade still changes the contrast after this frame.
            short_contrast = values["short_contrast"]
            is_fading = short_contrast is None or abs(math.log(short_contrast)) > math.log(_FADING)
            # A moving camera also changes the contrast, so the threshold is then doubled.
            min_change = math.log(_FADE_CONTRAST) * (1 if is_resting else 2)
            change = abs(math.log(contrast))
            # After a flash, the contrast quickly returns more than halfway to its earlier value.
            is_flash = (
                short_contrast is not None and abs(math.log(contrast * short_contrast)) < change / 2
            )
            if change > min_change and not is_flash and (is_fading or not is_resting):
                return f"contrast changed to {contrast:.2f} times its value {across_period}"

        # The scene is the same if enough detail remains, or if enough keypoints match.
        if lost_detail <= self.other_scene or (values["across_points"] or 0) >= _SAME_POINTS:
            return ""
        colours = values["across_colours"] or 0.0
        if expected_shift > _OUT_OF_SIGHT and colours < _OTHER_COLOURS:
            return ""  # A fast pan explains the lost detail.
        return (
            f"{lost_detail:.0%} of the detail disappeared {across_period}, "
            f"colours differ by {colours:.2f}"
        )


def _list_values(verdicts: Sequence[MotionVerdict], name: str) -> list[float]:
    """Return a statistic of those verdicts that have it."""
    values = (verdict.statistics.get(name) for verdict in verdicts)
    return [value for value in values if value is not None]


def _describe_period(seconds: float | None) -> str:
    """Return a phrase such as "over 2 s" for a verdict's evidence, or "" for None."""
    return "" if seconds is None else f"over {seconds:.3g} s"
