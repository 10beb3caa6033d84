"""Measure how long a video is, so that several workers can share the search for its cuts."""

from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import column, make_schema
from nextscale.infra.video.decode import probe, span_in_file
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.process import worker_process
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.operator import Operator

SPAN = pa.struct([("start_s", pa.float64()), ("end_s", pa.float64())])


@dataclass(frozen=True)
class VideoDuration(Operator):
    """Write ``span``, the seconds of its file that each video covers.

    This is the whole file, unless a table selects a part of it. Rows fail at the stage ``shots``,
    with the same types as in `ClipProbe`. Video recipes with `clips.shots` add this operator.
    """

    reads: ClassVar[tuple[str, ...]] = ("file", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("span", SPAN, "s", "The start and exclusive end of the video in its file.")
    )
    version: ClassVar[int] = 1
    not_in_output: ClassVar[tuple[str, ...]] = ("limit_s",)

    limit_s: float = 120.0  # The time limit for one video, in seconds.

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        rows = compute_rows(errors, "shots", batch["file"].to_pylist(), self._measure)
        return append_rows(batch, self.writes, rows, errors)

    def _measure(self, location: dict[str, Any] | None) -> dict[str, Any]:
        """Return the output columns for a value of the column ``file``. Raises DecodeError."""
        if location is None:
            raise DecodeError("missing_file", "the row has no video")
        file = VideoFile.from_location(location)
        duration_s = worker_process().call(probe, file, limit_s=self.limit_s).duration_s

        start_s, end_s = span_in_file(duration_s, location["start_s"], location["end_s"])
        start_s = start_s or 0.0
        end_s = duration_s if end_s is None else min(end_s, duration_s)
        if start_s >= end_s:
            raise DecodeError(
                "outside", f"the span from {start_s:g} s is not in a video of {duration_s:.3f} s"
            )
        return {"span": {"start_s": start_s, "end_s": end_s}}
