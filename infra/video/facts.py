"""Measure properties of a video from its packets and first frame, as headers may be wrong."""

import itertools
from dataclasses import dataclass
from math import inf
from statistics import median

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.video.decoder import MAX_DELAY, VideoStream
from nextscale.infra.video.fields import is_combed
from nextscale.infra.video.packets import PacketTime
from nextscale.infra.video.stream import geometry, is_hdr, video_streams

_MAX_PACKETS = 600  # packets to read from the start: 20 s at 30 frames per second
_MAX_DURATION_S = 10 * 86_400


@dataclass(frozen=True)
class VideoFacts:
    """Properties of a video file. Sizes are those of upright frames with square pixels."""

    container: str
    codec: str
    width: int
    height: int
    rotation: int  # degrees, counterclockwise
    fps: float  # average
    num_frames: int  # exact up to 600 frames; for longer videos, from the header or the duration
    duration_s: float  # when the last frame ends
    variable_frame_rate: bool  # from the first 600 frames
    interlaced: bool  # whether the first frame consists of two fields; frames do not
    hdr: bool  # whether the first frame is HDR; decoded frames are SDR
    num_video_streams: int
    num_audio_streams: int
    file_bytes: int


def read_facts(stream: VideoStream, file_bytes: int) -> VideoFacts:
    """Read the facts from packets, and decode one frame. Raises DecodeError."""
    read = [stream.packet_time(p) for p in itertools.islice(stream.packets(), _MAX_PACKETS)]
    # Recordings of broadcasts start between two key frames.
    decodable = list(itertools.dropwhile(lambda packet: not packet.is_key, read)) or read
    packets = [packet for packet in decodable if not packet.is_hidden]
    if not packets:
        raise DecodeError("no_frames", "the video stream does not have any frames")
    frame = next(stream.decode_all(-inf, inf), None)
    if frame is None:
        raise DecodeError("corrupt", "the stream has packets, but none of them can be decoded")
    shape = geometry(stream, frame)
    is_complete = len(read) < _MAX_PACKETS
    times = sorted({packet.pts for packet in packets})
    if not is_complete:
        times = times[:-MAX_DELAY]  # some frames between them are in the next packets
    intervals = [after - before for before, after in itertools.pairwise(times)]
    typical = median(intervals) if intervals else stream.frame_ticks
    last = max(packets if is_complete else _last_group(stream), key=lambda packet: packet.pts)
    # Encoders often set the last duration to one tick.
    duration_s = stream.seconds(last.pts + stream.delay + max(last.duration, typical))
    if duration_s > _MAX_DURATION_S:
        raise DecodeError("endless", f"the last frame ends after {duration_s:,.0f} s")
    span = times[-1] - times[0]
    fps = (
        (len(times) - 1) / (span * stream.tick_s)
        if span
        else 1 / stream.frame_ticks / stream.tick_s
    )
    estimated = round(duration_s * fps)
    in_header = stream.stream.frames - (len(read) - len(packets))
    # Some headers do not have the number of frames, and that of H.264 in AVI counts fields.
    is_wrong = in_header <= 0 or (not stream.has_display_times and in_header > 1.5 * estimated)
    container = stream.container
    return VideoFacts(
        container=container.format.name,
        codec=stream.stream.codec_context.codec.canonical_name,
        width=shape.width,
        height=shape.height,
        rotation=shape.turns * 90,
        fps=fps,
        num_frames=len(times) if is_complete else estimated if is_wrong else in_header,
        duration_s=duration_s,
        # Clocks in milliseconds round: 41, 42, 42 are 24 frames per second.
        variable_frame_rate=any(abs(i - typical) > max(2, 0.1 * typical) for i in intervals),
        interlaced=bool(frame.interlaced_frame) or is_combed(frame),
        hdr=is_hdr(frame),
        num_video_streams=len(video_streams(container)),
        num_audio_streams=len(container.streams.audio),
        file_bytes=file_bytes,
    )


def _last_group(stream: VideoStream) -> list[PacketTime]:
    """Return the packets from the last key frame, or all packets of a file without an index."""
    duration = stream.container.duration  # microseconds, or None
    end = None if duration is None else stream.ticks(duration / 1_000_000)
    return [stream.packet_time(packet) for packet in stream.packets(end)]
