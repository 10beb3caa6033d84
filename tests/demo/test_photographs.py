"""Every photograph of the paper's demo has its file, and every crop has its size and caption."""

import io
import itertools

import pytest
from PIL import Image, ImageChops, ImageStat

from nextscale.examples.demo.photographs import (
    Photograph,
    crop_boxes,
    describe,
    original_and_crops,
    read_photographs,
)
from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.paper_schedules import nearest_row

pytestmark = pytest.mark.nightly

PLAIN = {"caption": "A hill.", "attribution": "someone", "licence": "CC0-1.0"}


def test_every_entry_is_complete_and_its_file_is_installed() -> None:
    photographs = read_photographs()
    assert len({photograph.stem for photograph in photographs}) == len(photographs) == 28
    for photograph in photographs:
        image = Image.open(io.BytesIO(photograph.read()))
        assert photograph.caption.endswith(".")
        assert 4 <= len(photograph.caption.split()) <= 30
        assert photograph.attribution
        assert photograph.licence

        # The caption of a crop needs a subject, and objects (`things`) or backgrounds (`grounds`).
        assert bool(photograph.crops) == bool(photograph.subject)
        if photograph.crops:
            assert photograph.things or photograph.grounds
        for boxes in (*photograph.things.values(), *photograph.grounds.values()):
            for left, top, right, bottom in boxes:
                assert 0 <= left < right <= image.width
                assert 0 <= top < bottom <= image.height


def test_a_crop_has_the_pixels_and_the_caption_of_its_box() -> None:
    photograph = read_photographs()[0]
    original, *crops = original_and_crops(photograph)
    image = Image.open(io.BytesIO(original.data))
    assert len({crop.name for crop in crops}) == len(crops) > 1
    for _, data, facts in crops:
        # JPEG changes the pixels, but less than a shift of the box by one pixel would.
        crop = Image.open(io.BytesIO(data))
        left, top, right, bottom = facts["box"]
        errors = {}
        for x, y in itertools.product((-1, 0, 1), repeat=2):
            shifted = image.crop((left + x, top + y, right + x, bottom + y))
            errors[x, y] = sum(ImageStat.Stat(ImageChops.difference(crop, shifted)).mean)
        assert min(errors, key=errors.get) == (0, 0)

        # The crop has lost no more than any JPEG file of quality 92, also in its colours.
        reference = io.BytesIO()
        image.crop(facts["box"]).save(reference, "JPEG", quality=92, subsampling=0)
        reference_error = ImageChops.difference(Image.open(reference), image.crop(facts["box"]))
        assert errors[0, 0] <= sum(ImageStat.Stat(reference_error).mean)
        assert facts["caption"] == describe(photograph, facts["box"])


def test_crops_lie_inside_their_photograph_and_need_no_enlargement() -> None:
    num_crops = 0
    for photograph in read_photographs():
        size = Image.open(io.BytesIO(photograph.read())).size
        for crop in photograph.crops:
            boxes = crop_boxes(size, crop)
            assert len(set(boxes)) == len(boxes)
            for left, top, right, bottom in boxes:
                assert 0 <= left < right <= size[0]
                assert 0 <= top < bottom <= size[1]
                assert (right - left, bottom - top) == crop

                # The crop is at least as large as its training size at level 256.
                level_size = nearest_row(bottom - top, right - left).image_size(256)
                assert min((bottom - top) / level_size[0], (right - left) / level_size[1]) >= 1
                caption = describe(photograph, (left, top, right, bottom))
                assert caption.startswith(f"Detail of {photograph.subject}: ")
                num_crops += 1

    # This is the total number of crops in the demo.
    assert num_crops == 205


def test_crops_are_spread_evenly() -> None:
    # Neighbouring crops overlap by half of their width.
    assert crop_boxes((400, 100), (100, 100)) == [
        (left, 0, left + 100, 100) for left in (0, 50, 100, 150, 200, 250, 300)
    ]
    # If there is no room for two crops, a single crop is centred.
    assert crop_boxes((110, 100), (100, 100)) == [(5, 0, 105, 100)]


def test_the_caption_of_a_crop_names_the_objects_in_it() -> None:
    # All boxes are (left, top, right, bottom). `things` are objects, and `grounds` backgrounds.
    photograph = Photograph(
        file="hill.png",
        package="scikit-image",
        subject="a hill",
        things={
            "a tree": ((0, 0, 40, 40),),
            "a pair of birds": ((60, 0, 70, 10), (90, 90, 100, 100)),
            "a barn": ((35, 60, 65, 100),),
        },
        grounds={"sky": ((0, 0, 100, 30),), "grass": ((0, 60, 50, 100), (70, 60, 100, 100))},
        **PLAIN,
    )
    assert describe(photograph, (0, 0, 50, 50)) == "Detail of a hill: a tree and sky."

    # This crop contains only the right half of the barn.
    assert describe(photograph, (50, 50, 100, 100)) == (
        "Detail of a hill: a pair of birds, part of a barn and grass."
    )
    assert describe(photograph, (0, 10, 100, 90)) == (
        "Detail of a hill: a tree, a barn, sky and grass."
    )
    # This crop contains neither an object nor a background.
    with pytest.raises(AssertionError, match="nothing is known"):
        describe(photograph, (42, 31, 58, 58))


def test_a_missing_file_is_reported_with_its_install_command() -> None:
    photograph = Photograph(file="hill.png", package="scikit-image", **PLAIN)
    with pytest.raises(ConfigError, match=r"hill\.png .*not in .*scikit-image: .*pip install"):
        photograph.read()
