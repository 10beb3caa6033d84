"""Send requests to an OpenAI-compatible chat endpoint, such as vLLM, SGLang or a hosted service."""

import asyncio
import dataclasses
import json
import math
import os
import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar

from nextscale.infra.config import check_positive, check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.event_loop import run_coroutine
from nextscale.operators.vlm.concurrency import AdaptiveLimit
from nextscale.operators.vlm.stored_answers import Answer

if TYPE_CHECKING:  # importing openai takes a second, and few recipes need it
    from openai import AsyncOpenAI

T = TypeVar("T")

_URL = re.compile(r"https?://([^\s/:@?#]+|\[[\da-f:]+\])(:\d+)?(/[^\s@?#]*)?")
_MAX_EXCERPT_CHARACTERS = 300
_OVERLOADED = ("timeout", "http_429", "http_503")
_NO_KEY = "no-key"  # the client requires a value and would else use OPENAI_API_KEY


@dataclass(frozen=True, kw_only=True)
class Endpoint:
    """The address of an endpoint and how to call it. Raises ValueError for invalid values."""

    # Parameters that do not change the answers.
    not_in_output: ClassVar[tuple[str, ...]] = (
        "base_url",
        "api_key_env",
        "timeout_s",
        "max_retries",
        "concurrency",
    )

    # Address without `/chat/completions`, for example `http://localhost:8000/v1`.
    base_url: str = ""
    # Environment variable that contains the API key on every machine. Default: no key.
    api_key_env: str | None = None
    timeout_s: float = 120.0  # seconds to wait for a response in each attempt
    # Retries after a timeout, a connection error or the HTTP status 408, 409, 429 or 5xx.
    max_retries: int = 5
    concurrency: int = 16  # maximum requests of a worker at once; fewer while answers are slow

    def __post_init__(self) -> None:
        check_range(self, ("concurrency",), 1)
        check_range(self, ("max_retries",), 0)
        check_positive(self, "timeout_s")
        if self.base_url and not _URL.fullmatch(self.base_url):
            # The message does not repeat the address, which may contain a password.
            raise ConfigError(
                "`base_url` is not an address like http://localhost:8000/v1 without a "
                "user or query. Pass a key with `api_key_env`."
            )


class EndpointError(Exception):
    """A request failed. ``type`` is http_<status>, timeout, connection or bad_response."""

    def __init__(self, type_: str, message: str) -> None:
        super().__init__(message)
        self.type = type_
        self.message = message


def is_transient(error_type: str) -> bool:
    """Return whether the same request may succeed later, from the type of an EndpointError."""
    transient = ("timeout", "connection", "http_408", "http_409", "http_429", "http_5")
    return error_type.startswith(transient)


def check_endpoint(
    base_url: str, model: str, api_key_env: str | None = None, timeout_s: float = 30.0
) -> None:
    """Request one token, so that a wrong address, key or model stops a run before any work.

    Raises ConfigError with the address, the cause and what to do.
    """
    endpoint = Endpoint(
        base_url=base_url, api_key_env=api_key_env, timeout_s=timeout_s, max_retries=0
    )
    messages = [{"role": "user", "content": "Hi"}]
    request = {"model": model, "messages": messages, "max_tokens": 1}
    result = ask_all(endpoint, {"check": request})["check"]
    if isinstance(result, Answer) or result.type == "http_429":  # a busy endpoint works
        return
    if result.type in ("http_401", "http_403"):
        advice = f"Check the API key in {api_key_env}" if api_key_env else "Set `api_key_env`"
    elif result.type == "connection":
        advice = "Start the server or correct `base_url`"
    elif is_transient(result.type):
        advice = "Check in the server's log whether it has loaded the model"
    else:
        advice = "Check `model`, and that `base_url` ends in /v1"
    raise ConfigError(
        f"caption endpoint {base_url} does not answer for model `{model}`: {result.message}. "
        f"{advice}."
    )


def check_address(endpoint: Endpoint) -> None:
    """List the models, which costs nothing. Raises ConfigError for a wrong address or key."""

    async def list_models(client: "AsyncOpenAI", request: Mapping[str, Any]) -> str:
        await checked(client, client.models.with_raw_response.list())
        return ""

    once = dataclasses.replace(endpoint, max_retries=0)
    result = send_all(once, {"check": {}}, list_models, lambda key, answer: answer)["check"]
    # Other errors, such as 404, may only mean that the endpoint does not list its models.
    wrong = ("connection", "timeout", "http_401", "http_403")
    if isinstance(result, EndpointError) and result.type in wrong:
        raise ConfigError(
            f"endpoint {endpoint.base_url}: {result.message}. Start the server, or correct "
            "`base_url` or `api_key_env`."
        )


def ask_all(
    endpoint: Endpoint,
    requests: Mapping[str, Mapping[str, Any]],
    store: Callable[[str, Answer], Answer] = lambda key, answer: answer,
) -> dict[str, Answer | EndpointError]:
    """Send the bodies of chat completion requests and return an answer or error for each key.

    ``store(key, answer)`` is called when an answer arrives, and the answer that it returns is used.
    For retries and errors, see `send_all`.
    """
    return send_all(endpoint, requests, _ask, store)


def send_all(
    endpoint: Endpoint,
    requests: Mapping[str, Mapping[str, Any]],
    send: Callable[["AsyncOpenAI", Mapping[str, Any]], Awaitable[T]],
    store: Callable[[str, T], T],
) -> dict[str, T | EndpointError]:
    """Call ``send(client, request)`` for all requests, and return a result or error for each key.

    The `openai` client retries failed requests with exponential backoff. It waits as long as the
    header Retry-After says, but does not retry after more than two minutes. May be called while an
    event loop is running. Raises ConfigError if the API key or the package `openai` is missing.
    """

    async def send_concurrently() -> dict[str, T | EndpointError]:
        limit = AdaptiveLimit(endpoint.base_url, endpoint.concurrency, endpoint.timeout_s)
        async with _client(endpoint) as client:

            async def send_one(key: str) -> T | EndpointError:
                async with limit.slot():
                    started_s = time.monotonic()
                    try:
                        result = await send(client, requests[key])
                    except EndpointError as error:
                        limit.observe(time.monotonic() - started_s, error.type in _OVERLOADED)
                        return error
                    limit.observe(time.monotonic() - started_s)
                return store(key, result)

            results = await asyncio.gather(*map(send_one, requests))
            return dict(zip(requests, results, strict=True))

    return run_coroutine(send_concurrently())


def answer_in(body: Any) -> Answer:
    """Return the answer in the decoded body of a chat completion. Raises EndpointError."""
    try:
        choice = body["choices"][0]
        text = choice["message"]["content"] or ""
        # JSON can contain halves of surrogate pairs, which a UTF-8 column cannot store.
        text = text.encode("utf-8", "replace").decode("utf-8")
        usage = body.get("usage") or {}
        return Answer(
            text=text,
            num_tokens=_count(usage.get("completion_tokens")),
            finish_reason=choice.get("finish_reason"),
            num_prompt_tokens=_count(usage.get("prompt_tokens")),
        )
    except (LookupError, TypeError, AttributeError):
        raise EndpointError("bad_response", "not a chat completion") from None


def _count(value: Any) -> int | None:
    """Return ``value`` if a column of int32 can store it."""
    return value if type(value) is int and 0 <= value < 2**31 else None


async def _ask(client: "AsyncOpenAI", request: Mapping[str, Any]) -> Answer:
    """Send a request. Raises EndpointError."""
    # The client would reject fields that only some servers know.
    named = {name: request[name] for name in ("model", "messages")}
    others = {name: value for name, value in request.items() if name not in named}
    create = client.chat.completions.with_raw_response.create
    response = await checked(client, create(**named, extra_body=others))
    try:
        body = response.http_response.json()
        answer = answer_in(body)
    except (ValueError, RecursionError, EndpointError):
        message = f"not a chat completion: {_excerpt(response.text, client.api_key)}"
        raise EndpointError("bad_response", message) from None
    if request.get("top_logprobs"):
        answer = dataclasses.replace(answer, text=json.dumps(_probabilities(body)))
    return dataclasses.replace(answer, latency_s=response.elapsed.total_seconds())


def _probabilities(body: Any) -> list[dict[str, float]]:
    """Return the likeliest tokens at each position of an answer, without their spaces."""
    probabilities: list[dict[str, float]] = []
    try:
        for position in body["choices"][0]["logprobs"]["content"]:
            shares: dict[str, float] = defaultdict(float)
            probabilities.append(shares)
            for option in position["top_logprobs"]:
                shares[option["token"].strip()] += math.exp(option["logprob"])
    except (LookupError, TypeError, AttributeError, OverflowError):
        message = "the answer has no log-probabilities: set `logprobs: false`"
        raise EndpointError("bad_response", message) from None
    return probabilities


async def checked(client: "AsyncOpenAI", response: Awaitable[Any]) -> Any:
    """Wait for a response of the client. Raises EndpointError."""
    import openai

    try:
        return await response
    except openai.APITimeoutError:
        raise EndpointError("timeout", f"no response within {client.timeout} s") from None
    except openai.APIConnectionError as error:
        raise EndpointError("connection", f"cannot connect: {error.__cause__}") from None
    except openai.APIStatusError as error:
        message = f"HTTP {error.status_code}: {_excerpt(error.response.text, client.api_key)}"
        raise EndpointError(f"http_{error.status_code}", message) from None


def _excerpt(text: str, key: str) -> str:
    """Return the start of a response on one line, without the API key that it may repeat."""
    return " ".join(text.split()).replace(key, "***")[:_MAX_EXCERPT_CHARACTERS]


def _client(endpoint: Endpoint) -> "AsyncOpenAI":
    try:
        from openai import AsyncOpenAI
    except ImportError:
        raise ConfigError(
            "caption engine `openai` needs the package openai: pip install 'nextscale[vlm]'"
        ) from None
    return AsyncOpenAI(
        base_url=endpoint.base_url,
        api_key=_api_key(endpoint.api_key_env),
        timeout=endpoint.timeout_s,
        max_retries=endpoint.max_retries,
    )


def _api_key(variable: str | None) -> str:
    """Return the key in an environment variable. Raises ConfigError, which never shows the key."""
    if variable is None:
        return _NO_KEY
    key = os.environ.get(variable, "").strip()
    if not key or not (key.isascii() and key.isprintable()):
        problem = "is not printable ASCII" if key else "is not set"
        raise ConfigError(
            f"the environment variable {variable}, named by `api_key_env`, {problem}. "
            "Export the key on every machine that requests captions."
        )
    return key
