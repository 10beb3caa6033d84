"""The worker that sends a phase's questions to a server, and stores the answers (see `asking`).

Each span of rows has a thread. A few threads at a time prepare and queue their requests. The others
only wait for their last answers, so a slow answer delays no further request.
"""

import threading
import time
from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import UnusableAnswersError
from nextscale.infra.store.fence import fenced
from nextscale.operators.operator import apply
from nextscale.operators.vlm.answer_watch import MAX_BLOCK
from nextscale.operators.vlm.asker import Asker, Reply
from nextscale.operators.vlm.request import Question, RequestParameters
from nextscale.operators.vlm.stored_answers import (
    STORED,
    Answer,
    StoredAnswers,
    to_table,
    use_answers,
)
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.reuse import Split, split_part
from nextscale.pipelines.engine.stages import operators_for_questions
from nextscale.pipelines.engine.workers import split_batches

SAVE_S = 3.0  # A killed run loses the answers of this many seconds.
CACHED_PARTS = 4
FEEDERS = 3  # While one thread decodes images, the others hash them and encode them as JPEGs.


class Span(NamedTuple):
    """Consecutive rows among the rows that a part has to compute."""

    part: int
    start: int
    num_rows: int

    def path(self, job: Job, index: int) -> str:
        """Return the file that shows that operator ``index`` has all results for these rows.

        It contains the results that are not stored for later runs, such as failed requests.
        """
        return f"{job.asked_folder(self.part)}/{index}-{self.start:09d}-n{self.num_rows}.pq"


class Report(NamedTuple):
    """What a worker has done since its last report, and what it does now."""

    # It has rows, answers, answer_tokens, prompt_tokens, retries and cpu_ms.
    counts: Counter[str]
    num_open: int
    waits_for: str  # The reason why no answers arrive, or "".


@dataclass
class _Replies:
    """The replies for a span so far, by sample id and question key."""

    span: Span
    answers: StoredAnswers
    replies: dict[tuple[str, str], Reply] = field(default_factory=dict)
    num_open: Counter[str] = field(default_factory=Counter)  # The open questions of each sample.
    saved_s: float = field(default_factory=time.monotonic)
    num_saved: int = 0
    path: str | None = None

    def select(self, *, is_final: bool) -> dict[tuple[str, str], Answer]:
        replies = self.replies.copy()  # The client's thread may add more.
        return {ids: reply.answer for ids, reply in replies.items() if reply.is_final == is_final}

    def save(self) -> None:
        """Replace the span's file of answers, if there are new ones."""
        self.saved_s = time.monotonic()
        answers = self.select(is_final=True)
        if len(answers) > self.num_saved:
            old_path = self.path
            self.path = self.answers.add(answers)
            self.num_saved = len(answers)
            if old_path:
                self.answers.storage.remove(old_path)


class AskWorker:
    """Asks the questions of the operator with this ``index`` in the phase. It is thread-safe."""

    def __init__(self, job: Job, index: int) -> None:
        operator = job.phase.operators[index]
        assert isinstance(operator, RequestParameters)
        self._job = job
        self._index = index
        self._operator = replace(operator)  # The copy counts its own unusable answers.
        self._preceding = operators_for_questions(job.phase.operators, index)
        self._read_part = lru_cache(CACHED_PARTS)(self._read_rows_and_answers)

        self._stack = ExitStack()
        self._asker: Asker | None = None  # It starts with the first question that has no answer.
        self._starting = threading.Lock()
        self._is_starting = False
        self._feeding = threading.Semaphore(FEEDERS)
        self._exclusive = threading.Lock()  # Readers and operators need not be thread-safe.
        self._activity = threading.Condition()
        self._num_spans = 0
        self._error: BaseException | None = None
        # The latest answers, as their span, their id and whether they fail a check.
        self._recent: deque[tuple[Span, str, bool]] = deque(maxlen=2 * MAX_BLOCK)
        self._num_skipped = 0  # These rows needed no request.
        self._num_answered = 0
        self._reported = Counter(cpu_ms=int(1000 * time.process_time()))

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
        totals = Counter(rows=self._num_skipped + self._num_answered)
        totals["cpu_ms"] = int(1000 * time.process_time())
        num_open = 0
        waits_for = "starting vLLM, which can take minutes" if self._is_starting else ""
        if self._asker is not None:
            totals.update(self._asker.counts.copy(), retries=self._asker.client.num_retries)
            num_open = self._asker.client.num_open
            waits_for = self._asker.client.outage
        counts = totals - self._reported
        self._reported = totals
        return Report(counts, num_open, waits_for)

    def close(self) -> Report:
        """Cancel the open requests, save the answers so far, and return the last report."""
        self._stop(RuntimeError("the worker is closed"))
        with self._activity:
            self._activity.wait_for(lambda: not self._num_spans)
        with self._stack, fenced(self._job.fences):
            if isinstance(self._error, UnusableAnswersError):
                self._discard_unusable()
        return self.take_report()

    def _stop(self, error: BaseException) -> None:
        with self._activity:
            self._error = self._error or error
        if self._asker is not None:
            self._asker.client.stop(self._error)

    def _ask(self, span: Span) -> None:
        job = self._job
        own_folder = StoredAnswers(job.storage, job.answers(span.part).folder)
        results = _Replies(span, own_folder)
        try:
            with self._feeding:
                futures = set(self._send(results))
            while futures:
                done, futures = wait(futures, SAVE_S)
                for future in done:
                    future.result()
                results.save()
        finally:
            results.save()
        provisional = to_table(results.select(is_final=False))
        job.storage.write_part(span.path(job, self._index), provisional, STORED, "id")

    def _send(self, results: _Replies) -> Iterator[Future[object]]:
        """Queue the questions of a span that have no stored answer, and yield their futures."""
        span = results.span
        with self._exclusive:
            split, stored = self._read_part(span.part)
        rows = split.rows.slice(span.start, span.num_rows)
        is_retried = pc.is_in(rows["sample_id"], split.retried)
        retried_ids = set(rows["sample_id"].filter(is_retried).to_pylist())
        for batch_rows in split_batches(rows, self._job.phase.pool.batch_rows):
            if self._error is not None:
                raise self._error
            questions, hard_ids = self._find_open_questions(batch_rows, stored)
            hard_ids |= retried_ids
            sample_ids = Counter(id_ for _, ids in questions.values() for id_ in ids)
            results.num_open.update(sample_ids)
            with self._activity:
                self._num_skipped += len(batch_rows) - len(sample_ids)

            for key, (question, ids) in questions.items():
                receive = partial(self._receive, results, key, ids)
                yield self._start().submit(question, receive, is_hard=ids <= hard_ids)
                if time.monotonic() - results.saved_s > SAVE_S:
                    results.save()

    def _find_open_questions(
        self, rows: pa.Table, stored: StoredAnswers
    ) -> tuple[dict[str, tuple[Question, set[str]]], set[str]]:
        """Return each distinct unanswered question by its key, with the samples that ask it.

        Also returns the samples that have a truncated answer from an earlier run.
        """
        with self._exclusive, use_answers(stored):
            batch = self._job.phase.input.load(self._job.storage, rows)
            for operator in self._preceding:
                batch = apply(operator, batch)
            sample_ids = batch["sample_id"].to_pylist()
            known = stored.find(sample_ids)
            needed = self._operator.questions(batch)

        questions: dict[str, tuple[Question, set[str]]] = {}
        for row, question in needed:
            if question.find_answer(known.get(sample_ids[row], {})) is None:
                _, ids = questions.setdefault(question.key, (question, set()))
                ids.add(sample_ids[row])
        truncated_ids = {
            sample_id
            for sample_id, answers in known.items()
            if any(answer.finish_reason == "length" for answer in answers.values())
        }
        return questions, truncated_ids

    def _receive(self, results: _Replies, key: str, sample_ids: set[str], reply: Reply) -> None:
        """Record a reply. This runs in the client's thread."""
        for sample_id in sample_ids:
            results.replies[sample_id, key] = reply
            self._recent.append((results.span, f"{sample_id}/{key}", bool(reply.failed_checks)))
            results.num_open[sample_id] -= 1
            self._num_answered += not results.num_open[sample_id]

    def _start(self) -> Asker:
        with self._starting:
            if self._asker is None and self._error is not None:
                raise self._error  # Another thread has failed to start it.
            if self._asker is None:
                self._is_starting = self._operator.engine == "vllm"
                self._asker = self._stack.enter_context(Asker(self._operator))
            return self._asker

    def _read_rows_and_answers(self, part: int) -> tuple[Split, StoredAnswers]:
        return split_part(self._job, part), self._job.answers(part)

    def _discard_unusable(self) -> None:
        """Delete the answers that have stopped the run, so that the next run asks again."""
        job = self._job
        discards_all = self._asker is not None and self._asker.has_failed_pilot
        ids_by_span: dict[Span, list[str]] = {}
        for span, id_, is_unusable in self._recent:
            if is_unusable or discards_all:
                ids_by_span.setdefault(span, []).append(id_)
        for span, ids in ids_by_span.items():
            job.storage.remove(span.path(job, self._index))
            job.answers(span.part).remove(pa.chunked_array([ids]))
