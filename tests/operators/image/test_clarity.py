"""Sharp is high, blurred is low, and the pixel count does not matter."""

import pickle
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.image.pixels import Pixels, decode, resize_crop, to_struct
from nextscale.infra.schema import ERROR
from nextscale.operators.image.clarity import Clarity, clarity


@pytest.fixture(scope="module")
def images(photos: Path) -> dict[str, Pixels]:
    names = ["astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg", "china.jpg", "flower.jpg"]
    return {name: decode((photos / name).read_bytes(), 512).rgb for name in names}


def blurred(rgb: Pixels, sigma: float) -> Pixels:
    return np.asarray(cv2.GaussianBlur(rgb, (0, 0), sigma), np.uint8)


def scaled(rgb: Pixels, factor: float) -> Pixels:
    h, w = rgb.shape[:2]
    return resize_crop(rgb, round(h * factor), round(w * factor))[0]


def test_sharp_photographs_are_clear_and_blur_lowers_them(images: dict[str, Pixels]) -> None:
    """Clarity ranges from 0 (blurred) to 1 (sharp), and falls with every stronger blur."""
    for name, rgb in images.items():
        scores = [clarity(rgb), *(clarity(blurred(rgb, sigma)) for sigma in (0.7, 1, 1.5, 2, 3, 4))]
        assert scores == sorted(scores, reverse=True), name
        assert scores[0] > 0.7, name
        # Scores 4 and 6 belong to a blur with sigma 2 and 4.
        assert scores[4] < 0.45, name
        assert scores[6] < 0.2, name


def test_motion_blur_in_one_direction_lowers_the_clarity(images: dict[str, Pixels]) -> None:
    for name, rgb in images.items():
        # Average 15 pixels horizontally. This must remove more than 40% of the clarity.
        motion_blurred = np.asarray(cv2.blur(rgb, (15, 1)), np.uint8)
        assert clarity(motion_blurred) < 0.6 * clarity(rgb), name


def test_enlarged_thumbnails_are_unclear(images: dict[str, Pixels]) -> None:
    for name, rgb in images.items():
        h, w = rgb.shape[:2]
        thumbnail = scaled(rgb, 64 / min(h, w))
        # The thumbnail is sharp at its own size.
        assert clarity(thumbnail) > 0.6, name
        # At the photo's size, it is in the lower half of the range from 0 (blurred) to 1 (sharp).
        assert clarity(resize_crop(thumbnail, h, w)[0]) < 0.4, name


def test_a_photo_has_the_same_clarity_at_two_sizes(assets: Path, photos: Path) -> None:
    paths = [photos / "retina.jpg"]
    paths += [assets / f"images/{n}.jpg" for n in ("jxl_flower", "lomiri_aitzgorri", "lomiri_wine")]
    for path in paths:
        full = decode(path.read_bytes()).rgb
        large, small = (scaled(full, side / min(full.shape[:2])) for side in (1024, 512))
        assert clarity(large) == pytest.approx(clarity(small), abs=0.02), path.name
        # The score is also similar if the JPEG decoder downscales the image.
        assert clarity(decode(path.read_bytes(), 512).rgb) == pytest.approx(clarity(small), abs=0.1)


def test_halving_the_size_hardly_changes_the_clarity(images: dict[str, Pixels]) -> None:
    for name, rgb in images.items():
        assert clarity(scaled(rgb, 0.5)) == pytest.approx(clarity(rgb), abs=0.12), name


def test_contrast_hardly_matters(images: dict[str, Pixels]) -> None:
    for name, rgb in images.items():
        # Halve the contrast around the middle grey.
        pale = (rgb // 2 + 64).astype(np.uint8)
        assert clarity(pale) == pytest.approx(clarity(rgb), abs=0.05), name


def test_images_without_detail_have_a_low_clarity() -> None:
    assert clarity(np.full((300, 300, 3), 128, np.uint8)) == 0.0
    # This is a smooth gradient from black to white.
    ramp = np.tile(np.linspace(0, 255, 600).astype(np.uint8)[None, :, None], (400, 1, 3))
    assert clarity(ramp) < 0.4

    # Tiny and very thin images score 0 instead of raising an error.
    for shape in [(1, 1, 3), (9, 500, 3), (10, 10, 3)]:
        assert clarity(np.zeros(shape, np.uint8)) == 0.0


def test_sharp_stripes_are_clear_although_they_vary_in_only_one_direction() -> None:
    stripes = np.zeros((200, 200, 3), np.uint8)
    stripes[:, ::20] = 255
    # Clarity ranges from 0 (blurred) to 1 (sharp).
    assert clarity(stripes) > 0.8


def test_the_operator_adds_its_column_and_leaves_failed_rows_null(
    images: dict[str, Pixels],
) -> None:
    first, second = list(images.values())[:2]
    failed = {"stage": "probe", "type": "empty", "message": ""}
    # The second row has an error, and the third has no image.
    errors = pa.array([None, failed, None], ERROR.type)
    table = pa.table({"image": to_struct([first, second, None]), "error": errors})
    batch = Clarity()(table)
    assert batch["clarity"].to_pylist() == [pytest.approx(clarity(first)), None, None]
    assert batch.schema.field("clarity").equals(Clarity.writes[0], check_metadata=True)

    # The operator also works on a single row, an empty batch, and only failed rows.
    assert Clarity()(table.slice(0, 1))["clarity"][0] == batch["clarity"][0]
    assert Clarity()(table.slice(0, 0))["clarity"].to_pylist() == []
    assert Clarity()(table.slice(1))["clarity"].to_pylist() == [None, None]

    # It can be pickled, and it validates its settings.
    assert pickle.loads(pickle.dumps(Clarity(short_side=99))) == Clarity(short_side=99)
    with pytest.raises(ValueError, match="short_side is 3"):
        Clarity(short_side=3)
