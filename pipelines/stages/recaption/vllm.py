"""Generate captions with vLLM on the cluster's own GPUs, through `ray.data.llm`.

    kept samples -> questions without an answer -> vLLM -> responses/captions/… -> caption phase

A *question* is one request to the model. All answers are stored in the workspace before the caption
phase runs, and `Caption` finds them there like cached API responses. An interrupted run only
repeats the batches in progress. Answers are keyed by the sample and a hash of the request, so that
changing rules, styles or checks only sends the new questions.

The engines need the extra `vllm`.
"""

import json
import logging
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import fields
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import ray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.errors import ConfigError, WorkerError
from nextscale.infra.schema import make_schema
from nextscale.infra.store.fence import call_fenced
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import USED
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.stored_answers import Answer, StoredAnswers
from nextscale.pipelines.engine.job import Job, make_job
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.engine.progress import MAX_SILENCE_S, clock, repeat
from nextscale.pipelines.engine.reuse import split_part
from nextscale.pipelines.engine.table import stored
from nextscale.pipelines.recipes.images import Vllm
from nextscale.pipelines.stages.recaption.vllm_engine import (
    engine_gpus,
    require_vllm,
    vllm_processor,
)

logger = logging.getLogger(__name__)


def answer_with_vllm(
    vllm: Vllm, storage: Storage, phase: PhaseSpec, retry: Retry | None = None
) -> None:
    """Generate and store the missing answers of a caption phase, unless its table is up to date.

    Args:
        vllm: The resources for the vLLM engines.
        storage: The workspace.
        phase: The caption phase, which runs afterwards and reads the answers.
        retry: Selects failed rows to try again, if any.

    Raises:
        ConfigError: If the Ray session has too few CPUs or GPUs.
    """
    if _is_done(storage, phase, retry):
        return
    caption = _find_caption_operator(phase)
    require_vllm(caption, vllm)
    processor = vllm_processor(caption, vllm)
    num_gpus = vllm.engines * engine_gpus(caption)
    fetch_answers(storage, phase, processor, vllm.cpu_workers, retry, num_gpus)


def fetch_answers(
    storage: Storage,
    phase: PhaseSpec,
    processor: Any,
    workers: int = 1,
    retry: Retry | None = None,
    num_gpus: float = 0.0,
) -> None:
    """Run a caption phase's unanswered requests through a model on Ray, and store the answers.

    Args:
        storage: The workspace.
        phase: The caption phase. Only the rows that it will compute are processed.
        processor: Maps a Ray dataset of `QUESTIONS` to the rows that `keep_answers` expects.
        workers: The number of CPU actors that load images and build the requests.
        retry: Selects failed rows to try again, if any.
        num_gpus: The number of GPUs that the processor uses, for cost accounting.

    Raises:
        ConfigError: If an engine does not start.
        WorkerError: If the engines keep dying.
    """
    job = make_job(storage, phase, retry)
    outdated = [
        part for part in range(phase.num_parts) if retry is not None or job.current(part) is None
    ]
    if not outdated:
        return

    # All parts are in one dataset, because each dataset starts its own engines.
    summaries = processor(_question_dataset(job, outdated, workers)).map_batches(
        # Workers store the answers, but only while this run holds its lock on the table.
        partial(call_fenced, job.fences, keep_answers),
        fn_args=(storage,),
        batch_size=None,
        batch_format="pyarrow",
    )
    started_s = time.monotonic()
    num_kept = 0
    num_failed = 0
    first_error = ""

    def log_progress() -> None:
        state = "starting vLLM, which can take minutes"
        if num_kept or num_failed:
            state = f"{num_kept:,} answers so far, {num_failed:,} without"
        elapsed = clock(time.monotonic() - started_s)
        logger.info(f"  {phase.table:<28} {state}  (running for {elapsed})")

    try:
        with repeat(log_progress, MAX_SILENCE_S):
            for summary in _run_dataset(summaries):
                num_kept += summary["kept"]
                num_failed += summary["failed"]
                USED["vlm_tokens"] += summary["vlm_tokens"]
                first_error = first_error or summary["message"]
    finally:  # An interrupted run has also used its GPUs.
        USED["gpu_s"] += (time.monotonic() - started_s) * num_gpus

    result = f"{num_kept:,} new answers, {num_failed:,} without {first_error}".rstrip()
    logger.info(f"  {phase.table:<28} {result}")


def _run_dataset(dataset: Any) -> Iterator[dict[str, Any]]:
    """Yield the rows of a Ray dataset, and report engines that do not start or keep dying."""
    try:
        yield from dataset.iter_rows()
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, ConfigError):  # Ray Data appends its own text after the line.
            raise ConfigError(str(error.cause).partition("\n")[0]) from None
        raise
    except ray.exceptions.RayActorError as error:
        if error.actor_init_failed:  # `ChatEngine` has not expected this error.
            raise
        raise WorkerError(
            "captions.operator: vLLM keeps dying, and Ray's logs state why: if nodes were lost, "
            "run the command again, and if memory ran out, lower `engine_kwargs.max_num_seqs`"
        ) from error


def _question_dataset(job: Job, parts: list[int], workers: int) -> Any:
    """Return a lazy Ray dataset with the unanswered model requests for some parts of a table."""
    # Each part is divided among several tasks, so that even a few parts keep all workers busy.
    tasks_per_part = ceil_div(workers, len(parts))
    tasks = []
    for part in parts:
        for index in range(tasks_per_part):
            tasks.append({"part": part, "index": index, "num_tasks": tasks_per_part})

    return ray.data.from_items(tasks, override_num_blocks=len(tasks)).map_batches(
        Questions,
        fn_constructor_args=(job,),
        batch_size=None,
        batch_format="pyarrow",
        concurrency=min(workers, len(tasks)),
    )


class Questions:
    """A Ray Data actor that loads images and builds the model requests that have no stored answer.

    Duplicate images get their own requests, so that an answer does not depend on other samples.
    """

    def __init__(self, job: Job) -> None:
        phase = job.phase
        self.job = job
        self.batch_rows = phase.pool.batch_rows
        self.caption = _find_caption_operator(phase)
        self.preceding_operators = phase.operators[: phase.operators.index(self.caption)]

    def __call__(self, task: pa.Table) -> Iterator[pa.Table]:
        """Yield a table of unanswered requests (`QUESTIONS`) for each batch of a task.

        ``task`` has one row. The batches of its ``part`` are assigned round-robin to ``num_tasks``
        tasks, and ``index`` is this task's number.
        """
        part = task["part"][0].as_py()
        index = task["index"][0].as_py()
        num_tasks = task["num_tasks"][0].as_py()

        rows = split_part(self.job, part).rows  # These rows have no reusable result.
        answers = self.job.answers(part)
        for number, start in enumerate(range(0, len(rows), self.batch_rows)):
            if number % num_tasks == index:
                batch = self.job.phase.input.load(
                    self.job.storage, rows.slice(start, self.batch_rows)
                )
                yield self._questions(answers, batch)

    def _questions(self, answers: StoredAnswers, batch: pa.Table) -> pa.Table:
        """Decode a batch of images, and return its caption requests that ``answers`` lacks."""
        for operator in self.preceding_operators:
            batch = operator(batch)

        ids = batch["sample_id"].to_pylist()
        known = answers.find(ids)
        unanswered = [
            {
                "folder": answers.folder,
                "sample_id": ids[row],
                "key": key,
                "request": json.dumps(question.body()),
            }
            for row, key, question in self.caption.questions(batch)
            if (ids[row], key) not in known
        ]
        return pa.Table.from_pylist(unanswered, schema=QUESTIONS)


QUESTIONS = make_schema(
    ("folder", pa.string()),
    ("sample_id", pa.string()),
    ("key", pa.string()),
    ("request", pa.large_string()),  # The JSON body of a chat completion, including the image.
)


def keep_answers(rows: pa.Table, storage: Storage) -> pa.Table:
    """Store a block of model answers in the workspace, with one file for each ``folder``.

    Args:
        rows: Each row has ``folder``, ``sample_id``, ``key`` and the fields of `Answer`. A row
            with ``__inference_error__`` is not stored, so its sample fails in the caption phase.
        storage: The workspace.

    Returns:
        One row with the numbers of ``kept`` and ``failed`` answers, the used ``vlm_tokens``, and
        the first error ``message``.
    """
    num_tokens = 0
    error_messages = []
    by_folder: defaultdict[str, dict[tuple[str, str], Answer]] = defaultdict(dict)
    for row in rows.to_pylist():
        if row.get("__inference_error__"):
            error_messages.append(str(row["__inference_error__"]))
        elif row.get("key") is not None:
            answer = Answer(**{field.name: row.get(field.name) for field in fields(Answer)})
            by_folder[row["folder"]][row["sample_id"], row["key"]] = answer
            num_tokens += (answer.num_tokens or 0) + (answer.num_prompt_tokens or 0)

    for folder, answers in by_folder.items():
        StoredAnswers(storage, folder).add(answers)

    summary = {
        "kept": sum(len(answers) for answers in by_folder.values()),
        "failed": len(error_messages),
        "vlm_tokens": num_tokens,
        "message": error_messages[0][:300] if error_messages else "",
    }
    return pa.Table.from_pylist([summary])


def _is_done(storage: Storage, phase: PhaseSpec, retry: Retry | None) -> bool:
    """Return whether the table is up to date and does not have rows to retry."""
    record = stored(storage, phase)
    if record is None or record.fingerprint != phase.fingerprint:
        return False
    for number, part in enumerate(record.parts):
        if retry is not None and part.num_failed:
            errors = storage.read_table(record.path(number), ["error"])["error"]
            if pc.any(retry.mask(errors)).as_py():
                return False
    return True


def _find_caption_operator(phase: PhaseSpec) -> Caption:
    """Return the `Caption` operator of a caption phase."""
    return next(operator for operator in phase.operators if isinstance(operator, Caption))
