"""Fit a hierarchy of clusters to a sample of the embeddings, and name the clusters.

K-means finds the finest clusters, and gives frequent subjects many of them. Average linkage then
merges those whose images are similar, however many they are, so that each subject has about one
cluster at the top. Repeating k-means on the centres (H. V. Vo et al., arXiv:2405.15613) removed
much less of a frequent subject from small collections of photographs.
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
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.embeddings.clusters import Clusters, ancestor
from nextscale.operators.vectors import Matrix, best_matches
from nextscale.pipelines.phases.fitted.fitted_table import FittedTable
from nextscale.pipelines.phases.fitted.stored import choose_ids, vectors_of

logger = logging.getLogger(__name__)

_ITERATIONS, _NAME_WORDS = 20, 4
_MIN_CAPTIONS = 2  # with a word of a name, so that a name does not repeat a single caption


def clusters_table(
    dataset: str,
    operator: Clusters,
    embeddings: Sequence[TableRecord],
    samples: Sequence[TableRecord],
) -> FittedTable:
    """Return the table ``clusters/<dataset>``, which new samples do not change."""
    spec = {"clusters": replace(operator, centres=None), "embedding": embeddings[0].row_spec}
    fit = partial(_fit, Tables.CLUSTERS.of(dataset), operator, embeddings, samples)
    return FittedTable(
        Tables.CLUSTERS.of(dataset), spec, tuple(embeddings), fit, follows_inputs=False
    )


def _fit(
    table: str,
    operator: Clusters,
    embeddings: Sequence[TableRecord],
    samples: Sequence[TableRecord],
    storage: Storage,
) -> tuple[pa.Table, dict[str, Any]]:
    chosen = choose_ids(storage, embeddings, operator.sample_rows, operator.seed)
    ids, vectors = vectors_of(storage, embeddings, chosen)
    if not ids:
        return CLUSTERS.empty_table(), {}
    levels = operator.levels or default_levels(len(ids))
    centres, paths = fit_hierarchy(vectors, levels, operator.seed)
    of_samples = [paths[number] for number in best_matches(vectors, centres)[0]]
    captions, rows = _read_captions(storage, samples, ids), []
    centre_of = dict(zip(paths, centres, strict=True))
    for level in range(1, len(levels) + 1):
        members = [ancestor(path, level) for path in of_samples]
        names, sizes = distinctive_words(members, captions), Counter(members)
        rows += [
            (path, level, names.get(path), sizes[path], centre_of.get(path))
            for path in sorted({ancestor(path, level) for path in paths})
        ]
    counts = " and ".join(str(count) for count in Counter(row[1] for row in rows).values())
    logger.info(f"  {table:<28} {counts} clusters, fitted on {len(ids):,} images")
    return pa.table(list(map(list, zip(*rows, strict=True))), schema=CLUSTERS), {}


def default_levels(num_images: int) -> tuple[int, int]:
    """Return the clusters of two levels. Those of the second have 3 images or more on average."""
    finest = max(2, min(num_images // 3, round(6 * num_images**0.5)))
    return max(2, min(finest // 2, round(3.2 * finest**0.5))), finest


def fit_hierarchy(vectors: Matrix, levels: Sequence[int], seed: int) -> tuple[Matrix, list[str]]:
    """Return the finest centres [k, d] of unit vectors [n, d], and the path of each."""
    finest = _k_means(vectors, levels[-1], seed)
    nodes = [*_merge(vectors, finest, levels[:-1]), np.arange(len(finest))]
    # Children are numbered from 0 within their parent.
    numbers: dict[str, dict[int, int]] = defaultdict(dict)
    paths = []
    for ancestors in zip(*nodes, strict=True):
        path = ""
        for node in ancestors:
            path += f".{numbers[path].setdefault(node, len(numbers[path]))}"
        paths.append(path[1:])
    return finest, paths


def _k_means(points: Matrix, count: int, seed: int) -> Matrix:
    """Return at most ``count`` unit centres, each of which is the nearest one of some point."""
    import faiss

    centres = points
    if len(points) > count:
        fit = faiss.Kmeans(
            points.shape[1],
            count,
            niter=_ITERATIONS,
            spherical=True,
            seed=seed,
            min_points_per_centroid=1,
            init_method=faiss.ClusteringInitMethod_KMEANS_PLUS_PLUS,
        )
        fit.train(points)
        centres = np.asarray(fit.centroids)
    return centres[np.unique(best_matches(points, centres)[0])]


def _merge(vectors: Matrix, centres: Matrix, levels: Sequence[int]) -> list[NDArray[np.int32]]:
    """Return the cluster [k] of each centre at each level."""
    from scipy.cluster.hierarchy import fcluster, linkage
    from scipy.spatial.distance import squareform

    if len(centres) == 1:
        return [np.zeros(1, np.int32) for _ in levels]
    cluster, means = best_matches(vectors, centres)[0], np.zeros_like(centres)
    np.add.at(means, cluster, vectors)
    means /= np.maximum(np.bincount(cluster, minlength=len(means)), 1)[:, None]
    # The product of two means is the mean cosine of their images. That of unit centres would be
    # higher for large clusters, whose noise cancels out.
    distances = squareform(np.maximum(1 - means @ means.T, 0), checks=False)
    tree = linkage(distances, "average")
    return [fcluster(tree, count, "maxclust") for count in levels]


def _read_captions(
    storage: Storage, samples: Sequence[TableRecord], ids: Sequence[str]
) -> list[str]:
    rows = [f"SELECT sample_id, caption FROM {scan(storage, t)}" for t in samples if t.parts]
    with catalog.connect(storage, views=False) as con:
        con.register("chosen", pa.table({"sample_id": ids}))
        found = con.execute(
            f"SELECT sample_id, left(caption, 1000) FROM ({' UNION ALL '.join(rows)}) "
            "SEMI JOIN chosen USING (sample_id)"
        )
        captions = dict(found.fetchall())
    return [captions.get(id_) or "" for id_ in ids]


def distinctive_words(clusters: Sequence[str], captions: Sequence[str]) -> dict[str, str]:
    """Return the words that are frequent in each cluster, and rare in others.

    This is the class-based TF-IDF of BERTopic (M. Grootendorst, arXiv:2203.05794).
    """
    from sklearn.feature_extraction.text import CountVectorizer
    from sklearn.preprocessing import OneHotEncoder

    counter = CountVectorizer(
        stop_words="english", binary=True, min_df=_MIN_CAPTIONS, token_pattern=r"[^\W\d_]{3,}"
    )
    try:
        contains = counter.fit_transform(captions)
    except ValueError:  # no word is left
        return {}
    members, words = OneHotEncoder(), counter.get_feature_names_out()
    counts = (members.fit_transform(np.array(clusters)[:, None]).T @ contains).tocsr()
    rarity = np.log(len(captions) / np.asarray(contains.sum(axis=0)).ravel())
    names = {}
    for cluster, row in zip(members.categories_[0], counts, strict=True):
        scores = row.data * rarity[row.indices] * (row.data >= _MIN_CAPTIONS)
        best = [i for i in np.lexsort((row.indices, -scores))[:_NAME_WORDS] if scores[i] > 0]
        if best:
            names[str(cluster)] = ", ".join(words[row.indices[best]])
    return names
