"""Get the answers of a server for the rows of a Ray dataset, in a stage before the operators.

An actor works on many batches at once, so its requests flow continuously. The answers travel with
their rows in `ANSWERS_COLUMN`, where the operators of the next stage find them.
"""

import json
import threading
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from nextscale.operators.operator import Operator, apply
from nextscale.operators.vlm.answers import ANSWERS_COLUMN
from nextscale.operators.vlm.asker import Asker, Reply
from nextscale.operators.vlm.request import RequestParameters
from nextscale.pipelines.engine.stages import operators_for_questions

if TYPE_CHECKING:
    from ray.data import Dataset

BLOCK_ROWS = 128  # A call returns when it has all answers for this many rows.
OPEN_BLOCKS = 32  # An actor works on this many blocks at once.
DECODED_ROWS = 16

ToRows = Callable[[pa.Table], pa.Table]
"""Converts a batch of the user's dataset to the columns that operators read."""


def map_questions(
    dataset: "Dataset", name: str, to_rows: ToRows, operators: Sequence[Operator], index: int
) -> "Dataset":
    """Add the stage that asks the questions of ``operators[index]``, under a step's ``name``.

    It has one actor for each server or vLLM engine. Raises ConfigError if too few GPUs exist.
    """
    import ray.data

    from nextscale.infra.cluster import wait_for_workers

    operator = operators[index]
    assert isinstance(operator, RequestParameters)
    num_actors = len(operator.addresses)
    # Without a CPU, the actors cannot take the cores that the stages before them need.
    options: dict[str, Any] = {"num_cpus": 0}
    if operator.engine == "vllm":
        num_actors = operator.engines
        gpus = operator.gpus_per_engine
        wait_for_workers(f"{name}: vLLM", num_actors, 0, gpus, min_workers=num_actors)
        options |= {"num_gpus": gpus, "accelerator_type": operator.accelerator_type}

    pool = ray.data.ActorPoolStrategy(
        size=num_actors,
        max_concurrent_calls_per_actor=OPEN_BLOCKS,
        max_tasks_in_flight_per_actor=OPEN_BLOCKS,
        enable_true_multi_threading=True,
    )
    return dataset.repartition(target_num_rows_per_block=BLOCK_ROWS).map_batches(
        type(f"{name}.ask", (_AskActor,), {}),  # Ray's dashboard shows the name of the class.
        fn_constructor_args=(to_rows, operators_for_questions(operators, index), operator),
        compute=pool,
        batch_format="pyarrow",
        batch_size=BLOCK_ROWS,
        **options,
    )


class _AskActor:
    """Adds the answers to each row. One thread at a time decodes images and queues requests."""

    def __init__(
        self, to_rows: ToRows, preceding: Sequence[Operator], operator: RequestParameters
    ) -> None:
        self._to_rows = to_rows
        self._preceding = preceding
        self._operator = operator
        self._feeding = threading.Lock()
        self._asker: Asker | None = None  # It starts with the first question.

    def __call__(self, batch: pa.Table) -> pa.Table:
        answers: list[dict[str, Any]] = [{} for _ in range(len(batch))]
        has_answers = ANSWERS_COLUMN in batch.column_names  # They are for an earlier operator.
        if has_answers:
            answers = [json.loads(text) for text in batch[ANSWERS_COLUMN].to_pylist()]

        futures = []
        with self._feeding:
            for start in range(0, len(batch), DECODED_ROWS):
                end = start + DECODED_ROWS
                futures += self._send(batch[start:end], answers[start:end])
        for future in futures:
            future.result()

        batch = batch.drop_columns(ANSWERS_COLUMN) if has_answers else batch
        return batch.append_column(ANSWERS_COLUMN, pa.array(map(json.dumps, answers), pa.string()))

    def _send(self, batch: pa.Table, answers: Sequence[dict[str, Any]]) -> list[Future[object]]:
        """Queue the questions of some rows, whose answers will be added to ``answers``."""

        def receive(row: int, key: str, reply: Reply) -> None:
            answers[row][key] = vars(reply.answer)

        rows = self._to_rows(batch)
        for operator in self._preceding:
            rows = apply(operator, rows)
        futures = []
        for row, question in self._operator.questions(rows):
            if self._asker is None:
                self._asker = Asker(self._operator)
                weakref.finalize(self, self._asker.__exit__)
            futures.append(self._asker.submit(question, partial(receive, row, question.key)))
        return futures
