"""Classify the motion at a frame: static, camera, objects or a cut (paper, 5.4).

Each candidate frame is compared in two pairs. The short pair (the candidate and its partner about
1/8 s later) separates camera from object motion, because flow is reliable over such a short time.
The pair across (the previous candidate and this one, about 2 s) shows whether the scene has changed
at all. Lengths are in pixels of a frame whose short side is 256.
"""

import math
from dataclasses import dataclass
from typing import ClassVar, Literal

from nextscale.infra.config import check_positive
from nextscale.infra.errors import ConfigError
from nextscale.operators.video.flow.motion_statistics import (
    FOLLOWED,
    SIDE,
    Pair,
    Statistics,
    measure,
)

CLASSES = ("static", "camera", "object", "cut")

_DETAIL_FRACTION = 0.01  # of the frame; less detail does not show camera motion
# Frames that are seconds apart are comparable only if the camera moved less than this shift, and if
# at least this share of the texture moved with it.
_STEADY_SHIFT = SIDE / 16
_STEADY_FRACTION = 0.7
_RESTING_SHIFT = SIDE / 8  # of the camera between two candidates, at its current speed
_OUT_OF_SIGHT = 0.75 * SIDE
_SMALL_OBJECTS = 0.01  # of the frame
_FADING = 1.05  # change of contrast over the short pair; flicker and noise change it less


@dataclass(frozen=True)
class MotionVerdict:
    """The class of a candidate and the reason for it."""

    class_: str  # one of `CLASSES`
    evidence: str  # the reason, as text
    statistics: Statistics  # see `motion_statistics.STATISTICS`


@dataclass(frozen=True, kw_only=True)
class MotionRule:
    """Thresholds for the class of a candidate; ``classify`` applies them.

    The rule ``residual`` returns the first class that applies:

    - cut: a fade or a dissolve changes the contrast, or most of the detail has disappeared. A fast
      camera motion also makes detail disappear, so in that case the colours must differ, too. A cut
      into a fast pan with similar colours is therefore missed.
    - object: regions move relative to the camera, or have moved since the previous candidate.
    - camera: the camera moves, or has moved since the previous candidate.
    - static.

    The rule ``paper`` follows section 5.4, which does not give thresholds: a large shift or other
    colours are a cut, little motion is static, flow in one direction is camera, and the rest is
    object.

    If one pair is missing, only the other is used. The short pair alone cannot detect a cut. Raises
    ValueError for invalid settings.
    """

    version: ClassVar[int] = 7

    rule: Literal["residual", "paper"] = "residual"
    least_speed: float = 3.0  # pixels/s; slower motion is static
    least_shift: float = 2.0  # pixels since the previous candidate; less is static
    other_scene: float = 0.6  # cut: share of the detail that has disappeared
    same_points: int = 12  # cut: fewer SIFT points match
    other_colours: float = 0.7  # cut: total variation between the colour histograms
    fade_contrast: float = 1.25  # cut: ratio by which the contrast changes in a fade or dissolve
    direction_variance: float = 0.02  # rule paper: flow with a lower variance is camera motion
    large_shift: float = 160.0  # rule paper: pixels; a larger shift is a cut

    def __post_init__(self) -> None:
        for name in ("other_scene", "other_colours", "direction_variance"):
            if not 0 < getattr(self, name) < 1:
                raise ConfigError(f"{name} is {getattr(self, name)}: choose between 0 and 1")
        check_positive(self, "least_speed", "least_shift", "same_points", "large_shift")
        if not self.fade_contrast > 1:
            raise ConfigError(f"fade_contrast is {self.fade_contrast}: choose more than 1")

    def classify(self, short: Pair | None, across: Pair | None) -> MotionVerdict:
        """Classify the candidate at which ``short`` starts and ``across`` ends."""
        return self.decide(measure(short, across))

    def decide(self, statistics: Statistics) -> MotionVerdict:
        """Classify the statistics that `measure` returned."""
        if statistics["short_s"] is None and statistics["across_s"] is None:
            return MotionVerdict("static", "no other frame to compare with", statistics)
        class_, evidence = (self._paper if self.rule == "paper" else self._residual)(statistics)
        return MotionVerdict(class_, evidence, statistics)

    def _paper(self, values: Statistics) -> tuple[str, str]:
        speed, shift = values["short_speed"] or 0.0, values["across_shift"] or 0.0
        colours = values["across_colours"] or 0.0
        now, since = _over(values["short_s"]), _over(values["across_s"])
        if shift > self.large_shift:
            return "cut", f"flow of {shift:.0f} px {since}"
        if colours > self.other_colours:
            return "cut", f"colours differ by {colours:.2f} {since}"
        motion = f"flow of {speed:.1f} px/s {now}" if now else f"flow of {shift:.1f} px {since}"
        if speed < self.least_speed and shift < self.least_shift:
            return "static", motion
        which = "short" if speed >= self.least_speed else "across"
        variance = values[f"{which}_direction_variance"] or 0.0
        class_ = "camera" if variance < self.direction_variance else "object"
        period = _over(values[f"{which}_s"])
        return class_, f"{motion}, variance of direction {variance:.2f} {period}"

    def _residual(self, values: Statistics) -> tuple[str, str]:
        cut = self._cut(values)
        if cut:
            return "cut", cut
        now, since = _over(values["short_s"]), _over(values["across_s"])
        # Flow is meaningless across a cut, and noise on a frame of one colour.
        is_cut = (values["short_unlike"] or 0.0) > self.other_scene
        is_blank = (values["short_detail_fraction"] or 0.0) < _DETAIL_FRACTION
        share, speed = values["short_object_fraction"], values["short_object_speed"]
        if share and not is_cut:
            return "object", f"{share:.1%} of the frame moves on its own, {speed:.0f} px/s {now}"
        speed = 0.0 if is_cut or is_blank else values["short_camera_speed"] or 0.0
        shift, agree = values["across_camera_shift"] or 0.0, values["across_camera_fraction"] or 0.0
        is_static = speed < self.least_speed and shift < self.least_shift
        has_moved = (values["across_object_shift"] or 0.0) >= self.least_shift
        is_steady = shift < _STEADY_SHIFT and agree > _STEADY_FRACTION
        changed = values["across_changed_fraction"]
        # The flow explains the change by less than `least_shift`, as for a person who stands still.
        is_swaying = not has_moved and (values["across_object_fraction"] or 0.0) > (changed or 0.0)
        if changed and not is_swaying and (is_steady or (is_static and has_moved)):
            return "object", f"{changed:.1%} of the frame has changed {since} without camera motion"
        if speed >= self.least_speed:
            return "camera", f"the camera moves the view by {speed:.0f} px/s {now}"
        if shift >= self.least_shift:
            return "camera", f"the camera has moved the view by {shift:.1f} px {since}"
        motion = [f"{speed:.1f} px/s {now}"] * bool(now) + [f"{shift:.1f} px {since}"] * bool(since)
        return "static", f"the view moves by {' and '.join(motion)}"

    def _cut(self, values: Statistics) -> str:
        """Return the evidence for a cut or fade since the previous candidate, or ""."""
        unlike, contrast = values["across_unlike"], values["across_contrast"]
        if unlike is None:
            return ""
        since = _over(values["across_s"])
        shift = (values["short_camera_speed"] or 0.0) * (values["across_s"] or 0.0)
        is_resting = shift < _RESTING_SHIFT
        # With a resting camera, frames can be compared in place even if little detail is left.
        if contrast and unlike < (self.other_scene if is_resting else FOLLOWED):
            # Another light changes the contrast, too, but a fade is still in progress in the short
            # pair. A moving camera changes it less than twice as much.
            now = values["short_contrast"]
            is_fading = now is None or abs(math.log(now)) > math.log(_FADING)
            least = math.log(self.fade_contrast) * (1 if is_resting else 2)
            change = abs(math.log(contrast))
            is_flash = now is not None and abs(math.log(contrast * now)) < change / 2
            if change > least and not is_flash and (is_fading or not is_resting):
                return f"contrast changed to {contrast:.2f} times its value {since}"
        if unlike <= self.other_scene or (values["across_points"] or 0) >= self.same_points:
            return ""
        colours = values["across_colours"] or 0.0
        if shift > _OUT_OF_SIGHT and colours < self.other_colours:
            return ""
        return f"{unlike:.0%} of the detail disappeared {since}, colours differ by {colours:.2f}"


def may_be_noise(verdict: MotionVerdict) -> bool:
    """Return whether the object may be an error of DIS, so that RAFT may return another class.

    While the camera moves, DIS finds small objects in compression noise.
    """
    objects, speed, shift = (
        verdict.statistics.get(name) or 0.0
        for name in ("short_object_fraction", "short_camera_speed", "across_camera_shift")
    )
    is_moving = speed >= MotionRule.least_speed or shift >= MotionRule.least_shift
    return verdict.class_ == "object" and 0 < objects < _SMALL_OBJECTS and is_moving


def _over(seconds: float | None) -> str:
    return "" if seconds is None else f"over {seconds:.3g} s"
