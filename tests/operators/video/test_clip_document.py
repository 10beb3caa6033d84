"""Documents of clips: the order of their segments, and rows that fail alone."""

from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.schema import CANDIDATE, DOCUMENT_SEGMENT, ERROR_TYPE
from nextscale.operators.video.clip_document import ClipDocument
from nextscale.operators.vlm.transitions import TRANSITION

FAILED = {"stage": "caption", "type": "timeout", "message": "earlier"}


def clip(
    num_kept: int, text: str | None, bridges: list[str] | None, error: Any = None
) -> dict[str, Any]:
    candidates = [
        {
            "timestamp_s": 2.0 * number,
            "kept": number % 2 == 0,
            "width": 32 + number,
            "height": 16,
            "cropped": 0.0625,
            "image": f"jpeg {number}".encode() if number % 2 == 0 else None,
        }
        for number in range(2 * num_kept)
    ]
    transitions = (
        None if bridges is None else [{"text": bridge, "checks": []} for bridge in bridges]
    )
    return {"candidates": candidates, "text": text, "transitions": transitions, "error": error}


def table(rows: list[dict[str, Any]]) -> pa.Table:
    schema = pa.schema(
        [
            ("doc_id", pa.string()),
            ("sample_id", pa.string()),
            ("text", pa.string()),
            ("transitions", pa.list_(TRANSITION)),
            ("candidates", pa.list_(CANDIDATE)),
            ("error", ERROR_TYPE),
        ]
    )
    named = [row | {"doc_id": f"d{i}", "sample_id": f"s{i}"} for i, row in enumerate(rows)]
    return pa.Table.from_pylist(named, schema=schema)


def shown(segments: list[dict[str, Any]]) -> list[str]:
    return [s["text"] if s["kind"] == "text" else s["image"].decode() for s in segments]


def test_texts_and_kept_frames_alternate() -> None:
    # `clip` takes the number of kept frames, the caption, and the texts between the frames.
    batch = table(
        [
            clip(3, "A cat.", ["It wakes.", "It leaps."]),
            clip(2, None, ["It wakes."]),
            clip(2, "A cat.", []),
            clip(2, None, None),
            clip(1, "A cat.", []),
            clip(1, "", []),
        ]
    )
    result = ClipDocument()(batch)
    assert result.column_names == [*batch.column_names, "sample_ids", "segments"]
    assert result.schema.field("segments").type == pa.list_(DOCUMENT_SEGMENT)
    assert result["error"].null_count == len(batch)
    assert result["sample_ids"].to_pylist() == [[f"s{i}"] for i in range(len(batch))]
    # `clip` keeps every second candidate, so the frames have even numbers.
    assert [shown(segments) for segments in result["segments"].to_pylist()] == [
        ["A cat.", "jpeg 0", "It wakes.", "jpeg 2", "It leaps.", "jpeg 4"],
        ["jpeg 0", "It wakes.", "jpeg 2"],
        ["A cat.", "jpeg 0", "jpeg 2"],
        ["jpeg 0", "jpeg 2"],
        ["A cat.", "jpeg 0"],
        ["jpeg 0"],
    ]

    # The first two segments are checked in full. The other fields of a text are None.
    text, image = result["segments"][0].as_py()[:2]
    assert text == dict.fromkeys(text) | {
        "kind": "text",
        "text": "A cat.",
        "loss": True,
        "sample_id": "s0",
    }
    assert image == {
        "choices": None,
        "source_file": None,
        "kind": "image",
        "text": None,
        "image": b"jpeg 0",
        "width": 32,
        "height": 16,
        "cropped": 0.0625,
        "role": "target",
        "loss": True,
        "sample_id": "s0",
    }


def test_an_invalid_clip_fails_only_its_row() -> None:
    # The clips have an empty transition, no kept frame, an earlier error, and no defect.
    batch = table(
        [
            clip(3, "A cat.", ["It wakes.", ""]),
            clip(0, "A cat.", []),
            clip(3, None, None, FAILED),
            clip(2, "A cat.", ["It wakes."]),
        ]
    )
    result = ClipDocument()(batch)
    assert result["error"].to_pylist() == [
        {"stage": "documents", "type": "no_text", "message": "transition 2 of 2 is empty"},
        {
            "stage": "documents",
            "type": "too_few_frames",
            "message": "no frame of the clip was kept",
        },
        FAILED,
        None,
    ]
    assert [segments is None for segments in result["segments"].to_pylist()] == [
        True,
        True,
        True,
        False,
    ]
    assert len(ClipDocument()(batch.slice(0, 0))) == 0


def test_more_transitions_than_gaps_between_frames_raise_an_assertion_error() -> None:
    # The clip has two kept frames, so it has room for only one of the two transitions.
    with pytest.raises(AssertionError, match="each transition is between two frames"):
        ClipDocument()(table([clip(2, "A cat.", ["It wakes.", "It leaps."])]))


@pytest.mark.parametrize("seed", range(10))
def test_a_row_does_not_depend_on_its_neighbours(seed: int) -> None:
    rng = np.random.default_rng(seed)
    rows = []
    for number in range(8):
        num_kept = int(rng.integers(0, 5))
        transitions = [f"{number}.{i}" for i in range(num_kept - 1)] if rng.random() < 0.6 else None
        rows.append(clip(num_kept, "A cat." if rng.random() < 0.5 else None, transitions))
    batch = table(rows)
    alone = pa.concat_tables([ClipDocument()(batch.slice(i, 1)) for i in range(len(rows))])
    result = ClipDocument()(batch)
    assert result.equals(alone.combine_chunks())

    # Each document contains exactly the kept frames of its own clip.
    for row, segments in zip(rows, result["segments"].to_pylist(), strict=True):
        images = [item["image"] for item in segments or () if item["kind"] == "image"]
        assert images == [item["image"] for item in row["candidates"] if item["kept"]]
