"""Read the stored embeddings of a dataset, with a constant amount of memory."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.schema import uniform_sql
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.embeddings.inner_embeddings import EMBEDDINGS
from nextscale.operators.vectors import Matrix, to_matrix

_BATCH_ROWS = 8192


class Vectors(NamedTuple):
    """Embeddings of one file. A clip or a document has several."""

    rows: NDArray[np.int64]  # [n], in the file
    matrix: Matrix  # [n, d]


def part_paths(tables: Sequence[TableRecord]) -> list[str]:
    return [table.path(part) for table in tables for part in range(len(table.parts))]


def read_vectors(storage: Storage, path: str, column: str = "embedding") -> Iterator[Vectors]:
    """Yield the embeddings of a file in batches, none of which is empty."""
    first = 0
    with storage.open(path) as file:
        for batch in pq.ParquetFile(file).iter_batches(_BATCH_ROWS, columns=[column]):
            lists, rows = batch.column(0), np.arange(len(batch))
            if column == EMBEDDINGS:
                lists, rows = lists.flatten(), pc.list_parent_indices(lists).to_numpy()
            matrix, has_vector = to_matrix(lists)
            if len(matrix):
                yield Vectors(first + rows[has_vector].astype(np.int64), matrix)
            first += len(batch)


def read_ids(storage: Storage, path: str) -> pa.Array:
    return storage.read_table(path, ["sample_id"])["sample_id"].combine_chunks()


def choose_ids(storage: Storage, tables: Sequence[TableRecord], limit: int, seed: int) -> list[str]:
    """Return at most ``limit`` random samples that have not failed in these tables."""
    rows = [f"SELECT sample_id, error FROM {scan(storage, t)}" for t in tables if t.parts]
    if not rows:
        return []
    with catalog.connect(storage, views=False) as con:
        chosen = con.execute(
            f"SELECT sample_id FROM ({' UNION ALL '.join(rows)}) WHERE error IS NULL "
            f"ORDER BY {uniform_sql('sample_id', seed)}, sample_id LIMIT {limit}"
        )
        return [id_ for (id_,) in chosen.fetchall()]


def vectors_of(
    storage: Storage, tables: Sequence[TableRecord], ids: Sequence[str], column: str = "embedding"
) -> tuple[list[str], Matrix]:
    """Return those of the ids that have embeddings, sorted and once for each, and these [n, d]."""
    wanted, found, matrices = pa.array(ids, pa.string()), [], []
    for path in part_paths(tables):
        stored = read_ids(storage, path)
        is_wanted = pc.is_in(stored, wanted).to_numpy(zero_copy_only=False)
        for rows, matrix in read_vectors(storage, path, column) if is_wanted.any() else ():
            found += stored.take(rows[is_wanted[rows]]).to_pylist()
            matrices.append(matrix[is_wanted[rows]])
    if not found:
        return [], np.zeros((0, 0), np.float32)
    # The result must not depend on how the samples are divided into parts.
    return sorted(found), np.concatenate(matrices)[np.argsort(found, kind="stable")]
