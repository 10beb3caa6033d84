"""Decontamination of samples with several images: pages, conversations, pairs and clips."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import ALL_IMAGES, ERROR_TYPE
from nextscale.operators.columns import append_rows
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.image.frame_scores import flatten_images
from nextscale.operators.image.probe import Probe
from nextscale.operators.operator import Operator, apply

_DECODED_IMAGES = 64  # At most this many files are decoded at the same time.


@dataclass(frozen=True)
class InnerReferences(Operator):
    """Write the columns of `ReferenceImages` for the first image of a sample that matches.

    Recipes add this operator automatically. Images that cannot be decoded are skipped here, because
    they never reach a document.
    """

    writes: ClassVar[pa.Schema] = ReferenceImages.writes
    version: ClassVar[int] = 1

    operator: ReferenceImages  # The operator that compares single images with the references.
    # The column with the images: `page_images`, `all_images` for decoded frames, or `input_bytes`
    # for the inputs and the output of a pair.
    images: str
    probe: Probe  # Decodes the files of the samples and of the references.
    scorers: tuple[Operator, ...]  # Operators that compute a decoded image's hash and embedding.

    @property
    def reads(self) -> tuple[str, ...]:
        output = ("bytes",) if self.images == "input_bytes" else ()
        return (self.images, *output, "error")

    @property
    def wrapped(self) -> Operator:
        return self.operator

    @property
    def needs_device(self) -> bool | None:
        """False if no encoder runs, or else None, which leaves a GPU to the pool's settings.

        It is never True, because decoding takes most of the time.
        """
        return None if "embedding" in self.operator.by else False

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Compare all images of each sample with the references, and append the first match."""
        matches: dict[int, dict[str, str]] = {}
        for images, rows in self._decode(batch):
            # The scorers append hashes and embeddings, which `operator` looks up in the references.
            scored = images
            for step in (*self.scorers, self.operator):
                scored = apply(step, scored)
            for row, match in zip(rows, scored.select(self.writes.names).to_pylist(), strict=True):
                if match["reference"] is not None:
                    matches.setdefault(row, match)
        return append_rows(batch, self.writes, [matches.get(row) for row in range(len(batch))])

    def _decode(self, batch: pa.Table) -> Iterator[tuple[pa.Table, list[int]]]:
        """Yield tables with one row per decoded image, and each image's row in ``batch``."""
        if self.images == ALL_IMAGES.name:
            frames, rows = flatten_images(batch, self.images)
            if rows:
                yield frames, rows
            return

        files = []
        rows = []
        for row, error in enumerate(batch["error"]):
            if not error.is_valid:
                sample_files = self._list_files(batch, row)
                files += sample_files
                rows += [row] * len(sample_files)

        for start in range(0, len(files), _DECODED_IMAGES):
            chunk = slice(start, start + _DECODED_IMAGES)
            data = pa.array(files[chunk], pa.large_binary())
            images = pa.table({"bytes": data, "error": pa.nulls(len(data), ERROR_TYPE)})
            yield self.probe(images), rows[chunk]

    def _list_files(self, batch: pa.Table, row: int) -> list[pa.Scalar]:
        """Return the encoded images of one pair or page."""
        items = batch[self.images][row].values or ()
        if self.images == "input_bytes":
            return [*items, batch["bytes"][row]]
        return [file["data"] for file in items if file["data"].is_valid]
