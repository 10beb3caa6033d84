"""Get answers from a vision-language model, reusing the answers that the workspace has stored."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import pyarrow as pa

from nextscale.infra.errors import ConfigError, UnusableAnswersError
from nextscale.infra.schema import CAPTION_VARIANT, CORRECTED, OVERRIDE
from nextscale.infra.tables.accounting import USED
from nextscale.operators.vlm.answer_watch import Unusable
from nextscale.operators.vlm.asker import Asker, Reply
from nextscale.operators.vlm.caption_style import GIVEN, FilledStyle
from nextscale.operators.vlm.cleaning import clean_answer, clean_description
from nextscale.operators.vlm.request import Question, RequestParameters
from nextscale.operators.vlm.stored_answers import Answer, current_answers
from nextscale.operators.vlm.text_match import check_text_encoder

ANSWERS_COLUMN = "_answers"
"""In a Ray dataset, this column has each row's answers by their keys, as JSON."""

Failure = dict[str, str]
"""A row error with the fields stage, type and message."""


def failure(type_: str, message: str) -> Failure:
    """Return a row error with the stage ``caption``."""
    return {"stage": "caption", "type": type_, "message": message}


def answer_questions(
    parameters: RequestParameters, batch: pa.Table, questions: Iterable[tuple[int, Question]]
) -> dict[tuple[int, str], Answer | Failure]:
    """Answer questions from the stored answers (see `use_answers`), and ask the model for the rest.

    In recipes and Ray datasets, a server has normally given all answers before.

    Args:
        parameters: The operator's model and engine settings.
        batch: The rows that the questions are about. Answers are stored by their ``sample_id``.
        questions: Pairs of a row index and a question. Equal questions are only sent once.

    Returns:
        An answer or a row error for each (row index, `Question.key`).

    Raises:
        ServerUnavailableError: No server has answered for ``wait_s``.
        UnusableAnswersError: Nearly all answers fail a check.
    """
    asked = {(row, question.key): question for row, question in questions}
    if not asked:
        return {}

    known = _find_known_answers(parameters, batch)
    answers = {
        (row, key): question.find_answer(known[row]) for (row, key), question in asked.items()
    }
    missing = {place: asked[place] for place, answer in answers.items() if answer is None}
    if missing and (parameters.sends_requests or parameters.runs_model):
        answers |= _ask_and_store(parameters, batch, missing)
    return {place: _to_result(answer) for place, answer in answers.items()}


def prepare_models(parameters: RequestParameters) -> None:
    """Download and check the models that run in the workers. Raises ConfigError."""
    if parameters.runs_model:
        from nextscale.operators.vlm.local_model import check_model  # This imports PyTorch.

        check_model(parameters)
    if parameters.match_encoder:
        check_text_encoder(parameters.match_encoder)


def _find_known_answers(parameters: RequestParameters, batch: pa.Table) -> list[dict[str, Answer]]:
    """Return the answers that exist for each row of a batch, by their keys."""
    if ANSWERS_COLUMN in batch.column_names:
        rows = [json.loads(text) for text in batch[ANSWERS_COLUMN].to_pylist()]
        return [{key: Answer(**fields) for key, fields in row.items()} for row in rows]

    stored = current_answers()
    if stored is None and parameters.engine == "vllm":
        raise ConfigError(
            "`engine: vllm` only works in a recipe's tables and on a Ray dataset: run "
            "`vllm serve`, and use the engine openai"
        )
    if stored is None:
        return [{}] * len(batch)
    sample_ids = batch["sample_id"].to_pylist()
    by_sample = stored.find(sample_ids)
    return [by_sample.get(sample_id, {}) for sample_id in sample_ids]


def _to_result(answer: Answer | None) -> Answer | Failure:
    if answer is None:
        return failure("not_answered", "the stored answers do not contain this request")
    return failure(answer.error_type, answer.text) if answer.error_type else answer


def _ask_and_store(
    parameters: RequestParameters, batch: pa.Table, questions: Mapping[tuple[int, str], Question]
) -> dict[tuple[int, str], Answer]:
    """Ask the model, and store the answers that have arrived, even after an exception."""
    distinct = {key: question for (_, key), question in questions.items()}
    replies: dict[str, Reply] = {}
    stored = current_answers()
    try:
        if parameters.sends_requests:
            _ask_server(parameters, distinct, replies)
        else:
            _ask_local_model(parameters, distinct, replies)
    except UnusableAnswersError:
        replies.clear()  # The next run asks again, after the user has repaired the cause.
        raise
    finally:
        if stored:
            sample_ids = batch["sample_id"].to_pylist()
            final = [
                (row, key) for row, key in questions if key in replies and replies[key].is_final
            ]
            stored.add({(sample_ids[row], key): replies[key].answer for row, key in final})
    answers = {(row, key): replies[key].answer for row, key in questions}
    if stored is None:  # Another call would ask again, and should still give the same rows.
        return {place: replace(answer, latency_s=None) for place, answer in answers.items()}
    return answers


def _ask_server(
    parameters: RequestParameters, questions: Mapping[str, Question], replies: dict[str, Reply]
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
    parameters: RequestParameters, questions: Mapping[str, Question], replies: dict[str, Reply]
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


def corrected_captions(batch: pa.Table) -> list[dict[str, Any] | None]:
    """Return the caption columns of each row that a person has corrected, and None for others.

    A corrected caption is final, so it is neither cleaned nor checked.
    """
    if CORRECTED not in batch.column_names:
        return [None] * len(batch)
    columns = {"style": GIVEN, "engine": OVERRIDE, "checks": []}
    return [{"text": text, **columns} if text else None for text in batch[CORRECTED].to_pylist()]


def to_variant(
    filled: FilledStyle, answer: Answer | Failure | None, language: str | None
) -> dict[str, Any]:
    """Clean and check one caption, and return it with the fields of `CAPTION_VARIANT`.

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

    # Given captions may also have been written by a model.
    text = clean_answer(answer.text) if filled.style.is_given else clean_description(answer.text)
    return variant | {
        "text": text,
        "num_tokens": answer.num_tokens,
        "num_prompt_tokens": answer.num_prompt_tokens,
        "latency_s": answer.latency_s,
        "checks": filled.failed_checks(text, answer.finish_reason, language),
    }
