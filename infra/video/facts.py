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

# The packets of this many frames are read from the start, which is 6 s at 30 frames per second.
_SCANNED_FRAMES = 180
_MAX_PACKETS = 3000  # The scan also ends in a file that does not flag any key frame.
_MAX_DURATION_S = 10 * 86_400


@dataclass(frozen=True)
class VideoFacts:
    """Properties of a video file. Sizes describe upright frames with square pixels."""

    container: str
    codec: str
    width: int
    height: int
    rotation: int  # In degrees, counterclockwise.
    fps: float  # The average frame rate.
    # It is exact below 180 frames. For longer videos, it comes from the header or the duration.
    num_frames: int
    duration_s: float  # The time at which the last frame ends.
    variable_frame_rate: bool  # Only the first 180 frames are examined.
    interlaced: bool  # Whether the first frame is interlaced. Decoded frames are deinterlaced.
    hdr: bool  # Whether the first frame is HDR. Decoded frames are SDR.
    num_video_streams: int
    num_audio_streams: int
    file_bytes: int


def read_facts(stream: VideoStream, file_bytes: int) -> VideoFacts:
    """Measure a video from its first and last packets and one frame. Raises DecodeError."""
    scanned, has_scanned_all = _scan_start(stream)
    # A recorded broadcast may start before its first key frame. Those packets cannot be decoded.
    decodable = list(itertools.dropwhile(lambda packet: not packet.is_key, scanned)) or scanned
    shown = [packet for packet in decodable if not packet.is_hidden]
    if not shown:
        raise DecodeError("no_frames", "the video stream does not have any frames")

    frame = next(stream.decode_all(-inf, inf), None)
    if frame is None:
        raise DecodeError("corrupt", "the stream has packets, but none of them can be decoded")
    shape = geometry(stream, frame)

    times = sorted({packet.pts for packet in shown})
    if not has_scanned_all and len(times) > MAX_DELAY:
        times = times[:-MAX_DELAY]  # Frames between the last ones may be in unread packets.
    intervals = [after - before for before, after in itertools.pairwise(times)]
    typical_interval = median(intervals) if intervals else stream.frame_ticks
    final_packets = shown if has_scanned_all else _last_group(stream)
    last = max(final_packets, key=lambda packet: packet.pts)
    # Encoders often give the last frame only one tick, so assume at least a typical duration.
    duration_s = stream.seconds(last.pts + stream.delay + max(last.duration, typical_interval))
    if duration_s > _MAX_DURATION_S:
        raise DecodeError("endless", f"the last frame ends after {duration_s:,.0f} s")

    span = times[-1] - times[0]
    if span:
        fps = (len(times) - 1) / (span * stream.tick_s)
    else:
        fps = 1 / stream.frame_ticks / stream.tick_s

    first_frame_s = stream.seconds(times[0] + stream.delay)
    estimated_frames = round((duration_s - first_frame_s) * fps)
    num_never_shown = len(scanned) - len(shown)
    header_frames = stream.stream.frames - num_never_shown
    # Some headers lack the number of frames. H.264 in AVI counts fields (half frames) instead.
    counts_fields = not stream.has_display_times and header_frames > 1.5 * estimated_frames
    if has_scanned_all:
        num_frames = len(times)
    elif header_frames <= 0 or counts_fields:
        num_frames = estimated_frames
    else:
        num_frames = header_frames

    # Allow for rounding: intervals of 41, 42 and 42 ms are a constant 24 frames per second.
    tolerance = max(2, 0.1 * typical_interval)
    is_variable = any(abs(interval - typical_interval) > tolerance for interval in intervals)

    container = stream.container
    return VideoFacts(
        container=container.format.name,
        codec=stream.stream.codec_context.codec.canonical_name,
        width=shape.width,
        height=shape.height,
        rotation=shape.turns * 90,
        fps=fps,
        num_frames=num_frames,
        duration_s=duration_s,
        variable_frame_rate=is_variable,
        interlaced=bool(frame.interlaced_frame) or is_combed(frame),
        hdr=is_hdr(frame),
        num_video_streams=len(video_streams(container)),
        num_audio_streams=len(container.streams.audio),
        file_bytes=file_bytes,
    )


def _scan_start(stream: VideoStream) -> tuple[list[PacketTime], bool]:
    """Return the packets of the first frames, and whether the file ends with them.

    A video that was cut without encoding may start with hundreds of packets that are never shown.
    """
    packets = []
    has_key_frame = False
    num_shown = 0
    for packet in map(stream.packet_time, stream.packets()):
        packets.append(packet)
        has_key_frame |= packet.is_key
        if has_key_frame and not packet.is_hidden:
            num_shown += 1
        if num_shown == _SCANNED_FRAMES or len(packets) == _MAX_PACKETS:
            return packets, False
    return packets, True


def _last_group(stream: VideoStream) -> list[PacketTime]:
    """Return the packets from the last key frame, or all packets of a file without an index."""
    duration = stream.container.duration  # In microseconds, or None.
    end = None if duration is None else stream.ticks(duration / 1_000_000)
    return [stream.packet_time(packet) for packet in stream.packets(end)]
