"""Captions by vLLM on the cluster's own GPUs, through `ray.data.llm`.

    kept samples -> questions without an answer -> vLLM -> responses/captions/… -> caption phase

All answers are stored in the workspace before the caption phase runs, where `Caption` finds them
like those of an endpoint. An interrupted run only repeats the batches in progress. Answers are
identified by the sample and a hash of the request, so that changed rules, styles or checks only ask
new questions.

vLLM is optional: pip install 'ray[llm]'.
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

from nextscale.infra.schema import make_schema
from nextscale.infra.store.fence import call_fenced
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import USED
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.stored_answers import Answer, StoredAnswers
from nextscale.pipelines.engine.budget import budget_left
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.engine.reuse import Job, make_job
from nextscale.pipelines.engine.table import stored
from nextscale.pipelines.phases.curate.vllm_engine import engine_gpus, require_vllm, vllm_processor
from nextscale.pipelines.recipes.images import Vllm

logger = logging.getLogger(__name__)

WAVE_PARTS = 16
REPORT_EVERY_S = 10.0


def answer_with_vllm(
    vllm: Vllm, storage: Storage, phase: PhaseSpec, retry: Retry | None = None
) -> None:
    """Answer the open questions of a caption phase with vLLM, unless the table is up to date.

    Raises ConfigError if the session has too few GPUs.
    """
    if _is_done(storage, phase, retry):
        return
    caption = _caption_of(phase)
    require_vllm(caption, vllm)
    processor, gpus = vllm_processor(caption, vllm), vllm.engines * engine_gpus(caption)
    fetch_answers(storage, phase, processor, vllm.cpu_workers, retry, gpus)


def fetch_answers(
    storage: Storage,
    phase: PhaseSpec,
    processor: Any,
    workers: int = 1,
    retry: Retry | None = None,
    num_gpus: float = 0.0,
) -> None:
    """Store an answer to every open question about the rows that a caption phase will compute.

    ``processor`` maps rows of `Questions` to the fields of `Answer` with ``folder``, ``sample_id``
    and ``key``, or with ``__inference_error__``, which fails the sample. ``workers`` processes
    prepare questions. Needs a Ray session. Raises ConfigError when the budget is used.
    """
    job = make_job(storage, phase, retry)
    outdated = [
        part for part in range(phase.num_parts) if retry is not None or job.current(part) is None
    ]
    budget_left(storage)
    reported_s = time.monotonic()
    kept = failed = 0
    message = ""
    for first in range(0, len(outdated), WAVE_PARTS):
        parts = outdated[first : first + WAVE_PARTS]
        # Parts are split into shares, so that a few parts also keep all workers busy.
        shares = -(-workers // len(parts))
        tasks = [{"part": p, "share": i, "shares": shares} for p in parts for i in range(shares)]
        questions = ray.data.from_items(tasks, override_num_blocks=len(tasks)).map_batches(
            Questions,
            fn_constructor_args=(job,),
            batch_size=None,
            batch_format="pyarrow",
            concurrency=min(workers, len(tasks)),
        )
        answers = processor(questions).map_batches(
            partial(call_fenced, job.fences, keep_answers),
            fn_args=(storage,),
            batch_size=None,
            batch_format="pyarrow",
        )
        for row in answers.iter_rows():
            kept, failed = kept + row["kept"], failed + row["failed"]
            USED["vlm_tokens"] += row["vlm_tokens"]
            message = message or row["message"]
            if (now_s := time.monotonic()) - reported_s > REPORT_EVERY_S:
                USED["gpu_s"] += (now_s - reported_s) * num_gpus
                reported_s = now_s
                budget_left(storage)
                logger.info(f"  {phase.table:<28} {kept:,} answers so far, {failed:,} without")
    USED["gpu_s"] += (time.monotonic() - reported_s) * num_gpus
    logger.info(f"  {phase.table:<28} {kept:,} new answers, {failed:,} without {message}".rstrip())


class Questions:
    """Yields the unanswered questions about a share of a part's new rows, as rows of QUESTIONS.

    Duplicate images get their own questions, so that an answer does not depend on other samples.
    """

    def __init__(self, job: Job) -> None:
        phase = job.phase
        self.job, self.batch_rows = job, phase.pool.batch_rows
        self.caption = _caption_of(phase)
        self.before = phase.operators[: phase.operators.index(self.caption)]

    def __call__(self, task: pa.Table) -> Iterator[pa.Table]:
        part, share, shares = (task[name][0].as_py() for name in ("part", "share", "shares"))
        rows = self.job.split(part).rows
        answers = self.job.answers(part)
        for number, start in enumerate(range(0, len(rows), self.batch_rows)):
            if number % shares == share:
                rows_of_batch = rows.slice(start, self.batch_rows)
                batch = self.job.phase.input.load(self.job.storage, rows_of_batch)
                yield self._questions(answers, batch)

    def _questions(self, answers: StoredAnswers, batch: pa.Table) -> pa.Table:
        for operator in self.before:
            batch = operator(batch)
        ids = batch["sample_id"].to_pylist()
        known = answers.find(ids)
        new = [
            {
                "folder": answers.folder,
                "sample_id": ids[row],
                "key": key,
                "max_tokens": question.parameters["max_tokens"],
                "request": json.dumps(question.body()),
            }
            for row, key, question in self.caption.questions(batch)
            if (ids[row], key) not in known
        ]
        return pa.Table.from_pylist(new, schema=QUESTIONS)


QUESTIONS = make_schema(
    ("folder", pa.string()),
    ("sample_id", pa.string()),
    ("key", pa.string()),
    ("max_tokens", pa.int32()),
    ("request", pa.large_string()),  # the body of a chat completion as JSON, with the image
)


def keep_answers(rows: pa.Table, storage: Storage) -> pa.Table:
    """Write a block of answers, one file per ``folder``, and return the counts of this block.

    ``rows`` are those that `fetch_answers` describes.
    """
    num_tokens, messages = 0, []
    by_folder: defaultdict[str, dict[tuple[str, str], Answer]] = defaultdict(dict)
    for row in rows.to_pylist():
        if row.get("__inference_error__"):
            messages.append(str(row["__inference_error__"]))
        elif row.get("key") is not None:
            answer = Answer(**{field.name: row.get(field.name) for field in fields(Answer)})
            by_folder[row["folder"]][row["sample_id"], row["key"]] = answer
            num_tokens += (answer.num_tokens or 0) + (answer.num_prompt_tokens or 0)
    for folder, answers in by_folder.items():
        StoredAnswers(storage, folder).add(answers)
    counts = {"kept": [sum(map(len, by_folder.values()))], "failed": [len(messages)]}
    message = messages[0][:300] if messages else ""
    return pa.table({**counts, "vlm_tokens": [num_tokens], "message": [message]})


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


def _caption_of(phase: PhaseSpec) -> Caption:
    return next(operator for operator in phase.operators if isinstance(operator, Caption))
