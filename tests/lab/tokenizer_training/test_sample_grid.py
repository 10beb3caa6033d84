from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from nextscale.infra.config import build
from nextscale.infra.sequence.paper_schedules import nearest_row
from nextscale.lab.tokenizer_training.images import NamedImage, resize_to_schedule
from nextscale.lab.tokenizer_training.sample_grid import write_sample_grid
from nextscale.tokenize_offline.model.tokenizer import Tokenizer, TokenizerSettings


@pytest.fixture(scope="module")
def tokenizer(tiny_training: dict[str, Any]) -> Tokenizer:
    """A tiny tokenizer with random weights, because the quality of the tiles is not checked."""
    torch.manual_seed(0)
    return Tokenizer(build(TokenizerSettings, tiny_training["tokenizer"])).eval()


@pytest.fixture(scope="module")
def odd(sample_images: list[NamedImage]) -> list[NamedImage]:
    """A square, a very tall and a very wide image."""
    rgb = sample_images[0].rgb
    tall = np.ascontiguousarray(rgb[:, 100:220])
    wide = np.ascontiguousarray(rgb[60:200])
    name = "a/name/in/日本語/and far too long for what is below one small image, really.jpg"
    return [sample_images[0], NamedImage(name, tall), NamedImage("wide", wide)]


@pytest.mark.nightly
def test_the_grid_contains_the_original_image_exactly_once(
    tokenizer: Tokenizer, odd: list[NamedImage], tmp_path: Path
) -> None:
    # The file is a PNG even without the suffix.
    write_sample_grid(tokenizer, odd, 256, tmp_path / "grid")
    with Image.open(tmp_path / "grid") as image:
        assert image.format == "PNG"
        sheet = np.asarray(image)
    # A row has 6 tiles of 320 pixels, with gaps of 8 pixels.
    assert max(sheet.shape[:2]) < 6 * 330
    square = resize_to_schedule(odd[0], 256)[1]
    # Search the grid for the first pixel row of the square image.
    red_channel = sheet[:, :, 0].tobytes()
    first_row = square[0, :, 0].tobytes()
    assert red_channel.count(first_row) == 1
    top, left = divmod(red_channel.index(first_row), sheet.shape[1])
    assert (sheet[top : top + 256, left : left + 256] == square).all()


@pytest.mark.nightly
def test_a_grid_from_an_iterator_has_reproducible_bytes(
    tokenizer: Tokenizer, odd: list[NamedImage], tmp_path: Path
) -> None:
    for name in ("one.png", "two.png"):
        write_sample_grid(tokenizer, iter(odd[:2]), 256, tmp_path / name)
    assert (tmp_path / "one.png").read_bytes() == (tmp_path / "two.png").read_bytes()


@pytest.mark.nightly
def test_images_that_are_larger_than_a_tile_are_downscaled(
    tokenizer: Tokenizer, odd: list[NamedImage], tmp_path: Path
) -> None:
    # `odd[1]` is a very tall image.
    write_sample_grid(tokenizer, odd[1:2], 512, tmp_path / "grid.png")
    height, width = nearest_row(*odd[1].rgb.shape[:2]).image_size(512)
    assert height > 512
    with Image.open(tmp_path / "grid.png") as image:
        # The only row has 6 tiles of 512 pixels, with labels and gaps.
        assert 512 < image.height < 600
        assert image.width > 6 * 512 * width // height


def test_a_grid_without_images_is_an_error(tokenizer: Tokenizer, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="needs one image"):
        write_sample_grid(tokenizer, [], 256, tmp_path / "grid.png")
