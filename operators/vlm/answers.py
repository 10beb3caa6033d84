"""Answers of a vision-language model: stored ones, or else from its engine."""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import CAPTION_VARIANT
from nextscale.infra.tables.accounting import USED
from nextscale.operators.vlm.caption_style import FilledStyle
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
    return {"stage": "caption", "type": type_, "message": message}


def answer_questions(
    parameters: RequestParameters,
    batch: pa.Table,
    questions: Iterable[tuple[int, Question]],
    is_worth_keeping: Callable[[Answer], bool] = lambda answer: True,
) -> dict[tuple[int, str], Answer | Failure]:
    """Return the answers to questions about rows, by row and key of the question.

    Answers that are stored (see `use_answers`) are not requested again. Equal questions of a batch
    are sent once. Only answers for which ``is_worth_keeping`` returns True are stored.
    """
    asked = {(row, question.key): question for row, question in questions}
    if not asked:
        return {}
    missing = failure("not_answered", "the stored answers do not contain this request")
    answers: dict[tuple[int, str], Answer | Failure] = dict.fromkeys(asked, missing)
    stored = current_answers()
    ids = batch["sample_id"].to_pylist() if stored else []
    if stored:
        known = stored.find(ids[row] for row, _ in asked)
        answers |= {(row, key): known.get((ids[row], key), missing) for row, key in asked}
    open_questions = [place for place in asked if answers[place] is missing]
    if not open_questions or not (parameters.sends_requests or parameters.runs_model):
        return answers
    new: dict[str, Answer] = {}

    def keep(key: str, answer: Answer) -> Answer:
        if parameters.sends_requests:  # a local model costs the time of its worker instead
            USED["vlm_tokens"] += (answer.num_tokens or 0) + (answer.num_prompt_tokens or 0)
        if stored and is_worth_keeping(answer):
            new[key] = answer
            return answer
        return replace(answer, latency_s=None)  # a rerun would write another latency

    by_key = {key: asked[row, key] for row, key in open_questions}
    try:
        results = _ask(parameters, by_key, keep)
    finally:  # an exception does not lose the answers that have arrived
        if stored:
            stored.add({(ids[row], key): new[key] for row, key in open_questions if key in new})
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
        from nextscale.operators.vlm.local_model import check_model  # imports torch

        check_model(parameters)


def _ask(
    parameters: RequestParameters,
    questions: Mapping[str, Question],
    keep: Callable[[str, Answer], Answer],
) -> Mapping[str, Answer | EndpointError]:
    if parameters.sends_requests:
        return ask_all(parameters, {key: q.body() for key, q in questions.items()}, keep)
    from nextscale.operators.vlm.local_model import answer_all  # imports torch

    return {key: keep(key, answer) for key, answer in answer_all(parameters, questions)}


def clean_answer(text: str) -> str:
    """Return an answer without the model's reasoning and special tokens."""
    # Some chat templates contain the start of the reasoning, and a cut answer lacks its end.
    text = _START_OF_REASONING.split(_END_OF_REASONING.split(text)[-1])[0]
    text = _END_OF_TURN.split(text)[0]  # the model may have continued the conversation
    return _SPECIAL_TOKEN.sub("", text).strip()


def to_variant(
    filled: FilledStyle, answer: Answer | Failure | None, language: str | None
) -> dict[str, Any]:
    """Return the result of a style as CAPTION_VARIANT. A given caption does not need an answer."""
    variant: dict[str, Any] = dict.fromkeys(CAPTION_VARIANT.names)
    variant |= {"style": filled.style.name or None, "weight": filled.weight}
    if filled.style.is_given:
        answer = Answer(filled.text, None, None)
    assert answer is not None
    if not isinstance(answer, Answer):
        return variant | {"error": answer}
    text = clean_answer(answer.text)  # a model may also have written a given caption
    return variant | {
        "text": text,
        "num_tokens": answer.num_tokens,
        "num_prompt_tokens": answer.num_prompt_tokens,
        "latency_s": answer.latency_s,
        "checks": filled.failed_checks(text, answer.finish_reason, language),
    }
