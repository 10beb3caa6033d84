"""Images of any shape are resized and cropped to a level."""

import io
from pathlib import Path

import duckdb
import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.image.pixels import DecodeError, crop_to_aspect, decode
from nextscale.infra.sequence.paper_schedules import ROWS, nearest_row
from nextscale.operators.image.level_image import LevelImage

AT_256 = LevelImage(256, 95, 0.5)


def test_an_image_with_the_size_of_a_schedule_is_not_cropped() -> None:
    for schedule in ROWS:
        size = schedule.image_size(256)
        assert AT_256.target(*size) == size
        rgb = np.full((*size, 3), 99, np.uint8)
        result = AT_256.cut(rgb, size, size)
        assert Image.open(io.BytesIO(result["image"])).size == (result["width"], result["height"])
        assert (result["height"], result["width"], result["cropped"]) == (*size, 0.0)


@pytest.mark.parametrize("size", [(256, 256), (300, 1000), (1000, 300), (720, 1280)])
def test_one_pixel_less_is_too_small(size: tuple[int, int]) -> None:
    target = AT_256.target(*size)
    assert target == nearest_row(*size).image_size(256)
    for smaller in ((target[0] - 1, target[1]), (target[0], target[1] - 1)):
        with pytest.raises(DecodeError) as raised:
            AT_256.target(*smaller)
        assert raised.value.type == "too_small_for_level"
        assert str(raised.value).startswith(f"{smaller[1]}x{smaller[0]} is below")


def test_the_error_for_an_elongated_image_states_the_cropped_share() -> None:
    # `AT_256` may crop away at most half of an image.
    target = AT_256.target(128, 1200)
    rgb = np.zeros((128, 1200, 3), np.uint8)
    # Cropping from 1:9.4 to the widest schedule, 1:4, removes 57% of the image.
    with pytest.raises(
        DecodeError, match="57% would be cropped away, the maximum is 50%"
    ) as raised:
        AT_256.cut(rgb, target, (256, 2400))
    assert raised.value.type == "too_elongated"

    # With a `max_cropped` of 1, the same image is accepted.
    assert LevelImage(256, 95, 1.0).cut(rgb, target, (256, 2400))["cropped"] > 0.5


def test_invalid_settings_are_rejected() -> None:
    for settings, message in (
        ((300, 95, 0.5), "level is 300: choose 64, 128, 256, 512, 1024"),
        ((256, 101, 0.5), "jpeg_quality is 101: use 1 to 100"),
        ((256, 95, -0.1), r"max_cropped is -0\.1: use 0 to 1"),
    ):
        with pytest.raises(ValueError, match=message):
            LevelImage(*settings)  # type: ignore[arg-type]


@pytest.mark.parametrize("format_", ["JPEG", "PNG"])
def test_a_file_is_resized_only_once(photos: Path, format_: str) -> None:
    file = io.BytesIO()
    Image.open(photos / "astronaut.png").save(file, format_)
    rgb = decode(file.getvalue()).rgb
    expected = AT_256.cut(rgb, (256, 256), (512, 512))
    assert AT_256.of_file(file.getvalue())["image"] == expected["image"]


def test_pixels_that_are_not_square_are_corrected_before_cropping() -> None:
    file = io.BytesIO()
    # These pixels are half as wide as high, so the image is displayed as a square.
    Image.new("RGB", (1000, 500)).save(file, "JPEG", dpi=(200, 100))
    result = AT_256.of_file(file.getvalue())
    assert (result["height"], result["width"], result["cropped"]) == (256, 256, 0.0)


@pytest.mark.parametrize("sizes", [(), ((256, 256),)])
def test_the_sql_condition_predicts_which_images_fit(sizes) -> None:
    level = LevelImage(256, sizes=sizes)

    def fits(height: int, width: int) -> bool:
        try:
            _, cropped = crop_to_aspect(np.empty((height, width, 0)), *level.target(height, width))
        except DecodeError:
            return False
        return cropped <= level.max_cropped

    heights, widths = np.random.default_rng(0).lognormal(5.8, 0.8, (2, 1000)).astype(int) + 1
    with duckdb.connect() as con:
        con.register("images", pa.table({"height": heights, "width": widths}))
        predicted = [
            value for (value,) in con.sql(f"SELECT {level.fits_sql} FROM images").fetchall()
        ]
    assert predicted == list(map(fits, heights.tolist(), widths.tolist(), strict=True))
    assert 100 < sum(predicted) < 900
