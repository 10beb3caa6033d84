"""Colour against the formulas, drawings against images."""

import pickle
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from nextscale.infra.image.arrays import thumbnail
from nextscale.infra.image.pixels import Pixels, decode, encode_jpeg, resize_crop, to_struct
from nextscale.infra.schema import ERROR
from nextscale.operators.image.colour import Colour, colour_scores


@pytest.fixture(scope="module")
def images(photos: Path) -> dict[str, Pixels]:
    names = ["astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg", "china.jpg", "flower.jpg"]
    return {name: decode((photos / name).read_bytes(), 512).rgb for name in names}


def drawing(seed: int) -> Pixels:
    """Lines, boxes and words, as in a diagram."""
    rng = np.random.default_rng(seed)
    page = np.full((480, 640, 3), 255, np.uint8)
    for _ in range(12):
        (x, y) = rng.integers(0, (480, 380))
        (w, h) = rng.integers(40, (140, 90))
        fill = [float(v) for v in rng.integers(90, 256, 3)]
        cv2.rectangle(page, (int(x), int(y)), (int(x + w), int(y + h)), fill, -1)
        cv2.rectangle(page, (int(x), int(y)), (int(x + w), int(y + h)), (0, 0, 0), 2)
        where = (int(x) + 5, int(y) + 25)
        cv2.putText(page, f"box {x}", where, cv2.FONT_HERSHEY_SIMPLEX, 0.6, (0, 0, 0), 2)
    return page


PIXELS = arrays(np.uint8, st.tuples(st.integers(1, 40), st.integers(1, 40), st.just(3)))


@settings(max_examples=80, deadline=None)
@given(rgb=PIXELS)
def test_colour_scores_match_their_formulas(rgb: Pixels) -> None:
    """The images are too small to be downscaled, and the reference uses floating point."""
    score = colour_scores(rgb)
    red, green, blue = (rgb[..., i].astype(float) for i in range(3))
    red_green = red - green
    yellow_blue = (red + green) / 2 - blue
    spread = np.hypot(red_green.std(), yellow_blue.std())
    mean = np.hypot(red_green.mean(), yellow_blue.mean())
    # This is the metric of Hasler and Süsstrunk, whose maximum is 298.
    assert score.colourfulness == pytest.approx(spread + 0.3 * mean, abs=1e-6)
    assert 0 <= score.colourfulness <= 298

    # The entropy of the luma histogram is at most 8 bits.
    luma = np.asarray(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY))
    shares = np.unique(luma, return_counts=True)[1] / luma.size
    assert score.entropy == pytest.approx(-(shares * np.log2(shares)).sum(), abs=1e-9)
    assert 0 <= score.entropy <= 8
    chroma = rgb.max(-1).astype(int) - rgb.min(-1)
    # A pixel is grey if its channels differ by at most 8.
    assert score.grey_fraction == (chroma <= 8).mean()
    assert 0 <= score.line_art <= 1


def test_colourfulness_matches_a_manual_calculation() -> None:
    red_and_cyan = np.zeros((2, 100, 3), np.uint8)
    red_and_cyan[0] = (255, 0, 0)
    red_and_cyan[1] = (0, 255, 255)
    # R - G is ±255 and (R + G) / 2 - B is ±127.5, so both have the mean 0.
    assert colour_scores(red_and_cyan).colourfulness == pytest.approx(np.hypot(255, 127.5))
    # A single colour has no spread, so only 0.3 times its mean counts.
    red = np.full((50, 50, 3), (255, 0, 0), np.uint8)
    assert colour_scores(red).colourfulness == pytest.approx(0.3 * np.hypot(255, 127.5))


def test_pale_grey_and_sepia_copies_have_a_low_colourfulness(images: dict[str, Pixels]) -> None:
    for name, rgb in images.items():
        score = colour_scores(rgb)
        # The original photos are colourful, use many grey levels and have few grey pixels.
        assert 30 < score.colourfulness < 120, name
        assert 6 < score.entropy < 7.9, name
        assert score.grey_fraction < 0.3, name
        luma = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY)
        grey = np.repeat(np.asarray(luma)[..., None], 3, 2)

        # Mixing with grey halves the saturation, and thus about halves the colourfulness.
        pale = (rgb // 2 + grey // 2).astype(np.uint8)
        assert 0 < colour_scores(pale).colourfulness < 0.6 * score.colourfulness, name
        # The first score is the colourfulness.
        assert colour_scores(grey)[0] == 0, name
        assert colour_scores(decode(encode_jpeg(grey, 60)).rgb).grey_fraction == 1, name
        # A sepia tint counts as colour.
        sepia = np.clip(grey * [1.07, 0.95, 0.74], 0, 255).astype(np.uint8)
        assert colour_scores(sepia).grey_fraction < 0.3, name
        assert 5 < colour_scores(sepia).colourfulness < 45, name


def test_a_plain_grey_image_is_all_grey_and_has_no_other_score() -> None:
    # The scores are colourfulness, entropy, grey fraction and line art.
    for value in (0, 77, 255):
        assert colour_scores(np.full((300, 400, 3), value, np.uint8)) == (0, 0, 1, 0)


@pytest.mark.parametrize("quality", [None, 90, 60])
@pytest.mark.parametrize("scale", [1.0, 0.6])
def test_the_line_art_score_separates_drawings_from_photos(
    images: dict[str, Pixels], assets: Path, quality: int | None, scale: float
) -> None:
    def score(rgb: Pixels) -> float:
        h, w = rgb.shape[:2]
        if scale != 1:
            rgb = resize_crop(rgb, round(h * scale), round(w * scale))[0]
        # Index 3 is the line art score. A quality of None skips the JPEG compression.
        return colour_scores(rgb if quality is None else decode(encode_jpeg(rgb, quality)).rgb)[3]

    drawings = [drawing(seed) for seed in range(4)]
    page = (assets / "images/tesseract_phototest.tif").read_bytes()
    drawings.append(decode(page, 512).rgb)
    # The two limits leave a gap between all drawings and all photos.
    assert min(score(rgb) for rgb in drawings) > 0.35
    assert max(score(rgb) for rgb in images.values()) < 0.2


def test_line_art_and_grey_images_are_found_among_the_sample_images(assets: Path) -> None:
    scores = {
        path.name: colour_scores(decode(path.read_bytes(), 512).rgb)
        for path in (assets / "images").iterdir()
    }
    line_art_names = {name for name, score in scores.items() if score.line_art > 0.2}
    assert line_art_names == {"tesseract_phototest.tif"}
    grey_names = {name for name, score in scores.items() if score.grey_fraction > 0.95}
    assert grey_names == {
        "coco_10125.jpg",
        "coco_19924.jpg",
        "skimage_text.png",
        "tesseract_phototest.tif",
        "wesaturate_keong_gray.png",
    }
    assert grey_names == {name for name, score in scores.items() if score.colourfulness == 0}


@settings(max_examples=40, deadline=None)
@given(height=st.integers(1, 200), width=st.integers(1, 200), side=st.integers(1, 60))
def test_a_thumbnail_contains_the_means_of_pixel_blocks(height: int, width: int, side: int) -> None:
    rgb = np.random.default_rng(height).integers(0, 256, (height, width, 3), dtype=np.uint8)
    small = thumbnail(rgb, side)
    h, w = small.shape[:2]
    # The image is halved repeatedly, but only until its short side is at most `side`.
    factor = 2 ** int(np.log2(height // h))
    assert min(h, w) <= side
    assert factor == 1 or min(height, width) // (factor // 2) > side
    assert (h, w) == (height // factor, width // factor)
    blocks = rgb[: h * factor, : w * factor].reshape(h, factor, w, factor, 3).astype(float)
    # Each halving rounds once.
    assert np.abs(small - blocks.mean((1, 3))).max() <= 0.5 * np.log2(factor) + 1e-6


def test_the_operator_adds_its_columns_and_leaves_failed_rows_null(
    images: dict[str, Pixels],
) -> None:
    first, second = list(images.values())[:2]
    failed = {"stage": "probe", "type": "empty", "message": ""}
    # The second row has an error, and the third has no image.
    errors = pa.array([None, failed, None], ERROR.type)
    table = pa.table({"image": to_struct([first, second, None]), "error": errors})
    batch = Colour()(table)
    assert batch.column_names == ["image", "error", *Colour.writes.names]
    for i, field in enumerate(Colour.writes):
        expected = [pytest.approx(colour_scores(first)[i]), None, None]
        assert batch[field.name].to_pylist() == expected
        assert batch.schema.field(field.name).equals(field, check_metadata=True)

    # The operator also works on a single row and an empty batch, and can be pickled.
    assert Colour()(table.slice(0, 1)).to_pylist() == batch.slice(0, 1).to_pylist()
    assert Colour()(table.slice(0, 0)).num_rows == 0
    assert pickle.loads(pickle.dumps(Colour())) == Colour()
