"""A score that is learned from a few labelled images, such as `watermark` or `collage`."""

import json
import re
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.schema import column, digest, make_schema
from nextscale.infra.store.storage import Storage
from nextscale.operators.operator import Operator
from nextscale.operators.vectors import Matrix, products, to_matrix, with_nulls

NAME = re.compile(r"[a-z][a-z0-9_]{0,39}")
# Search, reports and `explore` show these columns next to the scores.
_RESERVED = ("status", "reason", "repeats", "similarity", "place")


@dataclass(frozen=True)
class Learned(Operator):
    """Write a score from 0 to 1 to the column ``name``, with a linear classifier on the embedding.

    ``examples/fit_score.py`` fits the classifier to the labels from ``nextscale explore``, and
    writes ``weights``. Raises ConfigError for invalid parameters.
    """

    reads: ClassVar[tuple[str, ...]] = ("embedding", "error")
    version: ClassVar[int] = 2
    not_in_output: ClassVar[tuple[str, ...]] = ("weights",)

    name: str  # Name of the score column.
    # A JSON file with the classifier's `weights`, one for each number of the embedding, and `bias`.
    weights: FilePath | None = None

    def __post_init__(self) -> None:
        if not NAME.fullmatch(self.name):
            raise ConfigError(f"name is {self.name!r}: use lower-case letters, digits and _")
        if self.name in _RESERVED:
            raise ConfigError(f"name is {self.name!r}, which is another column: choose a new name")
        if self.weights is None:
            raise ConfigError(
                f"`weights` is missing: add `weights: {self.name}.json`, and {self._fix}"
            )

    @property
    def _fix(self) -> str:
        file = self.weights or f"{self.name}.json"
        return f"write it with `python examples/fit_score.py RECIPE {self.name} {file}`"

    @property
    def identity(self) -> str:
        """A hash of the classifier. Raises ConfigError if its file is missing or invalid."""
        vars(self)["_parameters"] = self._read_parameters()  # The workers get these parameters.
        return digest(self._parameters.tobytes().hex())

    @cached_property
    def _parameters(self) -> Matrix:
        return self._read_parameters()

    def _read_parameters(self) -> Matrix:
        """Return the weights followed by the bias [d + 1]."""
        file = Storage(str(self.weights))
        try:
            head = json.loads(file.fs.cat_file(file.root))
            return np.array([*head["weights"], head["bias"]], np.float32)
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise ConfigError(f"cannot read {self.weights} ({error!r}): {self._fix}") from None

    @property
    def writes(self) -> pa.Schema:
        meaning = f"whether the image is `{self.name}`, learned from labels"
        return make_schema(column(self.name, pa.float32(), "0..1", meaning))

    def __call__(self, batch: pa.Table) -> pa.Table:
        vectors, has_vector = to_matrix(batch["embedding"])
        scores = pa.nulls(len(batch), pa.float32())
        if has_vector.any():
            scores = with_nulls(self.rate(vectors), has_vector, pa.float32())
        return batch.append_column(self.writes.field(0), scores)

    def rate(self, vectors: Matrix) -> Matrix:
        """Return the linear classifier's probabilities [n] for embeddings [n, d]."""
        weights = self._parameters[None, :-1]
        bias = self._parameters[-1]
        if weights.shape[1] != vectors.shape[1]:
            raise ConfigError(
                f"{self.weights} has {weights.shape[1]} weights, but the embeddings have "
                f"{vectors.shape[1]} numbers: {self._fix}"
            )
        logits = products(vectors, weights)[:, 0] + bias
        return (1 / (1 + np.exp(-logits.astype(np.float64)))).astype(np.float32)
