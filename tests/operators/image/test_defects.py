"""Hidden JPEG compression and enlargement of real photographs."""

import io

import pyarrow as pa
import pytest
from PIL import Image

from benchmarks.meaning import altered, jpeg
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.defects import Defects


def measure(image):
    file = io.BytesIO()
    image.save(file, "PNG", compress_level=0)
    batch = pa.table({"bytes": [file.getvalue()], "error": pa.nulls(1, ERROR_TYPE)})
    return Defects()(batch).to_pylist()[0]


@pytest.fixture(params=["astronaut.png", "coffee.png", "china.jpg"])
def photo(photos, request):
    with Image.open(photos / request.param) as image:
        return image.convert("RGB")


def test_compression_and_enlargement_are_detected_only_in_altered_copies(photo):
    # Names start with "JPEG" for copies of quality 25, and with "x" for enlarged copies.
    for name, image in altered(photo, 25).items():
        row = measure(image)
        # The limit leaves room for an error in the estimate of the quality 25.
        assert (row["jpeg_quality"] <= 35) == name.startswith("JPEG"), name
        if not name.startswith("JPEG"):
            assert (row["enlargement"] >= 1.5) == name.startswith("x"), name


@pytest.mark.parametrize("quality", [10, 30, 50, 75])
def test_the_quality_is_estimated_also_after_a_rotation(photo, quality):
    rotated = jpeg(photo, quality).transpose(Image.Transpose.ROTATE_90)
    assert measure(rotated)["jpeg_quality"] == pytest.approx(quality, abs=3)


@pytest.mark.parametrize("size", [(1, 1), (500, 9), (200, 200)])
def test_images_without_detail_have_no_values(size):
    row = measure(Image.new("RGB", size, "red"))
    assert (row["jpeg_quality"], row["enlargement"], row["error"]) == (None, None, None)
