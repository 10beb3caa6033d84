"""How well the text in an image equals the text that its caption asks for."""

import re
from dataclasses import dataclass
from difflib import SequenceMatcher
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import column, make_schema

_QUOTED = re.compile(r'"([^"]+)"|“([^”]+)”')


@dataclass(frozen=True)
class TextRendering:
    """Write ``text_accuracy``, the share of characters that quoted and recognised text share.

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
        scores = [
            None
            if row["error"] or row["caption"] is None
            else compare_text(quoted_text(row["caption"]), row["ocr_text"] or "")
            for row in rows
        ]
        return batch.append_column(self.writes.field(0), pa.array(scores, pa.float32()))


def quoted_text(caption: str) -> str:
    """Return the parts of a caption in double quotes."""
    return " ".join(straight or curly for straight, curly in _QUOTED.findall(caption))


def compare_text(expected: str, found: str) -> float:
    """Return 2 x equal characters in order / all characters, without case and white space."""
    first, second = ("".join(text.casefold().split()) for text in (expected, found))
    return SequenceMatcher(None, first, second, autojunk=False).ratio()
