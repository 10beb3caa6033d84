"""The requests and responses of OpenAI's chat API, which vLLM, SGLang and llama.cpp share."""

import json
import math
from collections import defaultdict
from dataclasses import replace
from functools import partial
from typing import Any

from nextscale.operators.vlm.client import Request, send_once
from nextscale.operators.vlm.endpoint import Endpoint, EndpointError
from nextscale.operators.vlm.request import Question
from nextscale.operators.vlm.stored_answers import Answer


def chat_request(question: Question) -> Request[Answer]:
    """Encode a question's images, and return its request.

    For a multiple-choice question, the answer's text is the probabilities of its tokens as JSON.
    """
    read = partial(read_completion, with_probabilities=bool(question.choices))
    return Request("/chat/completions", question.body(), read)


def list_models(endpoint: Endpoint) -> list[str] | EndpointError:
    """Return the names of an endpoint's models, or the error of a single attempt."""

    def read_names(body: Any, _latency_s: float) -> list[str]:
        try:
            return [str(model["id"]) for model in body["data"]]
        except LookupError, TypeError:
            raise ValueError("not a list of models") from None

    return send_once(endpoint, Request("/models", None, read_names))


def read_completion(body: Any, latency_s: float, *, with_probabilities: bool = False) -> Answer:
    """Extract the answer from a chat completion's JSON.

    Raises:
        ValueError: The JSON is not a chat completion.
        EndpointError: The server has broken off its answer, so another attempt may succeed.
    """
    try:
        choice = body["choices"][0]
        is_filtered = choice.get("finish_reason") == "content_filter"
        message = (choice.get("message") or {}) if is_filtered else choice["message"]
        text = _join_parts(message.get("content")) or message.get("refusal") or ""
        # JSON may contain lone surrogates, which a UTF-8 column cannot store.
        text = text.encode("utf-8", "replace").decode("utf-8")
        usage = body.get("usage") or {}
        finish_reason = "content_filter" if message.get("refusal") else choice.get("finish_reason")
        answer = Answer(
            text=text,
            num_tokens=_valid_count(usage.get("completion_tokens")),
            finish_reason=finish_reason if isinstance(finish_reason, str) else None,
            num_prompt_tokens=_valid_count(usage.get("prompt_tokens")),
            latency_s=latency_s,
            model=_valid_name(body.get("model")),
        )
    except LookupError, TypeError, AttributeError:
        raise ValueError("not a chat completion") from None
    if answer.finish_reason == "error":  # vLLM ends its open requests like this.
        raise EndpointError(
            "disconnected", f"the server has broken off its answer ({finish_reason})"
        )
    return replace(answer, text=json.dumps(_probabilities(body))) if with_probabilities else answer


def _join_parts(content: Any) -> Any:
    """Return a message's content, which some servers send as a list with parts of reasoning."""
    if not isinstance(content, list):
        return content
    return "".join(part["text"] for part in content if part["type"] == "text")


def _valid_count(value: Any) -> int | None:
    """Return a token count from a server, or None unless it is a non-negative int32."""
    return value if type(value) is int and 0 <= value < 2**31 else None


def _valid_name(value: Any) -> str | None:
    """Return the name of a model from a server, or None unless it is a printable text."""
    return value if isinstance(value, str) and value and value.isprintable() else None


def _probabilities(body: Any) -> list[dict[str, float]]:
    """Return {token: probability} for the likeliest tokens at each position of a chat completion.

    Tokens that differ only in surrounding spaces are added up. Raises ValueError if the response
    has no log-probabilities.
    """
    probabilities: list[dict[str, float]] = []
    try:
        for position in body["choices"][0]["logprobs"]["content"]:
            by_token: dict[str, float] = defaultdict(float)
            probabilities.append(by_token)
            for option in position["top_logprobs"]:
                by_token[option["token"].strip()] += math.exp(option["logprob"])
    except LookupError, TypeError, AttributeError, OverflowError:
        raise ValueError("the answer has no log-probabilities (set `logprobs: false`)") from None
    return probabilities
