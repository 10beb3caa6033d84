"""Image decontamination: find copies of reference images, such as a benchmark's test set.

An image matches a reference if it is the same file, has a similar perceptual hash, or has a similar
embedding. The strictest method that finds a match is reported.
"""

from dataclasses import dataclass, field
from functools import cached_property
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
from nextscale.operators.operator import Operator
from nextscale.operators.references import References
from nextscale.operators.vectors import best_matches, to_matrix

_COLUMNS = {"file": ("sha256",), "hash": ("phash", "tiny_thumbnail"), "embedding": ("embedding",)}


@dataclass(frozen=True)
class ReferenceImages(Operator):
    """Find duplicates of benchmark images for decontamination. The match is in ``reference``.

    The value is the matching file or row of ``paths``, or null. The rule ``reference IS NULL``
    excludes the matches. Only stored columns are compared, so adding references does not reread the
    dataset. For samples with several images, all of them are decoded and compared instead, and no
    other operator is needed. Raises ConfigError for invalid parameters.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("reference", pa.string(), "", "the reference that the sample matches, or null"),
        column("reference_by", pa.string(), "", "first matching method: file, hash or embedding"),
    )
    version: ClassVar[int] = 3

    # The reference images: files, folders or glob patterns with images, archives, or tables that
    # contain or name images.
    paths: tuple[FilePath, ...]
    # Methods by which images are compared. `file` finds identical bytes, `hash` needs the operator
    # `perceptual_hash`, and `embedding` needs `image_embedding`.
    by: tuple[Literal["file", "hash", "embedding"], ...] = ("file", "hash", "embedding")
    # Minimum cosine between matching embeddings. Default: as for semantic deduplication.
    threshold: float | None = None
    # Loads the hashes and embeddings of the references. Set automatically.
    references: References = field(default_factory=References)

    def __post_init__(self) -> None:
        if not self.paths:
            raise ConfigError("`paths` is empty: list a folder of images")
        if not self.by:
            raise ConfigError(f"`by` is empty: list some of {', '.join(_COLUMNS)}")
        check_range(self, ("threshold",), 0, 1)

    @property
    def reads(self) -> tuple[str, ...]:
        columns: list[str] = []
        for method in self.by:
            columns.extend(_COLUMNS[method])
        return (*columns, "error")

    def prepare(self) -> None:
        """Hash and embed the references, unless this machine has cached them."""
        self.references.read()

    @cached_property
    def _reference_rows(self) -> pa.Table:
        return self.references.read()

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Append the benchmark image that each row duplicates, and the method that found it."""
        references = self._reference_rows
        finders = {"file": _same_files, "hash": _similar_hashes, "embedding": self._similar_content}
        names: list[str | None] = [None] * len(batch)
        methods: list[str | None] = [None] * len(batch)
        # Stricter methods run last, so that they overwrite the matches of looser ones.
        for method in reversed(finders):
            if method not in self.by:
                continue
            matches = finders[method](batch, references)
            for row, reference_index in matches.items():
                names[row] = references["name"][reference_index].as_py()
                methods[row] = method

        for written, values in zip(self.writes, (names, methods), strict=True):
            batch = batch.append_column(written, pa.array(values, written.type))
        return batch

    def _similar_content(self, batch: pa.Table, references: pa.Table) -> dict[int, int]:
        """Map each row to the index of its nearest reference, if their embeddings are similar."""
        vectors, has_vector = to_matrix(batch["embedding"])
        reference_vectors, _ = to_matrix(references["embedding"])
        index, cosines = best_matches(vectors, reference_vectors)
        is_match = cosines >= (self.threshold or 0)
        rows = np.flatnonzero(has_vector)[is_match]
        return dict(zip(rows.tolist(), index[is_match].tolist(), strict=True))


def _same_files(batch: pa.Table, references: pa.Table) -> dict[int, int]:
    """Map each row that has the same SHA-256 as a reference to that reference's index."""
    indices = pc.index_in(batch["sha256"], references["sha256"].combine_chunks()).to_pylist()
    return {row: index for row, index in enumerate(indices) if index is not None}


def _similar_hashes(batch: pa.Table, references: pa.Table) -> dict[int, int]:
    """Map each row that is a perceptual duplicate of a reference to that reference's index.

    Similar hashes give the candidates, and the closest tiny thumbnail confirms one of them.
    """
    reference_hashes = references["phash"].to_numpy()
    matches = {}
    for row, phash in enumerate(batch["phash"].to_pylist()):
        if phash is None:
            continue
        hamming_distances = np.bitwise_count(reference_hashes ^ np.uint64(phash))
        candidates = np.flatnonzero(hamming_distances <= DEFAULT_RADIUS)
        if len(candidates):
            tiny_thumbnails = references["tiny_thumbnail"].take(candidates).to_pylist()
            differences = local_differences(batch["tiny_thumbnail"][row].as_py(), tiny_thumbnails)
            if differences.min() <= DEFAULT_MAX_DIFFERENCE:
                matches[row] = int(candidates[differences.argmin()])
    return matches
