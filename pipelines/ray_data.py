"""Run nextscale's operators inside your own Ray Data pipeline."""

import json
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR_TYPE
from nextscale.infra.user_errors import explain_errors
from nextscale.operators.image.probe import Probe
from nextscale.operators.operator import Operator, apply, prepare_operators
from nextscale.operators.text.text_probe import TextProbe
from nextscale.pipelines.engine.phase_spec import check_reads, check_weights, is_transient
from nextscale.pipelines.recipes.images import image_operators
from nextscale.pipelines.recipes.recipe import ScoreGroup

if TYPE_CHECKING:
    from ray.data import Dataset

Operators = Sequence[Operator | str | Mapping[str, Any]]
"""Objects, names or sections, as in a recipe: ``["clarity", {"use": "topics", "floor": 0.2}]``."""


def score_images(
    dataset: "Dataset",
    operators: Operators,
    column: str = "bytes",
    batch_rows: int = 64,
    **options: Any,
) -> "Dataset":
    """Return a Ray dataset with the scores of operators for its images.

    Each image is decoded once, equal encoders run once, and each process loads its models once.
    The result also has the basic properties of the files, such as ``width``, and ``error`` (stage,
    type, message) for files that cannot be read. Existing columns with these names are replaced.

    Args:
        dataset: A dataset with encoded image files, such as the result of
            ``ray.data.read_binary_files``. Operators may read its other columns, such as
            ``caption``.
        operators: Operator objects, names or recipe sections (see `Operators`).
        column: The column that contains the image files.
        batch_rows: The number of rows that an operator receives at once.
        options: Keyword arguments for ``Dataset.map_batches``, such as ``num_gpus`` and
            ``compute``.

    Raises:
        ConfigError: If an operator is unknown or weights are missing. A missing column is only
            reported when the dataset runs, unless its columns are known before.
    """
    steps = image_operators(Probe(), _build_operators(operators))
    return _add_scoring_step(dataset, _Scoring(steps, column, is_text=False), batch_rows, options)


def score_texts(
    dataset: "Dataset",
    operators: Operators,
    column: str = "text",
    batch_rows: int = 256,
    **options: Any,
) -> "Dataset":
    """Return a Ray dataset with quality measures and operator scores for its texts.

    ``column`` must contain strings. The other arguments and the errors are the same as for
    `score_images`.
    """
    steps = (TextProbe(), *_build_operators(operators))
    return _add_scoring_step(dataset, _Scoring(steps, column, is_text=True), batch_rows, options)


def _build_operators(operators: Operators) -> tuple[Operator, ...]:
    """Convert operator names and recipe sections to operator objects, as a recipe does."""
    return ScoreGroup(name="scores", operators=operators).operators  # type: ignore[arg-type]


@dataclass(frozen=True)
class _Scoring:
    """Applies operators to the batches of a user's dataset. Unpickled instances compare equal."""

    operators: tuple[Operator, ...] = field(compare=False)  # The first one decodes `bytes`.
    column: str
    is_text: bool
    # Identifies the operators across processes.
    token: uuid.UUID = field(default_factory=uuid.uuid4)

    def check(self, columns: Sequence[str]) -> None:
        """Raise ConfigError if the dataset lacks a column that the operators need."""
        if self.column not in columns:
            raise ConfigError(
                f"the dataset has no column `{self.column}`: set `column` to one of "
                f"{', '.join(columns)}"
            )
        check_reads("the dataset", (*columns, "bytes", "error"), self.operators)

    def score(self, batch: pa.Table) -> pa.Table:
        """Return the batch with the operators' score columns and an ``error`` column."""
        self.check(batch.column_names)
        written = [name for operator in self.operators for name in operator.writes.names]
        columns = dict(zip(batch.column_names, batch.columns, strict=True))
        inputs = {name: values for name, values in columns.items() if name not in written}
        errors = pa.nulls(len(batch), ERROR_TYPE)
        files = self._to_file_bytes(batch[self.column])
        rows = pa.table(inputs | {"bytes": files, "error": errors})

        for operator in self.operators:
            rows = apply(operator, rows)
        scores = {name: rows[name] for name in (*written, "error") if not is_transient(name)}
        return pa.table(columns | scores)

    def _to_file_bytes(self, values: pa.ChunkedArray) -> pa.Array:
        """Convert a user's column to the ``bytes`` that operators read: image files or JSON."""
        expected_type = str if self.is_text else bytes
        files = []
        for value in values.to_pylist():
            if isinstance(value, dict):  # Hugging Face datasets store images as dicts.
                value = value.get("bytes")
            if value is not None and not isinstance(value, expected_type):
                fix = "strings" if self.is_text else "files, as from ray.data.read_binary_files"
                raise ConfigError(f"the column `{self.column}` is {values.type}: pass {fix}")
            if self.is_text:
                files.append(json.dumps({"text": value}).encode())
            else:
                files.append(value if isinstance(value, bytes) else b"")
        return pa.array(files, pa.large_binary())


class _GpuScorer:
    """Scores batches in an actor, because Ray ends the process of a GPU task after each call."""

    def __init__(self, scoring: _Scoring) -> None:
        self.scoring = scoring

    def __call__(self, batch: pa.Table) -> pa.Table:
        return self.scoring.score(batch)


def _score(batch: pa.Table, scoring: _Scoring) -> pa.Table:
    """Score a batch in a Ray task, with the models that earlier tasks of this process loaded."""
    return _cached_scoring(scoring).score(batch)


@lru_cache(maxsize=8)
def _cached_scoring(scoring: _Scoring) -> _Scoring:
    """Return the first equal instance that this process has seen, whose models are loaded.

    Ray unpickles a new instance for each task, which would load the models again.
    """
    return scoring


def _add_scoring_step(
    dataset: "Dataset", scoring: _Scoring, batch_rows: int, options: dict[str, Any]
) -> "Dataset":
    """Check the operators, and apply them with ``map_batches``: in actors on GPUs, or in tasks."""
    with explain_errors():
        check_weights(scoring.operators)
        prepare_operators(scoring.operators)
    columns = dataset.columns(fetch_if_missing=False)
    if columns is not None:
        scoring.check(columns)

    options |= {"batch_format": "pyarrow", "batch_size": batch_rows}
    if options.get("num_gpus"):
        return dataset.map_batches(_GpuScorer, fn_constructor_args=(scoring,), **options)
    return dataset.map_batches(_score, fn_args=(scoring,), **options)  # type: ignore[arg-type]
