"""The cluster of each image, for balancing without a list of topics."""

from dataclasses import dataclass
from itertools import pairwise
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import column, make_schema
from nextscale.operators.vectors import FittedFile, best_matches, to_matrix, with_nulls

MAX_CLUSTERS = 20_000  # merging them needs memory for all of their pairs, about 5 GB


@dataclass(frozen=True)
class Clusters:
    """Write ``cluster``, the path to the nearest of the finest clusters, such as ``3.12``.

    The first run fits the clusters (`pipelines.phases.fitted.fit_clusters`). They then keep their
    numbers until a parameter or the encoder changes. Raises ConfigError for invalid parameters.
    """

    reads: ClassVar[tuple[str, ...]] = ("embedding", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("cluster", pa.string(), "", "numbers of the clusters, from the top level down"),
        column("cluster_top", pa.int32(), "", "the first of these numbers"),
        column("cluster_similarity", pa.float32(), "-1..1", "cosine to the finest centre"),
    )
    version: ClassVar[int] = 1

    # Clusters in total at each level, from the top down, such as [30, 1000]. Default: two levels
    # that suit the number of images.
    levels: tuple[int, ...] = ()
    sample_rows: int = 200_000  # maximum number of embeddings on which they are fitted
    seed: int = 0  # change it to fit the clusters again, after the dataset has grown
    centres: FittedFile | None = None  # set by the pipeline

    def __post_init__(self) -> None:
        if any(upper >= lower for upper, lower in pairwise((1, *self.levels))):
            raise ConfigError(f"levels are {list(self.levels)}: use growing numbers from 2")
        if max(self.levels, default=0) > MAX_CLUSTERS:
            raise ConfigError(f"levels are {list(self.levels)}: use at most {MAX_CLUSTERS}")
        check_range(self, ("sample_rows",), max(self.levels, default=2))
        check_range(self, ("seed",), 0, 2**31 - 1)

    def __call__(self, batch: pa.Table) -> pa.Table:
        if self.centres is None:
            raise ConfigError("`clusters` are fitted by `nextscale curate`: use them in a recipe")
        vectors, has_vector = to_matrix(batch["embedding"])
        clusters = self.centres.read()
        centres, is_finest = to_matrix(clusters["centre"])
        if not len(centres):  # `forget` has removed all of them
            vectors, has_vector = vectors[:0], np.zeros_like(has_vector)
        paths = clusters["cluster"].filter(is_finest).to_pylist()
        index, cosines = best_matches(vectors, centres)
        found = [paths[number] for number in index]
        columns = found, [int(path.partition(".")[0]) for path in found], cosines
        for field, values in zip(self.writes, columns, strict=True):
            batch = batch.append_column(field, with_nulls(values, has_vector, field.type))
        return batch


def ancestor(path: str, level: int) -> str:
    """Return the cluster of this level, from 1 at the top, that contains the cluster ``path``."""
    return ".".join(path.split(".")[:level])
