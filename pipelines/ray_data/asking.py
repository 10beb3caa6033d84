"""Get the answers of a server for the rows of a Ray dataset, in a stage before the operators.

An actor works on many batches at once, so its requests flow continuously. The answers travel with
their rows in `ANSWERS_COLUMN`, where the operators of the next stage find them.
"""

import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import pyarrow as pa

from nextscale.infra.errors import FailedRowsError, ServerUnavailableError
from nextscale.infra.schema import ANSWERS_COLUMN
from nextscale.infra.store.storage import Storage
from nextscale.operators.operator import Operator, apply
from nextscale.operators.vlm.answerer import Answerer
from nextscale.operators.vlm.answers import PendingAnswers
from nextscale.operators.vlm.client import HOW_TO_CONTINUE
from nextscale.operators.vlm.request import RequestParameters
from nextscale.operators.vlm.stored_answers import StoredAnswers
from nextscale.pipelines.asking.ask_servers import require_engines
from nextscale.pipelines.asking.questions import operators_for_questions

if TYPE_CHECKING:
    from ray.data import Dataset

BLOCK_ROWS = 128  # A call returns when it has all answers for this many rows.
OPEN_BLOCKS = 32  # An actor works on this many blocks at once.
DECODED_ROWS = 16
_HOW_TO_KEEP = ". The answers so far are lost: pass `workspace`, so that a later run continues"

ToRows = Callable[[pa.Table], pa.Table]
"""Converts a batch of the user's dataset to the columns that operators read."""


def map_questions(
    dataset: "Dataset",
    name: str,
    to_rows: ToRows,
    operators: Sequence[Operator],
    index: int,
    workspace: Storage | None,
) -> "Dataset":
    """Add the stage that asks the questions of ``operators[index]``, under a step's ``name``.

    It has one actor for each server or vLLM engine. With a ``workspace``, they use its stored
    answers. Raises ConfigError if too few GPUs exist.
    """
    import ray.data

    operator = operators[index]
    assert isinstance(operator, RequestParameters)
    num_actors = len(operator.addresses)
    if operator.engine == "vllm":
        require_engines(name, operator)
        num_actors = operator.engines

    pool = ray.data.ActorPoolStrategy(
        size=num_actors,
        max_concurrent_calls_per_actor=OPEN_BLOCKS,
        max_tasks_in_flight_per_actor=OPEN_BLOCKS,
        enable_true_multi_threading=True,
    )
    return dataset.repartition(target_num_rows_per_block=BLOCK_ROWS).map_batches(
        type(f"{name}.ask", (_AskActor,), {}),  # Ray's dashboard shows the name of the class.
        fn_constructor_args=(
            to_rows,
            operators_for_questions(operators, index),
            operator,
            workspace,
        ),
        compute=pool,
        batch_format="pyarrow",
        batch_size=BLOCK_ROWS,
        num_cpus=0,  # The actors must not take the cores that the stages before them need.
        num_gpus=operator.gpus_per_engine,
        accelerator_type=operator.accelerator_type if operator.gpus_per_engine else None,
    )


class _AskActor:
    """Adds the answers to each row. One thread at a time decodes images and queues requests."""

    def __init__(
        self,
        to_rows: ToRows,
        preceding: Sequence[Operator],
        operator: RequestParameters,
        workspace: Storage | None,
    ) -> None:
        self._to_rows = to_rows
        self._preceding = preceding
        self._operator = operator
        self._has_store = workspace is not None
        self._answerer = Answerer(operator, StoredAnswers(workspace) if workspace else None)
        self._close = weakref.finalize(self, self._answerer.close)

    def __call__(self, batch: pa.Table) -> pa.Table:
        try:
            return self._add_answers(batch)
        except (ServerUnavailableError, FailedRowsError) as error:
            with self._answerer.decoding:  # No thread may raise before the answers are saved.
                self._close()
            if self._has_store:
                raise
            raise type(error)(str(error).replace(HOW_TO_CONTINUE, _HOW_TO_KEEP)) from None

    def _add_answers(self, batch: pa.Table) -> pa.Table:
        answers = PendingAnswers(self._answerer, batch)
        with self._answerer.decoding:
            for start in range(0, len(batch), DECODED_ROWS):
                rows = self._to_rows(batch.slice(start, DECODED_ROWS))
                for operator in self._preceding:
                    rows = apply(operator, rows)
                answers.submit(rows, self._operator.questions(rows))
        if ANSWERS_COLUMN in batch.column_names:  # The new column has these answers too.
            batch = batch.drop_columns(ANSWERS_COLUMN)
        return batch.append_column(ANSWERS_COLUMN, answers.wait())
