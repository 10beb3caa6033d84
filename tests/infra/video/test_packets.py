"""Decoding plans and frame choices agree with a brute-force search on random packets."""

import itertools

from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra.video.packets import FrameChoice, PacketTime, choose_frames, plan_decoding


def group(start: int, length: int, is_open: bool) -> list[PacketTime]:
    """A group in the order of decoding: I P B P B ..., with images before it if it is open."""
    pts = list(range(start, start + length))
    order = pts[:1] + [i for pair in zip(pts[2::2], pts[1::2], strict=False) for i in pair]
    order += [i for i in pts if i not in order]
    if is_open and length > 1:  # The key frame is shown second.
        order[order.index(start + 1)] = start
        order[0] = start + 1
    return [PacketTime(i, 1, n == 0) for n, i in enumerate(order)]


GROUPS = st.lists(st.tuples(st.integers(1, 9), st.booleans()), min_size=1, max_size=6)


@given(GROUPS, st.sets(st.integers(0, 60)))
def test_plans_contain_wanted_frames_and_their_dependencies(
    groups: list[tuple[int, bool]], wanted: set[int]
) -> None:
    """Each group starts with a key frame, and is given as (number of frames, is open)."""
    packets: list[PacketTime] = []
    starts = []
    for number, (length, is_open) in enumerate(groups):
        starts.append(len(packets))
        packets += group(len(packets), length, is_open and number > 0)
    existing_pts = {packet.pts for packet in packets}

    # The ranges cover all wanted frames that exist, start at key frames, and do not overlap.
    plan = plan_decoding(packets, wanted)
    assert set().union(*[range_.wanted for range_ in plan]) == wanted & existing_pts
    for range_ in plan:
        assert range_.start in starts
        # Decoding stops at the last wanted frame.
        assert packets[range_.stop - 1].pts in range_.wanted
        range_packets = packets[range_.start : range_.stop]
        assert range_.wanted <= {packet.pts for packet in range_packets}
        key_pts = packets[range_.start].pts
        # A frame that is shown before its key frame needs the previous group, if there is one.
        assert range_.start == 0 or all(pts >= key_pts for pts in range_.wanted)
    for before, after in itertools.pairwise(plan):
        assert before.stop <= after.start

    # A group without wanted frames is not decoded, unless an open group follows it.
    unwanted_starts = [
        start
        for start, stop in zip(starts, [*starts[1:], len(packets)], strict=True)
        if not any(packet.pts in wanted for packet in packets[start:stop])
    ]
    open_starts = {starts[n] for n, (_, is_open) in enumerate(groups) if is_open}
    for start in unwanted_starts:
        following = [other_start for other_start in starts if other_start > start]
        if not following or following[0] not in open_starts:
            assert not any(range_.start <= start < range_.stop for range_ in plan)


@given(
    st.lists(st.integers(0, 500), min_size=1, max_size=30, unique=True),
    st.lists(st.floats(-20, 600), max_size=8),
    st.floats(0.1, 90),
    st.none() | st.floats(0, 600),
)
def test_frame_choices_equal_those_of_a_full_search(
    shown: list[int], times: list[float], gap: float, end: float | None
) -> None:
    """`shown` has the frames' times. A partner is the later frame nearest to `gap` after it."""
    shown = sorted(shown)
    for time, choice in zip(times, choose_frames(shown, times, gap, end), strict=True):
        # Times have a tolerance of half a tick.
        earlier_pts = [pts for pts in shown if pts <= time + 0.5]
        pts = earlier_pts[-1] if earlier_pts else shown[0]
        later_pts = [
            candidate
            for candidate in shown
            if candidate > pts and (end is None or candidate < end - 0.5)
        ]
        partner = (
            min(later_pts, key=lambda candidate: (abs(candidate - pts - gap), candidate))
            if later_pts
            else None
        )
        assert choice == FrameChoice(pts, partner)


def test_a_video_without_frames_has_no_choices_and_an_empty_plan() -> None:
    assert choose_frames([], [1.0, 2.0], 0.5) == [FrameChoice(None, None)] * 2
    assert plan_decoding([], {3}) == []
