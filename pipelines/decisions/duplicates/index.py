"""The index, by which an update knows the rows that the previous search has compared.

It has one file per part, with about 30 bytes for each compared row (`KNOWN`), and for embeddings
the k-means centroids. It contains no keys, thumbnails or links. `changes` uses it to select the
rows that must be searched again. Among these, only new and linked embeddings are *queries*. A known
embedding without links is only found by others.

A takedown blanks its rows. If the centroids were fitted to one of them, it deletes the index.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.store.part_files import SUFFIX
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import own_files
from nextscale.pipelines.decisions.duplicates.blocks import Job
from nextscale.pipelines.decisions.duplicates.buckets import mix
from nextscale.pipelines.decisions.duplicates.embeddings import (
    ROWS_PER_CENTROID,
    EmbeddingSearch,
    train_centroids,
)
from nextscale.pipelines.engine.dataflow import GROUP_KEY, Dataflow

INDEX_FOLDER = "_state"
_CENTROIDS = f"centroids{SUFFIX}"
MAX_SAMPLED_ROWS = 1 << 18  # The largest k-means sample takes 0.7 GB at 1,280 dimensions.
# The centroids are trained again if new rows would fill one cluster to this many times the mean.
MAX_CLUSTER_GROWTH = 32
_REPORTED_CLUSTERS = 8  # A block reports this many of the clusters that get most of its new rows.
KNOWN = pa.schema(
    [
        ("sample_id", pa.large_string()),
        ("content", pa.uint64()),
        # The rows of a linked set share this name, and so do equal rows. It is null for the others.
        # Two sets with one name only cost time, because they are always searched together.
        ("set_name", pa.uint64()),
        ("details_hash", pa.uint64()),  # This is null without a set, where details decide nothing.
        ("is_crowded", pa.bool_()),
        ("is_unsettled", pa.bool_()),  # Whether the next update must group its set again.
        ("cluster", pa.int32()),  # Only embeddings have a cluster and a generation.
        ("generation", pa.int32()),  # The number of the update that has added the content.
    ]
)


class KnownPart(NamedTuple):
    """What the index has about a part. The default describes a new part."""

    file: str = ""
    has_same_contents: bool = False  # Whether the compared rows, keys and thumbnails are unchanged.
    has_same_details: bool = False


@dataclass(frozen=True)
class Index:
    """The clusters of an update, and the stored files on which it builds."""

    num_clusters: int = 0  # Only embeddings have clusters.
    generation: int = 0
    centroids: str = ""  # The file with the centroids, or "" if there are none yet.
    parts: tuple[KnownPart, ...] = ()  # This is empty if no earlier search is known.
    removed: tuple[str, ...] = ()  # The files of the parts that the dataset no longer has.

    @property
    def is_stored(self) -> bool:
        """Whether the update stores it. Embeddings without centroids are few, and all searched."""
        return not self.num_clusters or bool(self.centroids)

    def read(self, job: Job, part: int) -> pa.Table:
        """Return the `KNOWN` rows of a part."""
        file = self.parts[part].file if self.parts else ""
        return job.storage.read_table(file) if file else KNOWN.empty_table()

    def overfills_cluster(self, job: Job, num_new_rows: int) -> bool:
        """Return whether so many new rows in one cluster need new centroids.

        They are unlike the old rows, and would all be compared with each other.
        """
        return num_new_rows > MAX_CLUSTER_GROWTH * job.num_rows / self.num_clusters


def assign_all_clusters(job: Job, index: Index, flow: Dataflow) -> tuple[Index, int]:
    """Write the file "clusters" of each block. Returns the index to store, and the query count."""
    is_reused = bool(index.centroids)
    if index.num_clusters > 1 and not is_reused:
        index = replace(index, centroids=_write_centroids(job, index.num_clusters, flow))

    blocks = range(len(job.blocks))
    summaries = flow.collect(flow.map_numbers(partial(assign_clusters, job, index), blocks))
    new_rows: Counter[int] = Counter()
    for summary in summaries:
        new_rows.update(dict(zip(summary["clusters"], summary["new_rows"], strict=True)))
    # For a partial job, `changes` has checked the growth against the size of the whole dataset.
    is_overfilled = index.overfills_cluster(job, max(new_rows.values(), default=0))
    if is_reused and is_overfilled and not job.is_partial:
        return assign_all_clusters(job, Index(index.num_clusters), flow)
    return index, sum(summary["num_queries"] for summary in summaries)


def _write_centroids(job: Job, num_clusters: int, flow: Dataflow) -> str:
    """Cluster a sample from all blocks, and return the centroids' file. Without rows, return ""."""
    path = f"{job.table}/{INDEX_FOLDER}/{job.name}/{_CENTROIDS}"
    if job.storage.exists(path):  # An interrupted run has written it.
        return path
    fraction = min(MAX_SAMPLED_ROWS, ROWS_PER_CENTROID * num_clusters) / job.num_rows
    sample = flow.map_numbers(partial(sample_embeddings, job, fraction), range(len(job.blocks)))
    flow.map_groups(partial(cluster_sample, job, num_clusters, path), sample)
    return path if sample else ""


def sample_embeddings(job: Job, fraction: float, block: int) -> pa.Table:
    """Return a fraction of a block's distinct rows, which are chosen by their content."""
    rows = job.read_distinct(block, ["sample_id", "content", "key"])
    rows = rows.filter(mix(rows["content"].to_numpy()) / 2.0**64 <= fraction)
    return rows.append_column(GROUP_KEY, pa.array(np.zeros(len(rows), np.int64)))


def cluster_sample(job: Job, num_clusters: int, path: str, sample: pa.Table) -> pa.Table:
    """Write the centroids of the sample's distinct embeddings. Returns no rows."""
    _, distinct = np.unique(sample["content"].to_numpy(), return_index=True)
    centroids = train_centroids(sample["key"].take(distinct), num_clusters)
    # A centroid may equal one embedding, so its file names all samples, in its first row.
    ids = [sorted(sample["sample_id"].to_pylist()), *[None] * (len(centroids) - 1)]
    job.write(path, pa.table({"centroid": centroids, "sample_ids": ids}))
    return pa.table({})


def assign_clusters(job: Job, index: Index, block: int) -> pa.Table:
    """Write the columns that `EmbeddingSearch.create_entries` needs, and return one summary row."""
    assert isinstance(job.search, EmbeddingSearch)
    rows = job.read_distinct(block, ["content", "key"])
    known = index.read(job, job.blocks[block].part)
    known = known.take(pc.index_in(rows["content"], known["content"].combine_chunks()))
    is_new = known["content"].is_null().to_numpy()
    is_query = is_new | known["set_name"].is_valid().to_numpy()

    # Each row lists its clusters from near to far. The value -1 stands for none.
    clusters = np.full((len(rows), job.search.semantic.probes), -1, np.int32)
    clusters[:, 0] = known["cluster"].fill_null(0).to_numpy()
    if index.centroids and is_query.any():
        centroids = job.storage.read_table(index.centroids, ["centroid"])["centroid"]
        clusters[is_query] = job.search.find_clusters(rows["key"].filter(is_query), centroids)

    columns = {
        "clusters": pa.FixedSizeListArray.from_arrays(clusters.ravel(), clusters.shape[1]),
        "generation": known["generation"].fill_null(index.generation),
        "is_query": is_query,
    }
    job.write(job.path("clusters", block), pa.table(columns))

    new_clusters, sizes = np.unique(clusters[is_new, 0], return_counts=True)
    largest = np.argsort(-sizes, kind="stable")[:_REPORTED_CLUSTERS]
    summary = {
        "num_queries": [int(is_query.sum())],
        "clusters": pa.array([new_clusters[largest]], pa.list_(pa.int32())),
        "new_rows": pa.array([sizes[largest]], pa.list_(pa.int64())),
    }
    return pa.table(summary)


def read_keys(job: Job, block: int) -> pa.Table:
    """Return the columns of a block's distinct rows that its `Search` needs."""
    rows = job.read_distinct(block, ["row", "content", "key"])
    if isinstance(job.search, EmbeddingSearch):
        clusters = job.storage.read_table(job.path("clusters", block))
        for name in clusters.column_names:
            rows = rows.append_column(name, clusters[name])
    return rows


def add_clusters(job: Job, block: int, distinct: pa.Table) -> pa.Table:
    """Add the ``cluster`` and ``generation`` of `KNOWN` to the distinct rows of a block."""
    clusters = generations = pa.nulls(len(distinct), pa.int32())
    if isinstance(job.search, EmbeddingSearch):
        assigned = job.storage.read_table(job.path("clusters", block))
        clusters = pc.list_element(assigned["clusters"], 0)
        generations = assigned["generation"]
    return distinct.append_column("cluster", clusters).append_column("generation", generations)


def write_known(job: Job, index: Index, part: int, rows: pa.Table) -> str:
    """Store the `KNOWN` rows of a part, and return their file. Unchanged rows keep their file."""
    rows = rows.sort_by("sample_id")
    if index.parts and index.parts[part].file and rows.equals(index.read(job, part)):
        return index.parts[part].file
    name = job.parts[part].origin.replace("/", "-")
    path = f"{job.table}/{INDEX_FOLDER}/{job.name}/{name}{SUFFIX}"
    job.storage.write_rows(path, rows.combine_chunks())
    return path


def list_tainted_files(storage: Storage, table: str, affected: Collection[str]) -> list[str]:
    """Return all files of a table's index if its centroids may reveal a removed sample, or else [].

    ``affected`` has the table's files that name such a sample.
    """
    paths = own_files(storage, f"{table}/{INDEX_FOLDER}")
    for path in paths:
        if path.endswith(f"/{_CENTROIDS}"):
            is_named = "sample_ids" in storage.read_rows(path, []).column_names
            if path in affected or not is_named:
                return paths
    return []


def has_known_rows(path: str) -> bool:
    """Return whether a path is that of a part's file in an index."""
    in_index = Tables.DUPLICATES.includes(path) and f"/{INDEX_FOLDER}/" in path
    return in_index and not path.endswith(f"/{_CENTROIDS}")


def blank_rows(storage: Storage, path: str, numbers: NDArray[np.int64]) -> None:
    """Erase the id and the content of some known rows.

    Their ``set_name`` stays, so the next update takes them for removed, and regroups their sets.
    """
    rows = storage.read_table(path)
    is_blank = pa.array(np.isin(np.arange(len(rows)), numbers))
    for name, blank in (("sample_id", ""), ("content", 0), ("details_hash", None)):
        values = pc.if_else(is_blank, pa.scalar(blank, rows[name].type), rows[name])
        rows = rows.set_column(rows.column_names.index(name), name, values)
    storage.write_rows(path, rows)
