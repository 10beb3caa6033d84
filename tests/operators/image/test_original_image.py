"""With `originals`, documents contain whole images, and coordinates refer to these."""

import io

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.edits.pair_document import EDIT_TURN, PairDocument
from nextscale.operators.image.image_document import ImageText
from nextscale.operators.image.original_image import OriginalImage
from nextscale.operators.web.web_document import WebDocument
from nextscale.operators.web.web_images import WebImages
from tests.operators.image.image_batches import document_batch
from tests.operators.web.example_pages import page, page_batch
from tests.sample_images import encode_png

STRIP = np.random.default_rng(0).integers(0, 256, (60, 1200, 3), np.uint8)  # fits no level
TEXT = '{"bbox_2d": [10, 20, 1100, 40]}'


def images_of(table):
    [segments] = table["segments"].to_pylist()
    return [(s["image"], s["width"], s["height"], s["cropped"]) for s in segments if s["image"]]


def test_images_pairs_and_pages_keep_their_files():
    data = encode_png(STRIP)
    # These are the bytes, width, height and cropped fraction of an unchanged image.
    unchanged = (data, 1200, 60, 0)
    single = ImageText(originals=True)(document_batch([data], text=[TEXT]))
    assert images_of(single) == [unchanged]
    assert single["segments"][0][0]["text"].as_py() == TEXT

    # An editing pair keeps both of its files.
    turn = {"sample_id": "a", "instruction": TEXT, "images": [data, data]}
    turns = pa.array([[turn]], pa.list_(EDIT_TURN))
    pair = PairDocument(originals=True)(
        pa.table({"turns": turns, "error": pa.nulls(1, ERROR_TYPE)})
    )
    assert images_of(pair) == [unchanged, unchanged]

    # A web page keeps its image.
    pages = page_batch([page("One.", "a.png")], {"a.png": data})
    assert images_of(WebDocument(originals=True)(WebImages(clarity=None)(pages))) == [unchanged]


def test_bars_are_removed_and_boxes_follow():
    # The crop removes 10 rows at the top and the bottom, so y coordinates decrease by 10.
    rows = document_batch([encode_png(STRIP)], text=[TEXT]).append_column(
        "crop", pa.array(["1200x40+0+10"])
    )
    [[text, image]] = ImageText(originals=True, crop_bars=True)(rows)["segments"].to_pylist()
    assert text["text"] == '{"bbox_2d": [10, 10, 1100, 30]}'
    assert (image["width"], image["height"]) == (1200, 40)
    np.testing.assert_array_equal(Image.open(io.BytesIO(image["image"])), STRIP[10:50])


def test_heif_becomes_a_jpeg(photos):
    coffee = Image.open(io.BytesIO((photos / "coffee.png").read_bytes())).resize((150, 100))
    file = io.BytesIO()
    pytest.importorskip("pillow_heif").from_pillow(coffee).save(file)
    data = OriginalImage().of_file(file.getvalue())["image"]
    image = Image.open(io.BytesIO(data), formats=["JPEG"])
    # JPEG is lossy, so the mean difference may be up to 3 of 255 levels.
    assert np.abs(np.asarray(image, int) - decode(file.getvalue()).rgb).mean() < 3
