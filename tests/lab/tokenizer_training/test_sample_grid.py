from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from nextscale.infra.sequence.paper_schedules import nearest_row
from nextscale.lab.tokenizer_training.images import NamedImage, resize_to_schedule
from nextscale.lab.tokenizer_training.sample_grid import write_sample_grid
from nextscale.tokenize_offline.model.tokenizer import Tokenizer


@pytest.fixture(scope="module")
def odd(sample_images: list[NamedImage]) -> list[NamedImage]:
    """A square, a very tall and a very wide image."""
    rgb = sample_images[0].rgb
    tall = np.ascontiguousarray(rgb[:, 100:220])
    wide = np.ascontiguousarray(rgb[60:200])
    name = "a/name/in/日本語/and far too long for what is below one small image, really.jpg"
    return [sample_images[0], NamedImage(name, tall), NamedImage("wide", wide)]


@pytest.mark.integration
def test_the_first_column_shows_the_photographs(
    tokenizer: Tokenizer, odd: list[NamedImage], tmp_path: Path
) -> None:
    write_sample_grid(tokenizer, odd, 256, tmp_path / "grid")  # a PNG whatever the name
    with Image.open(tmp_path / "grid") as image:
        assert image.format == "PNG"
        sheet = np.asarray(image)
    assert max(sheet.shape[:2]) < 6 * 330
    square = resize_to_schedule(odd[0], 256)[1]
    blocks = np.lib.stride_tricks.sliding_window_view(sheet[:, :, 0], (1, 256))[:, :, 0]
    found = np.argwhere((blocks == square[0, :, 0]).all(axis=2))
    assert len(found) == 1
    top, left = found[0]
    assert (sheet[top : top + 256, left : left + 256] == square).all()


@pytest.mark.integration
def test_same_bytes_and_a_single_pass(
    tokenizer: Tokenizer, odd: list[NamedImage], tmp_path: Path
) -> None:
    for name in ("one.png", "two.png"):
        write_sample_grid(tokenizer, iter(odd[:2]), 256, tmp_path / name)
    assert (tmp_path / "one.png").read_bytes() == (tmp_path / "two.png").read_bytes()


@pytest.mark.integration
def test_large_levels_are_bounded(
    tokenizer: Tokenizer, odd: list[NamedImage], tmp_path: Path
) -> None:
    write_sample_grid(tokenizer, odd[1:2], 512, tmp_path / "grid.png")
    height, width = nearest_row(*odd[1].rgb.shape[:2]).image_size(512)
    assert height > 512
    with Image.open(tmp_path / "grid.png") as image:
        assert 512 < image.height < 600
        assert image.width > 6 * 512 * width // height


def test_no_photographs_are_a_mistake(tokenizer: Tokenizer, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="needs one image"):
        write_sample_grid(tokenizer, [], 256, tmp_path / "grid.png")
