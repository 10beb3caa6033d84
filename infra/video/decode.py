"""Read the properties and the frames of video files. Errors of a file are raised as `DecodeError`.

Decoders may hang or crash on damaged files: use `infra.video.process.VideoProcess` for files from
outside. Times are seconds from the start of the file. Frames are upright 8-bit RGB with square
pixels.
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

_TOLERANCE_S = 0.5  # the last frame is returned up to this time after its end, as headers round
_MAX_CUT_ERROR_S = 3.0  # cuts without encoding start at a key frame
_ROUNDING_S = 0.002  # tables and some containers round times to milliseconds
_MAX_WITHOUT_FRAME = 2  # consecutive packets without a frame of their own; more are damaged

_Images = dict[tuple[int, int | None], Pixels]  # by pts and short side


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
    """Return the span of a table's row, or (None, None) if the file is this span already.

    Scripts often cut the spans while they download. Such a file ends before the span does, and is
    about as long as the span.
    """
    if not start_s or not end_s or (excess_s := end_s - duration_s) <= _TOLERANCE_S:
        return start_s, end_s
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
    """Return the frame that is shown at each of ``times_s``, which are ascending.

    ``rgb`` [h, w, 3] is reduced by area to ``short_side`` pixels and never enlarged. The partner is
    the later frame nearest to ``partner_gap_s`` after the frame. Memory is bounded by the returned
    frames.

    All frames are in the span from ``start_s`` to before ``end_s``. These times are rounded to the
    nearest frame, because a few milliseconds too early would select a frame of the previous shot.

    The ``error`` of a frame has the type ``corrupt`` if it cannot be decoded, and ``past_end`` for
    a time after the end. Raises DecodeError if no frame can be returned.
    """
    times_s = list(times_s)
    if any(after < before for before, after in pairwise(times_s)):
        raise ValueError("times_s must be ascending")
    if not times_s:
        return []
    with decode_errors(file), open_stream(file) as stream:
        # `choose_frames` adds half a tick, which is half a frame in AVI.
        times = [stream.ticks(time_s + _ROUNDING_S) - 0.5 for time_s in times_s]
        gap = None if partner_gap_s is None else partner_gap_s / stream.tick_s
        span = span_ticks(stream, start_s, end_s)
        sides = (short_side, partner_short_side or short_side)

        def choose(shown: Sequence[int], times: Sequence[float]) -> list[FrameChoice]:
            return choose_frames(shown[frames_in_span(stream, shown, span)] or shown, times, gap)

        packets = stream.times_around(times, gap or 0.0)
        shown = sorted({packet.pts for packet in packets if not packet.is_hidden})
        choices = choose(shown, times)
        images: _Images = {}
        if stream.has_display_times:
            wanted = _wanted(choices, sides)
            for range_ in plan_decoding(packets, set(wanted)):
                _convert(stream, stream.decode(packets, range_), wanted, images)
        # Some packets do not have a frame, and some files have wrong times or key frames.
        missing = [i for i, choice in enumerate(choices) if _is_missing(choice, sides, images)]
        decoded = stream.frames_around([times[i] for i in missing], gap or 0.0, packets)
        for i, frames in zip(missing, decoded, strict=True):
            [choice] = choose([frame.pts or 0 for frame in frames], times[i : i + 1])
            if _num_between(shown, choice, choices[i]) <= _MAX_WITHOUT_FRAME:
                choices[i] = choice
                _convert(stream, frames, _wanted([choice], sides), images)
        stop_s = _end_s(stream, packets, shown)
        found = [
            _frame(stream, choice, sides, images)
            if choice.pts is None or choice.pts < shown[-1] or time_s <= stop_s + _TOLERANCE_S
            else _failed("past_end", f"{time_s:.3f} s is after the end at {stop_s:.3f} s")
            for time_s, choice in zip(times_s, choices, strict=True)
        ]
    if all(frame.rgb is None for frame in found):
        error = found[0].error
        assert error is not None
        raise DecodeError(error["type"], error["message"])
    return found


def small_frames(
    file: VideoFile,
    start_s: float | None,
    end_s: float | None,
    width: int,
    height: int,
    max_s: float = np.inf,
) -> tuple[NDArray[np.float64], Pixels]:
    """Return the frames from ``start_s`` to before ``end_s``: times [n] and RGB [n, h, w, 3].

    The times are rounded as in `read_frames`. Only the first ``max_s`` seconds from the first frame
    are returned, but at least one later frame, because a frame may be shown for longer. Frames are
    upright and scaled to ``width`` x ``height``. Damaged frames are left out.

    Raises DecodeError if the file cannot be read.
    """
    with decode_errors(file), open_stream(file) as stream:
        start, end = span_ticks(stream, start_s, end_s)
        times: list[int] = []
        images: list[Pixels] = []
        # The frames next to the span are needed to round its start and end.
        for frame in stream.decode_all(start - stream.frame_ticks, end + stream.frame_ticks):
            pts = frame.pts or 0
            has_later = len(times) > 1 and times[-1] > start + stream.frame_ticks
            if has_later and pts >= max(start, times[0]) + max_s / stream.tick_s:
                break
            times.append(pts)
            images.append(to_rgb(frame, geometry(stream, frame), width, height))
        chosen = frames_in_span(stream, times, (start, end))
        frames = np.stack(images[chosen]) if images[chosen] else np.empty((0, height, width, 3))
        seconds = [stream.seconds(pts) for pts in times[chosen]]
        return np.array(seconds, np.float64), frames.astype(np.uint8, copy=False)


def span_ticks(
    stream: VideoStream, start_s: float | None, end_s: float | None
) -> tuple[float, float]:
    """Return the start and end of a span as pts."""
    return (
        -np.inf if start_s is None else stream.ticks(start_s),
        np.inf if end_s is None else stream.ticks(end_s),
    )


def frames_in_span(stream: VideoStream, shown: Sequence[int], span: tuple[float, float]) -> slice:
    """Return the frames of a span, whose start and end are rounded to the nearest frame.

    Tables contain times that were rounded down to milliseconds. Without rounding, their spans would
    start with the last frame of the previous shot.
    """
    half, equal = stream.frame_ticks / 2, _ROUNDING_S / 4 / stream.tick_s
    borders = []
    for pts, is_start in zip(span, (True, False), strict=True):
        index = bisect_left(shown, pts)
        before = pts - shown[index - 1] if index else np.inf
        after = shown[index] - pts if index < len(shown) else np.inf
        is_nearer = before <= after + equal
        # In the middle of a long frame, the span contains this frame.
        is_before = (is_nearer or after > half) if is_start else (is_nearer and before < half)
        borders.append(index - 1 if index and is_before else index)
    return slice(borders[0], max(borders[1], borders[0] + 1))  # at least one frame


def _wanted(
    choices: Iterable[FrameChoice], sides: tuple[int | None, int | None]
) -> Mapping[int, Set[int | None]]:
    """Return the short sides at which each frame is needed, by its pts."""
    wanted = defaultdict(set)
    for choice in choices:
        for pts, side in zip((choice.pts, choice.partner), sides, strict=True):
            if pts is not None:
                wanted[pts].add(side)
    return wanted


def _is_missing(choice: FrameChoice, sides: tuple[int | None, int | None], images: _Images) -> bool:
    return any(
        (pts, side) not in images
        for pts, sides in _wanted([choice], sides).items()
        for side in sides
    )


def _convert(
    stream: VideoStream,
    frames: Iterable["av.VideoFrame"],
    wanted: Mapping[int, Set[int | None]],
    images: _Images,
) -> None:
    """Add the wanted frames to ``images``."""
    for frame in frames:
        pts = frame.pts
        if pts is not None and pts in wanted and not frame.is_corrupt:
            shape = geometry(stream, frame)
            for side in wanted[pts]:
                images[pts, side] = to_rgb(frame, shape, *shape.reduced(side))


def _num_between(shown: Sequence[int], decoded: FrameChoice, expected: FrameChoice) -> int:
    """Return the number of packets after the decoded frame, up to the expected one."""
    if decoded.pts is None or expected.pts is None:
        return len(shown)
    return sum(decoded.pts < pts <= expected.pts for pts in shown)


def _frame(
    stream: VideoStream, choice: FrameChoice, sides: tuple[int | None, int | None], images: _Images
) -> Frame:
    if choice.pts is None:
        return _failed("no_frames", "the video does not have any frames")
    time_s = stream.seconds(choice.pts)
    rgb = images.get((choice.pts, sides[0]))
    if rgb is None:
        return _failed("corrupt", f"the frame at {time_s:.3f} s cannot be decoded")
    partner = None if choice.partner is None else images.get((choice.partner, sides[1]))
    if choice.partner is None or partner is None:
        return Frame(time_s, rgb)
    return Frame(time_s, rgb, stream.seconds(choice.partner), partner)


def _end_s(stream: VideoStream, packets: Sequence[PacketTime], shown: Sequence[int]) -> float:
    """Return when the last known frame ends."""
    if not shown:
        return 0.0
    last = max(packet.pts + packet.duration for packet in packets if not packet.is_hidden)
    # As in `read_facts`: the rate in the header of a video with a variable rate can be too high.
    typical = float(np.median(np.diff(shown))) if len(shown) > 1 else stream.frame_ticks
    return stream.seconds(max(last, shown[-1] + typical))


def _failed(type_: str, message: str) -> Frame:
    return Frame(None, None, error={"stage": "decode", "type": type_, "message": message})
