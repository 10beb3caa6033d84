"""Documents of a clip: its caption, then its kept frames with transition texts between them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError
from nextscale.operators.columns import (
    DOCUMENT,
    KeptFrame,
    append_documents,
    compute_rows,
    kept_frames,
)
from nextscale.operators.operator import Operator

TASK = "interleaved"


@dataclass(frozen=True)
class ClipDocument(Operator):
    """Write one document per clip with the task ``interleaved`` (paper, 5.4).

    The segments are the caption (if any), then image, transition, image, …, image, in time order.
    Images are targets, and all segments have loss. Missing transitions are left out.
    `frame_selection` has already cropped the frames.

    A row fails with type ``no_text`` if a transition is empty, and with ``too_few_frames`` if no
    frame was kept.
    """

    reads: ClassVar[tuple[str, ...]] = (
        "doc_id",
        "sample_id",
        "text",
        "transitions",
        "candidates",
        "error",
    )
    writes: ClassVar[pa.Schema] = DOCUMENT
    version: ClassVar[int] = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        clips = batch.select(["sample_id", "text", "transitions"]).to_pylist()
        rows = zip(clips, kept_frames(batch), strict=True)
        documents = compute_rows(errors, "documents", rows, lambda row: _segments(*row))
        return append_documents(batch, documents, errors)


def _segments(clip: Mapping[str, Any], frames: Sequence[KeptFrame] | None) -> list[dict[str, Any]]:
    """Interleave a clip's caption, frames and transition texts as the segments of a document.

    Raises DecodeError if there are no frames, or a transition text is empty.
    """
    if not frames:
        raise DecodeError("too_few_frames", "no frame of the clip was kept")

    transitions = [transition["text"] for transition in clip["transitions"] or ()]
    assert len(transitions) in (0, len(frames) - 1), "each transition is between two frames"
    for number, text in enumerate(transitions, start=1):
        if text == "":
            raise DecodeError("no_text", f"transition {number} of {len(transitions)} is empty")

    segments = [_text_segment(clip["text"])] if clip["text"] else []
    for frame, text in zip_longest(frames, transitions):
        segments.append(_image_segment(frame))
        if text is not None:
            segments.append(_text_segment(text))
    return [segment | {"sample_id": clip["sample_id"]} for segment in segments]


def _text_segment(text: str) -> dict[str, Any]:
    return {"kind": "text", "text": text, "loss": True}


def _image_segment(frame: KeptFrame) -> dict[str, Any]:
    return {
        "kind": "image",
        "image": frame.image,
        "width": frame.width,
        "height": frame.height,
        "cropped": frame.cropped,
        "role": "target",
        "loss": True,
    }
