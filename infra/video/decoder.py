"""Read packets and decode frames of one video stream, through PyAV.

A packet is a compressed frame. Its dts is the time at which it is decoded, and its pts is the time
at which it is shown. Both are counted in the stream's ticks.

Real files and libraries are unreliable, so results are checked. A seek may end after the requested
time, and a packet that is flagged as a key frame may depend on others. Timestamps may be missing,
restart, or be decoding times instead of display times. Errors of damaged files are raised
unchanged, and `infra.video.errors` converts them.
"""

import math
from collections import deque
from collections.abc import Iterator, Sequence, Set
from itertools import chain, dropwhile, islice
from typing import TYPE_CHECKING, Any

from nextscale.infra.video.packets import PacketRange, PacketTime

if TYPE_CHECKING:
    import av

_SEEK_GAP_S = 10.0  # Over shorter gaps, reading all packets is cheaper than seeking.
_STEPS_BACK_S = (0, 1, 4, 16, 64)  # A seek that lands too late is retried this much earlier.
_MAX_GROUP = 1000  # At most this many packets are buffered while looking for a key frame.
_MAX_BUFFERED_BYTES = 128 << 20  # Scanned packets beyond this size are read again for decoding.
MAX_DELAY = 16  # H.264 and HEVC allow at most this many frames between decoding and display.
_REORDERED = ("h264", "hevc", "mpeg4")  # These codecs may store frames out of display order.
_INTRA = 1  # FFmpeg's AV_PICTURE_TYPE_I.


class VideoStream:
    """An open video stream, from `open_stream`. Times are timestamps (pts) in ticks.

    Attributes:
        container: The PyAV container.
        stream: The PyAV stream.
        has_one_clock: False if the timestamps restart or jump. They are then rewritten, and no
            longer match the other streams.
        tick_s: The seconds per tick.
        zero: The pts at which the file starts.
        frame_ticks: The typical duration of a frame, according to the header.
        has_display_times: False if the packets only have decoding times.
        delay: The ticks from a packet's time until its frame is shown.
    """

    def __init__(self, container: Any, stream: Any, has_one_clock: bool = True) -> None:
        self.container = container
        self.stream = stream
        self.has_one_clock = has_one_clock
        self.tick_s = float(stream.time_base)
        self.zero = (container.start_time or 0) / 1_000_000 / self.tick_s  # The file's first pts.

        # Take the lower plausible frame rate, because the average rate of H.264 in AVI counts
        # fields (half frames).
        rates = [float(rate or 0) for rate in (stream.average_rate, stream.guessed_rate)]
        rate = min((rate for rate in rates if 0.01 <= rate <= 1000), default=25.0)
        self.frame_ticks = 1 / rate / self.tick_s

        # A missing start time normally means that there are no timestamps, so seeks go by byte.
        # Very short Matroska files also lack it, but have timestamps and cannot seek by byte.
        self._has_times = container.start_time is not None or "matroska" in container.format.name
        self._is_seekable = has_one_clock and self._has_times
        self._reading: Iterator[Any] = iter(())
        self._highest_pts_read = -math.inf  # Each seek resets it.
        self._scanned_runs: list[list[av.Packet]] = []  # Each run has consecutive packets.
        self._scanned_bytes = 0

        self.has_display_times = True  # The check below reads packets, which needs a value.
        self.has_display_times = self._find_display_times()
        delayed_frames = 0 if self.has_display_times else stream.codec_context.reorder_depth
        self.delay = delayed_frames * self.frame_ticks

    def ticks(self, time_s: float) -> float:
        """Convert seconds in the file to a pts."""
        return time_s / self.tick_s + self.zero

    def seconds(self, pts: float) -> float:
        """Convert a pts to seconds in the file."""
        return (pts - self.zero) * self.tick_s

    def _find_display_times(self) -> bool:
        """Return whether packets have the times at which their frames are shown.

        AVI, raw streams and some MXF files only have decoding times. If frames are not reordered,
        these equal the display times.
        """
        codec = self.stream.codec_context
        if self.container.format.name == "avi":
            return not codec.has_b_frames and codec.name not in _REORDERED
        if not codec.has_b_frames:
            return True
        # B-frames are stored out of order, so real display times (pts) must differ from the
        # decoding times (dts) in some of the first packets.
        return any(packet.pts != packet.dts for packet in islice(self.packets(), 2 * MAX_DELAY))

    def packets(self, from_pts: float | None = None) -> Iterator["av.Packet"]:
        """Read packets in decoding order, from the last key frame at or before ``from_pts``."""
        if from_pts is None:
            yield from self._read_from_start()
            return

        # Some formats seek too far, or between two key frames. Retry from increasingly earlier
        # times, and read from the start of the file if no attempt succeeds.
        steps_back_s = _STEPS_BACK_S if self._is_seekable else ()
        for back_s in steps_back_s:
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
        # Buffer the packets since the latest key frame, until a packet is later than `from_pts` or
        # the buffer is full.
        buffered: list[av.Packet] = []
        for packet in packets:
            if packet.is_keyframe and self._pts(packet) <= from_pts:
                buffered.clear()
            buffered.append(packet)
            if self._pts(packet) > from_pts or len(buffered) == _MAX_GROUP:
                break
        yield from buffered
        yield from packets

    def _read_from_start(self) -> Iterator["av.Packet"]:
        """Rewind the file, and return an iterator over all packets."""
        # Without an index, time 0 may be at another position, for example after an overflow.
        seeks_by_byte = not self._has_times or has_no_index(self.container)
        try:
            self.container.seek(0, unsupported_byte_offset=seeks_by_byte)
        except PermissionError:  # This happens for an FLV file whose first frame is after time 0.
            self.container.seek(0, backward=False)
        packets = self.container.demux(self.stream)
        self._reading = packets if self._is_seekable else self._with_continuous_times(packets)
        self._highest_pts_read = -math.inf
        return self._read()

    def _seek(self, pts: float) -> bool:
        """Seek to a key frame at or before ``pts``, and return whether the seek succeeded."""
        import av

        try:
            self.container.seek(max(int(pts), -(2**62)), backward=True, stream=self.stream)
        except av.error.FFmpegError, OverflowError:
            return False
        self._reading = self.container.demux(self.stream)
        self._highest_pts_read = -math.inf
        return True

    def _read(self) -> Iterator["av.Packet"]:
        """Yield packets from the current position, unless they are empty or lack timestamps."""
        for packet in self._reading:
            if packet.size and (packet.pts, packet.dts) != (None, None):
                self._highest_pts_read = max(self._highest_pts_read, self._pts(packet))
                yield packet

    def _with_continuous_times(self, packets: Iterator["av.Packet"]) -> Iterator["av.Packet"]:
        """Yield the packets with timestamps that increase without jumps.

        Packets of raw streams have no timestamps, and are spaced one frame apart. Where timestamps
        restart or jump, they are shifted to continue after the previous packet.
        """
        # Decoding starts early by the codec's delay, so that the first frame is shown at `zero`,
        # the start time of the file.
        delay = self.stream.codec_context.reorder_depth * self.frame_ticks
        next_dts = round(self.zero - delay)
        offset = 0
        previous_dts = None
        for packet in packets:
            if packet.dts is None:
                packet.pts = packet.dts = next_dts
            else:
                if is_other_clock(packet.dts + offset, previous_dts, self.tick_s):
                    offset = next_dts - packet.dts
                packet.pts = None if packet.pts is None else packet.pts + offset
                packet.dts += offset
            previous_dts = packet.dts
            next_dts = round(packet.dts + self.frame_ticks)
            yield packet

    def _pts(self, packet: "av.Packet") -> Any:
        """Return a packet's display time, or its decoding time if it has no reliable pts."""
        has_pts = packet.pts is not None and self.has_display_times
        return packet.pts if has_pts or packet.dts is None else packet.dts

    def packet_time(self, packet: "av.Packet") -> PacketTime:
        """Return a packet's timing. Its decoding time is used if the file lacks display times."""
        # Packets before the start of an edit list are only decoded for other frames.
        is_hidden = packet.is_discard
        return PacketTime(self._pts(packet), packet.duration or 0, packet.is_keyframe, is_hidden)

    def times_around(self, times: Sequence[float], lookahead: float) -> list[PacketTime]:
        """Read the timestamps of the packets from each time to ``lookahead`` ticks later.

        Nothing is decoded. ``times`` are ascending. Nearby times are read in one pass, and long
        gaps between them are skipped by seeking. The packets after a gap start with a key frame.
        The packets stay in memory for `decode`, up to `_MAX_BUFFERED_BYTES`.
        """
        groups: list[list[float]] = []
        for time in times:
            if groups and time - groups[-1][-1] < _SEEK_GAP_S / self.tick_s:
                groups[-1].append(time)
            else:
                groups.append([time])

        packets: dict[int, PacketTime] = {}
        for group in groups:
            for packet in self._times_between(group[0], group[-1], lookahead):
                packets.setdefault(packet.pts, packet)
        return list(packets.values())

    def _times_between(self, start: float, stop: float, lookahead: float) -> list[PacketTime]:
        """Read the timestamps of the packets that cover a time range, without decoding them.

        The range is from ``start`` to ``stop + lookahead``, in the stream's ticks. The result is in
        decoding order. It begins at the last key frame at or before ``start``, and includes the
        first frame after the range.
        """
        times: list[PacketTime] = []
        first_pts_after = math.inf  # The pts of the first frame that is shown after the range.
        self._scanned_runs.append([])
        for packet in self.packets(start):
            self._scanned_bytes += packet.size
            if self._scanned_bytes <= _MAX_BUFFERED_BYTES:
                self._scanned_runs[-1].append(packet)

            time = self.packet_time(packet)
            times.append(time)
            # If the video begins after `stop`, the lookahead counts from its first packet.
            if time.pts > max(stop, times[0].pts) + lookahead:
                first_pts_after = min(first_pts_after, time.pts)
            # Packets arrive in order of decoding time (dts), and not of display time (pts). No
            # frame is shown before it is decoded, so all further frames are beyond the range.
            if packet.dts is not None and packet.dts >= first_pts_after:
                break
        return times

    def decode(
        self, packets: Sequence[PacketTime], range_: PacketRange, *, skip: bool = True
    ) -> Iterator["av.VideoFrame"]:
        """Decode the frames of a range of packets. Damaged frames are missing.

        With ``skip``, the decoder omits unwanted frames that other frames do not depend on.
        """
        first_pts = packets[range_.start].pts
        last_pts = packets[range_.stop - 1].pts
        packets_from_range_start = dropwhile(
            lambda packet: self._pts(packet) != first_pts,
            self._packets_covering(first_pts, last_pts),
        )
        self._reset_decoder()
        frames = self._decode_until(last_pts, packets_from_range_start, range_.wanted, skip=skip)
        yield from self._from_first_intra_frame(frames)

    def _packets_covering(self, first_pts: int, last_pts: int) -> Iterator["av.Packet"]:
        """Return consecutive packets that include both pts, from memory if they were scanned."""
        for run in self._scanned_runs:
            if {first_pts, last_pts} <= {self._pts(packet) for packet in run}:
                return iter(run)
        # If the range starts shortly after the current position, reading on is cheaper than a seek.
        is_near = 0 < first_pts - self._highest_pts_read < _SEEK_GAP_S / self.tick_s
        return self._read() if is_near else self.packets(first_pts)

    def _decode_until(
        self, last_pts: int, packets: Iterator["av.Packet"], wanted: Set[int], *, skip: bool
    ) -> Iterator["av.VideoFrame"]:
        """Decode packets up to and including ``last_pts``, and then flush the decoder.

        With ``skip``, a frame is omitted if its pts is not ``wanted`` and no frame depends on it.
        """
        for packet in packets:
            pts = self._pts(packet)
            is_skipped = skip and pts not in wanted
            self.stream.codec_context.skip_frame = "NONREF" if is_skipped else "DEFAULT"
            yield from self._frames(packet)
            if pts == last_pts:
                break
        yield from self._frames(None)

    def frames_from(self, start: float) -> Iterator["av.VideoFrame"]:
        """Decode all frames in the order of display, from one that is shown at or before ``start``.

        Their ``pts`` is set to the time at which they are shown. Damaged frames are missing.
        """
        # Seek to increasingly earlier times until the first decoded frame is early enough, or else
        # decode from the beginning. Without display times, allow for reordered frames.
        first = start if self.has_display_times else start - MAX_DELAY * self.frame_ticks
        for back_s in _STEPS_BACK_S:
            from_pts = first - back_s / self.tick_s
            if from_pts <= self.zero:
                break
            frames = self._from_first_intra_frame(self._in_order(self.packets(from_pts)))
            frame = next(frames, None)
            if frame is not None and (frame.pts or 0) <= start:
                yield frame
                yield from frames
                return
        yield from self._in_order(self.packets())

    def frames_around(
        self, times: Sequence[float], lookahead: float, packets: Sequence[PacketTime]
    ) -> Iterator[Sequence["av.VideoFrame"]]:
        """For each time, yield a window of consecutive decoded frames.

        A window starts with the frame that is shown at the time. It ends with the first frame that
        is more than ``lookahead`` ticks later, and is only valid until the next one is requested.

        Args:
            times: Ascending times in ticks.
            lookahead: The length of a window in ticks.
            packets: Known packets. Decoding jumps ahead if they have a key frame between two
                windows.
        """
        key_times = [packet.pts for packet in packets if packet.is_key]
        reorder_margin = MAX_DELAY * self.frame_ticks
        frames: Iterator[av.VideoFrame] = iter(())
        window: deque[av.VideoFrame] = deque()
        for time in times:
            # Seek if a key frame lies well between the last decoded frame and this time.
            if not window or any(
                _pts(window[-1]) + reorder_margin < key < time - reorder_margin for key in key_times
            ):
                frames = self.frames_from(time)
                window = deque()
            # Decode until the window is long enough, and drop frames that have ended by `time`.
            while not window or _pts(window[-1]) <= max(time, _pts(window[0])) + lookahead:
                frame = next(frames, None)
                if frame is None:
                    break
                window.append(frame)
                while len(window) > 1 and _pts(window[1]) <= time:
                    window.popleft()
            while len(window) > 1 and _pts(window[1]) <= time:
                window.popleft()
            yield window

    def decode_all(self, start: float, stop: float) -> Iterator["av.VideoFrame"]:
        """Decode every frame that is shown from ``start`` on and before ``stop`` (pts)."""
        for frame in self.frames_from(start):
            if _pts(frame) >= stop:
                break
            if _pts(frame) >= start:
                yield frame

    def _in_order(self, packets: Iterator["av.Packet"]) -> Iterator["av.VideoFrame"]:
        """Decode packets, and give the frames increasing display times. Skip corrupt frames."""
        self._reset_decoder()
        previous_pts = -math.inf
        for packet in chain(packets, (None,)):  # None flushes the decoder.
            for frame in self._frames(packet):
                # Use the display time (pts) if the file has one, and otherwise the decoding time
                # (dts). Frames from the final flush have no dts, and fall back to their pts.
                is_flushed = frame.dts is None and not self.has_display_times
                pts = frame.pts if self.has_display_times or is_flushed else frame.dts
                # The time of a flushed frame is only used if it advances by over half a frame.
                lower_bound = previous_pts + self.frame_ticks / 2 if is_flushed else previous_pts
                # If the time is missing or does not advance, continue one frame after the last.
                if pts is None or pts <= lower_bound:
                    pts = round(max(previous_pts + self.frame_ticks, self.zero))
                frame.pts = previous_pts = pts
                if not frame.is_corrupt:
                    yield frame

    def _from_first_intra_frame(
        self, frames: Iterator["av.VideoFrame"]
    ) -> Iterator["av.VideoFrame"]:
        """Skip the frames before the first intra frame, which depends on no other frame.

        If a file flags a wrong key frame, some decoders fill in the missing references with grey.
        H.264 needs no filter, because its decoder drops such frames itself.
        """
        if self.stream.codec_context.name == "h264":
            return frames
        return dropwhile(lambda frame: frame.pict_type != _INTRA, frames)

    def _reset_decoder(self) -> None:
        """Discard buffered frames and stop skipping, before decoding from a new position."""
        context = self.stream.codec_context
        context.skip_frame = "DEFAULT"
        if context.is_open:
            context.flush_buffers()

    def _frames(self, packet: "av.Packet | None") -> "list[av.VideoFrame]":
        """Decode a packet, and return the frames that are ready. None flushes the decoder."""
        import av

        try:
            return list(self.stream.codec_context.decode(packet))
        except av.error.FFmpegError as error:
            if isinstance(error, MemoryError):
                raise
            return []  # Decoding continues after a damaged packet.


def is_other_clock(dts: int, latest: int | None, tick_s: float) -> bool:
    """Return whether the timestamps restart or jump between two consecutive packets.

    ``dts`` is a packet's decoding time and ``latest`` is the previous packet's, in ticks of
    ``tick_s`` seconds. As in FFmpeg, a jump is more than 0.1 s back or 10 s ahead.
    """
    return latest is not None and not -0.1 <= (dts - latest) * tick_s <= 10


def has_no_index(container: Any) -> bool:
    """Return whether a file is an MPEG program or transport stream, which has no seek index."""
    return container.format.name in ("mpeg", "mpegts")


def _pts(frame: "av.VideoFrame") -> int:
    assert frame.pts is not None  # `VideoStream.frames_from` has set it.
    return frame.pts
