"""Given boxes are blurred at the level and in originals, or their row fails."""

import io
import json

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image, ImageOps

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.image_document import ImageText
from nextscale.pipelines.sources.formats.metadata import to_json
from tests.sample_images import FACE_BOX, portrait

both_sizes = pytest.mark.parametrize("originals", [False, True])


def encode(image, format_="PNG", **options):
    file = io.BytesIO()
    image.save(file, format_, **options)
    return file.getvalue()


def document(data, metadata, originals, crop=None):
    row = dict.fromkeys(("doc_id", "sample_id", "source", "text"), "a") | {"task": "t2i"}
    row |= {"bytes": data, "metadata": to_json(metadata), "crop": crop}
    batch = pa.Table.from_pylist([row]).append_column("error", pa.nulls(1, ERROR_TYPE))
    operator = ImageText(blur_boxes="faces", originals=originals, crop_bars=True)
    return operator(batch.select(operator.reads)).to_pylist()[0]


def pixels(row):
    return np.asarray(Image.open(io.BytesIO(row["segments"][1]["image"])).convert("L"), int)


def is_sharp(row):
    return np.abs(pixels(row) - 128).max() > 60


@both_sizes
@pytest.mark.parametrize(
    "faces",
    [
        [FACE_BOX],
        FACE_BOX,
        json.dumps([FACE_BOX]),
        [[128, 48, 192, 144]],
        [[-0.1, 0.9, 0.1, 1.2], FACE_BOX],
    ],
)
def test_boxes_are_blurred_in_every_supported_notation(faces, originals):
    """The cases are a list, a bare box, JSON, pixels, and a box that extends past the edge."""
    assert not is_sharp(document(encode(portrait()), {"faces": faces}, originals))


@both_sizes
def test_large_faces_are_blurred_as_much_as_small_ones(originals):
    # `portrait(4)` is four times as large, and the last argument of `document` is `originals`.
    assert not is_sharp(document(encode(portrait(4), "JPEG"), {"faces": [FACE_BOX]}, originals))


def test_pixels_outside_the_box_are_unchanged():
    noise = np.random.default_rng(0).integers(0, 256, (384, 512), np.uint8)
    # The argument True selects `originals`, so the image is not resized.
    changed = pixels(document(encode(Image.fromarray(noise)), {"faces": [FACE_BOX]}, True)) != noise
    # This is `FACE_BOX` in pixels.
    assert changed[48:144, 128:192].mean() > 0.95
    # The blurred area extends 15% of the box's size beyond each side.
    changed[33:159, 118:202] = False
    assert not changed.any()


@pytest.mark.parametrize("faces", [None, [], "[]", "", "null"])
def test_images_without_boxes_keep_their_bytes(faces):
    data = encode(portrait(), "JPEG")
    for metadata in ({}, {"faces": faces}):
        # With `originals` (True), the file is copied. Without it, the resized image stays sharp.
        assert document(data, metadata, True)["segments"][1]["image"] == data
        assert is_sharp(document(data, metadata, False))


@both_sizes
@pytest.mark.parametrize("orientation", range(2, 9))
def test_boxes_may_refer_to_the_stored_or_to_the_upright_image(orientation, originals):
    exif = Image.Exif()
    # 274 is the EXIF tag of the orientation.
    exif[274] = orientation
    data = encode(portrait(), exif=exif)
    upright = np.asarray(ImageOps.exif_transpose(Image.open(io.BytesIO(data))).convert("L"))
    # The chessboard is the only area that is not grey, so its bounds give the upright box.
    rows, columns = np.nonzero(upright != 128)
    upright_box = [int(n) for n in (columns.min(), rows.min(), columns.max() + 1, rows.max() + 1)]
    # The boxes are in fractions and in pixels of the stored image, and in upright pixels.
    for box in (FACE_BOX, [128, 48, 192, 144], upright_box):
        assert not is_sharp(document(data, {"faces": [box]}, originals))


@both_sizes
def test_boxes_are_blurred_in_images_that_img2dataset_has_padded_or_cropped(originals):
    original_size = {"original_width": 1024, "original_height": 768}
    padded = encode(ImageOps.pad(portrait(), (512, 512), color=(128, 128, 128)))
    cropped = encode(ImageOps.fit(portrait(), (384, 384)))
    for data, crop in ((padded, None), (padded, "512x384+0+64"), (cropped, None)):
        # The second box is `FACE_BOX` in pixels of the original size.
        for box in (FACE_BOX, [256, 96, 384, 288]):
            assert not is_sharp(document(data, {"faces": [box]} | original_size, originals, crop))
    # This box is in pixels of the padded file, which has 64 more rows at the top.
    metadata = {"faces": [[128, 112, 192, 208]]}
    assert not is_sharp(document(padded, metadata, originals, "512x384+0+64"))


@both_sizes
def test_unclear_boxes_fail_their_row(originals):
    values = [
        # These boxes are incomplete, inverted, not a number or missing.
        *([[0.1, 0.2]], [[0.5, 0.5, 0.1, 0.1]], [[0.1, 0.1, float("nan"), 0.2]], [FACE_BOX, None]),
        # These boxes lie outside the image, overflow a float or contain a string.
        *([[600, 10, 700, 90]], [[1.1, 0.1, 1.2, 0.2]], [[0, 0, 10**400, 1]], [["0", 0, 1, 1]]),
        # These values are not lists of boxes, or contain too many boxes.
        *("two", "[[0.1, 0.1,", 0, True, {"x": 1}, [FACE_BOX] * 5_000),
    ]
    data = encode(portrait())
    for metadata in (*({"faces": value} for value in values), {"sidecar_error": "a.json: cut"}):
        row = document(data, metadata, originals)
        assert (row["error"]["type"], row["segments"]) == ("bad_boxes", None), metadata
