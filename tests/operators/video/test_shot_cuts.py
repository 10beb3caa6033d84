"""Cuts are found where they were made, and nothing else is a cut.

Several cases are faults of PySceneDetect 0.7.2, which their docstrings describe.
"""

import numpy as np
import pytest

from nextscale.operators.video.shot_cuts import HEIGHT, WIDTH, Cut, find_cuts, merge_cuts
from tests.synthetic_videos import PAN_FPS, PAN_PHOTOS, blend, pan


@pytest.fixture(scope="session")
def shots(photos):
    """Five shots of 75 frames each."""
    return np.array([pan(photos / name) for name in PAN_PHOTOS])


def cuts_of(*pieces) -> list[tuple[int, int]]:
    """Join the pieces, and return the frame numbers at which each cut starts and ends."""
    frames = np.concatenate(pieces).clip(0, 255).astype(np.uint8)
    cuts = merge_cuts(find_cuts(np.arange(len(frames)) / PAN_FPS, frames, 0.3))
    return [(round(cut.start_s * PAN_FPS), round(cut.end_s * PAN_FPS)) for cut in cuts]


@pytest.mark.parametrize("tint", [None, (1, 1, 1), (1, 0.85, 0.6), (0.2, 0.2, 0.3)])
def test_hard_cuts_are_found_in_colour_grey_sepia_and_night_scenes(shots, tint):
    """`ContentDetector` averages hue, saturation and brightness, so it misses cuts in grey."""
    if tint:
        shots = shots.mean(axis=-1, keepdims=True) * tint

    # Five shots of 75 frames are joined. A hard cut starts and ends at the same frame.
    assert cuts_of(*shots) == [(frame, frame) for frame in (75, 150, 225, 300)]


def test_hard_cuts_are_found_between_wide_bars(shots):
    # Only the middle 30 of the 96 columns show the five shots of 75 frames.
    upright = np.zeros_like(shots)
    upright[..., 33:63, :] = shots[..., 33:63, :]
    assert cuts_of(*upright) == [(frame, frame) for frame in (75, 150, 225, 300)]


@pytest.mark.parametrize("length", [3, 10])
def test_every_cut_of_a_fast_montage_is_found(shots, length):
    """The flash filter only reports the first and the last of a run of close cuts."""
    montage = [shots[1 + number % 4][:length] for number in range(9)]
    # Nine short shots have ten cuts, and the first cut follows the 75 frames of shots[0].
    frames = range(75, 75 + 10 * length, length)
    assert cuts_of(shots[0], *montage, shots[0]) == [(frame, frame) for frame in frames]


def test_a_single_foreign_frame_is_a_shot(shots):
    # Frame 40 comes from another shot. Each cut is given as (start frame, end frame).
    assert cuts_of(shots[1][:40], shots[0][:1], shots[1][41:]) == [(40, 40), (41, 41)]


def test_a_jump_within_a_scene_is_a_cut(photos):
    shot = pan(photos / "china.jpg", 150)

    # The frames 50 to 89 of a pan are removed, which leaves a hard cut at frame 50.
    assert cuts_of(shot[:50], shot[90:]) == [(50, 50)]


@pytest.mark.parametrize("length", [1, 6, 20, 40])
@pytest.mark.parametrize("first", range(4))
def test_a_dissolve_is_one_cut_that_spans_the_blended_frames(shots, first, length):
    """Neither `ContentDetector` nor `AdaptiveDetector` sees a dissolve."""
    before, after = shots[first : first + 2]
    mixed = blend(before[-length:], after[:length])
    # The blend covers the frames from 75 - length to 75.
    [(start, end)] = cuts_of(before[:-length], mixed, after[length:])
    # The other shot has at most 10% opacity in a frame that stays, and little else is lost.
    assert 75 - length - 10 <= start <= 75 - 0.9 * length
    assert 75 - 0.1 * length <= end <= 75 + 10


@pytest.mark.parametrize("colour", [0, 255])
def test_fades_at_both_ends_of_a_shot_are_found(shots, colour):
    shot = shots[0]

    # The first and the last 20 of the 75 frames are blended with black or white.
    plain = np.full_like(shot[:20], colour)
    fade_in, fade_out = cuts_of(blend(plain, shot[:20]), shot[20:55], blend(shot[55:], plain))
    assert fade_in == pytest.approx((0, 20), abs=3)
    assert fade_out == pytest.approx((55, 75), abs=3)


@pytest.mark.parametrize("brightness", [130, 255])
@pytest.mark.parametrize("length", [1, 3])
def test_a_flash_is_not_a_cut(shots, brightness, length):
    # From frame 30 on, `length` frames are brighter.
    for shot in shots:
        assert cuts_of(shot[:30], shot[30 : 30 + length] + brightness, shot[30 + length :]) == []


def test_switching_on_a_lamp_is_not_a_cut(shots):
    # The first 40 frames of the shot have 60% of its brightness.
    assert cuts_of(0.6 * shots[1][:40], shots[1][40:]) == []


@pytest.mark.parametrize("hold", [1, 2, 5])
@pytest.mark.parametrize("name", PAN_PHOTOS)
def test_a_fast_pan_with_held_frames_is_one_shot(photos, name, hold):
    """`AdaptiveDetector` cuts such a pan every 15 frames."""
    # Only one of `hold` frames is kept, and it is repeated `hold` times.
    assert cuts_of(pan(photos / name, 100, speed=4)[::hold].repeat(hold, axis=0)) == []


def test_a_slow_change_of_red_is_not_a_cut():
    """`ContentDetector` subtracts hues, which jump from 179 to 0 at pure red."""
    colours = np.linspace((200, 20, 60), (200, 60, 20), 75)
    assert cuts_of(np.broadcast_to(colours[:, None, None], (75, HEIGHT, WIDTH, 3))) == []


def test_a_subtitle_is_not_a_cut(shots):
    shot = shots[0].copy()

    # The frames 30 to 59 get a line of white strokes near the bottom, which resembles text.
    shot[30:60, 44:50, 16:80:2] = 255
    assert cuts_of(shot) == []


def test_a_variable_frame_rate_gives_the_exact_time(shots):
    frames = np.concatenate(shots[:2]).astype(np.uint8)
    times = np.cumsum(np.random.default_rng(0).uniform(0.01, 0.1, len(frames)))

    # The second shot starts at frame 75. The value 0.3 is the detector's threshold.
    assert find_cuts(times, frames, 0.3) == [Cut(times[75], times[75])]


@pytest.mark.parametrize("num_frames", [0, 1, 2])
def test_a_video_of_up_to_two_frames_has_no_cut(shots, num_frames):
    assert cuts_of(shots[0][:num_frames]) == []


def test_overlapping_cuts_are_one_transition():
    cuts = [Cut(5, 5), Cut(2, 2), Cut(1, 3), Cut(3, 4), Cut(5.1, 5.1)]
    assert merge_cuts(cuts) == [Cut(1, 4), Cut(5, 5), Cut(5.1, 5.1)]
