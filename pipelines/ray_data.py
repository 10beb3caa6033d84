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
    The result also has the measures of the files, such as ``width``, and ``error`` (stage, type,
    message) for files that cannot be read. Existing columns with these names are replaced.

    Args:
        dataset: its ``column`` contains encoded files, as from ``ray.data.read_binary_files``.
            Operators may read its other columns, such as ``caption``.
        operators: see `Operators`.
        batch_rows: rows that an operator receives at once.
        options: of ``Dataset.map_batches``, such as ``num_gpus`` and ``compute``.

    Raises:
        ConfigError: for an unknown operator or missing weights. A missing column is only reported
            when the dataset runs, unless its columns are known before.
    """
    steps = image_operators(Probe(), _build(operators))
    return _map(dataset, _Scoring(steps, column, is_text=False), batch_rows, options)


def score_texts(
    dataset: "Dataset",
    operators: Operators,
    column: str = "text",
    batch_rows: int = 256,
    **options: Any,
) -> "Dataset":
    """Do the same as `score_images` for a ``column`` of strings, with measures of their quality."""
    steps = (TextProbe(), *_build(operators))
    return _map(dataset, _Scoring(steps, column, is_text=True), batch_rows, options)


def _build(operators: Operators) -> tuple[Operator, ...]:
    return ScoreGroup(name="scores", operators=operators).operators  # type: ignore[arg-type]


@dataclass(frozen=True)
class _Scoring:
    """Operators for the batches of a user's dataset. Copies in other processes are equal."""

    operators: tuple[Operator, ...] = field(compare=False)  # the first one decodes `bytes`
    column: str
    is_text: bool
    token: uuid.UUID = field(default_factory=uuid.uuid4)

    def check(self, columns: Sequence[str]) -> None:
        if self.column not in columns:
            raise ConfigError(
                f"the dataset has no column `{self.column}`: set `column` to one of "
                f"{', '.join(columns)}"
            )
        check_reads("the dataset", (*columns, "bytes", "error"), self.operators)

    def score(self, batch: pa.Table) -> pa.Table:
        self.check(batch.column_names)
        written = [name for operator in self.operators for name in operator.writes.names]
        columns = dict(zip(batch.column_names, batch.columns, strict=True))
        inputs = {name: values for name, values in columns.items() if name not in written}
        errors = pa.nulls(len(batch), ERROR_TYPE)
        rows = pa.table(inputs | {"bytes": self._files(batch[self.column]), "error": errors})
        for operator in self.operators:
            rows = apply(operator, rows)
        scores = {name: rows[name] for name in (*written, "error") if not is_transient(name)}
        return pa.table(columns | scores)

    def _files(self, values: pa.ChunkedArray) -> pa.Array:
        """Return the values as the sources of recipes provide them."""
        files = []
        for value in values.to_pylist():
            if isinstance(value, dict):  # an image of Hugging Face
                value = value.get("bytes")
            if value is not None and not isinstance(value, str if self.is_text else bytes):
                fix = "strings" if self.is_text else "files, as from ray.data.read_binary_files"
                raise ConfigError(f"the column `{self.column}` is {values.type}: pass {fix}")
            files.append(json.dumps({"text": value}).encode() if self.is_text else value or b"")
        return pa.array(files, pa.large_binary())


class _GpuScorer:
    """An actor, because Ray ends the process of a GPU task after each call."""

    def __init__(self, scoring: _Scoring) -> None:
        self.scoring = scoring

    def __call__(self, batch: pa.Table) -> pa.Table:
        return self.scoring.score(batch)


def _score(batch: pa.Table, scoring: _Scoring) -> pa.Table:
    return _first_copy(scoring).score(batch)


@lru_cache(maxsize=8)
def _first_copy(scoring: _Scoring) -> _Scoring:
    """Return the copy whose models are loaded. Ray unpickles another one for each task."""
    return scoring


def _map(
    dataset: "Dataset", scoring: _Scoring, batch_rows: int, options: dict[str, Any]
) -> "Dataset":
    with explain_errors():
        check_weights(scoring.operators)
        prepare_operators(scoring.operators)
    if (columns := dataset.columns(fetch_if_missing=False)) is not None:
        scoring.check(columns)
    options |= {"batch_format": "pyarrow", "batch_size": batch_rows}
    if options.get("num_gpus"):
        return dataset.map_batches(_GpuScorer, fn_constructor_args=(scoring,), **options)
    return dataset.map_batches(_score, fn_args=(scoring,), **options)  # type: ignore[arg-type]
