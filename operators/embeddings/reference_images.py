"""Find the images of a benchmark or a blocklist, and their copies."""

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.schema import column, make_schema
from nextscale.operators.image.perceptual_hash import (
    DEFAULT_MAX_DIFFERENCE,
    DEFAULT_RADIUS,
    local_differences,
)
from nextscale.operators.vectors import FittedFile, best_matches, to_matrix

_COLUMNS = {"file": ("sha256",), "hash": ("phash", "tiny_thumbnail"), "embedding": ("embedding",)}


@dataclass(frozen=True)
class ReferenceImages:
    """Write ``reference``: the file or row of ``paths`` that the image is a copy of, or null.

    It compares stored columns, so that a new reference does not read the dataset again. The rule
    ``reference IS NULL`` excludes the matches. In conversations and web pages, it decodes and
    compares all images, and needs no other operator. Raises ConfigError for invalid parameters.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("reference", pa.string(), "", "the reference that the sample matches, or null"),
        column("reference_by", pa.string(), "", "the first that matches: file, hash or embedding"),
    )
    version: ClassVar[int] = 1

    # Files, folders or patterns with images, archives, or tables that contain or name images.
    paths: tuple[FilePath, ...]
    # `hash` needs the operator `perceptual_hash`, and `embedding` needs `image_embedding`.
    by: tuple[Literal["file", "hash", "embedding"], ...] = ("file", "hash", "embedding")
    threshold: float | None = None  # of the cosine; default: that of semantic duplicates
    references: FittedFile | None = None  # set by the pipeline

    def __post_init__(self) -> None:
        if not self.paths:
            raise ConfigError("`paths` is empty: list a folder of images")
        if not self.by:
            raise ConfigError(f"`by` is empty: list some of {', '.join(_COLUMNS)}")
        check_range(self, ("threshold",), 0, 1)

    @property
    def reads(self) -> tuple[str, ...]:
        return (*(name for method in self.by for name in _COLUMNS[method]), "error")

    def __call__(self, batch: pa.Table) -> pa.Table:
        if self.references is None:
            raise ConfigError("`reference_images` are read by `nextscale curate`: use a recipe")
        references = self.references.read()
        finders = {"file": _same_files, "hash": _similar_hashes, "embedding": self._similar_content}
        names: list[str | None] = [None] * len(batch)
        methods: list[str | None] = [None] * len(batch)
        for method in (method for method in reversed(finders) if method in self.by):
            for row, number in finders[method](batch, references).items():
                names[row], methods[row] = references["name"][number].as_py(), method
        for field, values in zip(self.writes, (names, methods), strict=True):
            batch = batch.append_column(field, pa.array(values, field.type))
        return batch

    def _similar_content(self, batch: pa.Table, references: pa.Table) -> dict[int, int]:
        vectors, has_vector = to_matrix(batch["embedding"])
        index, cosines = best_matches(vectors, to_matrix(references["embedding"])[0])
        is_match = cosines >= (self.threshold or 0)
        rows = np.flatnonzero(has_vector)[is_match]
        return dict(zip(rows.tolist(), index[is_match].tolist(), strict=True))


def _same_files(batch: pa.Table, references: pa.Table) -> dict[int, int]:
    """Return the number of a reference for each row that matches one."""
    numbers = pc.index_in(batch["sha256"], references["sha256"].combine_chunks()).to_pylist()
    return {row: number for row, number in enumerate(numbers) if number is not None}


def _similar_hashes(batch: pa.Table, references: pa.Table) -> dict[int, int]:
    hashes, matches = references["phash"].to_numpy(), {}
    for row, value in enumerate(batch["phash"].to_pylist()):
        if value is None:
            continue
        near = np.flatnonzero(np.bitwise_count(hashes ^ np.uint64(value)) <= DEFAULT_RADIUS)
        if len(near):
            tiny_thumbnails = references["tiny_thumbnail"].take(near).to_pylist()
            differences = local_differences(batch["tiny_thumbnail"][row].as_py(), tiny_thumbnails)
            if differences.min() <= DEFAULT_MAX_DIFFERENCE:
                matches[row] = int(near[differences.argmin()])
    return matches
