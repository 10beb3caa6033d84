"""Score how accurately an image renders the text that its caption asks for."""

import re
from dataclasses import dataclass
from difflib import SequenceMatcher
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.operators.operator import Operator

_QUOTED = re.compile(r'"([^"]+)"|“([^”]+)”')


@dataclass(frozen=True)
class TextRendering(Operator):
    """Write ``text_accuracy``, the similarity between the caption's quoted text and the OCR result.

    The caption contains the text in double quotes: ``A sign that says "Open"``. Without quotes, the
    image should not contain any text. Case and white space are ignored. Run `text_in_image` first.
    """

    reads: ClassVar[tuple[str, ...]] = ("caption", "ocr_text", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("text_accuracy", pa.float32(), "0..1", "similarity of quoted and recognised text")
    )
    version: ClassVar[int] = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        rows = batch.select(list(self.reads)).to_pylist()
        scores: list[float | None] = []
        for row in rows:
            if row["error"] or row["caption"] is None:
                scores.append(None)
            else:
                expected = quoted_text(row["caption"])
                scores.append(compare_text(expected, row["ocr_text"] or ""))
        return batch.append_column(self.writes.field(0), pa.array(scores, pa.float32()))


def quoted_text(caption: str) -> str:
    """Return the parts of a caption in double quotes."""
    return " ".join(straight or curly for straight, curly in _QUOTED.findall(caption))


def compare_text(expected: str, recognized: str) -> float:
    """Return the similarity of two texts from 0 to 1, ignoring case and white space.

    It is twice the number of characters that match in order, divided by both lengths together.
    """
    expected = "".join(expected.casefold().split())
    recognized = "".join(recognized.casefold().split())
    return SequenceMatcher(a=expected, b=recognized, autojunk=False).ratio()
