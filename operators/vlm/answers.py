"""Get answers from a vision-language model, reusing the answers that the workspace has stored."""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import CAPTION_VARIANT, CORRECTED, OVERRIDE
from nextscale.infra.tables.accounting import USED
from nextscale.operators.vlm.caption_style import GIVEN, FilledStyle
from nextscale.operators.vlm.chat_completions import EndpointError, ask_all
from nextscale.operators.vlm.request import Question, RequestParameters
from nextscale.operators.vlm.stored_answers import Answer, current_answers

_START_OF_REASONING = re.compile(r"<think(?:ing)?>|\[THINK\]|◁think▷")
_END_OF_REASONING = re.compile(r"</think(?:ing)?>|\[/THINK\]|◁/think▷")
_END_OF_TURN = re.compile(r"<\|(?:im_end|eot_id|endoftext)\|>|<end_of_(?:turn|utterance)>")
_SPECIAL_TOKEN = re.compile(
    r"<[|｜][^<>\s]{1,40}[|｜]>|</?answer>|<(eos|bos|pad|unk|image|(start|end)_of_\w+)>|</s>\s*$"
)

Failure = dict[str, str]
"""A row error with the fields stage, type and message."""


def failure(type_: str, message: str) -> Failure:
    """Return a row error with the stage ``caption``."""
    return {"stage": "caption", "type": type_, "message": message}


def answer_questions(
    parameters: RequestParameters,
    batch: pa.Table,
    questions: Iterable[tuple[int, Question]],
    is_worth_keeping: Callable[[Answer], bool] = lambda answer: True,
) -> dict[tuple[int, str], Answer | Failure]:
    """Answer questions from the stored answers (see `use_answers`), and ask the model for the rest.

    Args:
        parameters: The operator's model and engine settings.
        batch: The rows that the questions are about. Answers are stored by their ``sample_id``.
        questions: Pairs of a row index and a question. Equal questions are only sent once.
        is_worth_keeping: Decides whether a new answer is stored.

    Returns:
        An answer or a row error for each (row index, `Question.key`).
    """
    asked = {(row, question.key): question for row, question in questions}
    if not asked:
        return {}

    not_answered = failure("not_answered", "the stored answers do not contain this request")
    answers: dict[tuple[int, str], Answer | Failure] = dict.fromkeys(asked, not_answered)
    stored = current_answers()
    sample_ids = batch["sample_id"].to_pylist() if stored else []
    if stored:
        known = stored.find(sample_ids[row] for row, _ in asked)
        answers |= {
            (row, key): known.get((sample_ids[row], key), not_answered) for row, key in asked
        }
    open_questions = [row_and_key for row_and_key in asked if answers[row_and_key] is not_answered]
    may_ask_model = parameters.sends_requests or parameters.runs_model
    if not open_questions or not may_ask_model:
        return answers

    new_answers: dict[str, Answer] = {}

    def record_answer(key: str, answer: Answer) -> Answer:
        """Count the tokens of an answer that has just arrived, and add it to ``new_answers``."""
        if parameters.sends_requests:  # A local model costs worker time instead of tokens.
            USED["vlm_tokens"] += (answer.num_tokens or 0) + (answer.num_prompt_tokens or 0)
        if stored and is_worth_keeping(answer):
            new_answers[key] = answer
            return answer
        # A rerun asks this question again. The latency is dropped, so that its row stays the same.
        return replace(answer, latency_s=None)

    distinct_questions = {key: asked[row, key] for row, key in open_questions}
    try:
        results = _ask(parameters, distinct_questions, record_answer)
    finally:  # Store the answers that have arrived, even after an exception.
        if stored:
            answered = [(row, key) for row, key in open_questions if key in new_answers]
            stored.add({(sample_ids[row], key): new_answers[key] for row, key in answered})

    for row, key in open_questions:
        result = results[key]
        if isinstance(result, EndpointError):
            answers[row, key] = failure(result.type, result.message)
        else:
            answers[row, key] = result
    return answers


def prepare_model(parameters: RequestParameters) -> None:
    """Download and check the model, if it runs in the workers. Raises ConfigError."""
    if parameters.runs_model:
        from nextscale.operators.vlm.local_model import check_model  # This imports PyTorch.

        check_model(parameters)


def _ask(
    parameters: RequestParameters,
    questions: Mapping[str, Question],
    keep: Callable[[str, Answer], Answer],
) -> Mapping[str, Answer | EndpointError]:
    """Ask the endpoint or the local model. Each answer passes through ``keep`` when it arrives."""
    if parameters.sends_requests:
        bodies = {key: question.body() for key, question in questions.items()}
        return ask_all(parameters, bodies, keep)

    from nextscale.operators.vlm.local_model import answer_all  # This imports PyTorch.

    return {key: keep(key, answer) for key, answer in answer_all(parameters, questions)}


def clean_answer(text: str) -> str:
    """Return an answer without the model's reasoning and special tokens."""
    # Either tag may be missing: some chat templates contain the opening tag of the reasoning, and
    # a truncated answer lacks the closing tag.
    text = _END_OF_REASONING.split(text)[-1]
    text = _START_OF_REASONING.split(text)[0]
    text = _END_OF_TURN.split(text)[0]  # The model may have continued the conversation.
    return _SPECIAL_TOKEN.sub("", text).strip()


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

    text = clean_answer(answer.text)  # Given captions may also have been written by a model.
    return variant | {
        "text": text,
        "num_tokens": answer.num_tokens,
        "num_prompt_tokens": answer.num_prompt_tokens,
        "latency_s": answer.latency_s,
        "checks": filled.failed_checks(text, answer.finish_reason, language),
    }
