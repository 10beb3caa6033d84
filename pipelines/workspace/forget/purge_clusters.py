"""Remove what the clusters have kept of samples: words of their captions, and their embeddings."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import parquet_files
from nextscale.operators.embeddings.clusters import ancestor
from nextscale.operators.vectors import Matrix, best_matches, to_matrix
from nextscale.pipelines.phases.fitted.stored import read_ids
from nextscale.pipelines.workspace.forget.removal import Removal

_MIN_IMAGES = 10  # in a centre that stays, so that it does not resemble a single one


def purge_clusters(storage: Storage, removal: Removal) -> None:
    """Remove the names of the samples' clusters, and their centres if they are small.

    The clusters keep their numbers. New images are assigned to the remaining centres.
    """
    files = parquet_files(storage, Tables.CLUSTERS, "centre")
    embeddings = _read_embeddings(storage, removal) if files else []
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


def _read_embeddings(storage: Storage, removal: Removal) -> list[Matrix]:
    """Return the embeddings [n, d] of the samples in each file that has some."""
    matrices, ids = [], pa.array(sorted(removal.samples), pa.string())
    for path in parquet_files(storage, Tables.SCORES, "embedding"):
        is_removed = pc.is_in(read_ids(storage, path), ids)
        rows = np.flatnonzero(is_removed.to_numpy(zero_copy_only=False)).tolist()
        matrices.append(to_matrix(storage.read_rows(path, rows, ["embedding"])[0])[0])
    return [matrix for matrix in matrices if len(matrix)]
