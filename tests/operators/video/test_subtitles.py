"""Burnt-in text is found, and signs in the scene are not."""

import pytest
from PIL import Image, ImageDraw

from nextscale.operators.video.subtitles import Subtitles
from tests.operators.video.camera_shots import add_text, open_scene, pan, score_clip

pytest.importorskip("rapidocr", reason="the extra ocr is not installed")

THRESHOLD = 0.8  # The starter uses this value.


@pytest.fixture
def scene(photos):
    return open_scene(photos / "chelsea.png")


def test_a_subtitle_in_one_frame_is_read(scene):
    images = pan(scene)

    # Each partner is 1/8 s later. Its scene has moved by 5 pixels, but the subtitle has not.
    partners = pan(scene.rotate(0, translate=(-5, 0)))
    images[2] = add_text(images[2], "Where have you been?")
    partners[2] = add_text(partners[2], "Where have you been?")
    row = score_clip(Subtitles(), images, [image.resize((455, 256)) for image in partners])
    assert row["subtitles"] > THRESHOLD
    assert row["subtitles_text"] == "Where have you been?"


@pytest.mark.parametrize(("centre", "size"), [((256, 258), 20), ((70, 24), 20), ((256, 140), 60)])
def test_text_only_counts_if_it_does_not_move_with_the_scene(scene, centre, size):
    # Text that is drawn on the frames stays in place during the pan.
    overlay = [add_text(image, "BAKERY", centre, size) for image in pan(scene, count=2)]
    assert score_clip(Subtitles(), overlay)["subtitles"] > THRESHOLD

    # Text that is drawn on the scene moves with it. The frames start 90 pixels below its top.
    with_sign = add_text(scene, "BAKERY", (centre[0], centre[1] + 90), size)
    partners = pan(with_sign.rotate(0, translate=(-5, 0)))
    assert score_clip(Subtitles(), pan(with_sign, count=2), partners)["subtitles"] == 0


@pytest.mark.parametrize("centre", [(256, 60), (90, 150)])
def test_signs_in_front_of_a_static_camera_do_not_count(scene, centre):
    """In the frame of 512 x 288 pixels, the text is neither near the bottom nor in a corner."""
    image = add_text(pan(scene)[0], "BAKERY", centre)
    assert score_clip(Subtitles(), [image, image])["subtitles"] == 0


def test_a_news_banner_counts_although_it_is_neither_centred_nor_in_a_corner(scene):
    # The text is near the bottom of the frame of 512 x 288 pixels, left of the centre.
    image = add_text(pan(scene)[0], "STORM HITS THE COAST", (190, 255), 16)
    assert score_clip(Subtitles(), [image, image])["subtitles"] > THRESHOLD


def test_missing_frames_are_skipped_and_very_thin_frames_score_zero():
    """None is a frame that could not be decoded."""
    assert score_clip(Subtitles(), [None, Image.new("RGB", (4096, 2))])["subtitles"] == 0
    assert score_clip(Subtitles(), [None])["subtitles"] is None


@pytest.mark.parametrize(
    ("lines", "corner", "is_score"),
    [
        ("Miller    4  30\nNovak   3  15", (50, 215), True),
        ("Miller    4  30\nNovak   3  15", (200, 120), False),
        ("ARS 2-1 CHE", (50, 40), True),
        ("2024-05-17", (50, 40), False),
        ("BAKERY", (50, 215), False),
    ],
)
def test_a_score_box_is_found_where_broadcasters_put_it(scene, lines, corner, is_score):
    """The camera stands still, and the frame has 512 x 288 pixels."""
    box = Image.new("RGB", (120, 42), "navy")
    ImageDraw.Draw(box).text((6, 2), lines, "white", font_size=16)
    image = pan(scene)[0]
    image.paste(box, corner)
    assert (score_clip(Subtitles(), [image, image])["score_box"] > THRESHOLD) == is_score


NEWS = "Government announces new budget for schools and roads. Heavy rain is expected in the north."


def film(draw):
    """Return the subtitle score of two frames with their partners. ``draw`` takes the time."""
    partners = [draw(time_s + 0.125) for time_s in (0, 1)]
    return score_clip(Subtitles(), [draw(0), draw(1)], partners)["subtitles"]


@pytest.mark.parametrize(
    "place",
    [
        lambda time_s: (300 - 96 * time_s, 270),  # This is a news ticker.
        lambda time_s: (300 - 400 * time_s, 270),
        lambda time_s: (300 + 6 * time_s, 270),
        lambda time_s: (300 - 24 * time_s, 80),
        lambda time_s: (200, 200 - 40 * time_s),  # Credits roll upwards.
    ],
)
def test_text_that_scrolls_over_a_still_image_counts(scene, place):
    still = pan(scene)[0]
    assert film(lambda time_s: add_text(still, NEWS, place(time_s))) > THRESHOLD


def test_the_lettering_of_a_moving_object_does_not_count(scene):
    van = add_text(scene.resize((200, 130)).rotate(180), "BAKERY", (100, 65))

    def draw(time_s):
        frame = pan(scene)[0]
        frame.paste(van, (round(20 + 96 * time_s), 60))
        return frame

    assert film(draw) == 0
