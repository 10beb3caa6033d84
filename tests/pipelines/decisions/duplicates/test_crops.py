"""Thumbnails confirm crops and mirror images, and keep similar images apart."""

import numpy as np
import pytest
from PIL import Image, ImageOps

from nextscale.infra.image.pixels import decode
from nextscale.operators.image.detail import smooth_thumbnail, split_thumbnail
from nextscale.operators.image.perceptual_hash import (
    DEFAULT_MAX_DIFFERENCE,
    local_differences,
    tiny_thumbnail,
)
from nextscale.pipelines.decisions.duplicates import crops
from nextscale.pipelines.decisions.duplicates.crops import (
    Cropped,
    crop_differences,
)
from tests.image_copies import SHIRT_COLOURS, draw_chart, draw_shirt, random_crop, to_jpeg

LIMIT = Cropped().max_difference


@pytest.fixture(params=["photos", "shirts", "bars", "line", "dots"])
def originals(request, photos):
    if request.param == "photos":
        return [Image.open(photos / f"{name}.png") for name in ("astronaut", "chelsea", "coffee")]
    if request.param == "shirts":
        return [draw_shirt(colour) for colour in SHIRT_COLOURS]
    return [draw_chart(request.param, seed) for seed in range(5)]


def test_crops_and_mirror_images_are_confirmed(originals):
    rng = np.random.default_rng(0)
    differences = []
    for image in originals:
        original = smooth_thumbnail(np.asarray(image))
        mirrored = ImageOps.mirror(image)
        for copy in (mirrored, random_crop(image, rng), random_crop(mirrored, rng)):
            # The copy is also compressed with JPEG quality 60, and either image may come first.
            pair = [original, smooth_thumbnail(decode(to_jpeg(copy, 60)).rgb)]
            rng.shuffle(pair)
            differences.append(crop_differences(pair[0], pair[1:]))
    # At least 90% of the copies are within the default `max_difference`.
    assert np.mean(np.array(differences) <= LIMIT) >= 0.9


def test_neither_check_confirms_different_images(originals):
    """Each image is compared with all earlier ones, by the crop check and the perceptual check."""
    smooth = [smooth_thumbnail(np.asarray(image)) for image in originals]
    tiny = [tiny_thumbnail(np.asarray(image)) for image in originals]
    for index in range(1, len(originals)):
        assert crop_differences(smooth[index], smooth[:index]).min() > LIMIT
        assert local_differences(tiny[index], tiny[:index]).min() > DEFAULT_MAX_DIFFERENCE


def test_the_coarse_errors_equal_those_of_the_resampled_views(originals):
    whole, crop, *_ = (
        split_thumbnail(smooth_thumbnail(np.asarray(image)))[0] for image in originals
    )
    views = crops._resample(whole, crops._WINDOWS, crops._WINDOWS, crops._COARSE_SIDE)
    for other in (whole, crop):
        for errors, plane in zip(
            crops._coarse_errors(whole, other), (other, np.fliplr(other)), strict=True
        ):
            target = crops._resample(plane, crops._WHOLE, crops._WHOLE, crops._COARSE_SIDE)
            expected = np.sqrt(np.square(views - target).mean(axis=(2, 3)))
            np.testing.assert_allclose(errors, expected, atol=0.1)  # The unit is a grey level.
