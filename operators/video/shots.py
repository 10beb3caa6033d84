"""Split long videos into clips at shot boundaries.

There are three detectors. Two come from PySceneDetect, and measure how hue, saturation and
brightness change between neighbouring frames. ``content`` compares this change with a fixed
threshold. ``adaptive`` compares it with the surrounding changes, so that fast motion is not a cut.
Both miss slow dissolves and fades, which the network ``transnetv2`` also detects.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import Any, ClassVar, Literal, NamedTuple

import pyarrow as pa

from nextscale.infra.config import check_positive, check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.schema import column, make_schema
from nextscale.infra.video.decode import probe, small_frames, span_in_file
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.process import worker_process
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.video.shot_cuts import (
    Cut,
    Detected,
    Frames,
    Times,
    scene_cuts,
    transnet_cuts,
)

_THRESHOLDS = {"content": 27.0, "adaptive": 3.0, "transnetv2": 0.5}
# The frame size (width, height) that each detector receives.
_SIZES = {"content": (128, 72), "adaptive": (128, 72), "transnetv2": (48, 27)}
_PORTION_S = 20.0  # This many seconds are decoded at a time. 600 frames of 28 kB take 17 MB.
# CPU workers decode this many portions in advance for a GPU, which is 35 MB for TransNetV2.
_PORTIONS_AHEAD = 15

SPAN = pa.struct([("start_s", pa.float64()), ("end_s", pa.float64())])


@dataclass(frozen=True)
class Shots:
    """Split each video at its cuts, and write the clips to ``spans``, in order and disjoint.

    A video that cannot be decoded, or has no clip (type ``no_clip``), gets ``error`` with stage
    ``shots``. Raises ConfigError for invalid settings, and (from ``identity``) for missing weights.
    """

    reads: ClassVar[tuple[str, ...]] = ("file", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column(
            "spans", pa.list_(SPAN), "s", "The start and exclusive end of each clip in the video."
        ),
        column("num_shots", pa.int32(), "count", "The number of detected shots."),
        column(
            "num_too_short",
            pa.int32(),
            "count",
            "The number of shots that are too short for a clip.",
        ),
        column("duration_s", pa.float64(), "s", "The duration of the decoded video."),
    )
    version: ClassVar[int] = 3
    # `identity` covers the content of the weights, so their path does not matter.
    not_in_output: ClassVar[tuple[str, ...]] = ("weights", "limit_s", "device")

    # How cuts are detected. `content` finds large changes between frames, `adaptive` also tolerates
    # fast motion, and the network `transnetv2` also finds dissolves and fades.
    detector: Literal["content", "adaptive", "transnetv2"] = "content"
    # The detector's threshold for a cut. The default is a change by 27 of 255 levels (content), 3
    # times the change of the surrounding frames (adaptive), or a probability of 0.5 (transnetv2).
    threshold: float | None = None
    # Cuts that are fewer seconds apart count as one cut, for example at a flash.
    min_shot_s: float = 0.6
    min_clip_s: float = 2.0  # Shots that last fewer seconds are left out.
    # Shots that last more seconds are split into clips of equal length. By default, shots stay
    # whole.
    max_clip_s: float | None = None
    trim_s: float = 0.0  # The seconds to remove on both sides of each cut.
    # The path of the weights for the detector transnetv2. See operators/weights/README.md.
    weights: FilePath = ""
    limit_s: float = 120.0  # The time limit, in seconds, for decoding 20 seconds of a video.
    # The device for transnetv2: cpu, cuda or cuda:N. `auto` uses a GPU if the worker has one.
    device: str = "auto"

    def __post_init__(self) -> None:
        check_positive(self, "threshold", "limit_s")
        check_range(self, ("min_shot_s", "trim_s"), 0)
        check_range(self, ("min_clip_s",), 0.05)
        if self.detector == "transnetv2" and (self.threshold or 0.5) >= 1:
            raise ConfigError(f"threshold is {self.threshold}: a probability is below 1")
        if self.max_clip_s is not None and self.max_clip_s < 2 * self.min_clip_s:
            raise ConfigError(
                f"max_clip_s is {self.max_clip_s}: choose at least twice min_clip_s, so that "
                "the parts of a long shot are long enough"
            )
        if (self.detector == "transnetv2") != bool(self.weights):
            raise ConfigError(
                "`weights` belong to the detector transnetv2: set both or neither, see "
                "operators/weights/README.md for the file"
            )

    @property
    def identity(self) -> str:
        """Hash of the weights; "" for the detectors of PySceneDetect."""
        if not self.weights:
            return ""
        from nextscale.operators.video import transnet

        transnet.load_transnet(self.weights)  # Fail early if the file is not TransNetV2.
        return hash_file(self.weights)

    @property
    def needs_device(self) -> bool:
        return self.detector == "transnetv2"

    def __call__(self, batch: pa.Table) -> pa.Table:
        videos = (self._locate(file) for file in batch["file"].to_pylist())
        return self.infer(batch, videos)

    def preprocess(self, batch: pa.Table) -> Iterator["_Video"]:
        """Decode the first minutes of each video. The rest would need too much memory."""
        for file, error in zip(batch["file"].to_pylist(), batch["error"], strict=True):
            video = self._locate(file)
            has_failed = error.is_valid  # In Arrow, "valid" means not null.
            with suppress(DecodeError):  # `infer` will hit the same error, and report it.
                num_portions = 0 if has_failed else _PORTIONS_AHEAD
                video = _Video(video.location, list(islice(self._portions(video), num_portions)))
            yield video

    def infer(self, batch: pa.Table, inputs: Iterable["_Video | None"]) -> pa.Table:
        """Detect the shots of the videos from `preprocess`, and append the output columns."""
        errors = batch.column("error").to_pylist()
        rows = compute_rows(errors, "shots", inputs, self._split)
        return append_rows(batch, self.writes, rows, errors)

    def _locate(self, location: dict[str, Any] | None) -> "_Video":
        """Wrap a value of the column ``file`` as a video that has no decoded frames yet.

        ``start_s`` and ``end_s`` normally select a span of the file. If the file's duration shows
        that it was already cut to this span, the whole file is used (see `span_in_file`).
        """
        if location and location["start_s"] and location["end_s"]:
            with suppress(DecodeError):  # Decoding will hit the same error, and report it.
                facts = worker_process().call(
                    probe, VideoFile.from_location(location), limit_s=self.limit_s
                )
                start_s, end_s = span_in_file(
                    facts.duration_s, location["start_s"], location["end_s"]
                )
                location = location | {"start_s": start_s, "end_s": end_s}
        return _Video(location, portions=[])

    def _portions(self, video: "_Video") -> Iterator[tuple[Times, Frames]]:
        """Yield all frames of a video at the detector's size, in portions of (times, frames).

        Portions that `preprocess` has decoded come first. Raises DecodeError.
        """
        if video.location is None:
            raise DecodeError("missing_file", "the row has no video")
        yield from video.portions
        if 0 < len(video.portions) < _PORTIONS_AHEAD:
            return  # `preprocess` got fewer portions than it asked for, so the video has ended.

        file = VideoFile.from_location(video.location)
        process = worker_process()
        width, height = _SIZES[self.detector]
        end_s = video.location["end_s"]
        last_s = -math.inf  # The time of the last yielded frame, or -inf if there is none yet.
        if video.portions:
            last_times, _ = video.portions[-1]
            last_s = float(last_times[-1])

        # Decode the next portion from `last_s` on, until no new frame arrives.
        while True:
            start_s = video.location["start_s"] if last_s == -math.inf else last_s
            times, frames = process.call(
                small_frames, file, start_s, end_s, width, height, _PORTION_S, limit_s=self.limit_s
            )
            is_new = times > last_s
            if not is_new.any():
                break
            last_s = float(times[-1])
            yield times[is_new], frames[is_new]
        if last_s == -math.inf:
            raise DecodeError("no_frames", "there are no frames in the span")

    def _split(self, video: "_Video | None") -> dict[str, Any]:
        """Split one video into clips, and return its output columns. Raises DecodeError."""
        assert video is not None  # Failed rows do not get here.
        detected = self._detect(self._portions(video))
        assert video.location is not None

        start_s = video.location["start_s"]
        end_s = video.location["end_s"]
        times = detected.times
        first_s = float(times[0]) if start_s is None else start_s
        # The last frame has the same duration as the one before it.
        last_duration_s = times[-1] - times[-2] if len(times) > 1 else 0.0
        last_s = float(times[-1] + last_duration_s)
        if end_s is not None:
            last_s = min(last_s, end_s)

        # A shot is (start, end) between two cuts. A clip is (shot index, start, end), after
        # trimming shots, dropping short ones and dividing long ones.
        shots = shots_of(detected.cuts, first_s, last_s)
        clips = clips_of(shots, self.trim_s, self.min_clip_s, self.max_clip_s)
        if not clips:
            raise DecodeError(
                "no_clip", f"all {len(shots)} shots are shorter than {self.min_clip_s:g} s"
            )
        return {
            "spans": [{"start_s": start, "end_s": end} for _, start, end in clips],
            "num_shots": len(shots),
            "num_too_short": len(shots) - len({shot for shot, *_ in clips}),
            "duration_s": shots[-1][1] - shots[0][0],
        }

    def _detect(self, portions: Iterator[tuple[Times, Frames]]) -> Detected:
        """Run the configured detector on the frames of one video."""
        threshold = self.threshold or _THRESHOLDS[self.detector]
        if self.detector == "transnetv2":
            device = str(choose_device(self.device))
            return transnet_cuts(portions, self.weights, threshold, self.min_shot_s, device)
        return scene_cuts(portions, self.detector, threshold, self.min_shot_s)


def shots_of(cuts: Sequence[Cut], first_s: float, last_s: float) -> list[tuple[float, float]]:
    """Return the (start, end) of the shots between these cuts, in seconds.

    The video lasts from ``first_s`` to ``last_s``. A cut's ``end_s`` ends the shot before it, and
    its ``start_s`` starts the shot after it.
    """
    starts = [first_s, *(cut.start_s for cut in cuts)]
    ends = [*(cut.end_s for cut in cuts), last_s]
    return list(zip(starts, ends, strict=True))


def clips_of(
    shots: Sequence[tuple[float, float]], trim_s: float, min_clip_s: float, max_clip_s: float | None
) -> list[tuple[int, float, float]]:
    """Turn shots into clips, and return (index of the shot, start, end) for each clip.

    Args:
        shots: The start and end of each shot, in seconds.
        trim_s: The time to remove on both sides of each cut, but not at the ends of the video.
        min_clip_s: Shots that are shorter after trimming are left out.
        max_clip_s: Longer shots are split evenly. None keeps them whole.
    """
    clips = []
    for number, (start, end) in enumerate(shots):
        start += trim_s if number else 0.0
        end -= trim_s if number < len(shots) - 1 else 0.0
        if end - start < min_clip_s:
            continue
        num_clips = 1 if max_clip_s is None else math.ceil((end - start) / max_clip_s)
        borders = [start + (end - start) * i / num_clips for i in range(num_clips)] + [end]
        clips += [(number, clip_start, clip_end) for clip_start, clip_end in pairwise(borders)]
    return clips


class _Video(NamedTuple):
    """A value of the column ``file``, and the frames that were decoded in advance."""

    location: dict[str, Any] | None
    portions: list[tuple[Times, Frames]]
