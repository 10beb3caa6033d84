"""Read packets and decode frames of one video stream, through PyAV.

Files and libraries break many promises, so results are checked: a seek may end after the requested
time, a packet that is marked as a key frame may depend on others, and times may be missing, restart
or belong to decoding instead of display. Errors of damaged files are raised unchanged;
`infra.video.errors` converts them.
"""

import math
from collections import deque
from collections.abc import Iterator, Sequence, Set
from itertools import chain, dropwhile, islice
from typing import TYPE_CHECKING, Any

from nextscale.infra.video.packets import PacketRange, PacketTime

if TYPE_CHECKING:
    import av

_SEEK_GAP_S = 10.0  # over shorter gaps, reading all packets is cheaper than seeking
_STEPS_BACK_S = (0, 1, 4, 16, 64)
_MAX_GROUP = 1000  # packets in memory until the next key frame
MAX_DELAY = 16  # frames between decoding and display, the limit of H.264 and HEVC
_REORDERED = ("h264", "hevc", "mpeg4")  # codecs whose frames may be stored in another order
_INTRA = 1  # AV_PICTURE_TYPE_I


class VideoStream:
    """An open video stream, from `open_stream`. Times are pts, in ticks of ``tick_s`` seconds."""

    def __init__(self, container: Any, stream: Any, has_one_clock: bool = True) -> None:
        self.container = container
        self.stream = stream
        self.has_one_clock = has_one_clock  # otherwise, times are not those of the other streams
        self.tick_s = float(stream.time_base)
        self.zero = (container.start_time or 0) / 1_000_000 / self.tick_s
        # The average rate of H.264 in AVI counts fields.
        rates = [float(rate or 0) for rate in (stream.average_rate, stream.guessed_rate)]
        rate = min((rate for rate in rates if 0.01 <= rate <= 1000), default=25.0)
        self.frame_ticks = 1 / rate / self.tick_s  # typical duration of a frame, from the header
        # Matroska with very few frames has times, but no start, and positions in bytes are wrong.
        self._has_times = container.start_time is not None or "matroska" in container.format.name
        self._is_seekable = has_one_clock and self._has_times
        self._reading: Iterator[Any] = iter(())
        self._latest = -math.inf  # highest pts that was read since the last seek
        self.has_display_times = True
        self.has_display_times = self._find_display_times()
        is_late = not self.has_display_times
        # From the time of a packet until its frame is shown.
        self.delay = is_late * stream.codec_context.reorder_depth * self.frame_ticks

    def ticks(self, time_s: float) -> float:
        """Convert seconds in the file to a pts."""
        return time_s / self.tick_s + self.zero

    def seconds(self, pts: float) -> float:
        """Convert a pts to seconds in the file."""
        return (pts - self.zero) * self.tick_s

    def _find_display_times(self) -> bool:
        """Return whether packets have the times at which their frames are shown.

        AVI, raw streams and some MXF files have only those at which they are decoded. If the first
        frames are not reordered, both are equal.
        """
        codec = self.stream.codec_context
        if self.container.format.name == "avi":
            return not codec.has_b_frames and codec.name not in _REORDERED
        if not codec.has_b_frames:
            return True
        return any(packet.pts != packet.dts for packet in islice(self.packets(), 2 * MAX_DELAY))

    def packets(self, from_pts: float | None = None) -> Iterator["av.Packet"]:
        """Read packets in decoding order, from the last key frame at or before ``from_pts``."""
        if from_pts is None:
            yield from self._read_from_start()
            return
        for back_s in _STEPS_BACK_S if self._is_seekable else ():
            # Some formats seek to a later packet, or between two key frames.
            if not self._seek(from_pts - back_s / self.tick_s):
                break
            # Without an index, the first packets after a seek have wrong times.
            num_wrong = 2 * MAX_DELAY if has_no_index(self.container) else 0
            packets = self._from_key(islice(self._read(), num_wrong, None), from_pts)
            first = next(packets, None)
            if first is not None and first.is_keyframe and self._pts(first) <= from_pts:
                yield first
                yield from packets
                return
        yield from self._from_key(self._read_from_start(), from_pts)

    def _from_key(self, packets: Iterator["av.Packet"], from_pts: float) -> Iterator["av.Packet"]:
        """Leave out the packets before the last key frame at or before ``from_pts``."""
        group: list[av.Packet] = []
        for packet in packets:
            if packet.is_keyframe and self._pts(packet) <= from_pts:
                group.clear()
            group.append(packet)
            if self._pts(packet) > from_pts or len(group) == _MAX_GROUP:
                break
        yield from group
        yield from packets

    def _read_from_start(self) -> Iterator["av.Packet"]:
        # Without an index, time 0 may be at another position, for example after an overflow.
        is_byte = not self._has_times or has_no_index(self.container)
        try:
            self.container.seek(0, unsupported_byte_offset=is_byte)
        except PermissionError:  # FLV whose first frame is later
            self.container.seek(0, backward=False)
        packets = self.container.demux(self.stream)
        self._reading = packets if self._is_seekable else self._on_one_clock(packets)
        self._latest = -math.inf
        return self._read()

    def _seek(self, pts: float) -> bool:
        import av

        try:
            self.container.seek(max(int(pts), -(2**62)), backward=True, stream=self.stream)
        except (av.error.FFmpegError, OverflowError):
            return False
        self._reading, self._latest = self.container.demux(self.stream), -math.inf
        return True

    def _read(self) -> Iterator["av.Packet"]:
        for packet in self._reading:
            if packet.size and (packet.pts, packet.dts) != (None, None):
                self._latest = max(self._latest, self._pts(packet))
                yield packet

    def _on_one_clock(self, packets: Iterator["av.Packet"]) -> Iterator["av.Packet"]:
        """Number the packets of raw streams, and continue the times where a clock restarts."""
        # The first frame is shown at `zero`.
        delay = self.stream.codec_context.reorder_depth * self.frame_ticks
        following, offset = round(self.zero - delay), 0
        latest = None  # dts
        for packet in packets:
            if packet.dts is None:
                packet.pts = packet.dts = following
            else:
                if is_other_clock(packet.dts + offset, latest, self.tick_s):
                    offset = following - packet.dts
                packet.pts = None if packet.pts is None else packet.pts + offset
                packet.dts += offset
            latest, following = packet.dts, round(packet.dts + self.frame_ticks)
            yield packet

    def _pts(self, packet: "av.Packet") -> Any:
        has_pts = packet.pts is not None and self.has_display_times
        return packet.pts if has_pts or packet.dts is None else packet.dts

    def packet_time(self, packet: "av.Packet") -> PacketTime:
        """Return the times of a packet: those of decoding, if the file lacks those of display."""
        # Packets before the start of an edit list are only decoded for other frames.
        is_hidden = packet.is_discard
        return PacketTime(self._pts(packet), packet.duration or 0, packet.is_keyframe, is_hidden)

    def times_around(self, times: Sequence[float], reach: float) -> list[PacketTime]:
        """Return the packets of all frames from each time to ``reach`` ticks after it.

        ``times`` are ascending. Packets in long gaps between them are skipped. The packets after a
        gap start with a key frame.
        """
        groups: list[list[float]] = []
        for time in times:
            if groups and time - groups[-1][-1] < _SEEK_GAP_S / self.tick_s:
                groups[-1].append(time)
            else:
                groups.append([time])
        packets: dict[int, PacketTime] = {}
        for group in groups:
            for packet in self._times_between(group[0], group[-1], reach):
                packets.setdefault(packet.pts, packet)
        return list(packets.values())

    def _times_between(self, start: float, stop: float, reach: float) -> list[PacketTime]:
        times: list[PacketTime] = []
        first_after = math.inf  # pts of the first frame that is shown after `stop`
        for packet in self.packets(start):
            time = self.packet_time(packet)
            times.append(time)
            if time.pts > max(stop, times[0].pts) + reach:
                first_after = min(first_after, time.pts)
            if packet.dts is not None and packet.dts >= first_after:
                break  # all further frames are shown later
        return times

    def decode(
        self, packets: Sequence[PacketTime], range_: PacketRange, skip: bool = True
    ) -> Iterator["av.VideoFrame"]:
        """Decode the frames of a range of packets. Damaged frames are missing.

        With ``skip``, the decoder omits unwanted frames that other frames do not depend on.
        """
        first, last = packets[range_.start].pts, packets[range_.stop - 1].pts
        is_near = 0 < first - self._latest < _SEEK_GAP_S / self.tick_s
        reading = self._read() if is_near else self.packets(first)
        started = dropwhile(lambda packet: self._pts(packet) != first, reading)
        self._reset_decoder()
        yield from self._without_grey(self._decode_until(last, started, range_.wanted, skip))

    def _decode_until(
        self, last: int, packets: Iterator["av.Packet"], wanted: Set[int], skip: bool
    ) -> Iterator["av.VideoFrame"]:
        for packet in packets:
            pts = self._pts(packet)
            is_skipped = skip and pts not in wanted
            self.stream.codec_context.skip_frame = "NONREF" if is_skipped else "DEFAULT"
            yield from self._frames(packet)
            if pts == last:
                break
        yield from self._frames(None)

    def frames_from(self, start: float) -> Iterator["av.VideoFrame"]:
        """Decode all frames in the order of display, from one that is shown at or before ``start``.

        Their ``pts`` is set to the time at which they are shown. Damaged frames are missing.
        """
        first = start if self.has_display_times else start - MAX_DELAY * self.frame_ticks
        for back_s in _STEPS_BACK_S:
            from_pts = first - back_s / self.tick_s
            if from_pts <= self.zero:
                break
            frames = self._without_grey(self._in_order(self.packets(from_pts)))
            frame = next(frames, None)
            if frame is not None and (frame.pts or 0) <= start:
                yield frame
                yield from frames
                return
        yield from self._in_order(self.packets())

    def frames_around(
        self, times: Sequence[float], reach: float, packets: Sequence[PacketTime]
    ) -> Iterator[Sequence["av.VideoFrame"]]:
        """Yield the frames from the one that is shown at each time to the first ``reach`` later.

        ``times`` are ascending. Decoding skips to the last key frame before a time, if there is one
        among the ``packets``.
        """
        keys = [packet.pts for packet in packets if packet.is_key]
        delay = MAX_DELAY * self.frame_ticks
        frames: Iterator[av.VideoFrame] = iter(())
        around: deque[av.VideoFrame] = deque()
        for time in times:
            if not around or any(_pts(around[-1]) + delay < key < time - delay for key in keys):
                frames, around = self.frames_from(time), deque()
            while not around or _pts(around[-1]) <= max(time, _pts(around[0])) + reach:
                frame = next(frames, None)
                if frame is None:
                    break
                around.append(frame)
                while len(around) > 1 and _pts(around[1]) <= time:
                    around.popleft()
            while len(around) > 1 and _pts(around[1]) <= time:
                around.popleft()
            yield around

    def decode_all(self, start: float, stop: float) -> Iterator["av.VideoFrame"]:
        """Decode every frame that is shown from ``start`` on and before ``stop`` (pts)."""
        for frame in self.frames_from(start):
            if _pts(frame) >= stop:
                break
            if _pts(frame) >= start:
                yield frame

    def _in_order(self, packets: Iterator["av.Packet"]) -> Iterator["av.VideoFrame"]:
        """Decode packets and set the times at which their frames are shown."""
        self._reset_decoder()
        latest = -math.inf
        for packet in chain(packets, (None,)):
            for frame in self._frames(packet):
                # The last frames of a file are decoded after all packets, without a time.
                is_last = frame.dts is None and not self.has_display_times
                pts = frame.pts if self.has_display_times or is_last else frame.dts
                least = latest + self.frame_ticks / 2 if is_last else latest
                if pts is None or pts <= least:
                    pts = round(max(latest + self.frame_ticks, self.zero))
                frame.pts = latest = pts
                if not frame.is_corrupt:
                    yield frame

    def _without_grey(self, frames: Iterator["av.VideoFrame"]) -> Iterator["av.VideoFrame"]:
        """Leave out the frames before the first key frame.

        Some decoders replace missing references with grey, if a key frame in the index is wrong.
        The decoder of H.264 leaves these frames out, and can start without a key frame.
        """
        if self.stream.codec_context.name == "h264":
            return frames
        return dropwhile(lambda frame: frame.pict_type != _INTRA, frames)

    def _reset_decoder(self) -> None:
        context = self.stream.codec_context
        context.skip_frame = "DEFAULT"
        if context.is_open:
            context.flush_buffers()

    def _frames(self, packet: "av.Packet | None") -> "list[av.VideoFrame]":
        import av

        try:
            return list(self.stream.codec_context.decode(packet))
        except av.error.FFmpegError as error:
            if isinstance(error, MemoryError):
                raise
            return []  # decoding continues after the damage


def is_other_clock(dts: int, latest: int | None, tick_s: float) -> bool:
    """Return whether the times restart or jump after ``latest``, with the limits of FFmpeg."""
    return latest is not None and not -0.1 <= (dts - latest) * tick_s <= 10


def has_no_index(container: Any) -> bool:
    """Return whether a file is an MPEG program or transport stream."""
    return container.format.name in ("mpeg", "mpegts")


def _pts(frame: "av.VideoFrame") -> int:
    assert frame.pts is not None  # set by `VideoStream.frames_from`
    return frame.pts
