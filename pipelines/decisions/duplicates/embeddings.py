"""Find pairs of images with similar embeddings, in tables of any size.

The search uses an inverted-file index (faiss) whose clusters are divided into groups. Each task
holds one part of the embeddings or one group:

    train    cluster a sample of the embeddings (k-means)
    divide   for each part: copy each row to the groups that contain its nearest clusters
    search   for each group: compare each row with the preferred rows in its nearest clusters

Every task writes one file, and a resumed search keeps the files that exist.

If some rows are new, the others are only compared with these, and there are fewer clusters. The
pairs of a dataset with more than `EXACT_ROWS` rows that has grown can therefore differ slightly
from those of a new one, because clusters are an approximation.
"""

import io
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.operators.vectors import to_matrix
from nextscale.pipelines.engine.grouped_rows import read_group, write_groups
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.tasks import each

PAIRS = pa.schema([("a", pa.int64()), ("b", pa.int64())])
EXACT_ROWS = 4096  # up to this number, all rows are compared with each other
MAX_CLUSTERS = 1 << 16
SAMPLED_PARTS = 64
SAMPLED_ROWS = 1 << 18  # for k-means: 1.3 GB at 1,280 dimensions
GROUP_ROWS = 1 << 16  # on average, without the copied rows of other groups
MAX_ROWS = 1 << 20  # compared with each other in a task: 3 to 8 GB at 1,280 dimensions
BLOCK_ROWS = 1024
# A row is paired with at most this number of preferred rows. A row that reaches it is almost
# certainly a duplicate and leaves the index, so that thousands of similar images cost linear time.
MAX_PAIRS = 64
ROUNDING = 1e-6  # error of a cosine in float32

Integers = NDArray[np.int64]


@dataclass(frozen=True, kw_only=True)
class Semantic:
    """Images with similar content, found by their embeddings."""

    threshold: float | None = None  # minimum cosine; a recipe sets that of its encoder by default
    probes: int = 8  # clusters to search per image; more clusters find more pairs but take longer

    def __post_init__(self) -> None:
        check_range(self, ("threshold",), 0.5, 1)
        check_range(self, ("probes",), 1, 256)


@dataclass(frozen=True)
class Search:
    """The files of a search, for its tasks."""

    storage: Storage
    folder: str
    threshold: float
    num_groups: int

    @property
    def index(self) -> str:
        return f"{self.folder}/index.faiss"

    def rows(self, part: int) -> str:
        return f"{self.folder}/rows/{part:05d}.bin"

    def pairs(self, group: int) -> str:
        return f"{self.folder}/pairs-{group:05d}.parquet"


def import_faiss() -> Any:
    """Return faiss. Raises ConfigError."""
    try:
        import faiss.contrib.ivf_tools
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


def find_pairs(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    embeddings: Sequence[str],
    semantic: Semantic,
    folder: str,
) -> list[str]:
    """Write the pairs of new rows in ``nodes`` whose cosine reaches the threshold.

    ``embeddings`` are the Parquet files of all parts. Returns the paths of Parquet files in
    ``folder`` with the ranks of each pair, a < b. Every pair appears once. A row that has reached
    `MAX_PAIRS` is also a pair with itself.
    """
    rows = "FROM members JOIN nodes USING (rank)"
    counts = con.execute(f"SELECT part, count(*), count_if(is_new) {rows} GROUP BY part").fetchall()
    parts, num_rows = sorted(part for part, *_ in counts), sum(count for _, count, _ in counts)
    num_new = sum(count for *_, count in counts)
    if not num_new:
        return []
    assert semantic.threshold is not None
    threshold = semantic.threshold - ROUNDING
    search = Search(storage, folder, threshold, -(-num_rows // GROUP_ROWS))
    finished = {path for path, *_ in storage.find(folder)}
    groups = [g for g in range(search.num_groups) if search.pairs(g) not in finished]
    if groups:
        if search.index not in finished:
            sampled = [embeddings[part] for part in parts[:: -(-len(parts) // SAMPLED_PARTS)]]
            list(each(_train, [(search, sampled, num_rows, num_new, semantic.probes)]))
        undivided = [part for part in parts if search.rows(part) not in finished]
        members = f"SELECT sample_id, rank, is_new {rows} WHERE part = "
        tasks = (
            (search, part, embeddings[part], con.sql(f"{members}{part}").to_arrow_table())
            for part in undivided
        )
        progress = Progress(folder.partition("/_units")[0], len(undivided) + len(groups), "tasks")
        for _ in each(_divide, tasks):
            progress.add(1)
        for _ in each(_search, ((search, group, parts) for group in groups)):
            progress.add(1)
        progress.close()
    return [search.pairs(group) for group in range(search.num_groups)]


@_one_thread()
def _train(
    search: Search, embeddings: Sequence[str], num_rows: int, num_new: int, probes: int
) -> None:
    """Write an empty index whose clusters fit a sample of the embeddings."""
    faiss = import_faiss()
    # A row is compared with all centroids and with new rows of `probes` clusters: equal costs.
    balanced = min(MAX_CLUSTERS, max(search.num_groups, round((probes * num_new) ** 0.5)))
    num_clusters = 1 if num_rows * num_new <= EXACT_ROWS**2 else balanced
    # Parts are sorted by id, and ids are hashes, so the first rows are a random sample.
    num_sampled = -(-min(SAMPLED_ROWS, 64 * num_clusters) // len(embeddings))
    tables = (search.storage.read_table(path, ["embedding"]) for path in embeddings)
    sample = np.concatenate([_normalize(table.drop_null()[:num_sampled]) for table in tables])
    num_clusters, dimensions = min(num_clusters, len(sample)), sample.shape[1]
    quantizer = faiss.IndexFlatIP(dimensions)
    index = faiss.IndexIVFFlat(quantizer, dimensions, num_clusters, faiss.METRIC_INNER_PRODUCT)
    index.cp.min_points_per_centroid = 1  # avoids a warning
    index.train(sample)
    index.nprobe = min(probes, num_clusters)
    search.storage.write(search.index, faiss.serialize_index(index).tobytes())


def _read_index(search: Search) -> Any:
    data = np.frombuffer(search.storage.read(search.index), np.uint8)
    return import_faiss().deserialize_index(data)


def _normalize(table: pa.Table) -> NDArray[np.float32]:
    """Return the embeddings of a table in float32, scaled to length 1."""
    vectors = to_matrix(table["embedding"])[0].astype(np.float32)
    import_faiss().normalize_L2(vectors)
    return vectors


@_one_thread()
def _divide(search: Search, part: int, embeddings: str, members: pa.Table) -> None:
    """Write the members of a part, divided by the groups that contain their nearest clusters."""
    index = _read_index(search)
    table = search.storage.read_table(embeddings, ["sample_id", "embedding"])
    ids = table["sample_id"].combine_chunks()
    table = table.take(pc.index_in(members["sample_id"], value_set=ids))
    table = members.select(["rank", "is_new"]).append_column("embedding", table["embedding"])
    cosines, clusters = index.quantizer.search(_normalize(table), index.nprobe)
    # Similar rows are rarely in a cluster that is farther away by half of their maximum distance.
    clusters[cosines < cosines[:, :1] - ((1 - search.threshold) / 2) ** 0.5] = -1
    groups = clusters * search.num_groups // index.nlist
    tables = {}
    for group in np.unique(groups[clusters >= 0]).tolist():
        in_group = groups == group
        own = np.where(in_group, clusters, -1)
        column = pa.FixedSizeListArray.from_arrays(own.ravel(), own.shape[1])
        tables[group] = table.append_column("clusters", column).filter(in_group.any(axis=1))
    write_groups(search.storage, search.rows(part), tables, search.num_groups)


@_one_thread()
def _search(search: Search, group: int, parts: Sequence[int]) -> None:
    """Write the pairs whose preferred row belongs to a cluster of the group."""
    index, new_rows = _read_index(search), _read_index(search)
    buffer = io.BytesIO()
    with pq.ParquetWriter(buffer, PAIRS, compression="zstd") as writer:
        for table in _read_rows(search, group, parts):
            index.reset()
            new_rows.reset()
            for start in range(0, len(table), BLOCK_ROWS):
                block = table[start : start + BLOCK_ROWS]
                for pairs in _compare(index, new_rows, block, search.threshold):
                    writer.write_table(pa.table(pairs, PAIRS))
    search.storage.write(search.pairs(group), buffer.getvalue())


def _read_rows(search: Search, group: int, parts: Sequence[int]) -> Iterator[pa.Table]:
    """Yield the rows of a group by rank.

    A group with more than ``MAX_ROWS`` rows is split by parts, and rows are not compared across the
    split. Among millions of similar images, a few therefore remain.
    """
    tables: list[pa.Table] = []
    for part in parts:
        table = read_group(search.storage, search.rows(part), group)
        if table is None:
            continue
        if tables and sum(map(len, tables)) + len(table) > MAX_ROWS:
            yield pa.concat_tables(tables).sort_by("rank")
            tables = []
        tables.append(table)
    if tables:
        yield pa.concat_tables(tables).sort_by("rank")


def _compare(
    index: Any, new_rows: Any, table: pa.Table, threshold: float
) -> Iterator[tuple[Integers, Integers]]:
    """Add rows to the indices and yield the ranks of their pairs: (preferred row, other row).

    New rows are compared with all preferred rows, and the others with the new ones of them.
    """
    ivf_tools = import_faiss().contrib.ivf_tools
    ranks, clusters = table["rank"].to_numpy(), to_matrix(table["clusters"])[0]
    is_new, vectors = table["is_new"].to_numpy(), _normalize(table)
    is_home = clusters[:, 0] >= 0  # the nearest cluster is in this group
    for rows, is_added, is_searched in (
        (index, is_home, is_new),
        (new_rows, is_home & is_new, ~is_new),
    ):
        if is_new.all() and rows is new_rows:
            continue
        added = ranks[is_added]  # a variable, because faiss does not keep a reference
        ivf_tools.add_preassigned(rows, vectors[is_added], clusters[is_added, 0], added)
        yield _find_preferred(
            rows, vectors[is_searched], clusters[is_searched], ranks[is_searched], threshold
        )


def _find_preferred(
    index: Any, vectors: NDArray[np.float32], clusters: Integers, ranks: Integers, threshold: float
) -> tuple[Integers, Integers]:
    """Return the pairs of rows with preferred rows of the index, which full rows leave."""
    ivf_tools = import_faiss().contrib.ivf_tools
    ends, _, similar = ivf_tools.range_search_preassigned(index, vectors, threshold, clusters)
    rows = np.repeat(np.arange(len(ranks)), np.diff(ends.astype(np.int64)))
    order = np.lexsort((similar, rows))
    order = order[similar[order] < ranks[rows[order]]]
    rows, similar = rows[order], similar[order]
    counts = np.bincount(rows, minlength=len(ranks))
    full = ranks[counts >= MAX_PAIRS]
    index.remove_ids(full)
    first = np.cumsum(counts) - counts
    is_paired = np.arange(len(rows)) - first[rows] < MAX_PAIRS
    better, worse = similar[is_paired], ranks[rows[is_paired]]
    return np.concatenate([better, full]), np.concatenate([worse, full])
