"""Images as arrays, and the error of files that are not images."""

import pickle

import numpy as np
import pytest
from PIL import Image

from nextscale.infra.image.arrays import DecodeError, resize, resize_by_halving


def test_an_error_can_be_sent_to_another_process() -> None:
    error = pickle.loads(pickle.dumps(DecodeError("corrupt", "a damaged header")))
    assert (error.type, str(error)) == ("corrupt", "a damaged header")


def test_downscaling_averages_blocks_of_pixels() -> None:
    rgb = np.random.default_rng(0).integers(0, 256, (64, 96, 3), dtype=np.uint8)
    # Reducing 64 x 96 pixels to 16 x 24 averages blocks of 4 x 4 pixels.
    block_means = rgb.reshape(16, 4, 24, 4, 3).mean((1, 3))
    small = resize(rgb, 16, 24)
    # Rounding to integers changes a mean by at most 0.5.
    assert np.abs(small - block_means).max() <= 0.5


@pytest.mark.parametrize("size", [(440, 440), (300, 300), (224, 224), (192, 192), (31, 150)])
def test_resizing_by_halving_is_as_close_to_lanczos_as_area_averaging(photos, size) -> None:
    height, width = size
    image = Image.open(photos / "astronaut.png").convert("RGB")
    reference = np.asarray(image.resize((width, height), Image.Resampling.LANCZOS), np.float32)
    area_error = np.abs(resize(np.asarray(image), height, width) - reference).mean()
    error = np.abs(resize_by_halving(np.asarray(image), height, width) - reference).mean()
    assert error < 1.15 * area_error


@pytest.mark.parametrize("side", [64, 80, 100, 128, 200])
def test_resizing_by_halving_keeps_the_brightness_of_thin_lines(side) -> None:
    expected = 255 * 32 / side
    for row in range(4, side - 4):
        rgb = np.zeros((side, side, 3), np.uint8)
        rgb[row] = 255
        brightness = resize_by_halving(rgb, 32, 32)[:, 0, 0].sum()
        assert brightness == pytest.approx(expected, rel=0.15)
