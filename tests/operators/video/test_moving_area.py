"""Small and slow subjects and single events move, and noise and exposure do not."""

import numpy as np
import pytest

from nextscale.infra.image.pixels import decode
from nextscale.infra.video.frames import Frame
from nextscale.operators.video.clip_probe import ClipProbe
from nextscale.operators.video.moving_area import MovingArea
from tests.operators.video.video_batches import frames_batch, video_batch

STARTER_THRESHOLD = 0.003


@pytest.fixture(scope="module")
def photo(photos):
    return decode((photos / "china.jpg").read_bytes(), 360).rgb


def fraction(*images):
    frames = [Frame(i, image.clip(0, 255).astype(np.uint8)) for i, image in enumerate(images)]
    return MovingArea()(frames_batch([frames]))["moving_fraction"][0].as_py()


def test_a_distant_bird_counts_as_motion(photo):
    images = [photo.copy() for _ in range(4)]

    # A dark patch of 10 x 14 pixels moves 30 pixels to the right in each frame.
    for number, image in enumerate(images):
        image[40:50, 350 + 30 * number : 364 + 30 * number] = 60

    # The moving area passes the threshold, but stays below 3% of the frame.
    assert STARTER_THRESHOLD < fraction(*images) < 0.03


def test_noise_and_exposure_do_not_move(photo):
    noise = np.random.default_rng(0).normal(0, 10, (4, *photo.shape[:2], 1))
    assert fraction(*(photo + noise)) < STARTER_THRESHOLD
    assert fraction(*(photo * gain for gain in (0.5, 0.7, 1.0, 0.7))) == 0


def test_a_single_event_between_two_frames_moves(photo):
    after = photo.copy()
    after[:60, :60] = photo[-60:, -60:]
    assert fraction(photo, photo, after, after) > STARTER_THRESHOLD


def test_missing_frames_give_no_score_and_a_change_of_size_is_not_motion(photo):
    # The first clip has no frames, and the second has only one decoded frame.
    clips = [None, [Frame(0, photo), Frame(None, None)]]
    assert MovingArea()(frames_batch(clips))["moving_fraction"].to_pylist() == [None, None]

    # The second frame is the same photo at twice the size.
    assert fraction(photo, photo.repeat(2, axis=0).repeat(2, axis=1)) < STARTER_THRESHOLD


@pytest.mark.parametrize(
    ("name", "end_s", "moves"),
    [
        ("flower_bloom.mp4", None, True),
        ("stream_static.mp4", None, True),
        ("persons_static_139s.mp4", 5.0, False),  # The room is still empty.
        ("cars_topdown_30s.mp4", 4.0, False),
    ],
)
def test_real_clips_of_a_static_camera_move_only_if_a_subject_moves(assets, name, end_s, moves):
    batch = ClipProbe()(video_batch({"root": str(assets / "videos"), "uri": name, "end_s": end_s}))
    assert (MovingArea()(batch)["moving_fraction"][0].as_py() > STARTER_THRESHOLD) == moves
