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
from nextscale.operators.text.language import Language
from nextscale.operators.text.minhash import Minhash, combine
from nextscale.operators.text.text_probe import TextProbe
from nextscale.operators.web.web_page import PagePart, parse

BETWEEN = "\n\n"
"""Separator of the texts, which are paragraphs."""

_COUNTS = ("num_chars", "num_words", "num_lines")
_NO_TEXT = {"stage": "web", "type": "no_text", "message": "the document contains only images"}


@dataclass(frozen=True)
class WebText:
    """Measure all texts together: ``num_texts``, and as `TextProbe`, `Minhash` and `Language`.

    A document without texts has counts of 0 and nulls. Row errors have the stage ``web`` and the
    type of a `TextError`.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    version: ClassVar[int] = 4

    # Language identification. Null: not computed.
    language: Language | None = field(default_factory=Language)
    probe: TextProbe = field(default_factory=TextProbe)  # lengths and quality measures

    @property
    def writes(self) -> pa.Schema:
        num_texts = column("num_texts", pa.int32(), "count", "texts that are not blank")
        num_coordinates = column("num_coordinates", pa.int32(), "count", "boxes and points")
        # A document has its own kind and hash (see `WebImages`), and its texts are not turns.
        probed = [f for f in self.probe.writes if f.name not in ("kind", "sha256", "num_turns")]
        language = self.language.writes if self.language else ()
        return pa.schema([num_texts, num_coordinates, *probed, *Minhash.writes, *language])

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        pages = compute_rows(errors, "web", batch["bytes"], lambda page: parse(page.as_py()))
        counts = [sum(bool(part.text) for part in page) if page else None for page in pages]
        texts = [_as_text(page or ()) for page in pages]
        skipped = [e or (None if n else _NO_TEXT) for e, n in zip(errors, counts, strict=True)]
        measured = pa.table(
            {"bytes": pa.array(texts, pa.large_binary()), "error": pa.array(skipped, ERROR_TYPE)}
        )
        measured = Minhash()(self.probe(measured))
        if self.language is not None:
            measured = self.language(measured)
        columns: dict[str, list[Any]] = {
            name: measured[name].to_pylist() for name in self.writes.names[2:]
        }
        columns["num_coordinates"] = [
            count_coordinates([part.text or "" for part in page]) if page else None
            for page in pages
        ]
        columns["minhash"] = list(map(_with_images, columns["minhash"], pages))
        for name in _COUNTS:
            columns[name] = [0 if n == 0 else v for v, n in zip(columns[name], counts, strict=True)]
        return append_results(batch, self.writes, columns | {"num_texts": counts}, errors)


def _as_text(page: Sequence[PagePart]) -> bytes:
    """Return the texts of a document as a sample of `text_probe`."""
    parts = [part for part in page if part.text]
    if parts and parts[0].role:
        return json.dumps(
            {"messages": [{"role": p.role, "content": p.text} for p in parts]}
        ).encode()
    return json.dumps({"text": BETWEEN.join(str(part.text) for part in parts)}).encode()


def _with_images(signature: bytes | None, page: Sequence[PagePart] | None) -> bytes | None:
    """Return a signature by which equal conversations about different images are not similar."""
    names = [part.image for part in page or () if part.role and part.image]
    if signature is None or not names:
        return signature
    return combine([signature, hashlib.shake_128("\n".join(names).encode()).digest(len(signature))])
