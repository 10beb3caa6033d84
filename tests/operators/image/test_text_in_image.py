"""OCR of printed, photographed and drawn text, and of images without text."""

import importlib.util
import pickle
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image, ImageDraw, ImageFont

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, decode, to_struct
from nextscale.infra.schema import ERROR
from nextscale.operators.image.text_in_image import TextInImage, covered, is_object, reading_order

pytest.importorskip("rapidocr", reason="the extra ocr is not installed")


@pytest.fixture(scope="module")
def reader() -> TextInImage:
    return TextInImage()


@pytest.fixture(scope="module")
def detector() -> TextInImage:
    return TextInImage(recognize=False)


def table(images: list[Pixels | None]) -> pa.Table:
    return pa.table({"image": to_struct(images), "error": pa.nulls(len(images), ERROR.type)})


def read(path: Path) -> Pixels:
    return decode(path.read_bytes(), 512).rgb


def rows(operator: TextInImage, images: list[Pixels]) -> list[dict[str, object]]:
    results: list[dict[str, object]] = (
        operator(table(list(images))).select(TextInImage.writes.names).to_pylist()
    )
    return results


def written(
    rgb: Pixels, text: str, place: tuple[int, int], height: int, opacity: float = 1.0
) -> Pixels:
    """``text`` in white, ``height`` pixels high, laid over an image."""
    mask = Image.new("L", (rgb.shape[1], rgb.shape[0]))
    ImageDraw.Draw(mask).text(place, text, fill=255, font=ImageFont.load_default(height))
    alpha = np.asarray(mask)[..., None] / 255 * opacity
    return (rgb * (1 - alpha) + 255 * alpha).astype(np.uint8)


@pytest.mark.integration
def test_a_page_is_read(reader: TextInImage, assets: Path) -> None:
    (row,) = rows(reader, [read(assets / "images/tesseract_phototest.tif")])
    text = str(row["ocr_text"])
    assert text.splitlines()[1] == "ocr code and see if it works on all types"
    assert text.splitlines()[3:5] == [
        "The quick brown dog jumped over the",
        "lazy fox. The quick brown dog jumped",
    ]
    assert row["num_text_boxes"] == len(text.splitlines()) == 8
    # The text boxes cover roughly a third to a half of the page.
    assert 0.3 < float(str(row["text_fraction"])) < 0.6
    assert float(str(row["ocr_score"])) > 0.95


@pytest.mark.integration
def test_text_is_found_on_a_photographed_page_but_not_in_other_photos(
    reader: TextInImage, photos: Path
) -> None:
    import skimage.data

    page = np.repeat(skimage.data.page()[..., None], 3, 2)
    names = ["astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg", "flower.jpg"]
    results = rows(reader, [page, *(read(photos / name) for name in names)])
    # The first image is the page, on which 7 boxes of text are found.
    assert results[0]["num_text_boxes"] == 7
    assert str(results[0]["ocr_text"]).startswith("Region-based segmentation\n")
    for name, row in zip(names, results[1:], strict=True):
        expected = {"text_fraction": 0, "num_text_boxes": 0, "ocr_text": None, "ocr_score": None}
        assert row == expected, name


@pytest.mark.parametrize("opacity", [1.0, 0.6])
def test_a_watermark_line_is_read_back(
    reader: TextInImage, detector: TextInImage, photos: Path, opacity: float
) -> None:
    rgb = read(photos / "coffee.png")
    # The text starts at the point (150, 330) and is 32 pixels high.
    marked = written(rgb, "© Harbour Stock 2031", (150, 330), 32, opacity)
    (row,) = rows(reader, [marked])
    (detected_row,) = rows(detector, [marked])
    assert "Harbour Stock 2031" in str(row["ocr_text"])
    assert row["num_text_boxes"] == 1
    # A single line covers only a few percent of the photo.
    assert 0.02 < float(str(row["text_fraction"])) < 0.1
    # Detection alone finds the same box, without reading it.
    assert detected_row == row | {"ocr_text": None, "ocr_score": None}


def test_lines_come_in_reading_order(reader: TextInImage) -> None:
    page = np.full((300, 512, 3), 90, np.uint8)
    # The places are (x, y). "north" and "east" have nearly the same y, so they form one line.
    places = {"north": (30, 20), "east": (330, 26), "centre": (180, 120), "south": (30, 220)}
    for text, place in places.items():
        page = written(page, text, place, 36)
    (row,) = rows(reader, [page])
    assert row["ocr_text"] == "north east\ncentre\nsouth"
    assert row["num_text_boxes"] == 4


@pytest.mark.integration
def test_a_row_does_not_depend_on_its_batch(reader: TextInImage, photos: Path) -> None:
    coffee = read(photos / "coffee.png")
    images = [written(coffee, "one line", (40, 40), 30), read(photos / "chelsea.png")]
    images.append(written(images[1], "another, longer line", (20, 200), 24))
    together = rows(reader, images)
    assert rows(reader, images[::-1]) == together[::-1]
    assert [rows(reader, [rgb])[0] for rgb in images] == together
    assert rows(pickle.loads(pickle.dumps(reader)), images[:1]) == together[:1]


def test_failed_rows_do_not_load_the_models(photos: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Loading the models would call None and fail.
    monkeypatch.setattr("nextscale.operators.image.text_in_image.load_ocr", None)
    operator = TextInImage()
    failed = {"stage": "probe", "type": "empty", "message": ""}
    batch = table([read(photos / "rocket.jpg"), None])
    batch = operator(batch.set_column(1, ERROR, pa.array([failed, None], ERROR.type)))
    for field in TextInImage.writes:
        assert batch[field.name].to_pylist() == [None, None]
        assert batch.schema.field(field.name).equals(field, check_metadata=True)
    assert operator(table([])).num_rows == 0


@pytest.mark.parametrize("shape", [(1, 1), (1, 4096), (7, 300), (8, 900), (900, 8), (31, 33)])
def test_very_thin_images_are_processed_without_an_error(
    reader: TextInImage, shape: tuple[int, int]
) -> None:
    noise = np.random.default_rng(0).integers(0, 256, (*shape, 3), dtype=np.uint8)
    (row,) = rows(reader, [noise])
    assert 0 <= float(str(row["text_fraction"])) <= 1


def box(left: float, top: float, width: float, height: float) -> np.ndarray:
    right = left + width
    bottom = top + height
    return np.array([[left, top], [right, top], [right, bottom], [left, bottom]], float)


BOXES = st.lists(
    st.builds(
        box, st.integers(0, 180), st.integers(0, 180), st.integers(1, 60), st.integers(1, 20)
    ),
    max_size=12,
)


@settings(max_examples=100, deadline=None)
@given(found=BOXES)
def test_reading_order_keeps_every_box(found: list[np.ndarray]) -> None:
    # A box has 4 corners (x, y), starting at the top left. A line is a list of box indices.
    boxes = np.array(found).reshape(-1, 4, 2)
    lines = reading_order(boxes)
    assert sorted(i for line in lines for i in line) == list(range(len(boxes)))

    # Lines run from top to bottom, and the boxes of a line from left to right.
    line_tops = [min((boxes[i, :, 1].mean() for i in line), default=0.0) for line in lines]
    assert line_tops == sorted(line_tops)
    for line in lines:
        lefts = [boxes[i, 0, 0] for i in line]
        assert lefts == sorted(lefts)


@settings(max_examples=60, deadline=None)
@given(found=BOXES)
def test_the_covered_fraction_is_the_area_of_the_union_of_the_boxes(
    found: list[np.ndarray],
) -> None:
    boxes = np.array(found).reshape(-1, 4, 2)
    # Some boxes extend past the edges of this image.
    mask = np.zeros((150, 200), bool)
    for (left, top), _, (right, bottom), _ in boxes.astype(int):
        mask[top : bottom + 1, left : right + 1] = True
    assert covered(boxes, 150, 200) == pytest.approx(mask.mean())


def test_a_large_square_box_is_an_object_and_not_text() -> None:
    # `box` takes left, top, width and height. The image has 400 rows and 600 columns.
    assert is_object(box(10, 10, 300, 280), 400, 600)
    assert not is_object(box(10, 10, 40, 38), 400, 600)  # a single figure
    assert not is_object(box(10, 10, 500, 100), 400, 600)  # a headline


def test_missing_packages_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    # These weights keep the identity of 0.4.0, whichever release of rapidocr has them.
    monkeypatch.setattr("importlib.metadata.version", lambda name: "9.9")
    identity = TextInImage().identity
    assert identity.startswith("rapidocr 3.10.1 ")
    assert identity.startswith(TextInImage(recognize=False).identity)

    # Hide each package in turn.
    find_spec = importlib.util.find_spec
    for missing in ("rapidocr", "onnxruntime"):
        monkeypatch.setattr(
            importlib.util,
            "find_spec",
            lambda name, gone=missing: find_spec(name) if name != gone else None,
        )
        with pytest.raises(ConfigError, match=rf"{missing} is not installed: .*\[ocr\]"):
            _ = TextInImage().identity
