"""Remove the traces of samples from clusters, whose names and centres derive from the samples."""

from collections.abc import Mapping

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import parquet_files
from nextscale.operators.embeddings.clusters import ancestor
from nextscale.operators.vectors import Matrix, best_matches, to_matrix
from nextscale.pipelines.engine.id_search import Rows

_MIN_IMAGES = 10  # The centre of a smaller cluster could resemble one image, so it is erased.


def purge_clusters(storage: Storage, affected_rows: Mapping[str, Rows]) -> None:
    """Erase the names of the clusters with removed samples, and the centres of small clusters.

    A name may contain words from a sample's caption. The clusters keep their numbers, and new
    images are assigned to the remaining centres. ``affected_rows`` has the samples' rows by file.
    """
    files = parquet_files(storage, Tables.CLUSTERS, "centre")
    embeddings = _read_embeddings(storage, affected_rows) if files else []
    for path in files:
        rows = storage.read_table(path)
        affected = _find_clusters(rows, embeddings)
        clusters = rows.to_pylist()
        for cluster in clusters:
            if cluster["cluster"] not in affected:
                continue
            cluster["name"] = None
            # The centre of only a few images could resemble the removed image.
            if cluster["num_fitted"] < _MIN_IMAGES:
                cluster["centre"] = None
        storage.write_rows(path, pa.Table.from_pylist(clusters, rows.schema))


def _find_clusters(clusters: pa.Table, embeddings: list[Matrix]) -> set[str]:
    """Return the nearest cluster of each embedding, and all its ancestors in the hierarchy."""
    # Only the finest level has centres. A cluster's id is its path from the top, as in "3.12.5".
    centres, is_finest = to_matrix(clusters["centre"])
    finest = clusters["cluster"].filter(is_finest).to_pylist()
    affected: set[str] = set()
    for vectors in embeddings:
        if vectors.shape[1] != centres.shape[1]:  # They come from another encoder.
            continue
        nearest, _ = best_matches(vectors, centres)
        for number in nearest:
            cluster = finest[number]
            max_depth = cluster.count(".") + 1
            affected.update(ancestor(cluster, depth) for depth in range(1, max_depth + 1))
    return affected


def _read_embeddings(storage: Storage, affected_rows: Mapping[str, Rows]) -> list[Matrix]:
    """Return the embeddings [n, d] in the given rows, with one matrix per score file."""
    matrices = []
    for path, rows in affected_rows.items():
        # Reading zero rows gives the file's column names.
        if Tables.SCORES.includes(path) and "embedding" in storage.read_rows(path, []).column_names:
            column = storage.read_rows(path, rows.tolist(), ["embedding"])["embedding"]
            matrix, _ = to_matrix(column)
            if len(matrix):
                matrices.append(matrix)
    return matrices
