"""Fit a hierarchy of clusters to a sample of the embeddings, and name the clusters.

K-means finds the finest clusters, and spends many of them on frequent subjects. Average linkage
then merges similar clusters regardless of their size, so that each subject has about one top-level
cluster. Repeating k-means on the centres instead (H. V. Vo et al., arXiv:2405.15613) removed much
less of a frequent subject from small collections of photographs.

A cluster is identified by its path. For example, "3.1" is child 1 of top-level cluster 3.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.schema import CLUSTERS
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.embeddings.clusters import MAX_FITTED_ROWS, Clusters, ancestor
from nextscale.operators.vectors import Matrix, best_matches
from nextscale.pipelines.phases.fitted.fitted_table import FittedTable
from nextscale.pipelines.phases.fitted.stored import choose_ids, vectors_of

logger = logging.getLogger(__name__)

_K_MEANS_ITERATIONS = 20
_WORDS_PER_NAME = 4
# A word must occur in this many captions, so that a cluster's name never quotes a single caption.
_MIN_CAPTIONS = 2


def clusters_table(
    dataset: str,
    operator: Clusters,
    embeddings: Sequence[TableRecord],
    samples: Sequence[TableRecord],
) -> FittedTable:
    """Define the table ``clusters/<dataset>``. It is not refitted when samples are added.

    Args:
        dataset: The dataset's name.
        operator: The clustering settings.
        embeddings: The score table with the embeddings, for each source.
        samples: The sample table of each source, whose captions are used to name the clusters.
    """
    table = Tables.CLUSTERS.of(dataset)
    spec = {"clusters": replace(operator, centres=None), "embedding": embeddings[0].row_spec}
    fit = partial(_fit_clusters, table, operator, embeddings, samples)
    return FittedTable(table, spec, tuple(embeddings), fit, follows_inputs=False)


def _fit_clusters(
    table: str,
    operator: Clusters,
    embeddings: Sequence[TableRecord],
    samples: Sequence[TableRecord],
    storage: Storage,
) -> tuple[pa.Table, dict[str, Any]]:
    """Cluster a random sample of the embeddings. Return one row per cluster, and empty metadata."""
    chosen = choose_ids(storage, embeddings, MAX_FITTED_ROWS, operator.seed)
    ids, vectors = vectors_of(storage, embeddings, chosen)
    if not ids:
        return CLUSTERS.empty_table(), {}

    clusters_per_level = operator.levels or default_levels(len(ids))
    centres, paths = fit_hierarchy(vectors, clusters_per_level, operator.seed)
    nearest_centres, _ = best_matches(vectors, centres)
    # A path such as "3.1" names child 1 of top-level cluster 3.
    sample_paths = [paths[centre] for centre in nearest_centres]
    captions = _read_captions(storage, samples, ids)
    centre_by_path = dict(zip(paths, centres, strict=True))  # Only finest clusters have a centre.

    rows = []
    level_sizes = []
    for level in range(1, len(clusters_per_level) + 1):
        sample_clusters = [ancestor(path, level) for path in sample_paths]
        names = distinctive_words(sample_clusters, captions)
        sizes = Counter(sample_clusters)
        level_paths = sorted({ancestor(path, level) for path in paths})
        level_sizes.append(len(level_paths))
        for path in level_paths:
            rows.append((path, level, names.get(path), sizes[path], centre_by_path.get(path)))

    counts = " and ".join(str(size) for size in level_sizes)
    logger.info(f"  {table:<28} {counts} clusters, fitted on {len(ids):,} images")
    columns = [list(column) for column in zip(*rows, strict=True)]
    return pa.table(columns, schema=CLUSTERS), {}


def default_levels(num_images: int) -> tuple[int, int]:
    """Return the default numbers of top-level and finest clusters for a two-level hierarchy.

    Each level grows with the square root of the level below it. Except in tiny datasets, the
    finest clusters have at least 3 images on average.
    """
    num_finest = max(2, min(num_images // 3, round(6 * num_images**0.5)))
    num_top = max(2, min(num_finest // 2, round(3.2 * num_finest**0.5)))
    return num_top, num_finest


def fit_hierarchy(vectors: Matrix, levels: Sequence[int], seed: int) -> tuple[Matrix, list[str]]:
    """Cluster vectors with k-means, and merge the clusters into a tree.

    Args:
        vectors: Unit vectors [n, d].
        levels: The maximum number of clusters at each level, from coarse to fine.
        seed: The seed for k-means.

    Returns:
        The centres [k, d] of the finest clusters, and their paths in the tree, such as "3.1".
    """
    centres = _k_means(vectors, levels[-1], seed)
    # For each level from coarse to fine, an array gives the tree node that contains each centre.
    nodes_by_level = [*_merge_clusters(vectors, centres, levels[:-1]), np.arange(len(centres))]

    # Children are numbered from 0 within their parent.
    child_numbers: dict[str, dict[int, int]] = defaultdict(dict)
    paths = []
    for ancestors in zip(*nodes_by_level, strict=True):
        path = ""
        for node in ancestors:
            siblings = child_numbers[path]
            if node not in siblings:
                siblings[node] = len(siblings)
            path += f".{siblings[node]}"
        paths.append(path.removeprefix("."))
    return centres, paths


def _k_means(points: Matrix, count: int, seed: int) -> Matrix:
    """Run spherical k-means for ``count`` clusters, and return the centres of non-empty ones."""
    import faiss

    centres = points  # With too few points, each one is its own centre.
    if len(points) > count:
        k_means = faiss.Kmeans(
            points.shape[1],
            count,
            niter=_K_MEANS_ITERATIONS,
            spherical=True,
            seed=seed,
            min_points_per_centroid=1,
            init_method=faiss.ClusteringInitMethod_KMEANS_PLUS_PLUS,
        )
        k_means.train(points)
        centres = np.asarray(k_means.centroids)

    nearest_centres, _ = best_matches(points, centres)
    return centres[np.unique(nearest_centres)]


def _merge_clusters(
    vectors: Matrix, centres: Matrix, levels: Sequence[int]
) -> list[NDArray[np.int32]]:
    """Merge the k-means clusters by average linkage, down to each cluster count in ``levels``.

    Returns one array [k] per level, with the merged cluster that each centre belongs to.
    """
    from scipy.cluster.hierarchy import fcluster, linkage
    from scipy.spatial.distance import squareform

    if len(centres) == 1:
        return [np.zeros(1, np.int32) for _ in levels]

    assignments, _ = best_matches(vectors, centres)
    means = np.zeros_like(centres)
    np.add.at(means, assignments, vectors)
    sizes = np.bincount(assignments, minlength=len(means))
    means /= np.maximum(sizes, 1)[:, None]

    # The dot product of two means is the mean cosine between their images. Normalised centres
    # would make large clusters look more similar, because their noise cancels out.
    distances = squareform(np.maximum(1 - means @ means.T, 0), checks=False)
    tree = linkage(distances, "average")
    return [fcluster(tree, count, "maxclust") for count in levels]


def _read_captions(
    storage: Storage, samples: Sequence[TableRecord], ids: Sequence[str]
) -> list[str]:
    """Return the first 1,000 characters of the source caption for each id, or "" if it has none."""
    rows = [
        f"SELECT sample_id, caption FROM {scan(storage, table)}" for table in samples if table.parts
    ]
    with databases.borrow(storage) as con:
        con.register("chosen", pa.table({"sample_id": ids}))
        result = con.execute(
            f"SELECT sample_id, left(caption, 1000) FROM ({' UNION ALL '.join(rows)}) "
            "SEMI JOIN chosen USING (sample_id)"
        )
        captions = dict(result.fetchall())
    return [captions.get(id_) or "" for id_ in ids]


def distinctive_words(clusters: Sequence[str], captions: Sequence[str]) -> dict[str, str]:
    """Name each cluster by the caption words that are frequent in it, and rare elsewhere.

    This is the class-based TF-IDF of BERTopic (M. Grootendorst, arXiv:2203.05794).

    Args:
        clusters: The cluster of each sample.
        captions: The caption of each sample.

    Returns:
        Comma-separated words by cluster. Clusters without distinctive words are left out.
    """
    from sklearn.feature_extraction.text import CountVectorizer
    from sklearn.preprocessing import OneHotEncoder

    counter = CountVectorizer(
        stop_words="english", binary=True, min_df=_MIN_CAPTIONS, token_pattern=r"[^\W\d_]{3,}"
    )
    try:
        caption_has_word = counter.fit_transform(captions)
    except ValueError:  # No word is frequent enough.
        return {}
    words = counter.get_feature_names_out()

    encoder = OneHotEncoder()
    caption_in_cluster = encoder.fit_transform(np.array(clusters)[:, None])
    word_counts = (caption_in_cluster.T @ caption_has_word).tocsr()  # [clusters, words]
    captions_per_word = np.asarray(caption_has_word.sum(axis=0)).ravel()
    idf = np.log(len(captions) / captions_per_word)

    names = {}
    for cluster, row in zip(encoder.categories_[0], word_counts, strict=True):
        # In a sparse row, `indices` are the cluster's words, and `data` are their counts.
        scores = row.data * idf[row.indices]
        scores[row.data < _MIN_CAPTIONS] = 0
        ranking = np.lexsort((row.indices, -scores))  # Ties are broken alphabetically.
        best = [index for index in ranking[:_WORDS_PER_NAME] if scores[index] > 0]
        if best:
            names[str(cluster)] = ", ".join(words[row.indices[best]])
    return names
