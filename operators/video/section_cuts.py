"""Find the cuts in one section of a video. Sections let several workers share a long video."""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_positive
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import column, make_schema
from nextscale.infra.video.decode import small_frames
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.process import worker_process
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.operator import Operator
from nextscale.operators.video import shot_cuts
from nextscale.operators.video.shot_cuts import CONTEXT_S, Cut, Frames, Times, merge_cuts
from nextscale.operators.video.video_duration import SPAN

_SECONDS_PER_LIMIT = 20.0  # The time limit applies to this many seconds of video.
# Frames are missing if the time between two is this long, and this many times the next interval.
_MIN_GAP_S = 0.5
_MIN_GAP_FACTOR = 8


@dataclass(frozen=True, kw_only=True)
class CutDetection:
    """The settings that determine where cuts are found. Raises ConfigError if they are invalid."""

    # How much the texture mismatch of two frames must exceed that of nearby frames, between 0 and
    # 1. Lower values find more cuts.
    threshold: float = 0.3
    limit_s: float = 120.0  # The time limit, in seconds, for decoding 20 seconds of a video.

    def __post_init__(self) -> None:
        check_positive(self, "threshold", "limit_s")
        if self.threshold >= 1:
            raise ConfigError(f"threshold is {self.threshold}: choose a value below 1")


@dataclass(frozen=True, kw_only=True)
class SectionCuts(CutDetection, Operator):
    """Write the ``cuts`` that start within ``section``, which is a part of the video's ``span``.

    A few seconds around the section are decoded too, so that its borders do not change the cuts.
    Rows fail at the stage ``shots``. Video recipes with `clips.shots` add this operator.
    """

    reads: ClassVar[tuple[str, ...]] = ("file", "span", "section", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column(
            "cuts",
            pa.list_(SPAN),
            "s",
            "The start and end of each transition. They are equal at a hard cut.",
        ),
        column("gaps", pa.list_(SPAN), "s", "The spans without frames that end in the section."),
        column("first_frame_s", pa.float64(), "s", "The time of the first decoded frame, if any."),
    )
    version: ClassVar[int] = 1
    identity: ClassVar[str] = ""  # There are no weights, but stored fingerprints contain this key.
    not_in_output: ClassVar[tuple[str, ...]] = ("limit_s",)

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        rows = compute_rows(errors, "shots", batch.select(self.reads).to_pylist(), self._detect)
        return append_rows(batch, self.writes, rows, errors)

    def _decode(self, row: dict[str, Any]) -> tuple[Times, Frames]:
        """Decode a section with its context, in a child process. Raises DecodeError."""
        start_s = max(row["section"]["start_s"] - CONTEXT_S, row["span"]["start_s"])
        end_s = min(row["section"]["end_s"] + CONTEXT_S, row["span"]["end_s"])
        limit_s = self.limit_s * max(1.0, (end_s - start_s) / _SECONDS_PER_LIMIT)
        file = VideoFile.from_location(row["file"])
        return worker_process().call(
            small_frames, file, start_s, end_s, shot_cuts.WIDTH, shot_cuts.HEIGHT, limit_s=limit_s
        )

    def _detect(self, row: dict[str, Any]) -> dict[str, Any]:
        """Return the output columns of one section. Raises DecodeError."""
        times, frames = self._decode(row)
        own_cuts = []
        for cut in shot_cuts.find_cuts(times, frames, self.threshold):
            # The first frame may be shown slightly before the span starts.
            start_s = max(cut.start_s, row["span"]["start_s"])
            if row["section"]["start_s"] <= start_s < row["section"]["end_s"]:
                own_cuts.append(Cut(start_s, max(start_s, cut.end_s)))
        return {
            "cuts": [cut._asdict() for cut in merge_cuts(own_cuts)],
            "gaps": _find_gaps(times, **row["section"]),
            "first_frame_s": times[0] if len(times) else None,
        }


def _find_gaps(times: Times, start_s: float, end_s: float) -> list[dict[str, float]]:
    """Return the spans without frames that end from ``start_s`` on, and before ``end_s``.

    The file is damaged there, or a recording was paused. A clip would freeze in such a span.
    """
    intervals = np.diff(times)
    is_gap = intervals[:-1] > np.maximum(_MIN_GAP_S, _MIN_GAP_FACTOR * intervals[1:])
    return [
        {"start_s": times[i] + intervals[i + 1], "end_s": times[i + 1]}
        for i in np.flatnonzero(is_gap)
        if start_s <= times[i + 1] < end_s
    ]
