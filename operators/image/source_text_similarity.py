"""How well each of an image's several captions fits it."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.schema import ERROR_TYPE, SOURCE_TEXT_SCORES, SOURCE_TEXTS, column
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import Operator


@dataclass(frozen=True)
class SourceTextSimilarity(Operator):
    """Write the scores of `CaptionSimilarity` for each entry of ``source_texts``.

    Recipes of images add this operator automatically, so that their rules can judge every caption.
    The result is null for an image with a single caption, which costs no time.
    """

    version: ClassVar[int] = 1
    needs_device: ClassVar[bool] = True

    similarity: CaptionSimilarity  # The operator that scores the image's first caption.

    @property
    def encoder(self) -> ImageFeatures | None:
        return self.similarity.encoder

    @property
    def reads(self) -> tuple[str, ...]:
        return (*(name for name in self.similarity.reads if name != "caption"), SOURCE_TEXTS)

    @property
    def writes(self) -> pa.Schema:
        scores = pa.struct([score.remove_metadata() for score in self.similarity.writes])
        meaning = "the similarities of all given and joined captions"
        return pa.schema([column(SOURCE_TEXT_SCORES, pa.list_(scores), "", meaning)])

    @property
    def preprocess_reads(self) -> tuple[str, ...]:
        return (SOURCE_TEXTS, "error")

    def preprocess(self, batch: pa.Table) -> Iterator[list[Any]]:
        """Yield the token ids of each of an image's texts, or nothing for a single caption."""
        for row, texts in enumerate(batch[SOURCE_TEXTS].to_pylist()):
            used = [text["text"] if text["weight"] else None for text in texts or ()]
            if any(used[1:]) and not batch["error"][row].is_valid:
                errors = pa.nulls(len(used), ERROR_TYPE)
                yield list(self.similarity.preprocess(pa.table({"caption": used, "error": errors})))
            else:
                yield []

    def infer(self, batch: pa.Table, inputs: Iterable[list[Any] | None]) -> pa.Table:
        """Append the scores of the tokenized texts."""
        ids_by_row = [ids or [] for ids in inputs]
        rows = [row for row, ids in enumerate(ids_by_row) for _ in ids]
        results: list[list[dict[str, float]]] = [[] for _ in ids_by_row]
        if rows:
            pairs = batch.select(list(self.reads)).take(rows)
            scored = self.similarity.infer(pairs, chain.from_iterable(ids_by_row))
            scores = scored.select(self.similarity.writes.names).to_pylist()
            for row, values in zip(rows, scores, strict=True):
                results[row].append(values)
        field = self.writes.field(0)
        return batch.append_column(field, pa.array([row or None for row in results], field.type))
