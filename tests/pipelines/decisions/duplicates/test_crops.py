"""Thumbnails confirm crops and mirror images, keep similar images apart, and cost linear time."""

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image, ImageOps

from nextscale.infra.image.pixels import decode
from nextscale.infra.store.storage import Storage
from nextscale.operators.image.detail import smooth_thumbnail
from nextscale.operators.image.perceptual_hash import (
    DEFAULT_MAX_DIFFERENCE,
    local_differences,
    tiny_thumbnail,
)
from nextscale.pipelines.decisions.duplicates.crops import (
    CandidateSearch,
    Cropped,
    crop_differences,
)
from nextscale.pipelines.decisions.duplicates.groups import ThumbnailCheck, form_groups
from tests.image_copies import SHIRT_COLOURS, draw_chart, draw_shirt, random_crop, to_jpeg
from tests.pipelines.decisions.duplicates.test_buckets import link_rows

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


def test_ten_thousand_similar_charts_need_at_most_four_comparisons_each(tmp_path):
    """All pairs are above the threshold. 100 charts have one copy, and one chart has 30."""
    rng = np.random.default_rng(0)
    # Each row has the number of its chart, which is also the row of the original.
    charts = [*range(10_000), *range(50, 10_000, 100), *[7] * 30]
    # All embeddings are near (1, ..., 1), and copies differ only by a little noise.
    vectors = rng.normal(1, 0.07, (10_000, 32))[charts] + rng.normal(0, 0.005, (len(charts), 32))
    keys = pa.array([vector.tobytes() for vector in vectors.astype(np.float16)])
    search = CandidateSearch(Cropped(threshold=0.85), Storage(str(tmp_path)))
    columns = dict.fromkeys(("row", "sample_id", "caption"), np.arange(len(charts)))
    columns["was_kept"] = pa.nulls(len(charts), "string")
    columns |= {"key": keys, "linked_set": link_rows(search, keys)}
    columns |= {"thumbnail": [str(chart).encode() for chart in charts]}
    compared = []

    def compare(thumbnail, others):
        compared.extend(others)
        return np.array([thumbnail != other for other in others])

    # `compare` returns the distance 0 for the same chart, and only this distance is accepted.
    check = ThumbnailCheck("thumbnail", compare, 0, is_expensive=True)
    groups, _ = form_groups(pa.table(columns), search, check)
    assert groups["group"].to_pylist() == charts
    assert len(compared) <= 4 * len(charts)
