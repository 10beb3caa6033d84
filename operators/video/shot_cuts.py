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

_TICKS = 1_000_000  # per second, for the time codes of PySceneDetect
_FPS = Fraction(30)  # required by the time codes, without effect on times in ticks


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
    """Detect cuts with PySceneDetect; ``portions`` are (times [n], frames [n, h, w, 3] RGB)."""
    from scenedetect import AdaptiveDetector, ContentDetector, FrameTimecode
    from scenedetect.common import Timecode

    min_shot_s = float(min_shot_s)  # an integer would be a number of frames
    scene_detector = (
        ContentDetector(threshold=threshold, min_scene_len=min_shot_s)
        if detector == "content"
        else AdaptiveDetector(adaptive_threshold=threshold, min_scene_len=min_shot_s)
    )
    tick = Fraction(1, _TICKS)
    times: list[float] = []
    ticks_of_cuts: list[int] = []
    for portion_times, frames in portions:
        for time, rgb in zip(portion_times.tolist(), frames, strict=True):
            code = FrameTimecode(Timecode(round(time * _TICKS), tick), fps=_FPS)
            bgr = np.ascontiguousarray(rgb[:, :, ::-1])
            ticks_of_cuts += [_ticks(cut) for cut in scene_detector.process_frame(code, bgr)]
            times.append(time)
    if times:
        end = FrameTimecode(Timecode(round(times[-1] * _TICKS), tick), fps=_FPS)
        ticks_of_cuts += [_ticks(cut) for cut in scene_detector.post_process(end)]
    by_tick = {round(time * _TICKS): time for time in times}
    cuts = [by_tick[ticks] for ticks in sorted(set(ticks_of_cuts)) if by_tick[ticks] > times[0]]
    return Detected([Cut(time, time) for time in cuts], np.asarray(times, np.float64))


def _ticks(code: object) -> int:
    pts = getattr(code, "pts", None)
    assert isinstance(pts, int), "cuts are time codes of frames"
    return pts


def transnet_cuts(
    portions: Iterable[tuple[Times, Frames]],
    weights: str,
    threshold: float,
    min_shot_s: float,
    device: str = "cpu",
) -> Detected:
    """Detect cuts with TransNetV2; ``portions`` are as in `scene_cuts`, with 48 x 27 pixels.

    Consecutive frames above the threshold are one transition, whose first frame ends a shot.
    """
    from nextscale.operators.video.transnet import TransitionDetector

    transitions = TransitionDetector(weights, device)
    times: list[float] = []
    probabilities = []
    for portion_times, frames in portions:
        times += portion_times.tolist()
        probabilities.append(transitions.feed(frames))
    probabilities.append(transitions.finish())
    above = np.concatenate(probabilities) > threshold
    edges = np.flatnonzero(np.diff(above.astype(np.int8), prepend=0, append=0))
    cuts = [
        Cut(times[first + 1], times[after])
        for first, after in edges.reshape(-1, 2).tolist()
        if after < len(times)  # no shot follows a transition at the end
    ]
    return Detected(merge_close_cuts(cuts, min_shot_s), np.asarray(times, np.float64))


def merge_close_cuts(cuts: list[Cut], min_shot_s: float) -> list[Cut]:
    """Merge cuts so that all shots between them last at least ``min_shot_s``."""
    merged = cuts[:1]
    for cut in cuts[1:]:
        if cut.end_s - merged[-1].start_s < min_shot_s:
            merged[-1] = Cut(merged[-1].end_s, cut.start_s)
        else:
            merged.append(cut)
    assert all(a.start_s <= b.end_s for a, b in pairwise(merged))
    return merged
