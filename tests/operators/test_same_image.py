"""The verdicts for copies, lookalikes and changed images, with and without the original's file."""

import io

import numpy as np
import pytest
from PIL import Image, ImageEnhance, ImageOps

from nextscale.operators.same_image import (
    COLOURS_BYTES,
    Evidence,
    Verdict,
    compare_images,
    hash_views,
    mark_difference,
    read_pixels,
    reduce_to_colours,
)
from tests.lookalikes import draw_invoice, draw_meme, draw_pattern, draw_product

DRAWINGS = [draw_meme, draw_invoice, draw_product]
CHANGES = {
    "brighter": lambda image: image.point(lambda level: level + 15),
    "darker": lambda image: ImageEnhance.Brightness(image).enhance(0.8),
    "gamma": lambda image: image.point(lambda level: 255 * (level / 255) ** 0.75),
    "warmer": lambda image: Image.fromarray(np.uint8(np.asarray(image) + np.array([20, 0, -15]))),
}


def observe(image, scale=1.0):
    """Return the evidence for a JPEG of quality 75."""
    file = io.BytesIO()
    image.resize((round(scale * image.width), round(scale * image.height))).save(file, "JPEG")
    return Evidence(hash_views(file.getvalue())[0].thumbnail, read_pixels(file.getvalue()))


def forget(evidence, marks=()):
    return Evidence(reduce_to_colours(evidence.sketch), marks=marks)


@pytest.mark.parametrize("draw", DRAWINGS)
def test_pixels_tell_copies_from_lookalikes(draw):
    original = observe(draw(0))
    assert compare_images(original, observe(draw(0), 0.7)) == Verdict.COPY
    assert compare_images(original, observe(draw(1))) == Verdict.OTHER


@pytest.mark.parametrize("change", CHANGES)
def test_a_brightened_or_recoloured_copy_is_uncertain_whatever_is_known(change):
    image = draw_pattern(3, (200, 150)).point(lambda level: 20 + 0.8 * level)
    original, changed = observe(image), observe(CHANGES[change](image))
    for known in (original, Evidence(original.sketch), forget(original)):
        assert compare_images(known, changed) == Verdict.UNCERTAIN


def test_without_its_file_an_image_has_no_certain_copy_but_other_colours():
    removed = forget(observe(draw_product(0)))
    assert len(removed.sketch) == COLOURS_BYTES
    verdicts = [compare_images(removed, observe(draw_product(number))) for number in range(3)]
    assert verdicts == [Verdict.UNCERTAIN, Verdict.OTHER, Verdict.OTHER]


@pytest.mark.parametrize("draw", [draw_meme, draw_invoice])
def test_a_mark_admits_its_lookalike_in_another_encoding_and_no_copy(draw):
    original = observe(draw(0))
    removed = forget(original, [mark_difference(original, observe(draw(1)))])
    assert compare_images(removed, observe(draw(1), 0.9)) == Verdict.OTHER
    for scale in (0.4, 0.9):
        assert compare_images(removed, observe(draw(0), scale)) == Verdict.UNCERTAIN


def test_a_copy_between_bars_is_no_other_image():
    image = draw_pattern(4, (240, 160))
    padded = ImageOps.expand(image, border=(0, 48), fill="black")
    assert compare_images(observe(image), observe(padded)) != Verdict.OTHER
