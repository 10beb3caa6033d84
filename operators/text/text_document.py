"""Documents of plain texts, instructions and chats (paper, section 5.5)."""

from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import pyarrow as pa

from nextscale.infra.schema import DOCUMENTS
from nextscale.operators.columns import DOCUMENT, append_documents, compute_rows
from nextscale.operators.operator import Operator
from nextscale.operators.text.text_probe import TextError, parse


@dataclass(frozen=True)
class TextDocument(Operator):
    """Write a document with the task ``text`` for each sample, in the format of `text_probe`.

    A plain text is one segment. A chat has one segment per message, with its ``role``.
    """

    reads: ClassVar[tuple[str, ...]] = ("doc_id", "sample_id", "bytes", "error")
    writes: ClassVar[pa.Schema] = pa.schema([DOCUMENTS.field("task"), *DOCUMENT])
    version: ClassVar[int] = 1

    # Which chat messages the model learns to predict: `all`, or only the assistant's `responses`.
    # With `responses`, a chat without an answer fails as `no_response`.
    loss_on: Literal["all", "responses"] = "all"

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        rows = zip(batch["sample_id"].to_pylist(), batch["bytes"], strict=True)
        documents = compute_rows(errors, "documents", rows, lambda row: self._segments(*row))

        if "task" in batch.column_names:
            batch = batch.drop_columns(["task"])
        tasks = pa.array(["text"] * len(batch), pa.string())
        batch = batch.append_column(self.writes.field("task"), tasks)
        return append_documents(batch, documents, errors)

    def _segments(self, sample_id: str, data: pa.Scalar) -> list[dict[str, Any]]:
        """Return one text segment per message. Raises TextError if nothing would be trained on."""
        turns = parse(data.as_py())
        segments: list[dict[str, Any]] = []
        for turn in turns:
            role_has_loss = self.loss_on == "all" or turn.role in (None, "assistant")
            segment = {
                "kind": "text",
                "text": turn.text,
                "role": turn.role,
                "loss": turn.has_loss and role_has_loss,
                "sample_id": sample_id,
            }
            segments.append(segment)

        if not any(segment["loss"] and str(segment["text"]).strip() for segment in segments):
            raise TextError("no_response", f"none of {len(turns)} messages is a response")
        return segments
