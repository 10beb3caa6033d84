"""Decode a clip once: its metadata, and the frames that other operators read.

Unlike images, clips are not in the table as bytes, because a video may have gigabytes: they are
read here. Decoding runs in a separate process (see `infra.video.process`), so that a file that
hangs or crashes the decoder fails only its own row.
"""

import hashlib
import math
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_positive, check_range
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import FRAME_TYPE, column, make_schema
from nextscale.infra.video.decode import probe, read_frames, span_in_file
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.frames import Frame, to_frames
from nextscale.infra.video.process import worker_process
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.image.borders import Bars, find_bars

MAX_HASHED_BYTES = 256 << 20

_METADATA = make_schema(
    column("container", pa.string(), "", "FFmpeg name of the container: avi, matroska, ..."),
    column("codec", pa.string(), "", "FFmpeg name of the codec: h264, vp8, mjpeg, ..."),
    column("width", pa.int32(), "pixels", "width of a frame, upright, with square pixels"),
    column("height", pa.int32(), "pixels", "height of a frame, upright, with square pixels"),
    column("aspect", pa.float32(), "height/width", "ratio, as in the schedules"),
    column("crop", pa.string(), "pixels", "WIDTHxHEIGHT+LEFT+TOP if `crop_bars` has removed bars"),
    column("fps", pa.float32(), "1/s", "mean frame rate at the start of the file"),
    column("duration_s", pa.float64(), "s", "length of the clip, as decoded"),
    column("variable_frame_rate", pa.bool_(), "", "whether the time between frames varies"),
    column("interlaced", pa.bool_(), "", "whether the file is interlaced; frames are not"),
    column("hdr", pa.bool_(), "", "whether the file contains HDR; frames are SDR"),
    column("rotation", pa.int16(), "degrees", "counterclockwise, in the file; frames are upright"),
    column("num_video_streams", pa.int32(), "count", "in the file, without cover images"),
    column("num_audio_streams", pa.int32(), "count", "in the file"),
    column("file_bytes", pa.int64(), "bytes", "size of the whole encoded file"),
    column(
        "sha256",
        pa.string(),
        "",
        "SHA-256 of the file's bytes as hex: exact duplicates; null for a part of a file, for "
        "a stream after the first, and above 256 MiB",
    ),
)


@dataclass(frozen=True)
class ClipProbe:
    """Decode ``file`` (`infra.schema.FILE_TYPE`) into metadata and the column ``frames``.

    Each frame has a partner shortly after it, on which motion is measured. Frames are upright RGB
    and are not stored. A clip that cannot be decoded gets ``error`` = {stage: probe, type: see
    `infra.video.decode`, or timeout, decoder_crashed, out_of_memory, outside}.
    """

    reads: ClassVar[tuple[str, ...]] = ("file", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        *_METADATA,
        column("frames", pa.list_(FRAME_TYPE), "", "decoded frames; dropped before storage"),
    )
    version: ClassVar[int] = 3
    not_in_output: ClassVar[tuple[str, ...]] = ("limit_s",)

    short_side: int = 512  # pixels; larger frames are reduced to it
    every_s: float | None = None  # seconds between frames; default: `num_frames` evenly spaced
    num_frames: int = 4
    partner_gap_s: float | None = 0.125  # seconds from a frame to its partner; null: no partners
    partner_short_side: int = 256  # pixels
    limit_s: float = 60.0  # seconds that decoding a clip may take
    max_candidates: int = 64  # frames per clip; if there are more, evenly spaced ones are chosen
    crop_bars: bool = False  # remove bars that all frames have, as `Probe` does

    def __post_init__(self) -> None:
        check_range(self, ("short_side", "num_frames", "partner_short_side", "max_candidates"), 1)
        check_positive(self, "every_s", "partner_gap_s", "limit_s")

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch.column("error").to_pylist()
        clips = compute_rows(errors, "probe", batch.column("file").to_pylist(), self._open)
        batch = append_rows(batch, _METADATA, [clip and clip[0] for clip in clips], errors)
        frames = to_frames([clip and clip[1] for clip in clips])
        return batch.append_column(self.writes.field("frames"), frames)

    def _open(self, place: dict[str, Any] | None) -> tuple[dict[str, Any], list[Frame]]:
        if place is None:
            raise DecodeError("missing_file", "the row has no clip to decode")
        return worker_process().call(open_clip, self, place, limit_s=self.limit_s)

    def times(self, start_s: float, end_s: float) -> list[float]:
        """Return the times of the frames to decode, in seconds of the file."""
        length = end_s - start_s
        if self.every_s is None:
            num = min(self.num_frames, self.max_candidates)
            return [start_s + (i + 0.5) * length / num for i in range(num)]
        # Rounding errors must not add a frame at the end of the span.
        count = max(1, math.ceil(length / self.every_s - 1e-6))
        chosen = np.linspace(0, count - 1, min(count, self.max_candidates)).round().astype(int)
        return [start_s + int(i) * self.every_s for i in chosen]


def open_clip(settings: ClipProbe, place: dict[str, Any]) -> tuple[dict[str, Any], list[Frame]]:
    """Return the metadata and frames of a clip; runs in the decoder's process.

    Raises DecodeError.
    """
    file = VideoFile.from_location(place)
    video = probe(file)
    span = span_in_file(video.duration_s, place["start_s"], place["end_s"])
    place = place | dict(zip(("start_s", "end_s"), span, strict=True))
    start_s = place["start_s"] or 0.0
    end_s = video.duration_s if place["end_s"] is None else min(place["end_s"], video.duration_s)
    if not 0 <= start_s < end_s:
        raise DecodeError(
            "outside",
            f"the span from {start_s:g} to {place['end_s']} s is not in a video of "
            f"{video.duration_s:.3f} s",
        )
    read = partial(
        read_frames, file, settings.times(start_s, end_s), end_s=end_s, start_s=place["start_s"]
    )
    frames = read(settings.short_side, settings.partner_gap_s, settings.partner_short_side)
    bars = _common_bars(frames) if settings.crop_bars else Bars()
    if any(bars):
        side, partner_side = (
            bars.side_for(short_side, video.height, video.width)
            for short_side in (settings.short_side, settings.partner_short_side)
        )
        frames = [_crop(frame, bars) for frame in read(side, settings.partner_gap_s, partner_side)]
    _, _, height, width = bars.box(video.height, video.width)
    values = {name: getattr(video, name) for name in _METADATA.names if hasattr(video, name)}
    values |= {
        "width": width,
        "height": height,
        "aspect": height / width,
        "crop": bars.geometry(video.height, video.width),
        "duration_s": end_s - start_s,
        "sha256": hash_video(place, video.file_bytes),
    }
    return values, frames


def _common_bars(frames: list[Frame]) -> Bars:
    """Return the median of the frames' bars, because a dark scene hides or widens them."""
    found = (find_bars(frame.rgb) for frame in frames if frame.rgb is not None)
    ordered = sorted(bars for bars in found if bars is not None)
    return ordered[(len(ordered) - 1) // 2] if ordered else Bars()


def _crop(frame: Frame, bars: Bars) -> Frame:
    rgb, partner = (None if p is None else bars.crop(p) for p in (frame.rgb, frame.partner))
    return replace(frame, rgb=rgb, partner=partner)


def hash_video(place: dict[str, Any], size_bytes: int | None = None) -> str | None:
    """Return the SHA-256 of a `schema.FILE_TYPE`, or None for a part of a file or a large file."""
    file = VideoFile.from_location(place)
    is_whole_file = place["start_s"] is None and place["end_s"] is None and not file.stream
    if not is_whole_file or (size_bytes or file.num_bytes()) > MAX_HASHED_BYTES:
        return None
    with file.open() as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()  # type: ignore[arg-type]
