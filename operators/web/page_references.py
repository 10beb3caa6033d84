"""Find the conversations and web pages that contain an image of a benchmark."""

from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.columns import append_rows
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.operator import Operator, apply

_DECODED_IMAGES = 64  # in memory at the same time


@dataclass(frozen=True)
class PageReferences:
    """Write the columns of `ReferenceImages` for the first image of a sample that matches.

    A recipe adds this operator. Images that cannot be decoded are left to `WebImages`.
    """

    reads: ClassVar[tuple[str, ...]] = ("page_images", "error")
    writes: ClassVar[pa.Schema] = ReferenceImages.writes
    version: ClassVar[int] = 1

    operator: ReferenceImages
    scorers: tuple[Operator, ...]  # compute the compared columns from a file

    @property
    def needs_device(self) -> bool | None:
        """It only gets a GPU if its pool asks for one, because decoding takes most of its time."""
        return None if "embedding" in self.operator.by else False

    def __call__(self, batch: pa.Table) -> pa.Table:
        files = [
            (row, file["data"])
            for row, page in enumerate(batch["page_images"])
            if not batch["error"][row].is_valid
            for file in page.values or ()
            if file["data"].is_valid
        ]
        matches: dict[int, dict[str, str]] = {}
        for start in range(0, len(files), _DECODED_IMAGES):
            rows, data = zip(*files[start : start + _DECODED_IMAGES], strict=True)
            errors = pa.nulls(len(rows), ERROR_TYPE)
            images = pa.table({"bytes": pa.array(data, pa.large_binary()), "error": errors})
            for step in (*self.scorers, self.operator):
                images = apply(step, images)
            for row, match in zip(rows, images.select(self.writes.names).to_pylist(), strict=True):
                if match["reference"] is not None:
                    matches.setdefault(row, match)
        return append_rows(batch, self.writes, [matches.get(row) for row in range(len(batch))])
