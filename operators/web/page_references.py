"""Decontamination of conversations and web pages: find samples that contain a benchmark's image."""

from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.columns import append_rows
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.operator import Operator, apply

_DECODED_IMAGES = 64  # At most this many decoded images are in memory at the same time.


@dataclass(frozen=True)
class PageReferences:
    """Write the columns of `ReferenceImages` for the first image of a sample that matches.

    Recipes add this operator automatically. Images that cannot be decoded are skipped here, and
    rejected by `WebImages`.
    """

    reads: ClassVar[tuple[str, ...]] = ("page_images", "error")
    writes: ClassVar[pa.Schema] = ReferenceImages.writes
    version: ClassVar[int] = 1

    operator: ReferenceImages  # The operator that compares single images with the references.
    scorers: tuple[Operator, ...]  # Operators that compute an image file's hashes and embedding.

    @property
    def needs_device(self) -> bool | None:
        """False if no encoder runs, or else None, which leaves a GPU to the pool's settings.

        It is never True, because decoding takes most of the time.
        """
        return None if "embedding" in self.operator.by else False

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Compare all images of each page with the references, and append the first match."""
        files = []
        file_rows = []
        for row, page in enumerate(batch["page_images"]):
            if batch["error"][row].is_valid:
                continue
            for file in page.values or ():
                if file["data"].is_valid:
                    files.append(file["data"])
                    file_rows.append(row)

        matches: dict[int, dict[str, str]] = {}
        for start in range(0, len(files), _DECODED_IMAGES):
            rows = file_rows[start : start + _DECODED_IMAGES]
            data = files[start : start + _DECODED_IMAGES]
            errors = pa.nulls(len(rows), ERROR_TYPE)
            images = pa.table({"bytes": pa.array(data, pa.large_binary()), "error": errors})
            # The scorers append hashes and embeddings, which `operator` looks up in the references.
            for step in (*self.scorers, self.operator):
                images = apply(step, images)
            for row, match in zip(rows, images.select(self.writes.names).to_pylist(), strict=True):
                if match["reference"] is not None:
                    matches.setdefault(row, match)
        return append_rows(batch, self.writes, [matches.get(row) for row in range(len(batch))])
