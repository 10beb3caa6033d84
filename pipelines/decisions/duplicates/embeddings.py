"""Find pairs of images with similar embeddings, in tables of any size.

The index is an inverted file: k-means clusters a sample of the embeddings, and each row is stored
in its nearest cluster. A new row is compared with the rows of several near clusters.

The centroids stay while a dataset grows, until it needs twice as many. The pairs of a dataset with
more than `EXACT_ROWS` rows that has changed can therefore differ slightly from those of a new one.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.operators.vectors import to_matrix
from nextscale.pipelines.decisions.duplicates.buckets import (
    NO_PAIRS,
    Integers,
    Mask,
    Search,
    count_equal,
    find_components,
    to_array,
    to_slots,
)

EXACT_ROWS = 4096  # up to this number, all rows are compared with each other
MAX_CLUSTERS = 1 << 16
SAMPLED_PARTS = 64
SAMPLED_ROWS = 1 << 18  # for k-means: 1.3 GB at 1,280 dimensions
ROWS_PER_CENTROID = 64  # of the sample
BLOCK_ROWS = 1024
# A row is paired with at most this number of rows of a cluster, so that thousands of similar images
# cost linear time.
MAX_PAIRS = 64
ROUNDING = 1e-6  # error of a cosine in float32

Vectors = NDArray[np.float32]


@dataclass(frozen=True, kw_only=True)
class Semantic:
    """Images with similar content, found by their embeddings."""

    threshold: float | None = None  # minimum cosine; a recipe sets that of its encoder by default
    probes: int = 8  # clusters to search per image; more clusters find more pairs but take longer

    def __post_init__(self) -> None:
        check_range(self, ("threshold",), 0.5, 1)
        check_range(self, ("probes",), 1, 256)

    def count_clusters(self, num_rows: int) -> int:
        """Return the number of clusters, which is a power of 2 so that it rarely changes."""
        if num_rows <= EXACT_ROWS:
            return 1
        # A row is compared with all centroids and with the rows of `probes` clusters: equal costs.
        return min(MAX_CLUSTERS, 1 << int(math.log2(self.probes * num_rows) / 2))


def import_faiss() -> Any:
    """Return faiss. Raises ConfigError."""
    try:
        import faiss
    except ImportError:
        raise ConfigError(
            "semantic duplicates need faiss: pip install 'nextscale[semantic]'"
        ) from None
    return faiss


@contextmanager
def _one_thread() -> Iterator[None]:
    """Make the results of faiss reproducible. Each calling thread has its own setting."""
    faiss = import_faiss()
    before = faiss.omp_get_max_threads()
    faiss.omp_set_num_threads(1)
    try:
        yield
    finally:
        faiss.omp_set_num_threads(before)


@dataclass(frozen=True)
class EmbeddingSearch(Search):
    """The search for similar embeddings. Its keys are those of `add_embeddings`."""

    row_bytes: ClassVar[int] = 1 << 14

    semantic: Semantic
    storage: Storage
    centroids: str = ""  # the file of `write_centroids`; without it, there is one cluster

    @property
    def threshold(self) -> float:
        assert self.semantic.threshold is not None
        return self.semantic.threshold - ROUNDING

    def create_entries(self, members: pa.Table) -> pa.Table:
        nearest = np.zeros((len(members), 1), np.int64)
        if self.centroids and len(centroids := self.storage.read_table(self.centroids)):
            vectors = _normalize(members["key"])
            nearest = self._find_clusters(vectors, _normalize(centroids["centroid"]))
        rows, ranks = np.nonzero(nearest >= 0)
        clusters = nearest[rows, ranks]
        columns = {"slot": to_slots(clusters), "cluster": clusters, "is_probe": ranks > 0}
        return pa.table(columns | {name: members[name].take(rows) for name in ("row", "key")})

    def link(self, entries: pa.Table, is_new: Mask) -> Integers:
        keys, is_stored = entries["key"].combine_chunks(), ~entries["is_probe"].to_numpy()
        links = [NO_PAIRS]
        for rows in _split_by(entries["cluster"].to_numpy()):
            if is_new[rows].any():
                pairs = self._compare(_normalize(keys.take(rows)), is_new[rows], is_stored[rows])
                links.append(rows[find_components(pairs)])
        return np.concatenate(links, axis=1)

    def find_pairs(self, keys: pa.Array, components: Integers) -> Integers:
        pairs = [NO_PAIRS]
        for rows in _split_by(components):
            vectors, nearest = _normalize(keys.take(rows)), np.zeros((len(rows), 1), np.int64)
            if (num_clusters := self.semantic.count_clusters(len(rows))) > 1:
                nearest = self._find_clusters(vectors, _train(vectors, num_clusters))
            positions, ranks = np.nonzero(nearest >= 0)
            for entries in _split_by(nearest[positions, ranks]):
                own, is_query = positions[entries], np.ones(len(entries), np.bool_)
                pairs.append(rows[own[self._compare(vectors[own], is_query, ranks[entries] == 0)]])
        return np.concatenate(pairs, axis=1)

    @_one_thread()
    def _find_clusters(self, vectors: Vectors, centroids: Vectors) -> Integers:
        """Return the nearest clusters [n, probes] of each vector, or -1 for distant ones."""
        faiss, count = import_faiss(), min(self.semantic.probes, len(centroids))
        cosines, clusters = faiss.knn(vectors, centroids, count, faiss.METRIC_INNER_PRODUCT)
        # Similar rows are rarely in a cluster that is farther away by half their maximum distance.
        clusters[cosines < cosines[:, :1] - ((1 - self.threshold) / 2) ** 0.5] = -1
        return clusters

    def _compare(self, vectors: Vectors, is_query: Mask, is_stored: Mask) -> Integers:
        """Return the positions [2, n] of each query and its first `MAX_PAIRS` similar rows."""
        pairs, counts = [NO_PAIRS], np.zeros(len(vectors), np.int64)
        for stored in _blocks(np.flatnonzero(is_stored)):
            for queries in _blocks(np.flatnonzero(is_query & (counts < MAX_PAIRS))):
                rows, columns = np.nonzero(vectors[queries] @ vectors[stored].T >= self.threshold)
                block = np.stack([queries[rows], stored[columns]])
                block = block[:, block[0] != block[1]]
                num_before = np.arange(block.shape[1]) - np.searchsorted(block[0], block[0])
                pairs.append(block[:, counts[block[0]] + num_before < MAX_PAIRS])
                np.add.at(counts, block[0], 1)
        return np.concatenate(pairs, axis=1)


def add_embeddings(storage: Storage, path: str, rows: pa.Table) -> pa.Table:
    """Return the rows that have an embedding in a file, with its float16 bytes as ``key``."""
    table = storage.read_table(path, ["sample_id", "embedding"]).drop_null()
    positions = pc.index_in(rows["sample_id"], value_set=table["sample_id"].combine_chunks())
    rows = rows.filter(positions.is_valid()).drop_columns("key")
    return rows.append_column("key", _to_keys(table["embedding"].take(positions.drop_null())))


def _to_keys(embeddings: pa.ChunkedArray) -> pa.Array:
    halves = to_matrix(embeddings)[0].astype(np.float16)
    return pa.array([vector.tobytes() for vector in halves], pa.large_binary())


def write_centroids(storage: Storage, parts: Sequence[str], num_clusters: int, path: str) -> None:
    """Cluster a sample of the embeddings in these files, and write a Parquet file.

    Its ``sample_ids`` list the sample, so that `nextscale forget` knows what it depends on.
    """
    parts = parts[:: -(-len(parts) // SAMPLED_PARTS)]
    count = -(-min(SAMPLED_ROWS, ROWS_PER_CENTROID * num_clusters) // len(parts))
    tables = (storage.read_table(part, ["sample_id", "embedding"]).drop_null() for part in parts)
    # Parts are sorted by id, and ids are hashes, so the first rows are a random sample.
    sample = pa.concat_tables(table.take(np.arange(min(count, len(table)))) for table in tables)
    keys = []
    if len(sample):
        centroids = _train(_normalize(_to_keys(sample["embedding"])), num_clusters)
        keys = [centroid.tobytes() for centroid in centroids.astype(np.float16)]
    ids = [sample["sample_id"].to_pylist() if row == 0 else [] for row in range(len(keys))]
    schema = pa.schema([("centroid", pa.binary()), ("sample_ids", pa.list_(pa.string()))])
    storage.write_rows(path, pa.table([keys, ids], schema))


@_one_thread()
def _train(vectors: Vectors, num_clusters: int) -> Vectors:
    """Return the centroids of spherical k-means."""
    kmeans = import_faiss().Kmeans(
        vectors.shape[1],
        min(num_clusters, len(vectors)),
        niter=10,
        spherical=True,
        min_points_per_centroid=1,  # avoids a warning
        max_points_per_centroid=ROWS_PER_CENTROID,
    )
    kmeans.train(vectors)
    return kmeans.centroids


def _normalize(keys: pa.Array | pa.ChunkedArray) -> Vectors:
    """Return the embeddings in float32, scaled to length 1."""
    vectors = to_array(keys, np.float16).astype(np.float32)
    import_faiss().normalize_L2(vectors)
    return vectors


def _split_by(values: Integers) -> list[Integers]:
    """Return the ascending positions of each value."""
    order = np.argsort(values, kind="stable")
    return np.split(order, np.cumsum(count_equal(values[order]))[:-1])


def _blocks(rows: Integers) -> Iterator[Integers]:
    return (rows[start : start + BLOCK_ROWS] for start in range(0, len(rows), BLOCK_ROWS))
