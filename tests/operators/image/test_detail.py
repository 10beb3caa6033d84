"""An original has more detail than its worse copies, whatever their size."""

import io
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image, ImageOps

from nextscale.infra.image import decoding
from nextscale.infra.schema import ERROR
from nextscale.operators.image.detail import Detail
from nextscale.operators.image.probe import Probe
from tests.image_copies import draw_chart, random_crop, scale, to_jpeg


def details(files, **options):
    batch = pa.table({"bytes": files, "error": pa.nulls(len(files), ERROR.type)})
    return Detail()(Probe(**options)(batch))["detail"].to_pylist()


@pytest.mark.parametrize("name", ["astronaut.png", "chelsea.png", "coffee.png", "bars", "line"])
def test_the_original_has_the_most_detail(photos, name):
    image = Image.open(photos / name) if name.endswith(".png") else draw_chart(name, 0)
    crop = random_crop(image, np.random.default_rng(0))
    copies = [
        # These copies were shrunk and then enlarged beyond the original size.
        to_jpeg(scale(image.reduce(3), 3.3)),
        to_jpeg(scale(image.reduce(2), 4)),
        # These copies are larger, but have the low JPEG qualities 6 and 15.
        to_jpeg(scale(image, 1.05), 6),
        to_jpeg(scale(image, 2), 15),
        # These copies are smaller or cropped.
        to_jpeg(scale(image, 0.7)),
        to_jpeg(crop),
        to_jpeg(crop.resize(image.size)),
    ]
    # The original is the last file.
    assert np.argmax(details([*copies, to_jpeg(image, 85)])) == len(copies)


@pytest.mark.parametrize("full_size", [False, True])
def test_detail_is_measured_at_full_size(photos, full_size):
    path = photos / "coffee.png"
    files = [path.read_bytes(), to_jpeg(Image.open(path))]
    # `Probe` shrinks the images to 64 pixels, which must not lower their detail score.
    downscaled = details(files, short_side=64, full_size=full_size)
    assert downscaled == pytest.approx(details(files), rel=0.02)


@pytest.mark.parametrize("options", [{"short_side": 64, "full_size": True}, {"short_side": 600}])
def test_an_image_with_bars_is_decoded_once(photos, options):
    padded = ImageOps.pad(Image.open(photos / "coffee.png"), (600, 600))
    with patch.object(decoding, "decode_file", wraps=decoding.decode_file) as decode_file:
        [detail] = details([to_jpeg(padded)], crop_bars=True, **options)
    assert detail > 0
    assert decode_file.call_count == 1


def test_a_damaged_file_has_no_detail_score_and_a_single_pixel_scores_1():
    file = io.BytesIO()
    Image.new("RGB", (1, 1)).save(file, "PNG")
    assert details([b"not an image", file.getvalue()]) == [None, 1]
