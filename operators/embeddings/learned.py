"""A score that is learned from a few labelled images, such as `watermark` or `collage`."""

import re
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import column, make_schema
from nextscale.operators.operator import Operator
from nextscale.operators.vectors import Matrix, products, to_matrix, with_nulls

NAME = re.compile(r"[a-z][a-z0-9_]{0,39}")
# Search, reports and `explore` show these columns next to the scores.
_RESERVED = ("status", "reason", "repeats", "similarity", "place")


@dataclass(frozen=True)
class Learned(Operator):
    """Write a score from 0 to 1 to the column ``name``, with a linear classifier on the embedding.

    Each run fits the classifier to the current labels (`stages.score.fitted.fit_filter`). A
    person's label from ``nextscale explore`` takes precedence over the condition ``labels``. With
    too few labels, the score is null. Raises ConfigError for invalid parameters.
    """

    reads: ClassVar[tuple[str, ...]] = ("embedding", "error")
    version: ClassVar[int] = 1

    name: str  # Name of the score column, and of the labels in `nextscale explore`.
    # SQL condition over earlier score groups that labels samples as positive or negative. Samples
    # for which it is NULL get no label.
    labels: str = ""
    weights: tuple[float, ...] = ()  # The classifier's weights, then its bias. Set automatically.

    def __post_init__(self) -> None:
        if not NAME.fullmatch(self.name):
            raise ConfigError(f"name is {self.name!r}: use lower-case letters, digits and _")
        if self.name in _RESERVED:
            raise ConfigError(f"name is {self.name!r}, which is another column: choose a new name")

    @property
    def writes(self) -> pa.Schema:
        meaning = f"whether the image is `{self.name}`, learned from labels"
        return make_schema(column(self.name, pa.float32(), "0..1", meaning))

    def __call__(self, batch: pa.Table) -> pa.Table:
        vectors, has_vector = to_matrix(batch["embedding"])
        scores = pa.nulls(len(batch), pa.float32())
        if self.weights and has_vector.any():
            scores = with_nulls(self.rate(vectors), has_vector, pa.float32())
        return batch.append_column(self.writes.field(0), scores)

    def rate(self, vectors: Matrix) -> Matrix:
        """Return the linear classifier's probabilities [n] for embeddings [n, d]."""
        parameters = np.array(self.weights, np.float32)
        weights = parameters[None, :-1]
        bias = parameters[-1]
        logits = products(vectors, weights)[:, 0] + bias
        return (1 / (1 + np.exp(-logits.astype(np.float64)))).astype(np.float32)
