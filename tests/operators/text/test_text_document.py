"""Documents of texts and chats, and their loss."""

import json
from typing import Any, Literal

import pyarrow as pa
import pytest

from nextscale.infra.schema import DOCUMENTS, ERROR_TYPE
from nextscale.operators.text.text_document import TextDocument

CHAT = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "Hello?"},
    {"role": "assistant", "content": "Hi.\n<|im_end|>"},
    {"role": "user", "content": "And?"},
]


def batch(samples: list[Any], errors: dict[int, Any] | None = None) -> pa.Table:
    rows = len(samples)
    data = [s if s is None or isinstance(s, bytes) else json.dumps(s).encode() for s in samples]
    return pa.table(
        {
            "doc_id": pa.array([f"d{i}" for i in range(rows)], pa.string()),
            "sample_id": pa.array([f"s{i}" for i in range(rows)], pa.string()),
            "source": pa.array(["texts"] * rows, pa.string()),
            "bytes": pa.array(data, pa.large_binary()),
            "error": pa.array([(errors or {}).get(i) for i in range(rows)], ERROR_TYPE),
        }
    )


def test_a_plain_text_is_one_segment_with_loss() -> None:
    for loss_on in ("all", "responses"):
        [row] = TextDocument(loss_on)(batch([{"text": "  A text.\n"}])).to_pylist()
        assert (row["task"], row["sample_ids"], row["error"]) == ("text", ["s0"], None)
        [segment] = row["segments"]
        assert (segment["kind"], segment["text"]) == ("text", "  A text.\n")
        assert (segment["role"], segment["loss"], segment["sample_id"]) == (None, True, "s0")


@pytest.mark.parametrize(
    ("loss_on", "losses"),
    [("all", [True] * 4), ("responses", [False, False, True, False])],
)
def test_a_chat_is_a_segment_per_message(
    loss_on: Literal["all", "responses"], losses: list[bool]
) -> None:
    """`CHAT` has the roles system, user, assistant and user, so only the third is a response."""
    [row] = TextDocument(loss_on)(batch([{"messages": CHAT}])).to_pylist()
    segments = row["segments"]
    assert [{"role": s["role"], "content": s["text"]} for s in segments] == CHAT
    assert [s["loss"] for s in segments] == losses
    assert {s["sample_id"] for s in segments} == {"s0"}


def test_invalid_rows_fail_and_an_earlier_error_is_kept() -> None:
    earlier_error = {"stage": "load", "type": "missing", "message": "m"}

    # The assistant's only message is blank, so the chat has no response to train on.
    unanswered = {"messages": [*CHAT[:2], {"role": "assistant", "content": " "}]}
    samples = [b"{", unanswered, {"text": "fine"}, None]
    rows = TextDocument("responses")(batch(samples, {3: earlier_error})).to_pylist()
    assert [row["error"] and row["error"]["type"] for row in rows] == [
        "bad_json",
        "no_response",
        None,
        "missing",
    ]
    assert [row["segments"] is None for row in rows] == [True, True, False, True]
    assert [row["sample_ids"] for row in rows] == [["s0"], ["s1"], ["s2"], ["s3"]]
    # With loss on all messages, a chat without an answer is valid.
    assert TextDocument("all")(batch([unanswered])).to_pylist()[0]["error"] is None


def test_an_empty_batch_gives_the_columns() -> None:
    result = TextDocument()(batch([]))
    assert len(result) == 0
    stored_types = {field.name: field.type for field in DOCUMENTS}
    assert all(
        result.schema.field(f.name).type == stored_types[f.name] for f in TextDocument.writes
    )


def test_the_task_column_is_not_duplicated() -> None:
    with_task = batch([{"text": "a"}]).append_column("task", pa.array(["text"]))
    result = TextDocument()(with_task)
    assert result.column_names.count("task") == 1
    assert result["task"].to_pylist() == ["text"]
