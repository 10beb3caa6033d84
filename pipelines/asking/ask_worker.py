"""The worker that sends a phase's questions to a server, and stores the answers (`ask_servers`).

Each span of rows has a thread. A few threads at a time prepare and queue their requests. The others
only wait for their last answers, so a slow answer delays no further request.
"""

import threading
import time
from collections import Counter
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import FailedRowsError
from nextscale.infra.store.fence import fenced
from nextscale.operators.vlm.answerer import Answerer
from nextscale.operators.vlm.answers import PendingAnswers
from nextscale.operators.vlm.request import RequestParameters
from nextscale.operators.vlm.stored_answers import use_answers
from nextscale.pipelines.asking.answer_loader import open_answers
from nextscale.pipelines.asking.questions import (
    HANDED,
    Span,
    prepare_questions,
    read_spans,
    with_answers,
)
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.reuse import Split, split_part
from nextscale.pipelines.engine.unit_reader import split_batches

CACHED_PARTS = 4
FEEDERS = 3  # While one thread reads and decodes images, the others encode them as JPEGs.


class Report(NamedTuple):
    """What a worker has done since its last report, and what it does now."""

    # It has rows, answers, answer_tokens, prompt_tokens, retries and cpu_ms.
    counts: Counter[str]
    num_open: int
    waits_for: str  # The reason why no answers arrive, or "".
    damaged: frozenset[str]  # The damaged files of stored answers that it has met.
    has_idle_server: bool = False  # Whether the worker sends less than a server could answer.


class AskWorker:
    """Asks the questions of the operator with this ``index`` in the phase. It is thread-safe."""

    def __init__(self, job: Job, index: int) -> None:
        operator = job.phase.operators[index]
        assert isinstance(operator, RequestParameters)
        self._job = job
        self._index = index
        self._operator = replace(operator)  # The copy counts its own unusable answers.
        if job.previous and not job.shares_rows:  # A run has finished with the same settings.
            self._operator.watch.add_usable(job.previous.num_rows - job.previous.num_failed)
        self._loader = open_answers(job)
        self._stored = self._loader.stored
        self._answerer = Answerer(self._operator, self._stored)
        self._read_part = lru_cache(CACHED_PARTS)(self._read_rows_and_answers)

        self._feeding = threading.Semaphore(FEEDERS)
        self._activity = threading.Condition()
        self._num_spans = 0
        self._error: BaseException | None = None
        self._num_rows = 0  # These rows have their answers.
        self._reported = Counter(cpu_ms=int(1000 * time.process_time()))

    def confirm_start(self) -> None:
        """Do nothing. The answer of an actor shows that it has got a node."""

    def ask(self, span: Span) -> None:
        """Get all answers for a span, store them, and mark the span as done."""
        with self._activity:
            if self._error is not None:
                raise self._error
            self._num_spans += 1
        try:
            with fenced(self._job.fences):
                self._ask(span)
        except BaseException as error:
            self._stop(error)
            raise
        finally:
            with self._activity:
                self._num_spans -= 1
                self._activity.notify_all()

    def take_report(self) -> Report:
        """Return the progress since the last call."""
        totals = Counter(rows=self._num_rows, cpu_ms=int(1000 * time.process_time()))
        num_open = 0
        waits_for = "starting vLLM, which can take minutes" if self._answerer.is_starting else ""
        asker = self._answerer.asker
        if asker is not None:
            totals.update(asker.counts.copy(), retries=asker.client.num_retries)
            num_open = asker.client.num_open
            waits_for = asker.client.outage
        counts = totals - self._reported
        self._reported = totals
        has_idle_server = asker is not None and asker.client.has_idle_server
        damaged = frozenset(self._stored.store.damaged)
        return Report(counts, num_open, waits_for, damaged, has_idle_server)

    def finish(self) -> None:
        """Raise FailedRowsError if too many of this worker's answers are unusable."""
        try:
            self._operator.watch.finish(self._num_rows)
        except FailedRowsError as error:
            self._stop(error)
            raise

    def close(self) -> Report:
        """Cancel the open requests, save the answers so far, and return the last report."""
        self._stop(RuntimeError("the worker is closed"))
        with self._activity:
            self._activity.wait_for(lambda: not self._num_spans)
        with fenced(self._job.fences):
            if isinstance(self._error, FailedRowsError):
                self._job.storage.remove(self._job.prefetched_root)  # It has the discarded answers.
            self._answerer.close()
        return self.take_report()

    def _stop(self, error: BaseException) -> None:
        with self._activity:
            self._error = self._error or error
        self._answerer.stop(self._error)

    def _ask(self, span: Span) -> None:
        with self._feeding:
            with self._answerer.decoding:
                split, earlier_spans = self._read_part(span.part)
            rows = with_answers(split.rows.slice(span.start, span.num_rows), earlier_spans)
            is_retried = pc.is_in(rows["sample_id"], split.retried)
            retried_ids = set(rows["sample_id"].filter(is_retried).to_pylist())

            answers = PendingAnswers(self._answerer, rows)
            batches = split_batches(rows, self._job.phase.pool.batch_rows)
            facts = pa.concat_tables([self._send(batch, retried_ids, answers) for batch in batches])

        # The answers are stored before the span's file exists, so that a kill cannot lose them.
        table = pa.table([rows["sample_id"], answers.wait(), *facts.columns], HANDED)
        self._job.storage.write_part(span.path(self._job, self._index), table, HANDED, "sample_id")

    def _send(self, rows: pa.Table, retried_ids: set[str], answers: PendingAnswers) -> pa.Table:
        """Queue a batch's questions, and return its `FILE_FACTS`.

        A row counts as done with the answer to its last question.
        """
        if self._error is not None:
            raise self._error
        with self._answerer.decoding, use_answers(self._stored):
            loaded = self._job.phase.input.load(self._job.storage, rows)
            batch = prepare_questions(self._job, self._index, loaded)
            questions = self._operator.questions(batch)
        last_answers = answers.submit(batch, questions, retried_ids)
        self._count_rows(len(rows) - len(last_answers))
        for answer in last_answers:
            answer.add_done_callback(lambda future: self._count_rows(not future.exception()))
        return self._loader.describe_files(loaded)

    def _count_rows(self, num_rows: int) -> None:
        with self._activity:
            self._num_rows += num_rows

    def _read_rows_and_answers(self, part: int) -> tuple[Split, pa.Table]:
        """Return the rows of a part, and their answers if an earlier operator has a server too."""
        earlier = self._job.phase.operators[: self._index]
        is_first = not any(operator.asks_server for operator in earlier)
        spans = HANDED.empty_table() if is_first else read_spans(self._job, part)
        return split_part(self._job, part), spans
