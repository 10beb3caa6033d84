"""Get answers from a vision-language model, reusing the answers that the workspace has stored."""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

import pyarrow as pa

from nextscale.infra.errors import ConfigError, FailedRowsError
from nextscale.infra.schema import ANSWERS_COLUMN, CAPTION_VARIANT, CORRECTED, OVERRIDE
from nextscale.infra.tables.accounting import USED
from nextscale.operators.vlm.answer_watch import Unusable
from nextscale.operators.vlm.answerer import (
    Answerer,
    Asked,
    decode_images,
    find_histories,
    for_next_attempt,
)
from nextscale.operators.vlm.asker import Asker, Reply
from nextscale.operators.vlm.caption_style import GIVEN, FilledStyle
from nextscale.operators.vlm.ocr_agreement import can_compare
from nextscale.operators.vlm.request import Question, RequestParameters
from nextscale.operators.vlm.stored_answers import (
    Answer,
    AnswerKey,
    current_answers,
    select_answers,
)
from nextscale.operators.vlm.text_match import check_text_encoder

_MAX_EXCUSE_CHARACTERS = 400

Failure = dict[str, str]
"""A row error with the fields stage, type and message."""


def failure(type_: str, message: str) -> Failure:
    """Return a row error with the stage ``caption``."""
    return {"stage": "caption", "type": type_, "message": message}


def answer_questions(
    parameters: RequestParameters, batch: pa.Table, questions: Iterable[tuple[int, Question]]
) -> dict[AnswerKey, Answer | Failure]:
    """Answer questions from the stored answers (see `use_answers`), and ask the model for the rest.

    In recipes and Ray datasets, a server has normally given all answers before, and they are in
    the batch's `ANSWERS_COLUMN`.

    Args:
        parameters: The operator's model and engine settings.
        batch: The rows that the questions are about.
        questions: Pairs of a row index and a question. Equal questions are only sent once.

    Returns:
        An answer or a row error for each `Question.key`.

    Raises:
        ServerUnavailableError: No server has answered for ``wait_s``.
        FailedRowsError: Nearly all answers fail a check.
    """
    asked = {item.question.key: item for item in with_sample_ids(batch, questions)}
    handed = read_handed(batch)
    answers = {key: Answer(**handed[str(key)]) for key in asked if str(key) in handed}
    missing = [item for key, item in asked.items() if key not in answers]
    if missing:
        answers |= _find_or_ask(parameters, missing)
    return {key: _to_result(answers.get(key)) for key in asked}


def read_sample_ids(batch: pa.Table) -> list[str | None]:
    """Return the id of each row's sample, or None for each row of a batch without ids."""
    if "sample_id" not in batch.column_names:
        return [None] * len(batch)
    return list(batch["sample_id"].to_pylist())


def with_sample_ids(batch: pa.Table, questions: Iterable[tuple[int, Question]]) -> list[Asked]:
    """Replace the row index of each question by the id of its sample."""
    sample_ids = read_sample_ids(batch)
    return [Asked(question, sample_ids[row]) for row, question in questions]


def read_handed(batch: pa.Table) -> dict[str, dict[str, Any]]:
    """Return the fields of all answers in a batch's `ANSWERS_COLUMN`, by their keys as texts."""
    handed: dict[str, dict[str, Any]] = {}
    if ANSWERS_COLUMN in batch.column_names:
        for text in batch[ANSWERS_COLUMN].drop_null().to_pylist():
            handed |= json.loads(text)
    return handed


class PendingAnswers:
    """The answers for some rows of a recipe or a Ray dataset, which are asked batch by batch."""

    def __init__(self, answerer: Answerer, rows: pa.Table) -> None:
        self._answerer = answerer
        self._rows = rows
        self._keys: list[list[AnswerKey]] = []  # Each submitted row has the keys of its questions.
        self._futures: dict[AnswerKey, Future[Answer]] = {}

    def submit(
        self,
        batch: pa.Table,
        questions: Sequence[tuple[int, Question]],
        retried_ids: Collection[str] = (),
    ) -> list[Future[Answer]]:
        """Queue the questions of the next rows. Returns the last future of each row with any."""
        self._futures |= self._answerer.submit(with_sample_ids(batch, questions), retried_ids)
        keys: list[list[AnswerKey]] = [[] for _ in range(len(batch))]
        for row, question in questions:
            keys[row].append(question.key)
        self._keys += keys
        return [self._futures[row_keys[-1]] for row_keys in keys if row_keys]

    def wait(self) -> pa.Array:
        """Return the rows' `ANSWERS_COLUMN`, which keeps the answers for earlier operators."""
        answers = self._answerer.wait(self._futures)
        earlier = [None] * len(self._rows)
        if ANSWERS_COLUMN in self._rows.column_names:
            earlier = self._rows[ANSWERS_COLUMN].to_pylist()
        texts = []
        for text, keys in zip(earlier, self._keys, strict=True):
            new_answers = {str(key): vars(answers[key]) for key in keys}
            texts.append(json.dumps(json.loads(text or "{}") | new_answers))
        return pa.array(texts, pa.string())


def prepare_models(parameters: RequestParameters) -> None:
    """Download and check the models that run in the workers. Raises ConfigError."""
    if parameters.runs_model:
        from nextscale.operators.vlm.local_model import check_model  # This imports PyTorch.

        check_model(parameters)
    if parameters.match_encoder:
        check_text_encoder(parameters.match_encoder)


def _to_result(answer: Answer | None) -> Answer | Failure:
    if answer is None:
        return failure("not_answered", "the stored answers do not contain this request")
    return answer.error or answer


def _find_or_ask(parameters: RequestParameters, asked: Sequence[Asked]) -> dict[AnswerKey, Answer]:
    """Return the stored answers to distinct questions, and new ones if the operator may ask."""
    stored = current_answers()
    if stored is None and parameters.engine == "vllm":
        raise ConfigError(
            "`engine: vllm` only works in a recipe's tables and on a Ray dataset: run "
            "`vllm serve`, and use the engine openai"
        )
    histories = find_histories(stored, asked) if stored else {}
    answers = select_answers(histories)
    may_ask = parameters.sends_requests or parameters.runs_model
    questions = {}
    for item in asked:
        question = for_next_attempt(item, histories.get(item.question.key, ())).question
        if may_ask and question.key not in answers:
            error = decode_images(question)
            if error:
                answers[question.key] = error
            else:
                questions[question.key] = question

    replies: dict[AnswerKey, Reply] = {}
    try:
        if questions:
            ask = _ask_server if parameters.sends_requests else _ask_local_model
            ask(parameters, questions, replies)
    except FailedRowsError:
        replies.clear()  # The next run asks again, after the user has repaired the cause.
        raise
    finally:  # The answers that have arrived are stored even after an exception.
        if stored:
            for question, sample_id in asked:
                reply = replies.get(question.key)
                if reply and reply.is_final:
                    stored.add(question.stored_key, reply.answer, sample_id)
            stored.save()

    for key, (answer, _) in replies.items():
        # Without a store, another call would ask again, and should still give the same rows.
        answers[key] = answer if stored else replace(answer, latency_s=None)
    return answers


def _ask_server(
    parameters: RequestParameters,
    questions: Mapping[AnswerKey, Question],
    replies: dict[AnswerKey, Reply],
) -> None:
    """Add the server's replies to ``replies`` as they arrive, under the keys of their questions."""
    with Asker(parameters) as asker:
        try:
            futures = [
                asker.submit(question, partial(replies.__setitem__, key))
                for key, question in questions.items()
            ]
            for future in futures:
                future.result()
        finally:
            USED["vlm_tokens"] += asker.counts["answer_tokens"] + asker.counts["prompt_tokens"]


def _ask_local_model(
    parameters: RequestParameters,
    questions: Mapping[AnswerKey, Question],
    replies: dict[AnswerKey, Reply],
) -> None:
    """Add the local model's replies to ``replies``, under the keys of their questions."""
    from nextscale.operators.vlm.local_model import answer_all  # This imports PyTorch.

    for key, answer in answer_all(parameters, questions):
        question = questions[key]
        reply = Reply(replace(answer, max_tokens=question.max_tokens), question.check(answer))
        replies[key] = reply
        block = parameters.watch.add_question()
        if reply.failed_checks:
            parameters.watch.add_unusable(block, Unusable(reply.failed_checks, answer.text))
        else:
            parameters.watch.add_usable()


def corrected_captions(batch: pa.Table) -> list[dict[str, Any] | None]:
    """Return the caption columns of each row that a person has corrected, and None for others.

    A corrected caption is final, so it is neither cleaned nor checked.
    """
    if CORRECTED not in batch.column_names:
        return [None] * len(batch)
    columns = {"style": GIVEN, "engine": OVERRIDE, "checks": []}
    return [{"text": text, **columns} if text else None for text in batch[CORRECTED].to_pylist()]


def needs_encoder(filled: FilledStyle, variant: Mapping[str, Any]) -> bool:
    """Return whether an encoder can add to the checks of a result of `to_variant`."""
    if variant["checks"] != []:
        return False
    if not filled.style.is_transcription:
        return True
    # An encoder cannot read a page. It can only find a short answer about the request.
    return "unchecked" in variant and len(variant["text"]) < _MAX_EXCUSE_CHARACTERS


def to_variant(
    filled: FilledStyle, answer: Answer | Failure | None, language: str | None
) -> dict[str, Any]:
    """Clean and check a caption, and return the fields of `CAPTION_VARIANT`, and its ``model``.

    Args:
        filled: The caption's style, filled with the sample's values.
        answer: The model's answer or the request's error. None for a caption that came with the
            sample.
        language: The expected ISO 639-1 language, or None to skip this check.
    """
    variant: dict[str, Any] = dict.fromkeys(CAPTION_VARIANT.names)
    variant |= {"style": filled.style.name or None, "weight": filled.weight}
    if filled.style.is_given:
        answer = Answer(filled.text, num_tokens=None, finish_reason=None)
    assert answer is not None
    if not isinstance(answer, Answer):
        return variant | {"error": answer}

    text = filled.clean(answer.text)
    if filled.style.is_transcription and not can_compare(text, filled.ocr_text):
        variant["unchecked"] = "ocr"
    return variant | {
        "text": text,
        "model": answer.model,
        "num_tokens": answer.num_tokens,
        "num_prompt_tokens": answer.num_prompt_tokens,
        "latency_s": answer.latency_s,
        "checks": filled.failed_checks(text, answer.finish_reason, language),
    }
