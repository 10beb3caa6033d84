"""Divide a video at its cuts into clips, so that no clip contains two shots."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields
from itertools import pairwise
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.operator import Operator
from nextscale.operators.video.section_cuts import CutDetection, SectionCuts
from nextscale.operators.video.shot_cuts import Cut, merge_cuts
from nextscale.operators.video.video_duration import SPAN

LEFT_OUT = pa.struct([*SPAN, pa.field("reason", pa.string())])

_ROUNDING_S = 1e-6  # Differences between timestamps are inexact by less than this.
_OVERRUN_S = 0.1  # A video "of 10 s" often has a few more frames, and should not be split for them.
_MAIN_SHOT_FRACTION = 0.8  # A video is one shot if this shot has this fraction of all shots' time.


@dataclass(frozen=True, kw_only=True)
class Shots(CutDetection, Operator):
    """Split each video at its ``cuts``, and write the clips to ``spans``.

    ``spans`` and ``left_out`` together cover the video once. A video without any clip is rejected
    with the type ``no_clip``, and still has all columns. Raises ConfigError for invalid settings.
    """

    reads: ClassVar[tuple[str, ...]] = ("span", "cuts", "gaps", "first_frame_s", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column(
            "spans", pa.list_(SPAN), "s", "The start and exclusive end of each clip in the video."
        ),
        column(
            "left_out",
            pa.list_(LEFT_OUT),
            "s",
            "The rest of the video, with the reason `short` (a short shot), `transition` or "
            "`missing_frames`.",
        ),
        column("num_shots", pa.int32(), "count", "The number of detected shots."),
        column(
            "is_one_shot",
            pa.bool_(),
            "",
            "Whether all clips are from one shot that fills most of the video. Only then do they "
            "get the video's caption.",
        ),
        column("duration_s", pa.float64(), "s", "The duration of the video, if it is known."),
    )
    version: ClassVar[int] = 4
    # These settings belong to the earlier phase that finds the cuts.
    not_in_output: ClassVar[tuple[str, ...]] = (
        *(field.name for field in fields(CutDetection)),
        "section_s",
    )

    min_clip_s: float = 2.0  # Shots that last fewer seconds are left out.
    # Shots that last more seconds are split into clips of equal length, unless they are at most 0.1
    # s too long. By default, shots stay whole.
    max_clip_s: float | None = None
    trim_s: float = 0.0  # The seconds to remove on both sides of each cut.
    # Videos are searched for cuts in sections of this many seconds, which run in parallel. A worker
    # needs about 50 kB per frame of a section.
    section_s: float = 120.0

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("trim_s",), 0)
        check_range(self, ("min_clip_s",), 0.05)
        check_range(self, ("section_s",), 1, 600)
        if self.max_clip_s is not None and self.max_clip_s < 2 * self.min_clip_s:
            raise ConfigError(
                f"max_clip_s is {self.max_clip_s}: choose at least twice min_clip_s, so that "
                "the parts of a long shot are long enough"
            )

    @property
    def section_cuts(self) -> SectionCuts:
        """The operator that finds the cuts with these settings."""
        settings = {field.name: getattr(self, field.name) for field in fields(CutDetection)}
        return SectionCuts(**settings)

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        videos = batch.select(self.reads).to_pylist()
        rows = compute_rows(errors, "shots", videos, self._split)

        # The report accounts for every second, so videos without clips keep their durations.
        for index, (video, row) in enumerate(zip(videos, rows, strict=True)):
            if row is None and video["span"] is not None:
                rows[index] = {"duration_s": video["span"]["end_s"] - video["span"]["start_s"]}
            elif row is not None and not row["spans"]:
                message = f"none of its {row['num_shots']} shots lasts {self.min_clip_s:g} s"
                errors[index] = {"stage": "shots", "type": "no_clip", "message": message}
        return append_rows(batch, self.writes, rows, errors)

    def _split(self, video: dict[str, Any]) -> dict[str, Any]:
        """Split one video into clips, and return its output columns. Raises DecodeError."""
        if video["first_frame_s"] is None:
            raise DecodeError("no_frames", "there are no frames in the span")
        # The first frame of a file may be shown after its sound has started.
        first_s = video["span"]["start_s"] or max(video["first_frame_s"], 0.0)
        last_s = video["span"]["end_s"]
        cuts = merge_cuts(
            Cut(max(cut["start_s"] - self.trim_s, first_s), min(cut["end_s"] + self.trim_s, last_s))
            for cut in video["cuts"] + video["gaps"]
        )

        left_out = []
        for cut in cuts:
            if cut.start_s < cut.end_s:
                has_gap = any(cut.start_s < gap["end_s"] <= cut.end_s for gap in video["gaps"])
                reason = "missing_frames" if has_gap else "transition"
                left_out.append(cut._asdict() | {"reason": reason})

        clips = []
        long_shots_s = []
        shots = _shots_between(cuts, first_s, last_s)
        for start_s, end_s in shots:
            if end_s - start_s < self.min_clip_s - _ROUNDING_S:
                left_out.append({"start_s": start_s, "end_s": end_s, "reason": "short"})
            else:
                clips += self._divide_shot(start_s, end_s)
                long_shots_s.append(end_s - start_s)

        min_main_shot_s = _MAIN_SHOT_FRACTION * sum(end_s - start_s for start_s, end_s in shots)
        return {
            "spans": clips,
            "left_out": sorted(left_out, key=lambda span: span["start_s"]),
            "num_shots": len(shots),
            "is_one_shot": len(long_shots_s) == 1 and long_shots_s[0] >= min_main_shot_s,
            "duration_s": last_s - first_s,
        }

    def _divide_shot(self, start_s: float, end_s: float) -> list[dict[str, float]]:
        """Divide a shot into the fewest equal clips that ``max_clip_s`` allows."""
        num_clips = 1
        if self.max_clip_s is not None:
            num_clips = max(1, math.ceil((end_s - start_s - _OVERRUN_S) / self.max_clip_s))
        borders = np.linspace(start_s, end_s, num_clips + 1).tolist()
        return [{"start_s": start, "end_s": end} for start, end in pairwise(borders)]


def _shots_between(cuts: Sequence[Cut], first_s: float, last_s: float) -> list[tuple[float, float]]:
    """Return the (start, end) of the shots between merged cuts and the ends of their video."""
    starts = [first_s, *(cut.end_s for cut in cuts)]
    ends = [*(cut.start_s for cut in cuts), last_s]
    return [(start, end) for start, end in zip(starts, ends, strict=True) if start < end]
