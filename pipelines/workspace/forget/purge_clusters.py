"""Remove what the clusters have kept of samples: words of their captions, and their embeddings."""

from collections.abc import Mapping

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import parquet_files
from nextscale.operators.embeddings.clusters import ancestor
from nextscale.operators.vectors import Matrix, best_matches, to_matrix
from nextscale.pipelines.engine.id_search import Rows

_MIN_IMAGES = 10  # in a centre that stays, so that it does not resemble a single one


def purge_clusters(storage: Storage, found: Mapping[str, Rows]) -> None:
    """Remove the names of the samples' clusters, and their centres if they are small.

    ``found`` contains their rows in each file. The clusters keep their numbers, and new images are
    assigned to the remaining centres.
    """
    files = parquet_files(storage, Tables.CLUSTERS, "centre")
    embeddings = _read_embeddings(storage, found) if files else []
    for path in files:
        rows = storage.read_table(path)
        centres, is_finest = to_matrix(rows["centre"])
        finest = rows["cluster"].filter(is_finest).to_pylist()
        affected = {
            ancestor(finest[number], level + 1)
            for vectors in embeddings
            if vectors.shape[1] == centres.shape[1]
            for number in best_matches(vectors, centres)[0]
            for level in range(finest[number].count(".") + 1)
        }
        clusters = rows.to_pylist()
        for cluster in (cluster for cluster in clusters if cluster["cluster"] in affected):
            cluster["name"] = None
            if cluster["num_fitted"] < _MIN_IMAGES:
                cluster["centre"] = None
        storage.write_rows(path, pa.Table.from_pylist(clusters, rows.schema))


def _read_embeddings(storage: Storage, found: Mapping[str, Rows]) -> list[Matrix]:
    """Return the embeddings [n, d] of the samples in each file that has some."""
    matrices = (
        to_matrix(storage.read_rows(path, rows.tolist(), ["embedding"])[0])[0]
        for path, rows in found.items()
        if Tables.SCORES.includes(path) and "embedding" in storage.read_rows(path, []).column_names
    )
    return [matrix for matrix in matrices if len(matrix)]
