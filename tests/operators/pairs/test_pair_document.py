"""The segments of edits, and what rejects a pair. `test_pairs` covers conversations."""

import pyarrow as pa
import pytest

from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.pairs.pair_document import PAIR_TURN, PairDocument


def test_segments(photos):
    china, cat = ((photos / name).read_bytes() for name in ("china.jpg", "chelsea.png"))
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
            "turns": pa.array([[turn] for turn in (*turns, turns[0])], pa.list_(PAIR_TURN)),
            "error": pa.array([None, None, failed], ERROR_TYPE),
        }
    )
    table = PairDocument(level=256)(batch)
    first, *others = table.to_pylist()
    assert [other["error"]["type"] for other in others] == ["unknown_format", "missing"]
    assert (first["sample_ids"], first["error"]) == (["a"], None)
    segments = [(s["text"] or s["role"], s["loss"]) for s in first["segments"]]
    assert segments == [
        ("condition", False),
        ("condition", False),
        ("Add the cat.", False),
        ("target", True),
    ]
    sizes = [(s["width"], s["height"]) for s in first["segments"] if s["image"]]
    assert sizes[0] == sizes[2]  # so that the edit stays in its place
    assert decode(first["segments"][0]["image"]).rgb.shape[:2] == sizes[0][::-1]
    assert PairDocument()(batch.slice(0, 0)).schema == table.schema


def test_wrong_parameters():
    with pytest.raises(ValueError, match="level is 300"):
        PairDocument(level=300)
