"""Bars and frames of known size around real images, and grounds of known share."""

import io
import pickle
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image

from nextscale.infra.image.pixels import Pixels, decode, to_struct
from nextscale.infra.schema import ERROR
from nextscale.operators.image.borders import Bars, Borders, border_scores, find_bars

NAMES = ["astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg", "china.jpg", "flower.jpg"]
COLOURS = [(0, 0, 0), (255, 255, 255), (200, 60, 30)]


@pytest.fixture(scope="module")
def images(photos: Path) -> dict[str, Pixels]:
    return {name: decode((photos / name).read_bytes(), 512).rgb for name in NAMES}


def as_jpeg(rgb: Pixels, quality: int) -> Pixels:
    """What the decoder makes of a JPEG with halved chroma, as they are found."""
    buffer = io.BytesIO()
    Image.fromarray(rgb).save(buffer, "JPEG", quality=quality, subsampling=2)
    return decode(buffer.getvalue(), 512).rgb


def padded(
    rgb: Pixels, sides: tuple[float, float, float, float], colour: tuple[int, int, int]
) -> tuple[Pixels, float]:
    """The image with bars at top, bottom, left, right (shares of its sides), and their area."""
    h, w = rgb.shape[:2]
    top, bottom, left, right = (round(s * n) for s, n in zip(sides, (h, h, w, w), strict=True))
    padded_image = cv2.copyMakeBorder(
        rgb, top, bottom, left, right, cv2.BORDER_CONSTANT, value=[float(c) for c in colour]
    )
    return np.asarray(padded_image, np.uint8), 1 - h * w / (
        padded_image.shape[0] * padded_image.shape[1]
    )


def cut_out(rgb: Pixels, colour: int, radius: float) -> tuple[Pixels, float]:
    """An ellipse of the image on a plain ground, and the ground's share."""
    h, w = rgb.shape[:2]
    mask = np.zeros((h, w), np.uint8)
    cv2.ellipse(mask, (w // 2, h // 2), (int(radius * w), int(radius * h)), 0, 0, 360, 255, -1)
    cutout = np.where(mask[..., None] > 0, rgb, np.uint8(colour)).astype(np.uint8)
    matches_background = (np.abs(rgb.astype(int) - colour).max(-1) <= 8) & (mask > 0)
    return cutout, float(1 - (mask > 0).mean() + matches_background.mean())


@pytest.mark.parametrize("quality", [95, 75, 50])
@pytest.mark.parametrize("colour", COLOURS)
@pytest.mark.parametrize(
    "sides",
    [(0.12, 0.12, 0, 0), (0, 0, 0.07, 0.07), (0.08,) * 4, (0.1, 0, 0, 0)],
    ids=["letterbox", "pillarbox", "frame", "one bar"],
)
def test_the_border_fraction_is_the_area_of_the_bars(
    images: dict[str, Pixels],
    sides: tuple[float, float, float, float],
    colour: tuple[int, int, int],
    quality: int,
) -> None:
    for name in ("astronaut.png", "chelsea.png", "coffee.png", "flower.jpg"):
        # `sides` has the relative size of the top, bottom, left and right bar.
        padded_image, share = padded(images[name], sides, colour)
        if name == "astronaut.png" and colour == (0, 0, 0) and min(sides) == 0:
            # The lower left of this photo is black. The next test covers such images.
            continue
        # The tolerance allows for JPEG artefacts at the edges of the bars.
        assert border_scores(as_jpeg(padded_image, quality)).border_fraction == pytest.approx(
            share, abs=0.015
        )


def test_bars_are_measured_even_if_a_dark_scene_merges_with_one_of_them(
    images: dict[str, Pixels],
) -> None:
    dark = images["flower.jpg"].copy()
    # Draw a black hill that is up to 180 rows high.
    slope = np.arange(dark.shape[1]) // 4 + 20
    dark[np.arange(dark.shape[0])[::-1, None] < slope] = 0
    # Add black bars at the top and the bottom. `share` is their share of the area.
    padded_image, share = padded(dark, (0.12, 0.12, 0, 0), (0, 0, 0))
    assert border_scores(as_jpeg(padded_image, 75)).border_fraction == pytest.approx(
        share, abs=0.015
    )


def test_nested_frames_both_count_as_border(images: dict[str, Pixels]) -> None:
    # Add a white frame, and then black bars at the top and the bottom.
    inner, _ = padded(images["coffee.png"], (0.06,) * 4, (255, 255, 255))
    framed_twice, _ = padded(inner, (0.15, 0.15, 0, 0), (0, 0, 0))
    share = 1 - images["coffee.png"].size / framed_twice.size
    assert border_scores(as_jpeg(framed_twice, 75)).border_fraction == pytest.approx(
        share, abs=0.02
    )


@pytest.mark.integration
def test_the_grey_part_of_an_interrupted_download_counts_as_border(
    images: dict[str, Pixels],
) -> None:
    """Other tools store such an image again, with grey pixels in place of the missing ones."""
    for name, rgb in images.items():
        buffer = io.BytesIO()
        Image.fromarray(rgb).save(buffer, "JPEG", quality=90)
        for share in (0.3, 0.45, 0.6, 0.75):
            truncated = buffer.getvalue()[: int(share * len(buffer.getvalue()))]
            # The appended end marker lets Pillow decode the truncated JPEG.
            stored = np.asarray(Image.open(io.BytesIO(truncated + b"\xff\xd9")))
            # The missing rows are those whose values vary by at most 4.
            grey_fraction = float((np.ptp(stored, axis=1) <= 4).all(axis=-1).mean())
            for turns in range(4):
                recompressed = as_jpeg(np.ascontiguousarray(np.rot90(stored, turns)), 85)
                assert border_scores(recompressed).border_fraction == pytest.approx(
                    grey_fraction, abs=0.06
                ), name

    # A grey background or a grey floor with camera noise is not a border.
    assert border_scores(cut_out(images["coffee.png"], 128, 0.8)[0]).border_fraction == 0
    floor = images["coffee.png"].copy()
    noise = np.random.default_rng(0).normal(128, 3, (120, floor.shape[1], 1))
    wave = 12 * np.sin(np.arange(floor.shape[1]) / 25) + 15
    is_floor = (np.arange(120)[:, None] > wave)[..., None]
    floor[-120:] = np.where(is_floor, noise, floor[-120:]).astype(np.uint8)
    assert border_scores(as_jpeg(floor, 90)).border_fraction == 0


@pytest.mark.integration
def test_the_sample_images_have_no_border(assets: Path) -> None:
    paths = sorted((assets / "images").iterdir())
    # The test would prove nothing if the folder were nearly empty.
    assert len(paths) >= 50
    for path in paths:
        assert border_scores(decode(path.read_bytes(), 512).rgb).border_fraction == 0, path.name


@pytest.mark.integration
def test_only_images_with_a_plain_background_have_a_high_background_fraction(assets: Path) -> None:
    scores = {}
    for path in sorted((assets / "images").iterdir()):
        scores[path.name] = border_scores(decode(path.read_bytes(), 512).rgb)
    with_background = {name for name, score in scores.items() if score.background_fraction > 0.4}
    assert with_background == {
        "tesseract_phototest.tif",  # a page
        "skimage_hubble_deep_field.jpg",  # black space
        "mx_nikon_d3100_leaf.jpg",  # a leaf on even snow
        "mdn_painted.jpg",  # a hand before a yellow wall
    }
    page = scores["tesseract_phototest.tif"]
    space = scores["skimage_hubble_deep_field.jpg"]
    assert page.background_fraction > 0.7
    assert page.background_luma == 255
    assert space.background_luma < 20
    # A clear sky above a landscape does not count as a plain background.
    for name in ("lomiri_aitzgorri.jpg", "sklearn_china.jpg", "skimage_rocket.jpg"):
        assert scores[name].background_fraction < 0.15, name


@pytest.mark.parametrize("quality", [95, 75, 50])
@pytest.mark.parametrize("colour", [0, 128, 255])
def test_the_background_of_a_cutout_is_measured(
    images: dict[str, Pixels], colour: int, quality: int
) -> None:
    for number, (name, rgb) in enumerate(images.items()):
        # Each photo is cut to an ellipse of another size, on a background of the grey `colour`.
        radius = 0.2 + 0.05 * number
        cutout, share = cut_out(rgb, colour, radius)
        score = border_scores(as_jpeg(cutout, quality))
        assert score.background_fraction == pytest.approx(share, abs=0.03), name
        assert score.background_luma == pytest.approx(colour, abs=2), name
        assert score.border_fraction == 0, name  # an object on a background is not a frame


def test_skies_skylines_and_snow_are_not_borders() -> None:
    rng = np.random.default_rng(3)
    noise = rng.normal(0, 2, (400, 600, 1))
    fading = np.linspace(250, 120, 400)[:, None, None]  # a cloudless sky
    sky = np.clip(np.broadcast_to(fading + noise, (400, 600, 3)), 0, 255).astype(np.uint8)
    assert border_scores(sky).border_fraction == 0
    # Only a narrow band of the gradient has the same colour.
    assert border_scores(sky).background_fraction < 0.3
    night = np.zeros((400, 600, 3), np.uint8)
    for left in range(0, 600, 60):  # a skyline, no straight end
        night[rng.integers(150, 350) :, left : left + 60] = rng.integers(60, 255, 3)
    assert border_scores(night).border_fraction == 0
    snow = np.clip(rng.normal(235, 9, (400, 600, 1)), 0, 255).astype(np.uint8).repeat(3, 2)
    assert border_scores(snow).border_fraction == 0


def test_an_image_of_one_colour_is_all_border_and_all_background() -> None:
    for shape in [(300, 400), (1, 1), (5, 4000), (4000, 5)]:
        scores = border_scores(np.full((*shape, 3), (10, 200, 30), np.uint8))
        # The last score is the luma of the colour, with the weights of BT.601.
        assert scores == (1.0, 1.0, pytest.approx(0.299 * 10 + 0.587 * 200 + 0.114 * 30))


SHAPES = st.tuples(st.integers(1, 90), st.integers(1, 90))


@settings(max_examples=60, deadline=None)
@given(shape=SHAPES, seed=st.integers(0, 2**32 - 1), levels=st.integers(1, 256))
def test_scores_stay_in_range_and_do_not_change_upside_down(
    shape: tuple[int, int], seed: int, levels: int
) -> None:
    rgb = np.random.default_rng(seed).integers(0, levels, (*shape, 3), dtype=np.uint8)
    score = border_scores(rgb)
    assert 0 <= score.border_fraction <= 1
    assert 0 <= score.background_fraction <= 1
    assert 0 <= score.background_luma <= 255
    rotated_score = border_scores(np.ascontiguousarray(rgb[::-1, ::-1]))
    assert rotated_score.border_fraction == pytest.approx(score.border_fraction, abs=1e-9)
    assert rotated_score.background_luma == pytest.approx(score.background_luma)


@settings(max_examples=25, deadline=None)
@given(
    top=st.integers(0, 60),
    bottom=st.integers(0, 60),
    left=st.integers(0, 60),
    right=st.integers(0, 60),
    grey=st.integers(0, 255),
)
def test_uncompressed_bars_are_measured_almost_exactly(
    top: int, bottom: int, left: int, right: int, grey: int
) -> None:
    """The image is too small to be downscaled, so the bars are accurate to about one pixel."""
    noise = np.random.default_rng(0).integers(0, 256, (160, 200, 3), dtype=np.uint8)
    padded_image = cv2.copyMakeBorder(
        noise, top, bottom, left, right, cv2.BORDER_CONSTANT, value=(grey, grey, grey)
    )
    share = 1 - 160 * 200 / (padded_image.shape[0] * padded_image.shape[1])
    assert border_scores(np.asarray(padded_image, np.uint8)).border_fraction == pytest.approx(
        share, abs=0.02
    )


def test_the_operator_adds_its_columns_and_leaves_failed_rows_null(
    images: dict[str, Pixels],
) -> None:
    first, second = list(images.values())[:2]
    failed = {"stage": "probe", "type": "empty", "message": ""}
    # The second row has an error, and the third has no image.
    errors = pa.array([None, failed, None], ERROR.type)
    table = pa.table({"image": to_struct([first, second, None]), "error": errors})
    batch = Borders()(table)
    assert batch.column_names == ["image", "error", *Borders.writes.names]
    for i, field in enumerate(Borders.writes):
        assert batch[field.name].to_pylist() == [
            pytest.approx(border_scores(first)[i]),
            None,
            None,
        ]
        assert batch.schema.field(field.name).equals(field, check_metadata=True)

    # The operator also works on a single row and an empty batch, and can be pickled.
    assert Borders()(table.slice(0, 1)).slice(0, 1).to_pylist() == batch.slice(0, 1).to_pylist()
    assert Borders()(table.slice(0, 0)).num_rows == 0
    assert pickle.loads(pickle.dumps(Borders())) == Borders()


@pytest.mark.parametrize("sides", [(0.3, 0.3, 0, 0), (0, 0, 0.1, 0.1)])
@pytest.mark.parametrize("colour", COLOURS[:2])
def test_padding_is_cropped(images: dict[str, Pixels], sides, colour) -> None:
    for name, rgb in images.items():
        image = as_jpeg(padded(rgb, sides, colour)[0], 75)
        bars = find_bars(image)
        height, width, _ = bars.crop(image).shape
        # The cropped image has the aspect ratio of the photo before it was padded.
        assert height / width == pytest.approx(rgb.shape[0] / rgb.shape[1], rel=0.03), name
        # The crop survives the conversion to a geometry string and back.
        assert Bars.parse(bars.geometry(*image.shape[:2])).box(*image.shape[:2]) == bars.box(
            *image.shape[:2]
        )


def test_borders_that_may_belong_to_the_content_are_not_cropped(images: dict[str, Pixels]) -> None:
    rgb = images[NAMES[0]]
    red = np.full((100, 450, 3), COLOURS[2], np.uint8)
    # The bars are at the top, bottom, left and right. `COLOURS` are black, white and red.
    for image in (
        padded(rgb, (0.2, 0, 0, 0), COLOURS[0])[0],  # the text of a meme may follow
        padded(rgb, (0.2, 0.2, 0.2, 0.2), COLOURS[1])[0],  # a book on a white background
        padded(rgb, (0.2, 0.2, 0, 0), COLOURS[2])[0],
        padded(red, (1, 1, 0, 0), COLOURS[1])[0],  # a flag
    ):
        # An empty `Bars()` crops nothing.
        assert find_bars(image) == Bars()
