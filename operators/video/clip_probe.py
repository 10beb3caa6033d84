"""Decode a clip once: its metadata, and the frames that other operators read.

Unlike images, clips are not in the table as bytes, because a video may have gigabytes: they are
read here. Decoding runs in a separate process (see `infra.video.process`), so that a file that
hangs or crashes the decoder fails only its own row.
"""

import hashlib
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_positive, check_range
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import FRAME_TYPE, column, make_schema
from nextscale.infra.video.decode import RawFrame, decode_frames, probe, span_in_file
from nextscale.infra.video.errors import decode_errors
from nextscale.infra.video.facts import VideoFacts
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.frames import Frame, decoded_images, to_frames
from nextscale.infra.video.process import worker_process
from nextscale.infra.video.stream import open_stream
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.image.borders import Bars
from nextscale.operators.operator import Operator
from nextscale.operators.video.padding import find_padding

MAX_HASHED_BYTES = 256 << 20
_FRAMES_FOR_BARS = 12  # Bars are measured on the first frames, which wait in memory at full size.

_METADATA = make_schema(
    column(
        "container", pa.string(), "", "FFmpeg's name of the container, such as avi or matroska."
    ),
    column("codec", pa.string(), "", "FFmpeg's name of the codec, such as h264, vp8 or mjpeg."),
    column("width", pa.int32(), "pixels", "The width of an upright frame with square pixels."),
    column("height", pa.int32(), "pixels", "The height of an upright frame with square pixels."),
    column("aspect", pa.float32(), "height/width", "The frame's height divided by its width."),
    column(
        "crop",
        pa.string(),
        "pixels",
        "The remaining area as WIDTHxHEIGHT+LEFT+TOP, if `crop_bars` has removed bars.",
    ),
    column("fps", pa.float32(), "1/s", "The mean frame rate at the start of the file."),
    column("duration_s", pa.float64(), "s", "The measured duration of the clip."),
    column("variable_frame_rate", pa.bool_(), "", "Whether the time between frames varies."),
    column(
        "interlaced",
        pa.bool_(),
        "",
        "Whether the file is interlaced. Decoded frames are deinterlaced.",
    ),
    column("hdr", pa.bool_(), "", "Whether the file contains HDR. Decoded frames are SDR."),
    column(
        "rotation",
        pa.int16(),
        "degrees",
        "The counterclockwise rotation that the file specifies. Decoded frames are upright.",
    ),
    column(
        "num_video_streams",
        pa.int32(),
        "count",
        "The number of video streams in the file, without cover images.",
    ),
    column("num_audio_streams", pa.int32(), "count", "The number of audio streams in the file."),
    column("file_bytes", pa.int64(), "bytes", "The size of the whole encoded file."),
    column(
        "sha256",
        pa.string(),
        "",
        "The file's SHA-256 in hex, for exact deduplication. Null for a span of a video, for "
        "a stream after the first, and above 256 MiB.",
    ),
)


@dataclass(frozen=True)
class ClipProbe(Operator):
    """Decode each clip, and write its metadata and a few frames for other operators.

    The column ``file`` locates the clip (`infra.schema.FILE_TYPE`). Each frame has a partner frame
    shortly after it, on which motion is measured. Frames are upright RGB and are not stored.

    A clip that cannot be decoded fails at the stage ``probe``. The error type is ``timeout``,
    ``decoder_crashed``, ``out_of_memory``, ``outside`` (the span is not in the video), or one of
    the types in `infra.video.decode`.
    """

    reads: ClassVar[tuple[str, ...]] = ("file", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        *_METADATA,
        column("frames", pa.list_(FRAME_TYPE), "", "The decoded frames, which are not stored."),
    )
    version: ClassVar[int] = 5
    not_in_output: ClassVar[tuple[str, ...]] = ("limit_s",)

    short_side: int = 512  # Larger frames are downscaled to this short side, in pixels.
    # The most seconds between decoded frames. By default, `num_frames` frames are decoded.
    every_s: float | None = None
    num_frames: int = 4  # The number of frames to decode per clip, unless `every_s` is set.
    # The seconds from each frame to its partner, a second frame that serves to measure motion. Null
    # decodes no partners.
    partner_gap_s: float | None = 0.125
    # The maximum short side, in pixels, of the partner frames that serve to measure motion.
    partner_short_side: int = 256
    limit_s: float = 60.0  # The time limit for decoding one clip, in seconds.
    # The maximum number of frames per clip. If there would be more, they are thinned out evenly.
    max_candidates: int = 64
    # Whether to crop away padding that stays in place in all frames: bars, and blurred wings.
    crop_bars: bool = False
    # With `every_s`, frames are closer together in a clip that would have fewer than this number.
    min_candidates: int = 1
    # The seconds at each end of a clip from which no frame is taken, up to a quarter of the clip.
    margin_s: float = 0.0
    # Each frame is the sharpest of five within this many seconds before and after its time.
    sharpest_within_s: float = 0.0

    def __post_init__(self) -> None:
        check_range(self, ("short_side", "num_frames", "partner_short_side", "max_candidates"), 1)
        check_range(self, ("min_candidates",), 1)
        check_range(self, ("margin_s", "sharpest_within_s"), 0)
        check_positive(self, "every_s", "partner_gap_s", "limit_s")

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch.column("error").to_pylist()
        clips = compute_rows(errors, "probe", batch.column("file").to_pylist(), self._open)
        # Each clip is (metadata, frames), or None if it failed.
        metadata = [clip[0] if clip else None for clip in clips]
        batch = append_rows(batch, _METADATA, metadata, errors)
        frames = to_frames([clip[1] if clip else None for clip in clips])
        return batch.append_column(self.writes.field("frames"), frames)

    def _open(self, location: dict[str, Any] | None) -> tuple[dict[str, Any], list[Frame]]:
        """Return a clip's metadata and frames, decoded in a child process. Raises DecodeError."""
        if location is None:
            raise DecodeError("missing_file", "the row has no clip to decode")
        return worker_process().call(open_clip, self, location, limit_s=self.limit_s)

    def search_radius_s(self, duration_s: float) -> float:
        """Return ``sharpest_within_s``, reduced so that the searches in a clip do not overlap."""
        num_frames = self.num_frames if self.every_s is None else self.min_candidates
        # The margins leave at least half of the clip.
        min_step_s = min(self.every_s or math.inf, duration_s / 2 / num_frames)
        return min(self.sharpest_within_s, min_step_s / 4)

    def times(self, start_s: float, end_s: float) -> list[float]:
        """Return the times of the frames to decode, in seconds of the file.

        With ``every_s``, they reach from one margin to the other, and are at most this many seconds
        apart unless there would be more than ``max_candidates``. Otherwise, they are the centres of
        ``num_frames`` equal intervals between the margins.
        """
        clip_s = end_s - start_s
        margin_s = min(self.margin_s, clip_s / 4) + self.search_radius_s(clip_s)
        start_s += margin_s
        duration_s = clip_s - 2 * margin_s
        if self.every_s is None:
            num_frames = min(self.num_frames, self.max_candidates)
            return [start_s + (i + 0.5) * duration_s / num_frames for i in range(num_frames)]

        # Rounding errors must not add a frame.
        num_steps = math.ceil(duration_s / self.every_s - 1e-6)
        count = min(max(num_steps + 1, self.min_candidates), self.max_candidates)
        return [float(time_s) for time_s in np.linspace(start_s, start_s + duration_s, count)]


def open_clip(settings: ClipProbe, location: dict[str, Any]) -> tuple[dict[str, Any], list[Frame]]:
    """Return the metadata and frames of a clip. This runs in the decoder's child process.

    ``location`` is a value of `schema.FILE_TYPE`. Raises DecodeError.
    """
    file = VideoFile.from_location(location)
    video = probe(file)
    # A clip is a time span of the file. None stands for the file's start or end.
    span_start_s, span_end_s = span_in_file(
        video.duration_s, location["start_s"], location["end_s"]
    )
    location = location | {"start_s": span_start_s, "end_s": span_end_s}
    start_s = span_start_s or 0.0
    end_s = video.duration_s if span_end_s is None else min(span_end_s, video.duration_s)
    if not 0 <= start_s < end_s:
        raise DecodeError(
            "outside",
            f"the span from {start_s:g} to {location['end_s']} s is not in a video of "
            f"{video.duration_s:.3f} s",
        )

    # Each frame is read with a partner, a slightly later frame for measuring motion.
    times_s = settings.times(start_s, end_s)
    radius_s = settings.search_radius_s(end_s - start_s)
    with decode_errors(file), open_stream(file) as stream:
        raw_frames = decode_frames(
            stream, times_s, settings.partner_gap_s, span_start_s, end_s, radius_s
        )
        frames, bars = _convert_frames(settings, video, raw_frames)

    _, _, height, width = bars.box(video.height, video.width)
    values = {name: getattr(video, name) for name in _METADATA.names if hasattr(video, name)}
    values |= {
        "width": width,
        "height": height,
        "aspect": height / width,
        "crop": bars.geometry(video.height, video.width),
        "duration_s": end_s - start_s,
        "sha256": _hash_video(location, video.file_bytes),
    }
    return values, frames


def _convert_frames(
    settings: ClipProbe, video: VideoFacts, raw_frames: Iterator[RawFrame]
) -> tuple[list[Frame], Bars]:
    """Scale and crop the frames of a clip, and return them with the bars that were removed."""
    sides = [settings.short_side, settings.partner_short_side]
    examined = list(islice(raw_frames, _FRAMES_FOR_BARS)) if settings.crop_bars else []
    frames = [frame.convert(*sides) for frame in examined]
    bars = find_padding(decoded_images(frames))
    if not any(bars):
        return frames + [frame.convert(*sides) for frame in raw_frames], bars

    # Scale to a larger size, so that the requested short sides remain after cropping.
    sides = [bars.side_for(side, video.height, video.width) for side in sides]
    return [_crop(frame.convert(*sides), bars) for frame in chain(examined, raw_frames)], bars


def _crop(frame: Frame, bars: Bars) -> Frame:
    """Remove letterbox bars from a frame, and from the later partner frame that it carries."""
    rgb = None if frame.rgb is None else bars.crop(frame.rgb)
    partner = None if frame.partner is None else bars.crop(frame.partner)
    return replace(frame, rgb=rgb, partner=partner)


def _hash_video(location: dict[str, Any], size_bytes: int) -> str | None:
    """Return the SHA-256 of a clip's video file, for exact deduplication.

    The result is None if the clip is only a span or a later stream of the file, or if the file is
    too large. ``location`` is a value of `schema.FILE_TYPE`.
    """
    file = VideoFile.from_location(location)
    is_whole_file = location["start_s"] is None and location["end_s"] is None and not file.stream
    if not is_whole_file or size_bytes > MAX_HASHED_BYTES:
        return None
    with file.open() as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()  # type: ignore[call-overload]
