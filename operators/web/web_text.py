"""Measure the texts of a web document as one text."""

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.schema import ERROR_TYPE, column
from nextscale.operators.columns import append_results, compute_rows
from nextscale.operators.image.coordinates import count_coordinates
from nextscale.operators.operator import Operator
from nextscale.operators.text.language import Language
from nextscale.operators.text.minhash import Minhash, combine
from nextscale.operators.text.text_probe import TextProbe
from nextscale.operators.web.web_page import PagePart, parse

BETWEEN = "\n\n"
"""The separator between a document's texts, each of which is a paragraph."""

_COUNTS = ("num_chars", "num_words", "num_lines")
_NO_TEXT = {"stage": "web", "type": "no_text", "message": "the document contains only images"}


@dataclass(frozen=True)
class WebText(Operator):
    """Join a web document's texts, and measure them with `TextProbe`, `Minhash` and `Language`.

    In a document without texts, the counts are 0 and the other measures are null. Row errors have
    the stage ``web`` and the type of a `TextError`.
    """

    modalities: ClassVar[tuple[str, ...]] = ("web", "conversation")
    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    version: ClassVar[int] = 4

    # Settings for language identification. If null, the language is not identified.
    language: Language | None = field(default_factory=Language)
    probe: TextProbe = field(default_factory=TextProbe)  # Measures the text's length and quality.

    @property
    def writes(self) -> pa.Schema:
        num_texts = column("num_texts", pa.int32(), "count", "texts that are not blank")
        num_coordinates = column("num_coordinates", pa.int32(), "count", "boxes and points")
        # A document has its own kind and hash (see `WebImages`), and its texts are not turns.
        excluded = ("kind", "sha256", "num_turns")
        probed = [measure for measure in self.probe.writes if measure.name not in excluded]
        language = self.language.writes if self.language else ()
        return pa.schema([num_texts, num_coordinates, *probed, *Minhash.writes, *language])

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Run the text operators on each page's joined texts, and append their columns."""
        errors = batch["error"].to_pylist()
        pages = compute_rows(errors, "web", batch["bytes"], lambda page: parse(page.as_py()))
        text_counts = [_count_texts(page) if page else None for page in pages]

        # An error makes the text operators skip a page without texts. The page does not fail.
        skipped = list(errors)
        for row, count in enumerate(text_counts):
            if count == 0:
                skipped[row] = _NO_TEXT
        texts = [_as_text(page or ()) for page in pages]
        measured = pa.table(
            {"bytes": pa.array(texts, pa.large_binary()), "error": pa.array(skipped, ERROR_TYPE)}
        )
        measured = self.probe(measured)
        measured = Minhash()(measured)
        if self.language is not None:
            measured = self.language(measured)

        columns: dict[str, list[Any]] = {
            "num_texts": text_counts,
            "num_coordinates": [None] * len(pages),
        }
        for name in self.writes.names:
            if name not in columns:
                columns[name] = measured[name].to_pylist()

        for row, page in enumerate(pages):
            if not page:
                continue
            columns["num_coordinates"][row] = count_coordinates([part.text or "" for part in page])
            # Chats with equal texts but different images must not count as near-duplicates.
            columns["minhash"][row] = _with_images(columns["minhash"][row], page)
            if text_counts[row] == 0:
                for name in _COUNTS:
                    columns[name][row] = 0
        return append_results(batch, self.writes, columns, errors)


def _count_texts(page: Sequence[PagePart]) -> int:
    return sum(1 for part in page if part.text)


def _as_text(page: Sequence[PagePart]) -> bytes:
    """Encode a document's texts as the JSON that text operators read: a chat or a plain text."""
    parts = [part for part in page if part.text]
    if parts and parts[0].role:
        messages = [{"role": part.role, "content": part.text} for part in parts]
        return json.dumps({"messages": messages}).encode()
    return json.dumps({"text": BETWEEN.join(str(part.text) for part in parts)}).encode()


def _with_images(signature: bytes | None, page: Sequence[PagePart]) -> bytes | None:
    """Mix a conversation's image names into its MinHash signature. Web pages are not changed.

    Conversations with equal texts about different images then do not count as near-duplicates.
    """
    # Only the parts of a conversation have a role.
    names = [part.image for part in page if part.role and part.image]
    if signature is None or not names:
        return signature
    image_signature = hashlib.shake_128("\n".join(names).encode()).digest(len(signature))
    return combine([signature, image_signature])
