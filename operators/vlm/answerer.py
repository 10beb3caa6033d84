"""Answer a stream of questions: from the workspace, from an open request, or by a new request."""

import threading
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, NamedTuple

from nextscale.infra.errors import FailedRowsError
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.tables.answer_files import PIXELS_PREFIX
from nextscale.infra.tables.answer_store import Row
from nextscale.infra.tables.migrations.old_answers import add_memory_settings
from nextscale.operators.vlm.answer_watch import MAX_BLOCK, MIN_USABLE
from nextscale.operators.vlm.asker import Asker, Reply
from nextscale.operators.vlm.request import Question, RequestParameters
from nextscale.operators.vlm.stored_answers import (
    SAVE_S,
    Answer,
    AnswerKey,
    StoredAnswers,
    count_discarded,
    select_answers,
    without_discarded,
)


class Asked(NamedTuple):
    """A question, and the sample for which it is asked."""

    question: Question
    sample_id: str | None


def find_histories(stored: StoredAnswers, asked: Sequence[Asked]) -> dict[AnswerKey, list[Row]]:
    """Return `StoredAnswers.find_history` for questions. The caller must then save ``stored``."""
    histories = stored.find_history({question.key for question, _ in asked})
    _copy_equivalent_answers(stored, asked, histories)
    _link_transformed_images(stored, asked, histories)
    for question, sample_id in asked:
        # Without the hash of a file, only a sample's id leads a takedown to the answer.
        rows = histories[question.key]
        is_by_pixels = any(name.startswith(PIXELS_PREFIX) for name in question.key.content_hashes)
        if is_by_pixels and rows and sample_id not in {None, *(row["sample_id"] for row in rows)}:
            stored.add_copy(rows[0], str(sample_id))

    unanswered = [item for item in asked if not histories[item.question.key]]
    earlier_questions = [_with_earlier_key(question) for question, _ in unanswered]
    for index, row in stored.migrated.find(earlier_questions):
        question, sample_id = unanswered[index]
        hashes = (*question.key.content_hashes, *row["content_hashes"])
        key = question.key._replace(max_tokens=row["max_tokens"], content_hashes=hashes)
        histories[question.key].append(stored.add(key, Answer.from_row(row), sample_id))
    return histories


def _with_earlier_key(question: Question) -> Question:
    """Return a question whose key also covers vLLM's memory settings, as in earlier versions."""
    settings = add_memory_settings(question.engine_settings, question.memory_settings)
    return replace(question, engine_settings=settings)


def _list_equivalent_keys(question: Question) -> set[AnswerKey]:
    """Return a question's other keys: an earlier version's, and those without `answers_as`."""
    variants = [_with_earlier_key(question)] if question.memory_settings else []
    if question.answers_as:
        variants += [replace(variant, answers_as=None) for variant in (question, *variants)]
    return {variant.key for variant in variants}


def _copy_equivalent_answers(
    stored: StoredAnswers, asked: Sequence[Asked], histories: dict[AnswerKey, list[Row]]
) -> None:
    """Copy the answers under `_list_equivalent_keys` to the questions that have no history."""
    unanswered = {item.question.key: item for item in asked if not histories[item.question.key]}
    other_keys = {key: _list_equivalent_keys(item.question) for key, item in unanswered.items()}
    all_other_keys = set().union(*other_keys.values())
    if not all_other_keys:
        return
    other_histories = stored.find_history(all_other_keys)
    for key, (question, sample_id) in unanswered.items():
        rows = without_discarded(row for other in other_keys[key] for row in other_histories[other])
        for row in sorted(rows, key=lambda row: row["unix_s"]):  # The oldest answer is used.
            if _is_from_declared_model(row, question):
                hashes = tuple(row["content_hashes"])
                new_key = key._replace(max_tokens=row["max_tokens"], content_hashes=hashes)
                histories[key].append(stored.add(new_key, Answer.from_row(row), sample_id))


def _link_transformed_images(
    stored: StoredAnswers, asked: Sequence[Asked], histories: dict[AnswerKey, list[Row]]
) -> None:
    """Store the answers about transformed images under both their pixels and their inputs.

    An edit of the transform may keep the pixels. Another decoder keeps the inputs, but may change
    the last bits of the pixels.
    """
    transformed = [item for item in asked if item.question.inputs_hash]
    subjects = {question.key.subject for question, _ in transformed if not histories[question.key]}
    by_inputs = defaultdict(list)
    for row in without_discarded(stored.find_rows("subject", subjects)):
        for name in row["content_hashes"]:
            by_inputs[name].append(row)

    for question, sample_id in transformed:
        history = histories[question.key]
        if any(question.inputs_hash in row["content_hashes"] for row in history):
            continue
        rows = without_discarded(history) if history else by_inputs[question.inputs_hash]
        # A copy keeps its time, so that the oldest answer is used and a retry discards all copies.
        for row in {row["unix_s"]: row for row in rows}.values():
            hashes = list(dict.fromkeys([*row["content_hashes"], question.inputs_hash]))
            copy = row | {"question": question.key.question, "content_hashes": hashes}
            stored.add_copy(copy, sample_id or row["sample_id"])
            history.append(copy)


def _is_from_declared_model(row: Row, question: Question) -> bool:
    """Return whether an answer fits `answers_as`. Without it, an alias may stand for any model."""
    if not question.answers_as or row["question"] == _with_earlier_key(question).key.question:
        return True
    return bool((row["model"] or question.answers_as) == question.answers_as)


def for_next_attempt(item: Asked, history: Iterable[Row]) -> Asked:
    """Return a question that can get another answer than those that retries have discarded."""
    question = replace(item.question, attempt=count_discarded(history))
    return item._replace(question=question)


def decode_images(question: Question) -> Answer | None:
    """Decode a question's images. If one is damaged, return this error in the form of an answer."""
    try:
        len(question.images)
    except DecodeError as error:
        return Answer.from_error(error.type, str(error), stage="probe")
    return None


class Answerer:
    """Gets the answers for an operator whose model is on a server. It is thread-safe.

    Args:
        operator: Its server is only used if a question has no answer.
        stored: Where answers are looked up and added, or None.
    """

    def __init__(self, operator: RequestParameters, stored: StoredAnswers | None) -> None:
        self.asker: Asker | None = None
        self.is_starting = False
        self.decoding = threading.RLock()  # Readers and decoders need not be thread-safe.
        self._operator = operator
        self._stored = stored
        self._stack = ExitStack()
        self._starting = threading.Lock()
        self._error: BaseException | None = None
        self._open: dict[AnswerKey, Future[Answer]] = {}
        # The latest new answers, each with whether it fails a check.
        self._recent: deque[tuple[AnswerKey, bool]] = deque(maxlen=2 * MAX_BLOCK)

    def submit(
        self, asked: Sequence[Asked], retried_ids: Collection[str] = ()
    ) -> dict[AnswerKey, Future[Answer]]:
        """Queue the questions that have no answer, and return a future for each distinct key.

        A failed request gives an `Answer.from_error`. This call and the futures raise the errors
        of `Asker.submit`. The questions of ``retried_ids`` do not stop the run if they fail.
        """
        with self.decoding:
            # An answer is stored before its request is closed, so this order misses none.
            open_futures = {question.key: self._open.get(question.key) for question, _ in asked}
            futures = {key: future for key, future in open_futures.items() if future}
            others = {item.question.key: item for item in asked if item.question.key not in futures}
            histories = find_histories(self._stored, [*others.values()]) if self._stored else {}
            answers = select_answers(histories)

            new = []
            for key, item in others.items():
                futures[key] = Future()
                answer = answers.get(key) or decode_images(item.question)
                if answer:
                    futures[key].set_result(answer)
                    self._count_stored(item.question, answer)
                elif item.sample_id in retried_ids:
                    new.append(for_next_attempt(item, histories.get(key, ())))
                else:
                    new.append(item)
            self._open |= {question.key: futures[question.key] for question, _ in new}

        for number, item in enumerate(new):
            was_truncated = bool(without_discarded(histories.get(item.question.key, ())))
            is_hard = was_truncated or item.sample_id in retried_ids
            try:
                self._save_if_due()
                self._send(item, futures[item.question.key], is_hard=is_hard)
            except BaseException as error:
                self.stop(error)
                for question, _ in new[number:]:  # Other threads may wait for them.
                    self._open.pop(question.key).set_exception(error)
                raise
        return futures

    def wait(self, futures: Mapping[AnswerKey, Future[Answer]]) -> dict[AnswerKey, Answer]:
        """Return the results of `submit`. Answers are saved meanwhile, and also after an error."""
        try:
            waiting = set(futures.values())
            while waiting:
                done, waiting = wait(waiting, SAVE_S)
                for future in done:
                    future.result()
                self._save_if_due()
        finally:
            if self._stored:
                self._stored.save()
        return {key: future.result() for key, future in futures.items()}

    def stop(self, error: BaseException) -> None:
        """Make all open futures and later requests raise an exception."""
        self._error = self._error or error
        if self.asker is not None:
            self.asker.client.stop(self._error)

    def close(self) -> None:
        """End the client and the server of vLLM, and save the answers.

        Unusable answers that have stopped the run are discarded, so that the next run asks again.
        """
        self._stack.close()
        if self._stored and isinstance(self._error, FailedRowsError):
            discards_all = self.asker is not None and self.asker.has_failed_pilot
            self._stored.discard({key for key, is_bad in self._recent if is_bad or discards_all})
        elif self._stored:
            self._stored.save()

    def _send(self, item: Asked, future: Future[Answer], *, is_hard: bool) -> None:
        """Queue a request. Its callbacks run in the client's thread."""
        key = item.question.key  # The callbacks must not keep the question's images in memory.
        stored_key = item.question.stored_key
        sample_id = item.sample_id
        replies = []

        def receive(reply: Reply) -> None:
            replies.append(reply)
            if self._stored and reply.is_final:
                self._stored.add(stored_key, reply.answer, sample_id)
                self._recent.append((key, bool(reply.failed_checks)))

        def finish(request: Future[Any]) -> None:
            del self._open[key]
            error = request.exception()
            if error is None:
                future.set_result(replies[0].answer)
            else:
                self._error = self._error or error
                future.set_exception(error)

        self._start().submit(item.question, receive, is_hard=is_hard).add_done_callback(finish)

    def _count_stored(self, question: Question, answer: Answer) -> None:
        """Let the first usable answers of earlier runs show that the operator's settings work."""
        watch = self._operator.watch
        if watch.num_usable < MIN_USABLE and not answer.error and not question.check(answer):
            watch.add_usable()

    def _save_if_due(self) -> None:
        if self._stored:
            self._stored.save_if_due()

    def _start(self) -> Asker:
        with self._starting:
            if self.asker is None and self._error is not None:
                raise self._error  # Another thread has failed to start it.
            if self.asker is None:
                self.is_starting = self._operator.engine == "vllm"
                self.asker = self._stack.enter_context(Asker(self._operator))
                self.is_starting = False
            return self.asker
