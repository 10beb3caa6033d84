"""Semantic deduplication: find pairs of images with similar embeddings, in tables of any size.

The search uses an inverted file: k-means clusters a sample of the embeddings, and each row is
stored in its nearest cluster. A query is compared with the rows of several near clusters.

The centroids are kept while a dataset grows (see `index`). Above `EXACT_ROWS` rows, an update can
therefore find slightly different pairs than a fresh run.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.installation import install_command
from nextscale.infra.store.storage import Storage
from nextscale.operators.vectors import to_matrix
from nextscale.pipelines.decisions.duplicates.buckets import (
    NO_PAIRS,
    Hashes,
    Integers,
    Mask,
    Search,
    count_equal,
    find_linked_sets,
    find_shared_buckets,
    link_all,
    ranks_in_runs,
    to_array,
)

EXACT_ROWS = 4096  # Up to this number of rows, all pairs are compared.
MAX_CLUSTERS = 1 << 16
REGION_CLUSTERS = 256  # Centroids are trained separately for regions with about this many.
ROWS_PER_CENTROID = 64  # The k-means sample has this many rows per cluster.
MATRIX_ROWS = 1024  # Similarities are computed in square blocks of this size.
# A row is paired with at most this number of rows of a cluster, so that thousands of similar images
# cost linear time.
MAX_PAIRS = 64
ROUNDING = 1e-6  # The rounding error of a cosine in float32.

Vectors = NDArray[np.float32]


@dataclass(frozen=True, kw_only=True)
class Semantic:
    """Semantic deduplication: finds images with similar content by their embeddings."""

    # Minimum cosine similarity between duplicates, from 0.5 to 1. With null, the recipe uses the
    # default for its image encoder.
    threshold: float | None = None
    # Number of nearest clusters to search for each image. More find more pairs, but take longer.
    probes: int = 8

    def __post_init__(self) -> None:
        check_range(self, ("threshold",), 0.5, 1)
        check_range(self, ("probes",), 1, 256)

    def count_clusters(self, num_rows: int) -> int:
        """Return the number of clusters, which is a power of 2 so that it rarely changes."""
        if num_rows <= EXACT_ROWS:
            return 1
        # A row is compared with all centroids, and with the rows of `probes` clusters. Both cost
        # the same with sqrt(probes * num_rows) clusters.
        return min(MAX_CLUSTERS, 1 << int(math.log2(self.probes * num_rows) / 2))


def import_faiss() -> Any:
    """Import and return the optional package faiss. Raises ConfigError if it is missing."""
    try:
        import faiss
    except ImportError:
        raise ConfigError(
            f"semantic duplicates need faiss: {install_command('semantic')}"
        ) from None
    return faiss


@contextmanager
def _one_thread() -> Iterator[None]:
    """Run faiss on one thread, for reproducible results. Other calling threads are unaffected."""
    faiss = import_faiss()
    before = faiss.omp_get_max_threads()
    faiss.omp_set_num_threads(1)
    try:
        yield
    finally:
        faiss.omp_set_num_threads(before)


@dataclass(frozen=True)
class EmbeddingSearch(Search):
    """The search for similar embeddings. Its keys are the bytes of float16 vectors."""

    row_bytes: ClassVar[int] = 1 << 14
    query_bytes: ClassVar[int] = 1 << 14

    semantic: Semantic

    @property
    def threshold(self) -> float:
        """The minimum cosine similarity of duplicates, with a tolerance for rounding."""
        assert self.semantic.threshold is not None
        return self.semantic.threshold - ROUNDING

    def create_entries(self, rows: pa.Table) -> pa.Table:
        """Return a stored entry for each row's nearest cluster, and probes for the next nearest.

        A probe is compared with a cluster's rows, but others are not compared with it. ``rows``
        also has the columns of `index.assign_clusters`. An entry's ``slot`` is its cluster.
        """
        clusters = pc.list_flatten(rows["clusters"]).to_numpy().reshape(len(rows), -1)
        indices, ranks = np.nonzero(clusters >= 0)
        entries = rows.drop_columns("clusters").take(indices)
        entries = entries.append_column("slot", pa.array(clusters[indices, ranks]))
        return entries.append_column("is_stored", pa.array(ranks == 0))

    def sort_keys(self, rows: pa.Table) -> Hashes:
        """Return each row's cluster. The clusters of one region have consecutive numbers."""
        return np.asarray(pc.list_element(rows["clusters"], 0).to_numpy(), np.uint64)

    def link(self, entries: pa.Table) -> Integers:
        """Return index pairs [2, links] that connect queries to similar rows of their clusters."""
        is_query = entries["is_query"].to_numpy()
        is_stored = entries["is_stored"].to_numpy()
        # Equal rows in different blocks of a part may both be known, so that neither is a query.
        links = [link_all(*find_shared_buckets(entries["content"].to_numpy()))]
        for rows in group_indices(entries["slot"].to_numpy()):
            if is_query[rows].any():
                vectors = normalize(entries["key"].take(rows))
                pairs = self._compare(vectors, is_query[rows], is_stored[rows])
                # One link per row, to the lowest row of its set, connects as much as all pairs do.
                links.append(rows[find_linked_sets(pairs)])
        return np.concatenate(links, axis=1)

    def find_neighbours(self, queries: pa.Table, rows: pa.Table) -> pa.Table:
        """Return the ``position`` of each row that is similar to a query that probes its cluster.

        ``queries`` has the ``clusters`` of `find_clusters`, and ``rows`` has one ``cluster`` each.
        """
        is_neighbour = np.zeros(len(rows), np.bool_)
        for _, positions, cosines in self._probe(queries, rows):
            is_neighbour[positions] |= cosines.max(axis=0) >= self.threshold
        return pa.table({"position": np.flatnonzero(is_neighbour)})

    def _probe(
        self, queries: pa.Table, rows: pa.Table
    ) -> Iterator[tuple[Integers, Integers, Vectors]]:
        """Yield indices of queries [q] and of rows [r] in a probed cluster, and cosines [q, r]."""
        probes = pc.list_flatten(queries["clusters"]).to_numpy()
        num_probes = len(probes) // len(queries)
        probing = {probes[indices[0]]: indices // num_probes for indices in group_indices(probes)}
        query_keys = queries["key"].combine_chunks()
        row_keys = rows["key"].combine_chunks()
        clusters = rows["cluster"].to_numpy()
        for members in group_indices(clusters):
            for numbers in index_blocks(probing.get(clusters[members[0]], members[:0])):
                vectors = normalize(query_keys.take(numbers))
                for positions in index_blocks(members):
                    yield numbers, positions, vectors @ normalize(row_keys.take(positions)).T

    def find_pairs(self, keys: pa.Array, linked_sets: Integers) -> Integers:
        """Return the index pairs [2, pairs] of similar embeddings within each linked set.

        ``linked_sets`` has each key's set id. A large set is clustered again, so that not all of
        its pairs are compared.
        """
        pairs = [NO_PAIRS]
        for rows, vectors, is_stored in self._clusters_of_sets(keys, linked_sets):
            is_query = np.ones(len(rows), np.bool_)
            pairs.append(rows[self._compare(vectors, is_query, is_stored)])
        return np.concatenate(pairs, axis=1)

    def _clusters_of_sets(
        self, keys: pa.Array, linked_sets: Integers
    ) -> Iterator[tuple[Integers, Vectors, Mask]]:
        """Yield each cluster's key indices, their unit vectors, and which of them it stores."""
        for set_rows in group_indices(linked_sets):
            vectors = normalize(keys.take(set_rows))
            nearest = np.zeros((len(set_rows), 1), np.int64)
            num_clusters = self.semantic.count_clusters(len(set_rows))
            if num_clusters > 1:
                nearest = self._find_clusters(vectors, _train_kmeans(vectors, num_clusters))

            # `nearest` lists each vector's clusters from near to far, with -1 for distant ones. A
            # vector queries all of its near clusters, but is only stored in the nearest (rank 0).
            vector_indices, ranks = np.nonzero(nearest >= 0)
            for cluster_entries in group_indices(nearest[vector_indices, ranks]):
                members = vector_indices[cluster_entries]
                yield set_rows[members], vectors[members], ranks[cluster_entries] == 0

    def find_clusters(self, keys: pa.ChunkedArray, centroids: pa.ChunkedArray) -> Integers:
        """Return the clusters [n, probes] of keys from near to far, padded with -1."""
        nearest = self._find_clusters(normalize(keys), normalize(centroids))
        padding = ((0, 0), (0, self.semantic.probes - nearest.shape[1]))
        return np.pad(nearest, padding, constant_values=-1)

    @_one_thread()
    def _find_clusters(self, vectors: Vectors, centroids: Vectors) -> Integers:
        """Return the nearest clusters [n, probes] of each vector, or -1 for distant ones."""
        faiss = import_faiss()
        num_probes = min(self.semantic.probes, len(centroids))
        cosines, clusters = faiss.knn(vectors, centroids, num_probes, faiss.METRIC_INNER_PRODUCT)

        # The margin is half the largest distance between duplicates. A cluster that trails the
        # nearest one by more than this rarely contains a duplicate.
        margin = ((1 - self.threshold) / 2) ** 0.5
        clusters[cosines < cosines[:, :1] - margin] = -1
        return clusters

    def _compare(self, vectors: Vectors, is_query: Mask, is_stored: Mask) -> Integers:
        """Pair each query vector with its first `MAX_PAIRS` similar stored vectors.

        Both masks select from the unit ``vectors`` [n, dim]. Returns index pairs [2, pairs].
        """
        pairs = [NO_PAIRS]
        counts = np.zeros(len(vectors), np.int64)  # The matches of each query so far.
        for stored in index_blocks(np.flatnonzero(is_stored)):
            for queries in index_blocks(np.flatnonzero(is_query & (counts < MAX_PAIRS))):
                rows, columns = np.nonzero(vectors[queries] @ vectors[stored].T >= self.threshold)
                block = np.stack([queries[rows], stored[columns]])
                block = block[:, block[0] != block[1]]
                # Pairs are sorted by query, so this counts the query's earlier pairs in the block.
                num_before = ranks_in_runs(block[0])
                pairs.append(block[:, counts[block[0]] + num_before < MAX_PAIRS])
                np.add.at(counts, block[0], 1)
        return np.concatenate(pairs, axis=1)


def add_embeddings(storage: Storage, path: str, rows: pa.Table, size: int) -> pa.Table:
    """Return the rows that have an embedding in a file, with its float16 bytes as ``key``.

    Raises ConfigError unless all of them have ``size`` numbers.
    """
    ids = storage.read_table(path, ["sample_id"])["sample_id"].combine_chunks()
    positions = pc.index_in(rows["sample_id"], value_set=ids)
    embeddings = storage.read_rows(path, positions.drop_null().to_numpy(), ["embedding"]).column(0)
    rows = rows.filter(positions.is_valid())
    sizes = pc.list_value_length(embeddings)
    other = pc.index(pc.not_equal(sizes, size), True).as_py()
    if other >= 0:
        raise ConfigError(
            f"the embedding of the sample {rows['sample_id'][other]} has {sizes[other]} numbers, "
            f"but others have {size}: use those of one model, or remove `given` to compute them"
        )
    vectors, has_vector = to_matrix(embeddings)
    rows = rows.filter(has_vector).drop_columns("key")
    return rows.append_column("key", _to_keys(vectors))


def _to_keys(vectors: Vectors) -> pa.Array:
    """Encode each vector of [n, dim] as its bytes in float16."""
    return pa.array([vector.tobytes() for vector in vectors.astype(np.float16)], pa.large_binary())


@_one_thread()
def train_centroids(keys: pa.ChunkedArray, num_clusters: int) -> pa.Array:
    """Return about ``num_clusters`` k-means centroids as keys, for a sample in random order.

    The sample is first divided into regions, which get centroids in proportion to their rows. For
    16,384 clusters, this takes a fiftieth of the time of a single k-means.
    """
    faiss = import_faiss()
    num_regions = ceil_div(num_clusters, REGION_CLUSTERS)
    centres = _train_kmeans(normalize(keys[: ROWS_PER_CENTROID * num_regions]), num_regions)
    regions = []
    for rows in index_blocks(np.arange(len(keys))):
        _, nearest = faiss.knn(normalize(keys.take(rows)), centres, 1, faiss.METRIC_INNER_PRODUCT)
        regions.append(nearest[:, 0])

    centroids = []
    for rows in group_indices(np.concatenate(regions)):
        region_clusters = ceil_div(num_clusters * len(rows), len(keys))
        centroids.append(_train_kmeans(normalize(keys.take(rows)), region_clusters))
    return _to_keys(np.concatenate(centroids))


@_one_thread()
def _train_kmeans(vectors: Vectors, num_clusters: int) -> Vectors:
    """Run spherical k-means on vectors [n, dim], and return the centroids [clusters, dim]."""
    kmeans = import_faiss().Kmeans(
        vectors.shape[1],
        min(num_clusters, len(vectors)),
        niter=10,
        spherical=True,
        min_points_per_centroid=1,  # This avoids a warning.
        max_points_per_centroid=ROWS_PER_CENTROID,
    )
    kmeans.train(vectors)
    return kmeans.centroids


def normalize(keys: pa.Array | pa.ChunkedArray) -> Vectors:
    """Decode float16 byte strings to float32 vectors [n, dim] of unit length."""
    vectors = to_array(keys, np.float16).astype(np.float32)
    import_faiss().normalize_L2(vectors)
    return vectors


def group_indices(values: Integers) -> list[Integers]:
    """Return one array of ascending indices for each distinct value."""
    order = np.argsort(values, kind="stable")
    ends = np.cumsum(count_equal(values[order]))
    return np.split(order, ends[:-1])


def index_blocks(rows: Integers) -> Iterator[Integers]:
    """Yield the indices in chunks of `MATRIX_ROWS`, to bound the size of similarity matrices."""
    return (rows[start : start + MATRIX_ROWS] for start in range(0, len(rows), MATRIX_ROWS))
