"""Weighted sampling of images, with weights from SQL conditions (paper, section 3.1: faces, text).

    oversample:
      - { table: workspace/scores/photos/ocr, where: "text_fraction > 0.05", factor: 3 }
      - { table: "labels/*.parquet", where: "num_faces >= 1", factor: 2, key: file }

The table is a complete table of a workspace or Parquet files, local or on S3. Its key column
contains the names of the images: the sample_id for tables of documents, the file name for folders.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.config import check_positive
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.sql import databases
from nextscale.infra.store.storage import Storage, has_wildcards
from nextscale.lab.tokenizer_training.image_sources import table_files

OCR_GROUP = "- {name: ocr, gate: rules, operators: [{use: text_in_image, recognize: false}]}"


@dataclass(frozen=True, kw_only=True)
class Oversample:
    """Images whose row in ``table`` matches ``where`` are sampled ``factor`` times as often."""

    # Table with a row per image: a workspace table such as WORKSPACE/scores/SOURCE/GROUP, or a path
    # that ends in .parquet and may contain * and ?.
    table: FilePath
    where: str  # SQL condition on the table's columns, which selects the images to oversample.
    # Multiplier for the sampling weight of the selected images. Between 0 and 1, they get rarer.
    factor: float
    key: str = "sample_id"  # Column that identifies each image, by its sample id or file name.

    def __post_init__(self) -> None:
        check_positive(self, "factor")
        if not self.where.strip():
            raise ValueError("where is empty: use an SQL condition")


def compute_weights(
    names: pa.ChunkedArray, oversample: Sequence[Oversample]
) -> NDArray[np.float64]:
    """Return a weight for each of n names: the product of the factors whose condition matches.

    Raises ConfigError if a table cannot be read, a key column is missing, or a condition is invalid
    or does not match any image.
    """
    weights = np.ones(len(names))
    for entry in oversample:
        weights[_matching_images(names, entry)] *= entry.factor
    return weights


def _matching_images(names: pa.ChunkedArray, entry: Oversample) -> NDArray[np.int64]:
    """Return the indices of the images whose row matches the condition."""
    # Training a tokenizer requires DuckDB only for oversampling.
    import duckdb

    from nextscale.infra.sql.queries import describe_error, quote, scan_files

    prefix = f"oversample: {entry.table}"
    storage, files = _parquet_files(entry.table)
    rows = scan_files(storage, files, by_name=True)
    images = pa.table({"name": names, "number": np.arange(len(names))})

    with databases.borrow(storage) as con:
        try:
            columns = con.sql(f"SELECT column_name, column_type FROM (DESCRIBE FROM {rows})")
            types = dict(columns.fetchall())
        except duckdb.Error as error:
            raise ConfigError(f"{prefix} cannot be read: {describe_error(error)}") from None
        if types.get(entry.key) != "VARCHAR":
            raise ConfigError(
                f"{prefix}: {entry.key} is not a text column: set `key` to the column with the "
                f"sample_id or file name, one of {', '.join(sorted(types))}"
            )

        con.register("images", images)
        # The line break ends a comment in the condition.
        matching = f"SELECT {quote(entry.key)} FROM {rows} WHERE ({entry.where}\n)"
        try:
            selected = con.sql(f"SELECT number FROM images WHERE name IN ({matching})")
            numbers = selected.to_arrow_table()["number"].to_numpy()
        except duckdb.Error as error:
            raise ConfigError(f"{prefix}: where `{entry.where}`: {describe_error(error)}") from None

    if not len(numbers):
        raise ConfigError(
            f"{prefix}: where `{entry.where}` does not match any image: check the condition, and "
            f"that {entry.key} contains names such as {names[0]}"
        )
    return np.sort(numbers)


def _parquet_files(table: str) -> tuple[Storage, list[str]]:
    """Return a storage and paths inside it, for a workspace table or a Parquet file pattern."""
    if not table.endswith(".parquet"):
        storage, _, files = table_files(table, "oversample", _advise_on_missing(table))
        return storage, files

    # The storage starts at the deepest folder whose path has no wildcards.
    root, _, name = table.rpartition("/")
    while has_wildcards(root):
        root, _, parent = root.rpartition("/")
        name = f"{parent}/{name}"
    storage = Storage(root or ".")
    storage.check()
    return storage, [name]


def _advise_on_missing(table: str) -> str:
    """Return the fix for a table that does not exist. No built-in recipe computes the OCR."""
    if not table.rstrip("/").endswith("/ocr"):
        return "check the path"
    return f"add `{OCR_GROUP}` to the dataset's `scores`, and run `nextscale curate`"


class WeightedSampler:
    """Samples indices by weight, either directly or by first picking a group of indices."""

    def __init__(self, weights: NDArray[np.float64], groups: NDArray[np.int32]) -> None:
        """Take n non-negative weights. Consecutive indices with equal ``groups`` form a group."""
        self._count = len(weights)
        is_weighted = self._count > 0 and bool(weights.max() - weights.min())
        self._cumulative = np.cumsum(weights) if is_weighted else None

        # Group i covers [_starts[i], _starts[i + 1]). With a single group, `_starts` is None.
        starts = np.flatnonzero(np.diff(groups, prepend=-1))
        self._starts = np.append(starts, self._count) if len(starts) > 1 else None

    def sample(self, rng: np.random.Generator, group_rng: np.random.Generator | None = None) -> int:
        """Return an index, in O(log n). The result depends on the generators' states only.

        If ``group_rng`` is given, it picks a group, and ``rng`` picks an index inside this group.
        The probability of each index is still proportional to its weight.
        """
        if self._starts is None or group_rng is None:
            return self._sample_range(rng, 0, self._count)
        # Taking the group of a random index picks each group in proportion to its total weight.
        index = self._sample_range(group_rng, 0, self._count)
        group = int(np.searchsorted(self._starts, index, side="right")) - 1
        return self._sample_range(rng, int(self._starts[group]), int(self._starts[group + 1]))

    def _sample_range(self, rng: np.random.Generator, start: int, stop: int) -> int:
        """Sample an index in [start, stop) by weight, with a search in the cumulative weights."""
        if self._cumulative is None:  # All weights are equal.
            return start + int(rng.integers(stop - start))

        low = float(self._cumulative[start - 1]) if start else 0.0
        high = float(self._cumulative[stop - 1])
        position = low + rng.random() * (high - low)
        index = int(np.searchsorted(self._cumulative, position, side="right"))
        return min(index, stop - 1)  # Rounding may move the position to the end of the range.
