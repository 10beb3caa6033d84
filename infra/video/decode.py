"""Read the properties and frames of video files. A defective file raises `DecodeError`.

To read a few frames cheaply, the packets' timestamps are scanned first, and only the packets that
these frames need are decoded. Frames that this misses are found by decoding sequentially.

Times ending in ``_s`` are seconds from the start of the file. A pts is a presentation timestamp, in
the stream's ticks. Frames are upright 8-bit RGB with square pixels. Decoders may hang or crash on
damaged files, so use `infra.video.process.VideoProcess` for untrusted files.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from itertools import pairwise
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
from nextscale.infra.video.stream import geometry, open_stream, to_rgb

if TYPE_CHECKING:
    import av

# Headers round durations, so the last frame is still returned this long after its end.
_TOLERANCE_S = 0.5
_MAX_CUT_ERROR_S = 3.0  # A cut without re-encoding is inexact, as it starts at a key frame.
_ROUNDING_S = 0.002  # Tables and some containers round times to milliseconds.
_MAX_WITHOUT_FRAME = 2  # If more consecutive packets yield no frame, they count as damaged.

_Images = dict[tuple[int, int | None], Pixels]  # The key is (pts, short side).


def probe(file: VideoFile) -> VideoFacts:
    """Read the properties of a file, and decode one frame.

    Raises DecodeError: ``missing``, ``empty``, ``unknown_format``, ``truncated``, ``corrupt``,
    ``no_video_stream``, ``no_frames``, ``too_many_pixels``, ``endless``.
    """
    with decode_errors(file), open_stream(file) as stream:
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
        # Convert to ticks, the stream's time unit. Subtract the tolerance of half a tick that
        # `choose_frames` adds, because it would be half a frame in AVI.
        times = [stream.ticks(time_s + _ROUNDING_S) - 0.5 for time_s in times_s]
        gap = None if partner_gap_s is None else partner_gap_s / stream.tick_s
        span = span_ticks(stream, start_s, end_s)
        sides = (short_side, partner_short_side or short_side)

        def choose(shown: Sequence[int], times: Sequence[float]) -> list[FrameChoice]:
            """Choose a frame per time from the timestamps ``shown``, preferably within the span."""
            candidates = shown[frames_in_span(stream, shown, span)] or shown
            return choose_frames(candidates, times, gap)

        # Choose the frames by the packets' timestamps, and decode only what they need.
        packets = stream.times_around(times, gap or 0.0)
        shown = sorted({packet.pts for packet in packets if not packet.is_hidden})
        choices = choose(shown, times)
        images: _Images = {}  # `_store_images` adds the pixels by (timestamp, short side).
        if stream.has_display_times:
            wanted = _sizes_by_pts(choices, sides)
            for range_ in plan_decoding(packets, set(wanted)):
                _store_images(stream, stream.decode(packets, range_), wanted, images)

        # Fall back to sequential decoding. Some packets do not have a frame, and some files have
        # wrong times or key frames.
        missing = [i for i, choice in enumerate(choices) if _is_missing(choice, sides, images)]
        decoded = stream.frames_around([times[i] for i in missing], gap or 0.0, packets)
        for i, frames in zip(missing, decoded, strict=True):
            [choice] = choose([frame.pts or 0 for frame in frames], times[i : i + 1])
            # Accept a slightly earlier frame. A larger gap means that the video is damaged here.
            if _num_between(shown, choice, choices[i]) <= _MAX_WITHOUT_FRAME:
                choices[i] = choice
                _store_images(stream, frames, _sizes_by_pts([choice], sides), images)

        video_end_s = _end_s(stream, packets, shown)
        results = []
        for time_s, choice in zip(times_s, choices, strict=True):
            # A time after the end also selects the last frame, but must be reported as an error.
            is_last_frame = choice.pts is not None and choice.pts >= shown[-1]
            if not is_last_frame or time_s <= video_end_s + _TOLERANCE_S:
                results.append(_build_frame(stream, choice, sides, images))
            else:
                message = f"{time_s:.3f} s is after the end at {video_end_s:.3f} s"
                results.append(_failed_frame("past_end", message))

    if all(frame.rgb is None for frame in results):
        error = results[0].error
        assert error is not None
        raise DecodeError(error["type"], error["message"])
    return results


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


def _sizes_by_pts(
    choices: Iterable[FrameChoice], sides: tuple[int | None, int | None]
) -> Mapping[int, Set[int | None]]:
    """Map the timestamp (pts) of each needed frame to the sizes at which it must be decoded.

    Each choice names a frame and optionally its partner, a later frame for measuring motion.
    ``sides`` has the short side in pixels for each of the two, where None is the full size.
    """
    wanted = defaultdict(set)
    for choice in choices:
        for pts, side in zip((choice.pts, choice.partner), sides, strict=True):
            if pts is not None:
                wanted[pts].add(side)
    return wanted


def _is_missing(choice: FrameChoice, sides: tuple[int | None, int | None], images: _Images) -> bool:
    """Return whether a chosen frame, or its partner for measuring motion, is not decoded yet.

    ``sides`` has the needed short side of each. ``images`` is keyed by (timestamp, short side).
    """
    for pts, side in zip((choice.pts, choice.partner), sides, strict=True):
        if pts is not None and (pts, side) not in images:
            return True
    return False


def _store_images(
    stream: VideoStream,
    frames: Iterable["av.VideoFrame"],
    wanted: Mapping[int, Set[int | None]],
    images: _Images,
) -> None:
    """Convert frames to RGB at each short side in ``wanted[pts]``, and add them to ``images``."""
    for frame in frames:
        pts = frame.pts
        if pts is not None and pts in wanted and not frame.is_corrupt:
            shape = geometry(stream, frame)
            for side in wanted[pts]:
                images[pts, side] = to_rgb(frame, shape, *shape.reduced(side))


def _num_between(shown: Sequence[int], decoded: FrameChoice, expected: FrameChoice) -> int:
    """Return by how many frames the decoded frame precedes the expected one.

    ``shown`` has the timestamps (pts) of all known frames. If either frame is missing, the result
    is the largest possible distance.
    """
    if decoded.pts is None or expected.pts is None:
        return len(shown)
    return sum(decoded.pts < pts <= expected.pts for pts in shown)


def _build_frame(
    stream: VideoStream, choice: FrameChoice, sides: tuple[int | None, int | None], images: _Images
) -> Frame:
    """Build the `Frame` for a choice from ``images``, which is keyed by (timestamp, short side).

    The partner is a slightly later frame for measuring motion. ``sides`` has the short side of the
    frame and of its partner. A missing frame gives a `Frame` with an error. A missing partner is
    just left out.
    """
    if choice.pts is None:
        return _failed_frame("no_frames", "the video does not have any frames")

    frame_side, partner_side = sides
    time_s = stream.seconds(choice.pts)
    rgb = images.get((choice.pts, frame_side))
    if rgb is None:
        return _failed_frame("corrupt", f"the frame at {time_s:.3f} s cannot be decoded")

    partner = None if choice.partner is None else images.get((choice.partner, partner_side))
    if choice.partner is None or partner is None:
        return Frame(time_s, rgb)
    return Frame(time_s, rgb, stream.seconds(choice.partner), partner)


def _end_s(stream: VideoStream, packets: Sequence[PacketTime], shown: Sequence[int]) -> float:
    """Return the time in seconds at which the last frame of these packets ends."""
    if not shown:
        return 0.0
    last_end = max(packet.pts + packet.duration for packet in packets if not packet.is_hidden)
    # Measure the frame duration, because the header may overstate a variable frame rate.
    typical_duration = float(np.median(np.diff(shown))) if len(shown) > 1 else stream.frame_ticks
    return stream.seconds(max(last_end, shown[-1] + typical_duration))


def _failed_frame(type_: str, message: str) -> Frame:
    return Frame(None, None, error={"stage": "decode", "type": type_, "message": message})
