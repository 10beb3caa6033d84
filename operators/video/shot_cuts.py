"""Detect the transitions between shots, for `operators.video.shots`.

Videos are processed in portions, so that a long video is never in memory as a whole.
"""

from collections.abc import Iterable
from fractions import Fraction
from itertools import pairwise
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

Times = NDArray[np.float64]
Frames = NDArray[np.uint8]

_TICKS_PER_S = 1_000_000  # The resolution of the timecodes for PySceneDetect.
_FPS = Fraction(30)  # Timecodes require a frame rate, but it does not affect times in ticks.


class Cut(NamedTuple):
    """A shot ends before ``end_s``, and the next one starts at ``start_s``.

    Both are equal at a hard cut. Otherwise, there is a dissolve between them, which belongs to
    neither shot.
    """

    end_s: float
    start_s: float


class Detected(NamedTuple):
    """The cuts of a video, in order, and the times of all decoded frames."""

    cuts: list[Cut]
    times: Times


def scene_cuts(
    portions: Iterable[tuple[Times, Frames]],
    detector: Literal["content", "adaptive"],
    threshold: float,
    min_shot_s: float,
) -> Detected:
    """Detect hard cuts with PySceneDetect.

    Args:
        portions: Consecutive pieces of a video, as times [n] in seconds and RGB frames
            [n, h, w, 3].
        detector: "content" compares the change between two frames with the threshold. "adaptive"
            first divides it by the change of the surrounding frames.
        threshold: The change from which a cut is detected.
        min_shot_s: The minimum time between two cuts.
    """
    from scenedetect import AdaptiveDetector, ContentDetector, FrameTimecode
    from scenedetect.common import Timecode

    min_shot_s = float(min_shot_s)  # PySceneDetect would read an integer as a frame count.
    scene_detector = (
        ContentDetector(threshold=threshold, min_scene_len=min_shot_s)
        if detector == "content"
        else AdaptiveDetector(adaptive_threshold=threshold, min_scene_len=min_shot_s)
    )

    tick = Fraction(1, _TICKS_PER_S)
    times: list[float] = []
    cut_ticks: list[int] = []
    for portion_times, frames in portions:
        for time, rgb in zip(portion_times.tolist(), frames, strict=True):
            timecode = FrameTimecode(Timecode(round(time * _TICKS_PER_S), tick), fps=_FPS)
            bgr = np.ascontiguousarray(rgb[:, :, ::-1])
            cut_ticks += [_ticks(cut) for cut in scene_detector.process_frame(timecode, bgr)]
            times.append(time)
    if times:
        end = FrameTimecode(Timecode(round(times[-1] * _TICKS_PER_S), tick), fps=_FPS)
        cut_ticks += [_ticks(cut) for cut in scene_detector.post_process(end)]

    # Map the detector's integer ticks back to the exact frame times. At a hard cut, one shot ends
    # when the next one starts.
    time_by_tick = {round(time * _TICKS_PER_S): time for time in times}
    cut_times = [time_by_tick[ticks] for ticks in sorted(set(cut_ticks))]
    cuts = [Cut(time, time) for time in cut_times if time > times[0]]
    return Detected(cuts, np.asarray(times, np.float64))


def _ticks(timecode: object) -> int:
    """Return the timestamp of a PySceneDetect timecode, in ticks."""
    pts = getattr(timecode, "pts", None)
    assert isinstance(pts, int), "cuts are time codes of frames"
    return pts


def transnet_cuts(
    portions: Iterable[tuple[Times, Frames]],
    weights: str,
    threshold: float,
    min_shot_s: float,
    device: str = "cpu",
) -> Detected:
    """Detect cuts and gradual transitions with TransNetV2.

    Consecutive frames above the threshold are one transition, whose first frame ends a shot.

    Args:
        portions: Consecutive pieces of a video, as times [n] in seconds and RGB frames
            [n, 27, 48, 3].
        weights: The path of the network's weights.
        threshold: The probability above which a frame belongs to a transition.
        min_shot_s: Cuts that are closer together are merged.
        device: The PyTorch device of the network.
    """
    from nextscale.operators.video.transnet import TransitionDetector

    transitions = TransitionDetector(weights, device)
    times: list[float] = []
    probabilities = []
    for portion_times, frames in portions:
        times += portion_times.tolist()
        probabilities.append(transitions.feed(frames))
    probabilities.append(transitions.finish())

    is_transition = np.concatenate(probabilities) > threshold
    # The edges alternate between a transition's first frame and the first frame after it.
    edges = np.flatnonzero(np.diff(is_transition.astype(np.int8), prepend=0, append=0))
    cuts = [
        Cut(times[first + 1], times[after])
        for first, after in edges.reshape(-1, 2).tolist()
        if after < len(times)  # No shot follows a transition at the end.
    ]
    return Detected(merge_close_cuts(cuts, min_shot_s), np.asarray(times, np.float64))


def merge_close_cuts(cuts: list[Cut], min_shot_s: float) -> list[Cut]:
    """Merge cuts so that all shots between them last at least ``min_shot_s``.

    A cut's ``end_s`` ends the shot before it, and its ``start_s`` starts the shot after it.
    """
    merged = cuts[:1]
    for cut in cuts[1:]:
        if cut.end_s - merged[-1].start_s < min_shot_s:
            merged[-1] = Cut(merged[-1].end_s, cut.start_s)
        else:
            merged.append(cut)
    assert all(earlier.start_s <= later.end_s for earlier, later in pairwise(merged))
    return merged
