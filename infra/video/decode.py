"""Read the properties and frames of video files. A defective file raises `DecodeError`.

To read a few frames cheaply, the packets' timestamps are scanned first, and only the packets that
these frames need are decoded. Frames that this misses are found by decoding sequentially.

Times ending in ``_s`` are seconds from the start of the file. A pts is a presentation timestamp, in
the stream's ticks. Frames are upright 8-bit RGB with square pixels. Decoders may hang or crash on
damaged files, so use `infra.video.process.VideoProcess` for untrusted files.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain, pairwise
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.video.decoder import VideoStream
from nextscale.infra.video.errors import decode_errors
from nextscale.infra.video.facts import VideoFacts, read_facts
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.frames import Frame
from nextscale.infra.video.packets import FrameChoice, PacketTime, choose_frames, plan_decoding
from nextscale.infra.video.stream import Geometry, geometry, open_stream, sharpness, to_rgb

if TYPE_CHECKING:
    import av

# Headers round durations, so the last frame is still returned this long after its end.
_TOLERANCE_S = 0.5
_MAX_CUT_ERROR_S = 3.0  # A cut without re-encoding is inexact, as it starts at a key frame.
_ROUNDING_S = 0.002  # Tables and some containers round times to milliseconds.
_MAX_WITHOUT_FRAME = 2  # If more consecutive packets yield no frame, they count as damaged.
# The search for a sharp frame looks at these multiples of its radius. The first wins a tie.
_SEARCH_OFFSETS = (0.0, -0.5, 0.5, -1.0, 1.0)


@dataclass(frozen=True)
class _RawImage:
    """A frame in the decoder's size and pixel format."""

    time_s: float
    frame: "av.VideoFrame"
    shape: Geometry

    def rgb(self, short_side: int | None) -> Pixels:
        return to_rgb(self.frame, self.shape, *self.shape.reduced(short_side))


@dataclass(frozen=True)
class RawFrame:
    """A `Frame` before it is scaled. It can be converted to several sizes without decoding."""

    image: _RawImage | None = None
    partner: _RawImage | None = None
    error: Mapping[str, str] | None = None

    def convert(self, short_side: int | None, partner_short_side: int | None) -> Frame:
        """Return the frame and its partner in RGB, with at most these short sides in pixels."""
        if self.image is None:
            return Frame(None, None, error=self.error)
        rgb = self.image.rgb(short_side)
        if self.partner is None:
            return Frame(self.image.time_s, rgb)
        partner_rgb = self.partner.rgb(partner_short_side)
        return Frame(self.image.time_s, rgb, self.partner.time_s, partner_rgb)


def probe(file: VideoFile) -> VideoFacts:
    """Read the properties of a file, and decode one frame. Results are cached until it changes.

    Raises DecodeError: ``missing``, ``empty``, ``unknown_format``, ``truncated``, ``corrupt``,
    ``no_video_stream``, ``no_frames``, ``too_many_pixels``, ``endless``.
    """
    with decode_errors(file):
        return _cached_facts(file, file.version())


@lru_cache(maxsize=4096)
def _cached_facts(file: VideoFile, _version: str) -> VideoFacts:
    with open_stream(file) as stream:
        return read_facts(stream, file.num_bytes())


def span_in_file(
    duration_s: float, start_s: float | None, end_s: float | None
) -> tuple[float | None, float | None]:
    """Return (start_s, end_s), or (None, None) if the file was already cut to this span.

    A dataset's table gives times in the original video, but download scripts often save only the
    span. Such a file, which lasts ``duration_s``, ends before ``end_s`` and is about as long as the
    span.
    """
    if not start_s or not end_s:
        return start_s, end_s
    excess_s = end_s - duration_s
    if excess_s <= _TOLERANCE_S:
        return start_s, end_s
    # The file's duration must be close to the span's length, and closer to it than to `end_s`.
    is_cut = abs(end_s - start_s - duration_s) < min(excess_s, _MAX_CUT_ERROR_S)
    return (None, None) if is_cut else (start_s, end_s)


def read_frames(
    file: VideoFile,
    times_s: Sequence[float],
    short_side: int | None,
    partner_gap_s: float | None = None,
    partner_short_side: int | None = None,
    end_s: float | None = None,
    start_s: float | None = None,
) -> list[Frame]:
    """Decode the frame that is shown at each of the given times.

    Memory is bounded by the returned frames. The span is rounded to the nearest frames, because a
    few milliseconds too early would select a frame of the previous shot.

    Args:
        file: The video.
        times_s: Ascending times, in seconds from the start of the file.
        short_side: Larger frames are downscaled to this many pixels. None keeps the size.
        partner_gap_s: If set, each frame gets a partner for measuring motion. This is the later
            frame that is closest to this many seconds after it.
        partner_short_side: The short side of the partners. The default is ``short_side``.
        end_s: The exclusive end of the span from which all frames are taken.
        start_s: The start of this span.

    Returns:
        One `Frame` per time. Its ``error`` has the type ``corrupt`` if it cannot be decoded, and
        ``past_end`` for a time after the end of the video.

    Raises:
        DecodeError: None of the frames can be decoded.
    """
    times_s = list(times_s)
    if any(after < before for before, after in pairwise(times_s)):
        raise ValueError("times_s must be ascending")
    if not times_s:
        return []

    with decode_errors(file), open_stream(file) as stream:
        frames = decode_frames(stream, times_s, partner_gap_s, start_s, end_s)
        return [frame.convert(short_side, partner_short_side or short_side) for frame in frames]


def decode_frames(
    stream: VideoStream,
    times_s: Sequence[float],
    partner_gap_s: float | None,
    start_s: float | None,
    end_s: float | None,
    sharpest_within_s: float = 0.0,
) -> Iterator[RawFrame]:
    """Yield one unscaled frame per time. See `read_frames` for the arguments and errors.

    With ``sharpest_within_s``, it is the sharpest of five frames that are shown at most this many
    seconds before or after the time.
    """
    # Convert to ticks, the stream's time unit. Subtract the tolerance of half a tick that
    # `choose_frames` adds, because it would be half a frame in AVI.
    times = [stream.ticks(time_s + _ROUNDING_S) - 0.5 for time_s in times_s]
    gap = None if partner_gap_s is None else partner_gap_s / stream.tick_s
    radius = sharpest_within_s / stream.tick_s
    span = span_ticks(stream, start_s, end_s)
    window_starts = [time - radius for time in times]
    window_length = 2 * radius + (gap or 0.0)

    def choose(shown: Sequence[int], time: float) -> list[FrameChoice]:
        """Choose the frames near a time from the timestamps ``shown``, preferably in the span."""
        candidates = shown[frames_in_span(stream, shown, span)] or shown
        near_times = [time + offset * radius for offset in _SEARCH_OFFSETS]
        return list(dict.fromkeys(choose_frames(candidates, near_times, gap)))

    packets = stream.times_around(window_starts, window_length)
    shown = sorted({packet.pts for packet in packets if not packet.is_hidden})
    if not shown:
        raise DecodeError("no_frames", "the video does not have any frames")
    planned = [choose(shown, time) for time in times]

    def decode_each_time() -> Iterator[RawFrame]:
        num_done = 0
        if stream.has_display_times:
            for frame in _decode_planned(stream, packets, planned):
                num_done += 1
                yield frame

        # Fall back to sequential decoding. Some packets do not have a frame, and some files have
        # wrong times or key frames.
        windows = stream.frames_around(window_starts[num_done:], window_length, packets)
        for i, window in enumerate(windows, start=num_done):
            choices = choose([frame.pts or 0 for frame in window], times[i])
            expected = planned[i][0]
            # Accept a slightly earlier frame. A larger gap means that the video is damaged here.
            if window and _num_between(shown, choices[0], expected) <= _MAX_WITHOUT_FRAME:
                yield _sharpest(stream, choices, {frame.pts or 0: frame for frame in window})
            else:
                yield _failed_frame("corrupt", f"the frame at {times_s[i]:.3f} s cannot be decoded")

    video_end_s = _end_s(stream, packets, shown)
    errors = []
    for time_s, choices, decoded in zip(times_s, planned, decode_each_time(), strict=True):
        frame = decoded
        # A time after the end also selects the last frame, but must be reported as an error.
        if choices[0].pts == shown[-1] and time_s > video_end_s + _TOLERANCE_S:
            message = f"{time_s:.3f} s is after the end at {video_end_s:.3f} s"
            frame = _failed_frame("past_end", message)
        if frame.error:
            errors.append(frame.error)
        yield frame
    if len(errors) == len(times_s):
        raise DecodeError(errors[0]["type"], errors[0]["message"])


def small_frames(
    file: VideoFile,
    start_s: float | None,
    end_s: float | None,
    width: int,
    height: int,
) -> tuple[NDArray[np.float64], Pixels]:
    """Decode every frame of a span at a small fixed size, for example to detect shots.

    The span is rounded to the nearest frames. Damaged frames are left out.

    Args:
        file: The video.
        start_s: The start of the span, or None for the start of the video.
        end_s: The exclusive end of the span, or None for the end of the video.
        width: The width of the returned upright frames, in pixels.
        height: Their height in pixels.

    Returns:
        The times [n] in seconds, and the RGB frames [n, height, width, 3].

    Raises:
        DecodeError: The file cannot be read.
    """
    with decode_errors(file), open_stream(file) as stream:
        start, end = span_ticks(stream, start_s, end_s)
        times: list[int] = []
        images: list[Pixels] = []
        previous = None
        # The frames next to the span are needed to round its start and end.
        for frame in stream.frames_from(start - stream.frame_ticks):
            pts = frame.pts or 0
            if pts < start - stream.frame_ticks:
                previous = frame  # It is still shown at the start if a pause follows it.
                continue
            if pts >= end + stream.frame_ticks:
                break
            for shown in (frame,) if previous is None else (previous, frame):
                times.append(shown.pts or 0)
                images.append(to_rgb(shown, geometry(stream, shown), width, height))
            previous = None

        chosen = frames_in_span(stream, times, (start, end))
        frames = np.stack(images[chosen]) if images[chosen] else np.empty((0, height, width, 3))
        seconds = [stream.seconds(pts) for pts in times[chosen]]
        return np.array(seconds, np.float64), frames.astype(np.uint8, copy=False)


def span_ticks(
    stream: VideoStream, start_s: float | None, end_s: float | None
) -> tuple[float, float]:
    """Convert a span from seconds to pts. An open start or end becomes -inf or inf."""
    return (
        -np.inf if start_s is None else stream.ticks(start_s),
        np.inf if end_s is None else stream.ticks(end_s),
    )


def frames_in_span(stream: VideoStream, shown: Sequence[int], span: tuple[float, float]) -> slice:
    """Return the slice of ``shown``, the sorted frame timestamps, that a span (start, end) covers.

    All times are in the stream's ticks. Both ends are rounded to the nearest frame start. Datasets
    round their times down to milliseconds, so their spans would otherwise start with the last frame
    of the previous shot.
    """
    half_frame = stream.frame_ticks / 2
    # If both neighbouring frames are about equally near, the previous frame counts as nearer.
    tolerance = _ROUNDING_S / 4 / stream.tick_s
    borders = []
    for pts, is_start in zip(span, (True, False), strict=True):
        index = bisect_left(shown, pts)
        to_previous = pts - shown[index - 1] if index else np.inf
        to_next = shown[index] - pts if index < len(shown) else np.inf
        is_previous_nearer = to_previous <= to_next + tolerance
        # If a border is in the middle of a long frame, the span contains this frame.
        if is_start:
            rounds_down = is_previous_nearer or to_next > half_frame
        else:
            rounds_down = is_previous_nearer and to_previous < half_frame
        borders.append(index - 1 if index and rounds_down else index)

    start, stop = borders
    return slice(start, max(stop, start + 1))  # A span has at least one frame.


def _decode_planned(
    stream: VideoStream, packets: Sequence[PacketTime], planned: Sequence[Sequence[FrameChoice]]
) -> Iterator[RawFrame]:
    """Yield the sharpest frame of each list of choices, and decode only the packets that they need.

    This stops early at a list in which every choice lacks its frame or its partner.
    """
    wanted = _needed_pts(*chain.from_iterable(planned))
    ranges = plan_decoding(packets, wanted)
    frames = chain.from_iterable(stream.decode(packets, range_) for range_ in ranges)

    decoded: dict[int, av.VideoFrame] = {}
    for choices in planned:
        needed = _needed_pts(*choices)
        # Frames arrive in display order. Release the earlier ones, as unscaled frames are large.
        decoded = {pts: frame for pts, frame in decoded.items() if pts >= min(needed)}
        while not decoded or max(decoded) < max(needed):
            frame = next(frames, None)
            if frame is None:
                break
            if frame.pts in wanted and not frame.is_corrupt:
                decoded[frame.pts] = frame

        complete = [choice for choice in choices if _needed_pts(choice) <= decoded.keys()]
        if not complete:
            return
        yield _sharpest(stream, complete, decoded)


def _needed_pts(*choices: FrameChoice) -> set[int]:
    """Return the timestamps of the chosen frames and of their partners."""
    return {pts for choice in choices for pts in (choice.pts, choice.partner) if pts is not None}


def _sharpest(
    stream: VideoStream, choices: Sequence[FrameChoice], frames: Mapping[int, "av.VideoFrame"]
) -> RawFrame:
    """Return the sharpest of the chosen frames with its partner. ``frames`` is keyed by pts."""

    def image_at(pts: int | None) -> _RawImage | None:
        if pts is None:
            return None
        return _RawImage(stream.seconds(pts), frames[pts], geometry(stream, frames[pts]))

    best = choices[0]
    if len(choices) > 1:
        best = max(choices, key=lambda choice: sharpness(frames[choice.pts or 0]))
    return RawFrame(image_at(best.pts), image_at(best.partner))


def _num_between(shown: Sequence[int], decoded: FrameChoice, expected: FrameChoice) -> int:
    """Return by how many frames the decoded frame precedes the expected one.

    ``shown`` has the timestamps (pts) of all known frames. If either frame is missing, the result
    is the largest possible distance.
    """
    if decoded.pts is None or expected.pts is None:
        return len(shown)
    return sum(decoded.pts < pts <= expected.pts for pts in shown)


def _end_s(stream: VideoStream, packets: Sequence[PacketTime], shown: Sequence[int]) -> float:
    """Return the time in seconds at which the last frame of these packets ends."""
    last_end = max(packet.pts + packet.duration for packet in packets if not packet.is_hidden)
    # Measure the frame duration, because the header may overstate a variable frame rate.
    typical_duration = float(np.median(np.diff(shown))) if len(shown) > 1 else stream.frame_ticks
    return stream.seconds(max(last_end, shown[-1] + typical_duration))


def _failed_frame(type_: str, message: str) -> RawFrame:
    return RawFrame(error={"stage": "decode", "type": type_, "message": message})
