"""Decode thumbnails of clips for HTML reports."""

from collections.abc import Mapping, Sequence
from typing import Any

from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.video.decode import probe, read_frames, span_in_file
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.frames import Frame
from nextscale.infra.video.process import VideoProcess

SHORT_SIDE = 112  # The short side of a thumbnail, in pixels.
LIMIT_S = 20.0  # A clip that takes longer to decode is shown without frames.


def frames_at(
    process: VideoProcess, file: Mapping[str, Any], times_s: Sequence[float]
) -> list[Frame]:
    """Decode small frames of a file (`schema.FILE_TYPE`) at these times. Raises DecodeError."""
    return process.call(read_frames, _video_file(file), list(times_s), SHORT_SIDE, limit_s=LIMIT_S)


def middle_frame(process: VideoProcess, file: Mapping[str, Any]) -> Pixels:
    """Decode a small frame from the middle of a clip. Raises DecodeError."""
    frame = process.call(
        _middle_frame, _video_file(file), file["start_s"], file["end_s"], limit_s=LIMIT_S
    )
    if frame.rgb is None:
        error = frame.error or {"type": "no_frames", "message": "the clip has no frames"}
        raise DecodeError(error["type"], error["message"])
    return frame.rgb


def _middle_frame(file: VideoFile, start_s: float | None, end_s: float | None) -> Frame:
    """Decode the frame in the middle of a span. This runs in the decoder's child process."""
    duration_s = probe(file).duration_s or 0.0
    start_s, end_s = span_in_file(duration_s, start_s, end_s)
    middle = ((start_s or 0.0) + min(end_s or duration_s, duration_s)) / 2
    return read_frames(file, [middle], SHORT_SIDE)[0]


def _video_file(file: Mapping[str, Any]) -> VideoFile:
    """Convert a value of `schema.FILE_TYPE` to a `VideoFile`."""
    stream = file["stream"] or 0
    return VideoFile(file["root"], file["uri"], file["offset"] or 0, file["length"], stream)
