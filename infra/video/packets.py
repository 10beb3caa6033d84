"""Decide from time stamps which frames and which packets of a video are needed.

The times and key frames of packets can be read without decoding. A group of packets starts with a
key frame and does not need earlier packets, with one exception: the leading frames of an open group
are shown before its key frame and depend on the previous group.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise


@dataclass(frozen=True)
class PacketTime:
    """Times of a packet, in ticks."""

    pts: int  # The time at which the packet's frame is shown.
    duration: int  # It is 0 if unknown.
    is_key: bool
    is_hidden: bool = False  # A hidden packet is decoded for other frames, but never shown.


@dataclass(frozen=True)
class FrameChoice:
    """The pts of a requested frame and of its partner; None if the video does not have one."""

    pts: int | None
    partner: int | None


@dataclass(frozen=True)
class PacketRange:
    """Packets [start, stop) in decoding order, from a key frame (or the first packet)."""

    start: int
    stop: int
    wanted: frozenset[int]  # The pts of the needed frames. There is at least one.


def choose_frames(
    shown: Sequence[int], times: Sequence[float], gap: float | None = None, end: float | None = None
) -> list[FrameChoice]:
    """Choose the frame that is shown at each time, and optionally a later partner frame.

    Args:
        shown: The sorted timestamps (pts) of all frames around the times.
        times: The requested times in ticks. A time before the first frame selects the first frame.
        gap: The partner is the later frame that is closest to this many ticks after the chosen
            frame. None means no partners.
        end: Partners must be shown before this time.
    """
    if not shown:
        return [FrameChoice(None, None)] * len(times)

    choices = []
    stop = len(shown) if end is None else bisect_left(shown, end - 0.5)
    for time in times:
        # Half a tick of tolerance, because times were converted from seconds.
        index = max(0, bisect_right(shown, time + 0.5) - 1)
        partner = None
        if gap is not None and index + 1 < stop:
            ideal_pts = shown[index] + gap
            after = bisect_left(shown, ideal_pts)
            # Compare the two frames around `ideal_pts`. If neither is allowed, take the next frame.
            candidates = [i for i in (after - 1, after) if index < i < stop] or [index + 1]
            partner = shown[min(candidates, key=lambda i: (abs(shown[i] - ideal_pts), i))]
        choices.append(FrameChoice(shown[index], partner))
    return choices


def plan_decoding(packets: Sequence[PacketTime], wanted: set[int]) -> list[PacketRange]:
    """Return the packets to decode for the frames with the ``wanted`` pts, in decoding order.

    Each range ends with its last wanted packet, because a decoder returns its delayed frames when
    it is flushed.
    """
    group_starts = [i for i, packet in enumerate(packets) if packet.is_key or i == 0]
    groups = list(pairwise([*group_starts, len(packets)]))

    # A group runs from one key frame to the next, and can normally be decoded alone. The loop goes
    # backwards, because a group may need the group before it.
    plan: list[PacketRange] = []
    needs_previous = False
    for start, stop in reversed(groups):
        needed = [i for i in range(start, stop) if packets[i].pts in wanted]
        needed_pts = frozenset(packets[i].pts for i in needed)
        if needs_previous:
            # The following group needs this group, so extend its range back to `start`.
            following = plan.pop()
            plan.append(PacketRange(start, following.stop, needed_pts | following.wanted))
        elif needed:
            plan.append(PacketRange(start, needed[-1] + 1, needed_pts))
        # A frame that is shown before its key frame also depends on the previous group.
        first_packet = packets[start]
        needs_previous = (
            start > 0
            and first_packet.is_key
            and any(time < first_packet.pts for time in needed_pts)
        )
    return plan[::-1]
