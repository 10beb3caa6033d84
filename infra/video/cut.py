"""Write a span of a video as an MP4 file, in which other programs see the frames that we decode.

The file has H.264 in yuv420p, AAC if the video has audio, and no metadata. Its times start at 0,
and its index is at the start. Use `infra.video.process.VideoProcess` for files from outside.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import chain, islice, pairwise, takewhile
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
# Without B-frames, the order of decoding is that of display, which simple readers assume.
_X264 = {"crf": "16", "preset": "veryfast", "bf": "0", "x264-params": "cpu-independent=1"}
_KEY_FRAME_S = 2  # trainers seek to random frames
_VARIABLE_TICK = Fraction(1, 90_000)  # seconds
_ROUNDING_S = 0.0011  # some containers round times to milliseconds
_BT709, _UNSPECIFIED, _BT470, _BT601 = 1, 2, 5, 6  # codes of ITU-T H.273
_LIMITED, _FULL = 1, 2  # AVColorRange


@dataclass(frozen=True)
class _Timing:
    """When the frames of a span are shown."""

    shown: Sequence[int]  # pts of each frame in the source
    start_s: float  # in the source
    rate: Fraction  # average frames per second
    tick: Fraction  # seconds
    borders: Sequence[int]  # ticks in the new file: the start of each frame, and the last end


def cut_clip(
    file: VideoFile, path: str, start_s: float | None, end_s: float | None, crop: Crop | None = None
) -> tuple[int, int]:
    """Write the frames from ``start_s`` to before ``end_s`` to ``path``; return width and height.

    The times are rounded as in `read_frames`, and damaged frames are left out. ``crop`` is applied
    to each upright frame. An odd width or height loses a pixel, as yuv420p needs even sizes.
    The frames of a whole file that needs no change are copied without encoding.

    Raises DecodeError if the file cannot be read.
    """
    import av

    with decode_errors(file), open_stream(file) as stream:
        timing = _find_timing(stream, span_ticks(stream, start_s, end_s))
        is_copied = crop is None and _can_copy(stream, timing.shown)
        with av.open(path, "w", "mp4", container_options=_MP4) as output:
            video, packets = (
                _copy(stream, timing, output)
                if is_copied
                else _encode(stream, timing, crop, output)
            )
            duration_s = float(timing.borders[-1] * timing.tick)
            sound = (
                add_audio(file, timing.start_s, duration_s, output) if stream.has_one_clock else ()
            )
            for packet in chain(packets, sound):
                output.mux(packet)
            return video.width, video.height


def _find_timing(stream: VideoStream, span: tuple[float, float]) -> _Timing:
    """Decode the span for the times of its frames, as those of packets may be wrong."""
    around: list[int] = []
    duration = 0
    for frame in stream.frames_from(span[0]):
        around.append(frame.pts or 0)
        duration = frame.duration or 0
        if around[-1] >= span[1]:
            break
    chosen = frames_in_span(stream, around, span)
    shown = around[chosen]
    if not shown:
        raise DecodeError("no_frames", "no frame of the span can be decoded")
    typical = median([b - a for a, b in pairwise(around)] or [stream.frame_ticks])
    ends = [*around[1:], around[-1] + max(duration, typical)]  # as in `read_facts`
    borders = np.array([shown[0], *ends[chosen]], np.float64)
    # The span may start or end within a frame that is shown for long, such as a slide.
    if span[0] - borders[0] > stream.frame_ticks:
        borders[0] = min(span[0], borders[1] - stream.frame_ticks)
    if borders[-1] - span[1] > stream.frame_ticks:
        borders[-1] = max(span[1], borders[-2] + stream.frame_ticks)
    start_s, seconds = stream.seconds(borders[0]), (borders - borders[0]) * stream.tick_s
    average = Fraction(len(shown) / seconds[-1]).limit_denominator(1_000_000)
    numbers = np.arange(len(seconds))
    for rate in filter(None, (stream.stream.guessed_rate, stream.stream.average_rate)):
        if np.abs(seconds - numbers / float(rate)).max() <= _ROUNDING_S:
            return _Timing(shown, start_s, rate, 1 / rate, numbers.tolist())
    ticks = np.round(seconds / float(_VARIABLE_TICK)).astype(np.int64)
    ticks = np.maximum.accumulate(ticks - numbers) + numbers  # each frame has at least one tick
    return _Timing(shown, start_s, average, _VARIABLE_TICK, ticks.tolist())


def _can_copy(stream: VideoStream, shown: Sequence[int]) -> bool:
    """Return whether the packets contain exactly these frames, and readers need not correct any."""
    from av.video.frame import PictureType

    context = stream.stream.codec_context
    if context.name != "h264" or "mp4" not in stream.container.format.name:
        return False
    packets = [stream.packet_time(packet) for packet in islice(stream.packets(), len(shown) + 1)]
    if sorted(packet.pts for packet in packets) != shown or not stream.has_display_times:
        return False
    # Readers must be able to start at each key frame: it is an I-frame, and its group is closed.
    keys = {packet.pts: index for index, packet in enumerate(packets) if packet.is_key}
    if not packets[0].is_key or any(shown[index] != pts for pts, index in keys.items()):
        return False
    size = context.width, context.height
    return all(
        (frame.width, frame.height) == size
        and frame.format.name == "yuv420p"
        and (frame.pts not in keys or frame.pict_type == PictureType.I)
        and frame.color_range != _FULL
        and frame.colorspace in (_BT709, _UNSPECIFIED, _BT470, _BT601)
        and not needs_correction(stream, frame)
        for frame in stream.frames_from(-np.inf)
    )


def _copy(stream: VideoStream, timing: _Timing, output: Any) -> tuple[Any, Iterator["av.Packet"]]:
    """Add a video stream to ``output``, and return it with the packets of ``stream``."""
    from av.bitstream import BitStreamFilterContext

    video = output.add_stream_from_template(stream.stream)
    # Cameras store dates and locations in SEI messages (type 6), and in unspecified types.
    only_frames = BitStreamFilterContext("filter_units=pass_types=1-5|7|8", stream.stream, video)

    def packets() -> Iterator["av.Packet"]:
        for original in chain(stream.packets(), (None,)):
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
    """Add a video stream to ``output``, and return it with the packets of the encoded frames."""
    images = _images(stream, timing.shown, crop)
    first = next(images)
    video = output.add_stream("libx264", timing.rate, _X264)
    context = video.codec_context
    context.height, context.width = first[1].shape[:2]
    context.pix_fmt, context.sample_aspect_ratio = "yuv420p", Fraction(1)
    video.time_base = context.time_base = timing.tick
    context.gop_size = max(1, round(_KEY_FRAME_S * timing.rate))
    context.thread_count = 1  # the bytes depend on it
    # Readers that ignore the tag of the matrix assume BT.601, so this one is correct in all.
    context.colorspace, context.color_range = _BT601, _LIMITED
    context.color_primaries = context.color_trc = _BT709
    durations = {start: end - start for start, end in pairwise(timing.borders)}

    def packets() -> Iterator["av.Packet"]:
        frames = (_to_yuv(rgb, timing.borders[i], timing.tick) for i, rgb in chain([first], images))
        for frame in chain(frames, (None,)):
            for packet in video.encode(frame):
                packet.duration = durations[packet.pts]
                yield packet

    return video, packets()


def _images(
    stream: VideoStream, shown: Sequence[int], crop: Crop | None
) -> Iterator[tuple[int, Pixels]]:
    """Yield the index in ``shown`` and the RGB of each frame, all at the size of the first."""
    indices, size = {pts: index for index, pts in enumerate(shown)}, None
    for frame in takewhile(lambda f: (f.pts or 0) <= shown[-1], stream.frames_from(shown[0])):
        if frame.pts in indices:
            shape = geometry(stream, frame)
            size = size or (max(2, shape.width), max(2, shape.height))
            rgb = to_rgb(frame, shape, *size)
            rgb = crop(rgb) if crop else rgb
            yield indices[frame.pts], rgb[: rgb.shape[0] // 2 * 2, : rgb.shape[1] // 2 * 2]


def _to_yuv(rgb: Pixels, pts: int, tick: Fraction) -> "av.VideoFrame":
    import av
    from av.video.reformatter import ColorRange, Colorspace, Interpolation

    frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(rgb), format="rgb24").reformat(
        format="yuv420p",
        dst_colorspace=Colorspace.ITU601,
        dst_color_range=ColorRange.MPEG,
        interpolation=Interpolation.AREA | Interpolation.ACCURATE_RND,
        threads=1,
    )
    frame.pts, frame.time_base = pts, tick
    return frame
