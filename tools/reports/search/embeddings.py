"""Read the stored embeddings of a dataset, with a constant amount of memory."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.draws import Purpose, uniform_sql
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.embeddings.inner_embeddings import EMBEDDINGS
from nextscale.operators.vectors import Matrix, to_matrix

_BATCH_ROWS = 8192


class Vectors(NamedTuple):
    """A batch of embeddings from one file. A clip or a web document has several per row."""

    rows: NDArray[np.int64]  # The row number [n] in the file for each embedding.
    matrix: Matrix  # The embeddings [n, d].


def part_paths(tables: Sequence[TableRecord]) -> list[str]:
    """Return the paths of all Parquet files of the tables."""
    paths = []
    for table in tables:
        paths += [table.path(part) for part in range(len(table.parts))]
    return paths


def read_vectors(storage: Storage, path: str, column: str = "embedding") -> Iterator[Vectors]:
    """Yield a Parquet file's embeddings in non-empty batches, skipping rows that have none."""
    first_row = 0
    with storage.open(path) as file:
        for batch in pq.ParquetFile(file).iter_batches(_BATCH_ROWS, columns=[column]):
            embeddings = batch.column(0)
            rows = np.arange(len(batch))
            if column == EMBEDDINGS:  # This column has a list of embeddings in each row.
                rows = pc.list_parent_indices(embeddings).to_numpy()
                embeddings = embeddings.flatten()

            matrix, has_vector = to_matrix(embeddings)
            if len(matrix):
                yield Vectors(first_row + rows[has_vector].astype(np.int64), matrix)
            first_row += len(batch)


def read_ids(storage: Storage, path: str) -> pa.Array:
    """Return the sample ids of a Parquet file, in row order."""
    return storage.read_table(path, ["sample_id"])["sample_id"].combine_chunks()


def choose_ids(storage: Storage, tables: Sequence[TableRecord], limit: int, seed: int) -> list[str]:
    """Return the ids of randomly chosen samples that have not failed.

    Args:
        storage: The workspace.
        tables: The tables to choose from.
        limit: The maximum number of ids.
        seed: The random seed. The choice depends only on the seed and the ids.
    """
    rows = [
        f"SELECT sample_id, error FROM {scan(storage, table)}" for table in tables if table.parts
    ]
    if not rows:
        return []

    with databases.borrow(storage) as con:
        chosen = con.execute(
            f"SELECT sample_id FROM ({' UNION ALL '.join(rows)}) WHERE error IS NULL "
            f"ORDER BY {uniform_sql(Purpose.SEARCH_INDEX, 'sample_id', seed)}, sample_id "
            f"LIMIT {limit}"
        )
        return [id_ for (id_,) in chosen.fetchall()]


def vectors_of(
    storage: Storage, tables: Sequence[TableRecord], ids: Sequence[str], column: str = "embedding"
) -> tuple[list[str], Matrix]:
    """Look up the stored embeddings of the given samples.

    Args:
        storage: The workspace.
        tables: The score tables with the embeddings.
        ids: The sample ids. Samples without an embedding are left out.
        column: The embedding column.

    Returns:
        The sample id of each embedding, and the embeddings [n, d], both sorted by id.
    """
    wanted_ids = pa.array(ids, pa.string())
    vector_ids = []
    matrices = []
    for path in part_paths(tables):
        stored_ids = read_ids(storage, path)
        is_wanted = pc.is_in(stored_ids, wanted_ids).to_numpy(zero_copy_only=False)
        if not is_wanted.any():
            continue
        for rows, matrix in read_vectors(storage, path, column):
            mask = is_wanted[rows]
            vector_ids += stored_ids.take(rows[mask]).to_pylist()
            matrices.append(matrix[mask])
    if not vector_ids:
        return [], np.zeros((0, 0), np.float32)

    # The result must not depend on how the samples are divided into parts.
    order = np.argsort(vector_ids, kind="stable")
    return sorted(vector_ids), np.concatenate(matrices)[order]
