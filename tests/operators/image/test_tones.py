"""Ruined photographs fail the starter's rule, and unusual but usable tones pass it."""

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image, ImageDraw

from nextscale.infra.image.pixels import decode, encode_jpeg, to_struct
from nextscale.infra.schema import ERROR
from nextscale.operators.image.tones import Tones, tone_scores


def is_usable(pixels):
    """Apply the starter's rule to an image that was saved as JPEG."""
    rgb = np.clip(pixels, 0, 255).astype(np.uint8)
    scores = tone_scores(decode(encode_jpeg(rgb, 90)).rgb)
    return scores.tonal_range >= 72 and scores.blown_fraction < 0.3


@pytest.fixture(scope="module")
def images(photos):
    names = ("astronaut.png", "chelsea.png", "china.jpg", "coffee.png")
    return [decode((photos / name).read_bytes(), 384).rgb.astype(float) for name in names]


@pytest.mark.parametrize(("gain", "offset"), [(0.08, 0), (0.2, 0), (5, 60), (3, 80), (0.1, 115)])
def test_black_white_and_grey_photographs_are_ruined(images, gain, offset):
    assert not any(is_usable(rgb * gain + offset) for rgb in images)


@pytest.mark.parametrize(("gain", "offset"), [(1, 0), (0.5, 0), (1.3, 0), (0.45, 120)])
def test_a_photograph_may_be_somewhat_dark_bright_or_foggy(images, gain, offset):
    assert all(is_usable(rgb * gain + offset) for rgb in images)


def test_the_real_sample_images_are_usable(assets):
    """They include a starry sky, snow, a sunset and two pages."""
    for path in sorted((assets / "images").iterdir()):
        scores = tone_scores(decode(path.read_bytes(), 256).rgb)
        assert scores.tonal_range >= 72, path.name
        assert scores.blown_fraction < 0.3, path.name


@pytest.mark.parametrize(("gain", "offset"), [(1, 0), (0.4, 130)])
def test_a_product_on_white_is_usable_even_if_it_is_pale(images, gain, offset):
    for rgb in images:
        product = rgb[::2, ::2] * gain + offset
        assert is_usable(np.pad(product, ((90, 90), (90, 90), (0, 0)), constant_values=255))


def test_a_page_with_a_few_lines_is_usable():
    page = Image.new("RGB", (420, 594), "white")
    ImageDraw.Draw(page).text((40, 40), "The minutes of the last meeting\n" * 4, "black")
    assert is_usable(np.asarray(page))


def test_the_range_ignores_a_few_hot_pixels_and_sees_each_channel():
    rgb = np.full((100, 100, 3), 20, np.uint8)
    rgb[0, :5] = 255
    assert tone_scores(rgb).tonal_range == 0
    rgb[1, :50, 2] = 170
    assert tone_scores(rgb).tonal_range == 150


def test_failed_rows_get_null_and_tiny_images_get_scores():
    failed = {"stage": "probe", "type": "empty", "message": ""}
    white = np.full((1, 1, 3), 255, np.uint8)
    errors = pa.array([None, failed], ERROR.type)
    batch = pa.table({"image": to_struct([white, white]), "error": errors})
    assert Tones()(batch)["tonal_range"].to_pylist() == [0, None]
    assert Tones()(batch.slice(0, 0)).num_rows == 0
