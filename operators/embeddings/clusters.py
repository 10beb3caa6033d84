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

MAX_CLUSTERS = 20_000  # Merging this many clusters needs about 5 GB for all their pairs.
MAX_FITTED_ROWS = 200_000  # The clusters are fitted on at most this many embeddings.


@dataclass(frozen=True)
class Clusters:
    """Assign each image to the nearest cluster of embeddings, in a hierarchy of clusters.

    ``cluster`` is a path such as ``3.12``, which means subcluster 12 of top-level cluster 3.

    The first run fits the clusters (`pipelines.phases.fitted.fit_clusters`). They then keep their
    numbers until a parameter or the encoder changes. Raises ConfigError for invalid parameters.
    """

    reads: ClassVar[tuple[str, ...]] = ("embedding", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("cluster", pa.string(), "", "path of cluster numbers from the top level, like 3.12"),
        column("cluster_top", pa.int32(), "", "number of the top-level cluster"),
        column("cluster_similarity", pa.float32(), "-1..1", "cosine to the nearest cluster centre"),
    )
    version: ClassVar[int] = 1

    # Total number of clusters at each level of the hierarchy, from coarse to fine, such as
    # [30, 1000]. Default: two levels that suit the number of images.
    levels: tuple[int, ...] = ()
    seed: int = 0  # Clustering seed. Change it to refit the clusters after the dataset has grown.
    centres: FittedFile | None = None  # File with the fitted cluster centres. Set automatically.

    def __post_init__(self) -> None:
        if any(coarser >= finer for coarser, finer in pairwise((1, *self.levels))):
            raise ConfigError(f"levels are {list(self.levels)}: use growing numbers from 2")
        if max(self.levels, default=0) > MAX_CLUSTERS:
            raise ConfigError(f"levels are {list(self.levels)}: use at most {MAX_CLUSTERS}")
        check_range(self, ("seed",), 0, 2**31 - 1)

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Append each row's nearest cluster, its top-level ancestor, and the cosine to it."""
        if self.centres is None:
            raise ConfigError("`clusters` are fitted by `nextscale curate`: use them in a recipe")

        vectors, has_vector = to_matrix(batch["embedding"])
        # The file has a row for every cluster, but only the finest level has centres.
        clusters = self.centres.read()
        centres, is_finest = to_matrix(clusters["centre"])
        if not len(centres):  # A takedown with `forget` has removed all centres.
            vectors = vectors[:0]
            has_vector = np.zeros_like(has_vector)

        centre_paths = clusters["cluster"].filter(is_finest).to_pylist()
        nearest_centres, cosines = best_matches(vectors, centres)
        paths = [centre_paths[index] for index in nearest_centres]
        top_clusters = [int(ancestor(path, level=1)) for path in paths]

        columns = (paths, top_clusters, cosines)
        for field, values in zip(self.writes, columns, strict=True):
            batch = batch.append_column(field, with_nulls(values, has_vector, field.type))
        return batch


def ancestor(path: str, level: int) -> str:
    """Return a cluster's ancestor at ``level``, where 1 is the top: "3.12.5" at 2 is "3.12"."""
    return ".".join(path.split(".")[:level])
