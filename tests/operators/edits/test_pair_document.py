"""The segments of edits, and what rejects a pair. `test_pairs` covers conversations."""

import json

import cv2
import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.image.pixels import decode, encode_jpeg
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.edits.pair_document import EDIT_TURN, PairDocument


def test_a_pair_becomes_its_input_images_then_the_instruction_then_the_target(photos):
    china, cat = ((photos / name).read_bytes() for name in ("china.jpg", "chelsea.png"))

    # The last image of a turn is its target, and the others are its inputs.
    turns = [
        {"sample_id": "a", "instruction": "Add the cat.", "images": [china, cat, china]},
        {"sample_id": "b", "instruction": "Broken.", "images": [china, b"<html>"]},
    ]
    failed = {"stage": "load", "type": "missing", "message": ""}
    batch = pa.table(
        {
            "doc_id": ["1", "2", "3"],
            "source": ["s"] * 3,
            "task": ["edit"] * 3,
            "turns": pa.array([[turn] for turn in (*turns, turns[0])], pa.list_(EDIT_TURN)),
            "error": pa.array([None, None, failed], ERROR_TYPE),
        }
    )
    table = PairDocument(level=256)(batch)

    # The second row has an unreadable target, and the third row failed earlier.
    first, *others = table.to_pylist()
    assert [other["error"]["type"] for other in others] == ["unknown_format", "missing"]
    assert (first["sample_ids"], first["error"]) == (["a"], None)

    # A text is shown by its content and an image by its role. Only the target has a loss.
    segments = [(s["text"] or s["role"], s["loss"]) for s in first["segments"]]
    assert segments == [
        ("condition", False),
        ("condition", False),
        ("Add the cat.", False),
        ("target", True),
    ]
    sizes = [(s["width"], s["height"]) for s in first["segments"] if s["image"]]
    # The first input and the target have the same size, so that the edit stays in place.
    assert sizes[0] == sizes[2]
    assert decode(first["segments"][0]["image"]).rgb.shape[:2] == sizes[0][::-1]

    # An empty batch gives the same columns.
    assert PairDocument()(batch.slice(0, 0)).schema == table.schema


@pytest.mark.parametrize("originals", [False, True])
def test_boxes_follow_an_aligned_input(originals):
    """The output lacks the input's left tenth, and has another size and aspect ratio."""
    # The instruction's box is a white rectangle on a black image.
    before = np.zeros((600, 1000, 3), np.uint8)
    before[150:300, 200:500] = 255
    after = cv2.resize(before[:, 100:], (512, 384), interpolation=cv2.INTER_AREA)
    turn = {
        "instruction": '{"bbox_2d": [200, 150, 500, 300]}',
        "images": [encode_jpeg(before), encode_jpeg(after)],
        # This affine matrix maps x to (x - 0.1) / 0.9, and leaves y unchanged.
        "alignment": [1 / 0.9, 0, -0.1 / 0.9, 0, 1, 0],
    }
    turns = pa.array([[turn]], pa.list_(EDIT_TURN))
    batch = pa.table({"turns": turns, "error": pa.nulls(1, ERROR_TYPE)})
    table = PairDocument(originals=originals, coordinates="pixels")(batch)
    [[condition, text, target]] = table["segments"].to_pylist()

    # The rewritten box encloses the white pixels in both images, to within one pixel.
    for segment in (condition, target):
        rows, columns = np.nonzero(decode(segment["image"]).rgb[..., 0] > 128)
        box = [columns.min(), rows.min(), columns.max() + 1, rows.max() + 1]
        assert json.loads(text["text"])["bbox_2d"] == pytest.approx(box, abs=1)


def test_an_unknown_level_is_refused():
    with pytest.raises(ValueError, match="level is 300"):
        PairDocument(level=300)
