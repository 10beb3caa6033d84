"""Logos are found, and parts of the scene that stay in place are not."""

import pytest
from PIL import Image, ImageOps

from nextscale.operators.video.logo import Logo
from tests.operators.video.camera_shots import SIZE, add_logo, open_scene, pan, score_clip

THRESHOLD = 0.17  # The starter uses this value.


@pytest.fixture
def scene(photos):
    return open_scene(photos / "chelsea.png")


def score(images):
    return score_clip(Logo(), images)["logo"]


@pytest.mark.parametrize("opacity", [255, 128])
def test_a_logo_on_a_moving_scene_is_found(scene, opacity):
    with_logo = [add_logo(image, opacity) for image in pan(scene)]
    assert score(pan(scene)) < THRESHOLD < score(with_logo)


def test_a_static_scene_is_not_a_logo(scene):
    # With a step of 0, the camera does not move, so everything stays in place.
    assert score(pan(scene, step=0)) == 0


def test_a_horizon_and_thin_bars_are_not_logos(scene):
    # The edge of a white sky and a black border of 2 pixels stay in place during the pan.
    scene.paste("white", (0, 0, scene.width, 150))
    assert score([ImageOps.expand(image, 2) for image in pan(scene)]) < THRESHOLD


@pytest.mark.parametrize("step", [1, 2, 4])
def test_the_centre_of_a_zoom_is_not_a_logo(photos, step):
    scene = open_scene(photos / "china.jpg")

    # Each frame crops `step` more pixels from every side, so its centre hardly moves.
    assert score([ImageOps.crop(scene, step * i).resize(SIZE) for i in range(4)]) < THRESHOLD


def test_missing_frames_are_skipped_and_very_thin_frames_score_zero(scene):
    """None is a frame that could not be decoded."""
    assert score([None, *map(add_logo, pan(scene, count=3))]) > THRESHOLD

    # A single frame cannot be compared with another one.
    assert score([None, scene]) == 0
    assert score([Image.new("RGB", (4096, 2))] * 4) == 0
    assert score([None]) is None
