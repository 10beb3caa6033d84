"""Clips on report pages: which ones are shown, their motion classes, and decoded frames."""

import heapq
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.schema import uniform
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.video.decode import probe, read_frames, span_in_file
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.frames import Frame
from nextscale.infra.video.process import VideoProcess
from nextscale.pipelines.phases.summary.motion_classes import CLASS

MAX_PARTS = 16  # parts of a table that are searched for clips, evenly spread
SHORT_SIDE = 112  # pixels of a decoded frame
LIMIT_S = 20.0  # a clip that takes longer to decode is shown without frames


class Clip(NamedTuple):
    """A clip to show, with its location in the table of frames."""

    u: float  # `uniform` of its id, which orders the clips
    sample_id: str
    part: int
    row: int


def choose_clips(storage: Storage, record: TableRecord, limit: int) -> list[Clip]:
    """Return at most ``limit`` clips that represent every mix of classes and every failure.

    A mix is the set of classes of a clip's candidates. The mixes take turns, the most frequent
    first. Within a mix, the ids decide. Failures come last.
    """
    clips: dict[str, list[Clip]] = defaultdict(list)
    counts: Counter[str] = Counter()
    for part in range(0, len(record.parts), max(1, -(-len(record.parts) // MAX_PARTS))):
        table = storage.read_table(record.path(part), ["sample_id", CLASS, "error"])
        for mix, some in _by_mix(table, part).items():
            counts[mix] += len(some)
            clips[mix] = heapq.nsmallest(limit, clips[mix] + some)
    turns = [
        (turn, -counts[mix], mix, clip) for mix in clips for turn, clip in enumerate(clips[mix])
    ]
    chosen = sorted(turns)[:limit]
    return [clip for *_, clip in sorted(chosen, key=lambda c: (":" in c[2], c[1], c[2], c[0]))]


def _by_mix(table: pa.Table, part: int) -> dict[str, list[Clip]]:
    """Group the rows by their classes in alphabetical order, or by ``<stage>:<type>``."""
    clips: dict[str, list[Clip]] = defaultdict(list)
    columns = (table[name].to_pylist() for name in ("sample_id", "candidates", "error"))
    for row, (sample_id, candidates, error) in enumerate(zip(*columns, strict=True)):
        mix = " ".join(sorted({candidate["class"] or "" for candidate in candidates or ()}))
        if error is not None:
            mix = f"{error['stage']}:{error['type']}"
        clips[mix].append(Clip(uniform(sample_id, 0), sample_id, part, row))
    return clips


def frames_at(
    process: VideoProcess, file: Mapping[str, Any], times_s: Sequence[float]
) -> list[Frame]:
    """Decode small frames of a file (`schema.FILE_TYPE`) at these times. Raises DecodeError."""
    return process.call(read_frames, _video_file(file), list(times_s), SHORT_SIDE, limit_s=LIMIT_S)


def middle_frame(process: VideoProcess, file: Mapping[str, Any]) -> Pixels:
    """Decode a small frame from the middle of a clip. Raises DecodeError."""
    span = (file["start_s"], file["end_s"])
    frame = process.call(_middle_frame, _video_file(file), *span, limit_s=LIMIT_S)
    if frame.rgb is None:
        error = frame.error or {"type": "no_frames", "message": "the clip has no frames"}
        raise DecodeError(error["type"], error["message"])
    return frame.rgb


def _middle_frame(file: VideoFile, start_s: float | None, end_s: float | None) -> Frame:
    duration_s = probe(file).duration_s or 0.0
    start_s, end_s = span_in_file(duration_s, start_s, end_s)
    middle = ((start_s or 0.0) + min(end_s or duration_s, duration_s)) / 2
    return read_frames(file, [middle], SHORT_SIDE)[0]


def _video_file(file: Mapping[str, Any]) -> VideoFile:
    stream = file["stream"] or 0
    return VideoFile(file["root"], file["uri"], file["offset"] or 0, file["length"], stream)
