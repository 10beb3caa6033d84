"""Split long videos into clips at shot boundaries.

There are three detectors. ``content`` and ``adaptive`` of PySceneDetect compare the change of hue,
saturation and brightness between neighbouring frames with a fixed threshold, or with the change
around it, so that fast motion is not a cut. They miss slow dissolves and fades, which
``transnetv2`` detects, too.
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
_SIZES = {"content": (128, 72), "adaptive": (128, 72), "transnetv2": (48, 27)}
_PORTION_S = 20.0  # seconds decoded at a time; 600 frames of 28 kB are 17 MB
_PORTIONS_AHEAD = 15  # that CPU workers decode for a GPU, which is 35 MB for TransNetV2

SPAN = pa.struct([("start_s", pa.float64()), ("end_s", pa.float64())])


@dataclass(frozen=True)
class Shots:
    """Write ``spans``, the clips of each video, in order and without overlap.

    A video that cannot be decoded, or has no clip (type ``no_clip``), gets ``error`` with stage
    ``shots``. Raises ConfigError for invalid settings, and (from ``identity``) for missing weights.
    """

    reads: ClassVar[tuple[str, ...]] = ("file", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("spans", pa.list_(SPAN), "s", "clips of the video; ends are exclusive"),
        column("num_shots", pa.int32(), "count", "detected shots"),
        column("num_too_short", pa.int32(), "count", "shots that are too short for a clip"),
        column("duration_s", pa.float64(), "s", "decoded length"),
    )
    version: ClassVar[int] = 3
    # The identity has the hash of the weights.
    not_in_output: ClassVar[tuple[str, ...]] = ("weights", "limit_s", "device")

    detector: Literal["content", "adaptive", "transnetv2"] = "content"
    # Default: 27 of 255 levels (content), 3 times the change around (adaptive), or a probability of
    # 0.5 (transnetv2).
    threshold: float | None = None
    min_shot_s: float = 0.6  # cuts that are closer together count once, for example at a flash
    min_clip_s: float = 2.0  # shorter shots are left out
    max_clip_s: float | None = None  # longer shots are split evenly; default: they stay whole
    trim_s: float = 0.0  # seconds removed on both sides of a cut
    weights: FilePath = ""  # path, for transnetv2: see operators/weights/README.md
    limit_s: float = 120.0  # seconds that decoding 20 s of a video may take
    device: str = "auto"  # of transnetv2: cpu, cuda or cuda:N; auto: a GPU if the worker has one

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

        transnet.load_transnet(self.weights)
        return hash_file(self.weights)

    @property
    def needs_device(self) -> bool:
        return self.detector == "transnetv2"

    def __call__(self, batch: pa.Table) -> pa.Table:
        return self.infer(batch, map(self._start, batch["file"].to_pylist()))

    def preprocess(self, batch: pa.Table) -> Iterator["_Video"]:
        """Decode the first minutes of each video. The rest would need too much memory."""
        for file, error in zip(batch["file"].to_pylist(), batch["error"], strict=True):
            video = self._start(file)
            with suppress(DecodeError):  # `infer` meets it again
                ahead = islice(self._portions(video), 0 if error.is_valid else _PORTIONS_AHEAD)
                video = _Video(video.location, list(ahead))
            yield video

    def infer(self, batch: pa.Table, inputs: Iterable["_Video | None"]) -> pa.Table:
        errors = batch.column("error").to_pylist()
        return append_rows(
            batch, self.writes, compute_rows(errors, "shots", inputs, self._split), errors
        )

    def _start(self, location: dict[str, Any] | None) -> "_Video":
        """Return a video without frames, and without its span if the file is cut already."""
        if location and location["start_s"] and location["end_s"]:
            with suppress(DecodeError):  # decoding meets it again
                facts = worker_process().call(
                    probe, VideoFile.from_location(location), limit_s=self.limit_s
                )
                span = span_in_file(facts.duration_s, location["start_s"], location["end_s"])
                location = location | dict(zip(("start_s", "end_s"), span, strict=True))
        return _Video(location, [])

    def _portions(self, video: "_Video") -> Iterator[tuple[Times, Frames]]:
        """Yield all frames of a video at a small size. Raises DecodeError."""
        if video.location is None:
            raise DecodeError("missing_file", "the row has no video")
        yield from video.portions
        if 0 < len(video.portions) < _PORTIONS_AHEAD:
            return
        file, process = VideoFile.from_location(video.location), worker_process()
        last_s = float(video.portions[-1][0][-1]) if video.portions else -math.inf
        while True:
            span = (
                video.location["start_s"] if last_s == -math.inf else last_s,
                video.location["end_s"],
            )
            times, frames = process.call(
                small_frames, file, *span, *_SIZES[self.detector], _PORTION_S, limit_s=self.limit_s
            )
            new = times > last_s
            if not new.any():
                break
            last_s = float(times[-1])
            yield times[new], frames[new]
        if last_s == -math.inf:
            raise DecodeError("no_frames", "there are no frames in the span")

    def _split(self, video: "_Video | None") -> dict[str, Any]:
        assert video is not None  # the row has not failed
        detected = self._detect(self._portions(video))
        assert video.location is not None
        start_s, end_s = video.location["start_s"], video.location["end_s"]
        times = detected.times
        first_s = float(times[0]) if start_s is None else start_s
        # The last frame has the same duration as the one before it.
        last_s = float(times[-1] + (times[-1] - times[-2] if len(times) > 1 else 0.0))
        shots = shots_of(detected.cuts, first_s, last_s if end_s is None else min(last_s, end_s))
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
        threshold = self.threshold or _THRESHOLDS[self.detector]
        if self.detector == "transnetv2":
            device = str(choose_device(self.device))
            return transnet_cuts(portions, self.weights, threshold, self.min_shot_s, device)
        return scene_cuts(portions, self.detector, threshold, self.min_shot_s)


def shots_of(cuts: Sequence[Cut], first_s: float, last_s: float) -> list[tuple[float, float]]:
    """Return the (start, end) of the shots between these cuts, in seconds."""
    starts = [first_s, *(cut.start_s for cut in cuts)]
    ends = [*(cut.end_s for cut in cuts), last_s]
    return list(zip(starts, ends, strict=True))


def clips_of(
    shots: Sequence[tuple[float, float]], trim_s: float, min_clip_s: float, max_clip_s: float | None
) -> list[tuple[int, float, float]]:
    """Return (number of the shot, start, end) of the clips; see `Shots` for the options."""
    clips = []
    for number, (start, end) in enumerate(shots):
        start += trim_s if number else 0.0
        end -= trim_s if number < len(shots) - 1 else 0.0
        if end - start < min_clip_s:
            continue
        parts = 1 if max_clip_s is None else math.ceil((end - start) / max_clip_s)
        borders = [start + (end - start) * part / parts for part in range(parts)] + [end]
        clips += [(number, *pair) for pair in pairwise(borders)]
    return clips


class _Video(NamedTuple):
    """A value of the column ``file``, and the frames that were decoded in advance."""

    location: dict[str, Any] | None
    portions: list[tuple[Times, Frames]]
