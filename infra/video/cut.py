"""Export a span of a video as an MP4 file, in which other programs see the frames that we decode.

The file has H.264 in yuv420p, AAC if the video has audio, and no metadata. Its times start at 0,
and its index is at the start. Use `infra.video.process.VideoProcess` for untrusted files.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import chain, islice, pairwise
from statistics import median
from typing import TYPE_CHECKING, Any

import numpy as np

from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.video.audio import add_audio
from nextscale.infra.video.decode import frames_in_span, span_ticks
from nextscale.infra.video.decoder import VideoStream
from nextscale.infra.video.errors import decode_errors
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.stream import geometry, needs_correction, open_stream, to_rgb

if TYPE_CHECKING:
    import av

Crop = Callable[[Pixels], Pixels]

_MP4 = {"movflags": "+faststart", "fflags": "+bitexact"}
# Without B-frames, frames are stored in display order, which simple readers assume.
_X264 = {"crf": "16", "preset": "veryfast", "bf": "0", "x264-params": "cpu-independent=1"}
_KEY_FRAME_S = 2  # Key frames are frequent, because trainers seek to random frames.
_VARIABLE_TICK = Fraction(1, 90_000)  # The time unit in seconds for a variable frame rate.
_ROUNDING_S = 0.0011  # Some containers round times to milliseconds.

# Colour code points of ITU-T H.273.
_BT709 = 1
_UNSPECIFIED = 2
_BT470 = 5
_BT601 = 6
# Values of FFmpeg's AVColorRange.
_LIMITED_RANGE = 1
_FULL_RANGE = 2


@dataclass(frozen=True)
class _Timing:
    """When the frames of a span are shown."""

    shown: Sequence[int]  # The presentation timestamp (pts) of each frame in the source.
    start_s: float  # The start of the span in the source.
    rate: Fraction  # The average number of frames per second.
    tick: Fraction  # The time unit of the new file, in seconds.
    # The start of each frame in the new file, and the end of the last frame, in ticks.
    borders: Sequence[int]


def cut_clip(
    file: VideoFile, path: str, start_s: float | None, end_s: float | None, crop: Crop | None = None
) -> tuple[int, int]:
    """Write a span of a video as an MP4 file, and return its (width, height).

    The span is rounded to the nearest frames, and damaged frames are left out. An odd width or
    height loses a pixel, as yuv420p needs even sizes. If the span is a whole file that needs no
    change, its frames are copied without re-encoding.

    Args:
        file: The source video.
        path: The local file to write.
        start_s: The start of the span, or None for the start of the video.
        end_s: The exclusive end of the span, or None for the end of the video.
        crop: A function that is applied to each upright frame.

    Raises:
        DecodeError: The source cannot be read.
    """
    import av

    with decode_errors(file), open_stream(file) as stream:
        timing = _find_timing(stream, span_ticks(stream, start_s, end_s))
        is_copied = crop is None and _can_copy(stream, timing.shown)
        with av.open(path, "w", "mp4", container_options=_MP4) as output:
            if is_copied:
                video, packets = _copy(stream, timing, output)
            else:
                video, packets = _encode(stream, timing, crop, output)

            # If the video's timestamps restart or jump, they no longer match the audio.
            if stream.has_one_clock:
                duration_s = float(timing.borders[-1] * timing.tick)
                packets = chain(packets, add_audio(file, timing.start_s, duration_s, output))

            for packet in packets:
                output.mux(packet)
            return video.codec_context.width, video.codec_context.height


def _find_timing(stream: VideoStream, span: tuple[float, float]) -> _Timing:
    """Find the frames of a span (start and end as pts), and their times in the exported file.

    The span is decoded, because the timestamps of packets may be wrong. Raises DecodeError if it
    has no frames.
    """
    start, end = span
    decoded_pts: list[int] = []
    last_duration = 0
    for frame in stream.frames_from(start):
        decoded_pts.append(frame.pts or 0)
        last_duration = frame.duration or 0
        if decoded_pts[-1] >= end:
            break
    in_span = frames_in_span(stream, decoded_pts, span)
    shown_pts = decoded_pts[in_span]
    if not shown_pts:
        raise DecodeError("no_frames", "no frame of the span can be decoded")

    # Each frame ends when the next one starts. The last frame gets at least the median duration,
    # because encoders often store only a single tick for it.
    intervals = [after - before for before, after in pairwise(decoded_pts)]
    typical_duration = median(intervals or [stream.frame_ticks])
    frame_ends = [*decoded_pts[1:], decoded_pts[-1] + max(last_duration, typical_duration)]
    # Frame i of the span is shown from borders[i] to borders[i + 1].
    borders = np.array([shown_pts[0], *frame_ends[in_span]], np.float64)

    # Trim the first and the last frame to the span if they are shown for long, like a slide.
    if start - borders[0] > stream.frame_ticks:
        borders[0] = min(start, borders[1] - stream.frame_ticks)
    if borders[-1] - end > stream.frame_ticks:
        borders[-1] = max(end, borders[-2] + stream.frame_ticks)
    start_s = stream.seconds(borders[0])
    borders_s = (borders - borders[0]) * stream.tick_s
    average_rate = Fraction(len(shown_pts) / borders_s[-1]).limit_denominator(1_000_000)

    # Use a constant frame rate if one fits all frames.
    indices = np.arange(len(borders_s))
    for rate in (stream.stream.guessed_rate, stream.stream.average_rate):
        if rate and np.abs(borders_s - indices / float(rate)).max() <= _ROUNDING_S:
            return _Timing(shown_pts, start_s, rate, tick=1 / rate, borders=indices.tolist())

    ticks = np.round(borders_s / float(_VARIABLE_TICK)).astype(np.int64)
    ticks = np.maximum.accumulate(ticks - indices) + indices  # Give each frame at least one tick.
    return _Timing(shown_pts, start_s, average_rate, tick=_VARIABLE_TICK, borders=ticks.tolist())


def _can_copy(stream: VideoStream, shown: Sequence[int]) -> bool:
    """Return whether a stream can be exported without re-encoding.

    It must be H.264 in MP4, consist of exactly the frames with the pts in ``shown``, and need no
    rotation, deinterlacing or colour correction.
    """
    from av.video.frame import PictureType

    context = stream.stream.codec_context
    if context.name != "h264" or "mp4" not in stream.container.format.name:
        return False

    packets = [stream.packet_time(packet) for packet in islice(stream.packets(), len(shown) + 1)]
    if sorted(packet.pts for packet in packets) != shown or not stream.has_display_times:
        return False

    # Readers must be able to start at each key frame. It must therefore have the same index in
    # decoding order and in display order, and be an I-frame (which is checked below).
    keys = {packet.pts: index for index, packet in enumerate(packets) if packet.is_key}
    if not packets[0].is_key or any(shown[index] != pts for pts, index in keys.items()):
        return False

    size = context.width, context.height
    return all(
        (frame.width, frame.height) == size
        and frame.format.name == "yuv420p"
        and (frame.pts not in keys or frame.pict_type == PictureType.I)
        and frame.color_range != _FULL_RANGE
        and frame.colorspace in (_BT709, _UNSPECIFIED, _BT470, _BT601)
        and not needs_correction(stream, frame)
        for frame in stream.frames_from(-np.inf)
    )


def _copy(stream: VideoStream, timing: _Timing, output: Any) -> tuple[Any, Iterator["av.Packet"]]:
    """Add a video stream to ``output``, and return it with packets copied from ``stream``.

    The packets lose their metadata, and their times are shifted to start at 0.
    """
    from av.bitstream import BitStreamFilterContext

    video = output.add_stream_from_template(stream.stream)
    # Keep only the H.264 units with pictures (types 1-5) and parameter sets (7 and 8). Cameras
    # store dates and locations in SEI messages (type 6), and in unspecified types.
    only_frames = BitStreamFilterContext("filter_units=pass_types=1-5|7|8", stream.stream, video)

    def packets() -> Iterator["av.Packet"]:
        for original in chain(stream.packets(), (None,)):  # None flushes the filter.
            for packet in only_frames.filter(original):
                assert packet.pts is not None
                assert packet.dts is not None
                packet.pts -= timing.shown[0]
                packet.dts -= timing.shown[0]
                packet.stream = video
                yield packet

    return video, packets()


def _encode(
    stream: VideoStream, timing: _Timing, crop: Crop | None, output: Any
) -> tuple[Any, Iterator["av.Packet"]]:
    """Add an H.264 stream to ``output``, and return it with an iterator that encodes the span."""
    images = _images(stream, timing.shown, crop)
    first_index, first_rgb = next(images)

    video = output.add_stream("libx264", timing.rate, _X264)
    context = video.codec_context
    context.height, context.width = first_rgb.shape[:2]
    context.pix_fmt = "yuv420p"
    context.sample_aspect_ratio = Fraction(1)
    video.time_base = context.time_base = timing.tick
    context.gop_size = max(1, round(_KEY_FRAME_S * timing.rate))
    context.thread_count = 1  # The output bytes depend on the number of threads.
    # Readers that ignore the colour matrix tag assume BT.601, so all readers get BT.601 right.
    context.colorspace = _BT601
    context.color_range = _LIMITED_RANGE
    context.color_primaries = context.color_trc = _BT709
    durations = {start: end - start for start, end in pairwise(timing.borders)}

    def packets() -> Iterator["av.Packet"]:
        all_images = chain([(first_index, first_rgb)], images)
        frames = (_to_yuv(rgb, timing.borders[index], timing.tick) for index, rgb in all_images)
        for frame in chain(frames, (None,)):  # None flushes the encoder.
            for packet in video.encode(frame):
                packet.duration = durations[packet.pts]
                yield packet

    return video, packets()


def _images(
    stream: VideoStream, shown: Sequence[int], crop: Crop | None
) -> Iterator[tuple[int, Pixels]]:
    """Decode the frames with the pts in ``shown``, and yield each one's index and RGB pixels.

    All frames are scaled to the size of the first, cropped, and trimmed to even sides.
    """
    index_by_pts = {pts: index for index, pts in enumerate(shown)}
    size = None
    for frame in stream.frames_from(shown[0]):
        if (frame.pts or 0) > shown[-1]:
            break
        if frame.pts in index_by_pts:
            shape = geometry(stream, frame)
            if size is None:
                size = (max(2, shape.width), max(2, shape.height))
            rgb = to_rgb(frame, shape, *size)
            if crop:
                rgb = crop(rgb)
            even_height = rgb.shape[0] // 2 * 2
            even_width = rgb.shape[1] // 2 * 2
            yield index_by_pts[frame.pts], rgb[:even_height, :even_width]


def _to_yuv(rgb: Pixels, pts: int, tick: Fraction) -> "av.VideoFrame":
    """Convert RGB to a limited-range BT.601 frame that is shown at ``pts * tick`` seconds."""
    import av
    from av.video.reformatter import ColorRange, Colorspace, Interpolation

    frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(rgb), format="rgb24").reformat(
        format="yuv420p",
        dst_colorspace=Colorspace.ITU601,
        dst_color_range=ColorRange.MPEG,
        interpolation=Interpolation.AREA | Interpolation.ACCURATE_RND,
        threads=1,
    )
    frame.pts = pts
    frame.time_base = tick
    return frame
