"""Decoding both images of a pair."""

import pyarrow as pa

from nextscale.infra.image.pixels import from_struct, images_of
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.edits.pair_probe import PairProbe
from nextscale.operators.image.perceptual_hash import perceptual_hash


def test_the_output_and_the_inputs_are_decoded(photos):
    china, cat = ((photos / name).read_bytes() for name in ("china.jpg", "chelsea.png"))
    failed = {"stage": "load", "type": "missing", "message": ""}

    # Each row has an output file, the input files and an earlier error. HTML is not an image.
    rows = [
        (china, [cat, china], None),
        (b"<html>", [cat], None),
        (china, [b"<html>"], None),
        (china, [cat, b"<html>"], None),
        (None, None, failed),
    ]
    output, inputs, errors = zip(*rows, strict=True)
    batch = pa.table(
        {
            "bytes": pa.array(output, pa.large_binary()),
            "input_bytes": pa.array(inputs, pa.list_(pa.large_binary())),
            "error": pa.array(errors, ERROR_TYPE),
        }
    )
    table = PairProbe()(batch)
    types = [error and error["type"] for error in table["error"].to_pylist()]
    assert types == [None, "unknown_format", "unknown_format", "unknown_format", "missing"]
    assert table["error"][3]["message"].as_py().startswith("input image 2: ")
    row = table.to_pylist()[0]
    # The output is china.jpg (640 x 427), and the first input is chelsea.png (451 x 300).
    assert (row["width"], row["height"], row["num_inputs"]) == (640, 427, 2)
    assert (row["input_width"], row["input_height"]) == (451, 300)
    assert images_of(table)[0].shape == (427, 640, 3)
    assert row["input_image"]["height"] == 300
    assert row["input_phash"] == perceptual_hash(from_struct(table["input_image"])[0])

    # An empty batch gives the same columns.
    assert PairProbe()(batch.slice(0, 0)).schema == table.schema
