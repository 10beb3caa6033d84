"""Give the stored embeddings to operators that would otherwise run the image encoder."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.operators.operator import Operator
from nextscale.operators.vectors import to_matrix


@dataclass(frozen=True)
class StoredFeatures(Operator):
    """Copy the stored ``embedding`` to an encoder's feature column, so the encoder need not run.

    Recipes add this operator automatically.
    """

    reads: ClassVar[tuple[str, ...]] = ("embedding", "error")
    version: ClassVar[int] = 1

    column: str  # Name of the encoder's feature column.

    @property
    def writes(self) -> pa.Schema:
        return pa.schema([(self.column, pa.list_(pa.float32()))])

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Append ``embedding`` as float32 lists under the name ``column``. Nulls stay null."""
        vectors, has_vector = to_matrix(batch["embedding"])
        vectors_before_row = np.append(0, np.cumsum(has_vector))
        offsets = pa.array(vectors_before_row * vectors.shape[1], pa.int32())
        lists = pa.ListArray.from_arrays(offsets, vectors.ravel(), mask=pa.array(~has_vector))
        return batch.append_column(self.writes.field(0), lists)
