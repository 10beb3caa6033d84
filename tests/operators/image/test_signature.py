"""Text that was added at an edge is found, and text in the scene is not."""

from pathlib import Path
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest
from matplotlib.font_manager import findfont
from PIL import Image, ImageDraw, ImageFont

from nextscale.infra.image.pixels import decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.signature import Line, Signature
from tests.operators.image.altered_images import sign

pytest.importorskip("rapidocr", reason="the extra ocr is not installed")

THRESHOLD = 0.7  # The starter recipe uses this threshold.


def scores(images: list[Image.Image | None]) -> list[tuple[float | None, str | None]]:
    pixels = [None if image is None else np.asarray(image) for image in images]
    batch = pa.table({"image": to_struct(pixels), "error": pa.nulls(len(images), ERROR_TYPE)})
    rows = Signature()(batch).to_pylist()
    return [(row["signature"], row["signature_text"]) for row in rows]


def read(path: Path) -> Image.Image:
    return Image.fromarray(decode(path.read_bytes(), 512).rgb)


@pytest.mark.parametrize(
    ("name", "text", "corner"),
    [
        ("rocket.jpg", "Anna Muster", "rb"),
        ("chelsea.png", "www.example.com", "lt"),
        ("coffee.png", "2011/06/23", "lb"),
        ("astronaut.png", "Jane Doe", "rt"),
    ],
)
def test_text_in_a_corner_is_read(photos: Path, name: str, text: str, corner: str) -> None:
    """`corner` combines left or right with top or bottom, such as "rb" for right bottom."""
    image = read(photos / name)
    (unsigned_score, _), (signed_score, recognised_text) = scores(
        [image, sign(image, text, corner)]
    )
    assert unsigned_score is not None
    assert signed_score is not None
    assert unsigned_score < THRESHOLD < signed_score
    assert recognised_text == text


@pytest.mark.parametrize(
    ("place", "degrees"), [((0.5, 0.5), 0), ((0.5, 0.07), 0), ((0.8, 0.9), 12)]
)
def test_signs_in_the_scene_do_not_count(
    photos: Path, place: tuple[float, float], degrees: int
) -> None:
    """The sign is in the centre, at the top centre, or tilted near a corner."""
    image = read(photos / "rocket.jpg")
    board = Image.new("RGBA", (150, 36), "white")
    ImageDraw.Draw(board).text((75, 18), "BAKERY", "black", ImageFont.load_default(28), "mm")
    board = board.rotate(degrees, Image.Resampling.BICUBIC, expand=True)
    corner = (np.multiply(place, image.size) - np.divide(board.size, 2)).astype(int).tolist()
    image.paste(board, tuple(corner), board)
    # The signature score is 0, and no text is reported.
    assert scores([image]) == [(0, None)]


@pytest.mark.parametrize(
    ("text", "is_at_top", "to_edge", "to_side", "expected"),
    [
        ("Jane Doe", False, 5, 250, True),
        ("Jane Doe", False, 60, 10, True),
        ("Jane Doe", False, 60, 250, False),
        ("Jane Doe", True, 5, 250, False),
        ("© Jane Doe", True, 40, 250, True),
        ("440", False, 5, 5, False),
    ],
)
def test_position_and_text_decide_whether_a_line_is_a_signature(
    text: str, is_at_top: bool, to_edge: int, to_side: int, expected: bool
) -> None:
    # Text is near an edge within 24 pixels, and near a side within 48. At the top, it must be near
    # both. A copyright sign counts anywhere, and a short number does not.
    assert Line(text, 1.0, is_at_top, to_edge, to_side).is_signature == expected


@pytest.mark.parametrize("name", ["chelsea.png", "coffee.png", "rocket.jpg"])
def test_a_credit_in_cyrillic_letters_counts_although_it_is_not_read(photos, name) -> None:
    image = read(photos / name).resize((624, 416))
    font = ImageFont.truetype(findfont("DejaVu Sans"), 20)
    ImageDraw.Draw(image).text((612, 404), "Иван Петров, Казань", "white", font, "rs")
    [(score, _)] = scores([image])
    assert score > THRESHOLD


def test_faint_text_is_read(photos: Path) -> None:
    image = read(photos / "chelsea.png")
    # The signature has an opacity of 25%.
    faint = Image.blend(image, sign(image, "Anna Muster"), 0.25)
    # `scores` returns a pair of score and text for each image.
    assert scores([faint])[0][1] == "Anna Muster"


def test_a_date_as_bright_as_its_background_is_read() -> None:
    # The orange of the text has the same luma, 151, as the grey background.
    image = Image.new("RGB", (640, 480), (151, 151, 151))
    font = ImageFont.load_default(20)
    ImageDraw.Draw(image).text((620, 460), "2011/06/23", (255, 128, 0), font, "rb")
    # `scores` returns a pair of score and text for each image.
    assert scores([image])[0][1] == "2011/06/23"


def test_the_detector_skips_most_of_a_photograph_without_text(photos: Path) -> None:
    images = [read(photos / name) for name in ("chelsea.png", "coffee.png", "retina.jpg")]
    with patch("rapidocr.ch_ppocr_det.TextDetector.__call__") as ocr:
        ocr.return_value.boxes = None
        scores([*images])
    # Count the pixels of all regions that were passed to the mocked detector.
    detected_pixels = sum(call.args[0][..., 0].size for call in ocr.call_args_list)
    assert detected_pixels < 0.05 * sum(image.width * image.height for image in images)


def test_very_thin_images_score_zero_and_missing_images_are_null() -> None:
    slivers = [Image.new("RGB", size) for size in ((1, 1), (4096, 1), (8, 900))]
    # `scores` returns a pair of score and text for each image.
    assert scores([*slivers, None]) == [(0, None)] * 3 + [(None, None)]
