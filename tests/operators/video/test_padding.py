"""Bars and blurred wings of known size are found, and edges of the scene are not."""

import numpy as np
import pytest
from PIL import Image, ImageFilter, ImageOps

from nextscale.infra.image.pixels import decode, encode_jpeg
from nextscale.operators.image.borders import Bars, find_bars
from nextscale.operators.video.clip_probe import ClipProbe, open_clip
from nextscale.operators.video.padding import find_padding
from tests.operators.video.camera_shots import add_logo, open_scene, pan


@pytest.fixture(scope="module")
def shot(photos):
    return pan(open_scene(photos / "china.jpg"))


def compress(image):
    return decode(encode_jpeg(np.asarray(image), 70)).rgb


def assert_padding(images, expected):
    """``expected`` has the pixels at top, bottom, left and right. Four more may be removed."""
    width, height = images[0].size
    bars = find_padding([compress(image) for image in images])
    surplus = np.round(np.array(bars) * (height, height, width, width)) - expected
    assert ((surplus >= 0) & (surplus <= 4)).all(), surplus
    assert [fraction > 0 for fraction in bars] == [pixels > 0 for pixels in expected]


def add_bars(image, sides, colour="black"):
    top, bottom, left, right = sides
    return ImageOps.expand(image, (left, top, right, bottom), colour)


def add_wings(content, size, radius):
    frame = ImageOps.fit(content, size).filter(ImageFilter.GaussianBlur(radius))
    frame.paste(content, ((size[0] - content.width) // 2, (size[1] - content.height) // 2))
    return frame


@pytest.mark.parametrize(
    ("sides", "colour"),
    [
        ((40, 40, 0, 0), "black"),
        ((24, 34, 0, 0), "black"),
        ((0, 31, 0, 0), "black"),
        ((30, 45, 100, 71), "black"),
        ((0, 0, 40, 70), "white"),
    ],
)
def test_each_bar_is_measured(shot, sides, colour):
    assert_padding([add_bars(image, sides, colour) for image in shot], sides)


@pytest.mark.parametrize("radius", [8, 20])
def test_blurred_wings_are_found_even_with_a_logo(shot, radius):
    upright = [ImageOps.fit(image, (162, 288)) for image in shot]
    winged = [add_logo(add_wings(image, (512, 288), radius)) for image in upright]
    assert_padding(winged, (0, 0, 175, 175))
    assert_padding([add_wings(image, (512, 900), radius) for image in shot], (306, 306, 0, 0))


def test_equal_bars_have_the_same_crop_as_in_an_image(shot):
    """The crop identifies the paid answers about a clip."""
    frames = [compress(add_bars(image, (50, 50, 0, 0))) for image in shot]
    assert find_padding(frames) == find_bars(frames[0])


def test_a_dark_scene_and_a_black_frame_do_not_hide_a_bar(shot):
    for_each_row = np.linspace(1, -0.3, 288).clip(0)[:, None, None]
    dark_below = [Image.fromarray((image * for_each_row).astype(np.uint8)) for image in shot]
    images = [Image.new("RGB", (512, 288)), *dark_below]
    assert_padding([add_bars(image, (40, 40, 0, 0)) for image in images], (40, 40, 0, 0))


def test_a_horizon_is_not_padding(shot):
    assert_padding([add_bars(shot[0], (80, 0, 0, 0), "skyblue")] * 4, (0, 0, 0, 0))


def test_a_black_sky_with_a_firework_is_not_padding(shot):
    images = [add_bars(shot[0], (80, 0, 0, 0))] * 4
    images[2] = add_logo(images[2])
    assert_padding(images, (0, 0, 0, 0))


def test_an_edge_that_moves_is_not_padding(shot):
    images = [add_bars(image, (20 * i, 80 - 20 * i, 0, 0)) for i, image in enumerate(shot, 1)]
    assert_padding(images, (0, 0, 0, 0))


@pytest.mark.parametrize("name", ["cars_topdown_30s.mp4", "sea_1s.mp4", "persons_static_139s.mp4"])
def test_real_clips_of_a_resting_camera_have_no_padding(assets, name):
    location = {"root": str(assets / "videos"), "uri": name, "offset": 0, "length": None}
    location |= {"start_s": 0.0, "end_s": 1.0, "stream": 0}
    values, _ = open_clip(ClipProbe(num_frames=2, partner_gap_s=None, crop_bars=True), location)
    assert values["crop"] is None


def test_blank_and_tiny_frames_have_no_padding():
    assert find_padding([]) == Bars()
    assert find_padding([np.zeros((90, 160, 3), np.uint8)]) == Bars()
    assert find_padding([np.random.default_rng(0).integers(0, 256, (2, 9, 3), np.uint8)]) == Bars()


def test_unequal_bars_survive_their_geometry():
    bars = Bars(top=0.1, bottom=0.3, right=0.25)
    assert bars.geometry(100, 200) == "150x60+0+10"
    assert Bars.parse("150x60+0+10", (100, 200)) == bars
