"""Measure the texts of a web document as one text."""

import json
from dataclasses import dataclass, field
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.schema import ERROR_TYPE, column
from nextscale.operators.columns import append_results, compute_rows
from nextscale.operators.text.language import Language
from nextscale.operators.text.minhash import Minhash
from nextscale.operators.text.text_probe import TextProbe
from nextscale.operators.web.web_page import parse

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
    version: ClassVar[int] = 2

    # Language identification. Null: not computed.
    language: Language | None = field(default_factory=Language)
    probe: TextProbe = field(default_factory=TextProbe)  # lengths and quality measures

    @property
    def writes(self) -> pa.Schema:
        num_texts = column("num_texts", pa.int32(), "count", "texts that are not blank")
        # A document has its own kind and hash (see `WebImages`), and its texts are not turns.
        probed = [f for f in self.probe.writes if f.name not in ("kind", "sha256", "num_turns")]
        language = self.language.writes if self.language else ()
        return pa.schema([num_texts, *probed, *Minhash.writes, *language])

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        pages = compute_rows(errors, "web", batch["bytes"], _read_paragraphs)
        counts = [None if page is None else len(page) for page in pages]
        texts = [json.dumps({"text": BETWEEN.join(page or ())}).encode() for page in pages]
        skipped = [e or (None if n else _NO_TEXT) for e, n in zip(errors, counts, strict=True)]
        measured = pa.table(
            {"bytes": pa.array(texts, pa.large_binary()), "error": pa.array(skipped, ERROR_TYPE)}
        )
        measured = Minhash()(self.probe(measured))
        if self.language is not None:
            measured = self.language(measured)
        columns: dict[str, list[Any]] = {
            name: measured[name].to_pylist() for name in self.writes.names if name != "num_texts"
        }
        for name in _COUNTS:
            columns[name] = [0 if n == 0 else v for v, n in zip(columns[name], counts, strict=True)]
        return append_results(batch, self.writes, columns | {"num_texts": counts}, errors)


def _read_paragraphs(page: pa.Scalar) -> list[str]:
    return [part.text for part in parse(page.as_py()) if part.text]
