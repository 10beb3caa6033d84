"""Try a server with the requests of an operator, so that a mistake stops a run before any work."""

import logging
import re
import time
from dataclasses import replace
from itertools import count
from urllib.parse import urlsplit

import numpy as np

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.recipe_paths import as_written
from nextscale.operators.vlm.caption_checks import failed_checks
from nextscale.operators.vlm.caption_style import Style
from nextscale.operators.vlm.chat_completions import chat_request, list_models
from nextscale.operators.vlm.cleaning import clean_answer, clean_description, has_reasoning
from nextscale.operators.vlm.client import NOTICE_S, Request, send_once
from nextscale.operators.vlm.endpoint import (
    Endpoint,
    EndpointError,
    find_proxy,
    is_loopback,
    is_transient,
)
from nextscale.operators.vlm.request import Question, RequestParameters, is_expected_model
from nextscale.operators.vlm.shown import SHORT_SIDE
from nextscale.operators.vlm.stored_answers import Answer

logger = logging.getLogger(__name__)


# These are the delays between attempts after an error that is more likely a mistake than an outage.
DELAYS_S = (0.1, 0.2, 0.5, 1.0, 2.0, 3.0)
# A server that restarts causes these errors, but so do a wrong address and its proxy.
_RESTART_ERRORS = ("connection", "http_502", "http_503", "http_504")
NEUTRAL_PROMPT = "Which colours and shapes does this image show?"
_MIN_NEUTRAL_TOKENS = 100  # Two descriptions may start with the same words.
_MAX_LISTED_MODELS = 5


def draw_image(number: int) -> Pixels:
    """Return one of two test images: a white disc on blue (0), or a black square on orange (1).

    They have the largest size that requests use, and the first has the shape of a video frame.
    """
    width = SHORT_SIDE if number else SHORT_SIDE * 16 // 9
    rows, columns = np.ogrid[:SHORT_SIDE, :width]
    offsets = (np.abs(rows - SHORT_SIDE / 2), np.abs(columns - width / 2))
    is_shape = (np.maximum(*offsets) if number else np.hypot(*offsets)) < SHORT_SIDE / 6
    shape, ground = ((0, 0, 0), (230, 140, 60)) if number else ((255, 255, 255), (20, 50, 120))
    return np.where(is_shape[..., None], np.uint8(shape), np.uint8(ground))  # type: ignore[arg-type]


def try_servers(operator: RequestParameters, *, has_answered: bool = False) -> None:
    """Send each kind of an operator's questions to each of its servers.

    Args:
        operator: An operator whose `base_url` is set.
        has_answered: Whether the workspace has answers from an earlier run. The trial then compares
            a question with and without its images, instead of paying for other images. It also
            waits for a server that cannot be reached.

    Raises:
        ConfigError: A request fails, another model answers, the model reasons until `max_tokens`,
            or its answers do not depend on the images.
    """
    for url in operator.addresses:
        at_url = replace(operator, base_url=url)
        questions = at_url.example_questions(draw_image(0))
        answers = [_ask(at_url, question, is_known=has_answered) for question in questions]
        _require_model(at_url, answers[0].model)
        _try_sight(at_url, answers[0], has_answered=has_answered)


def _try_sight(operator: RequestParameters, answer: Answer, *, has_answered: bool) -> None:
    """Raise ConfigError if a model ignores images. ``answer`` is for the first example question."""
    if operator.temperature:
        # At a higher temperature, a model without the images would also vary its answers.
        greedy = replace(operator, temperature=0.0)
        [question, *_] = greedy.example_questions(draw_image(0))
        result = send_with_retries(greedy, chat_request(question))
        if isinstance(result, Answer):  # Some hosted models only accept one temperature.
            operator = greedy
            answer = result

    [other, *_] = operator.example_questions(draw_image(1))
    if has_answered:
        other = replace(other, images=(), labels=())
    other_answer = send_with_retries(operator, chat_request(other))
    is_equal = isinstance(other_answer, Answer) and other_answer.text == answer.text
    if is_equal or _asks_for_image(answer.text):
        _require_sight(operator)


def reach_servers(operator: RequestParameters) -> None:
    """Raise ConfigError unless this node of a cluster reaches each of an operator's servers."""
    [question, *_] = operator.example_questions(draw_image(0))
    for url in operator.addresses:
        at_url = replace(operator, base_url=url)
        require_answer(at_url, chat_request(question), operator.model, is_other_node=True)


def send_with_retries[T](
    endpoint: Endpoint, request: Request[T], *, is_known: bool = False
) -> T | EndpointError:
    """Send a request to the first address, and repeat it while that may help.

    A busy server gets ``wait_s``, as in the job. After other transient errors, the
    request is only repeated for some seconds, unless the address ``is_known`` to have worked.
    """
    started_s = time.monotonic()
    short_wait_s = min(endpoint.wait_s, endpoint.timeout_s + sum(DELAYS_S))
    has_proxy = find_proxy(endpoint.addresses[0]) is not None
    has_announced = False
    for num_failures in count():
        result = send_once(endpoint, request)
        if not isinstance(result, EndpointError) or not is_transient(result.type):
            break
        is_busy = result.type == "http_429" or (result.is_busy and not has_proxy)
        is_outage = is_busy or (is_known and result.type in _RESTART_ERRORS)
        delay_s = result.retry_after_s or DELAYS_S[min(num_failures, len(DELAYS_S) - 1)]
        waited_s = time.monotonic() + delay_s - started_s
        if is_outage and waited_s > endpoint.wait_s:
            break
        if not is_outage and (num_failures >= len(DELAYS_S) or waited_s > short_wait_s):
            break
        if is_outage and waited_s > NOTICE_S and not has_announced:
            has_announced = True
            logger.warning(
                f"  waiting for the server {endpoint.addresses[0]} ({result.message}), for up to "
                f"{endpoint.wait_s:g} s"
            )
        time.sleep(delay_s)
    return result


def require_answer[T](
    endpoint: Endpoint,
    request: Request[T],
    model: str,
    *,
    is_other_node: bool = False,
    is_known: bool = False,
) -> T:
    """Return the result of a request to the first address, or raise ConfigError with a fix.

    ``is_other_node`` means that the request has already succeeded on the driver. ``is_known`` is
    as for `send_with_retries`.
    """
    result = send_with_retries(endpoint, request, is_known=is_known)
    if not isinstance(result, EndpointError):
        return result
    [url, *_] = endpoint.addresses
    fix = _suggest_fix(endpoint, as_written(model), request, result)
    if is_other_node and is_loopback(url):
        fix = (
            f"On each node, {urlsplit(url).hostname} is that node itself. Start the server with "
            "--host 0.0.0.0, and use the name of its machine in `base_url`"
        )
    raise ConfigError(f"the server {url} fails a test request ({result.message}). {fix}")


def explain_proxy(url: str) -> str | None:
    """Return how to avoid the proxy through which requests to an address go, if there is one."""
    proxy = find_proxy(url)
    if proxy is None:
        return None
    parts = urlsplit(url)
    return (
        f"{parts.scheme}_proxy sends the request to the proxy {urlsplit(proxy).hostname}. If the "
        f"server is in your own network, add {parts.hostname} to no_proxy on every machine"
    )


def _suggest_fix[T](
    endpoint: Endpoint, model: str, request: Request[T], error: EndpointError
) -> str:
    """Return the most likely fix for a failed request."""
    [url, *_] = endpoint.addresses
    models = None if error.type in ("connection", "timeout") else list_models(endpoint)
    key = endpoint.api_key_env
    proxy_fix = None if isinstance(models, list) else explain_proxy(url)

    if error.type == "http_401" or (error.type == "http_403" and not proxy_fix):
        return f"Check the API key in {key}" if key else "Set `api_key_env`"
    if proxy_fix:
        return proxy_fix
    if error.type == "connection":
        return "Start the server, or correct `base_url`"
    if error.is_busy:
        return "Wait until the server has loaded its model, or check your quota"
    if error.type == "timeout":
        return "Raise `timeout_s`, or check the server's log"
    field_fix = _suggest_other_field(endpoint, request, error)
    if field_fix:
        return field_fix
    if isinstance(models, list) and models and model not in models and not is_transient(error.type):
        names = ", ".join(models[:_MAX_LISTED_MODELS])
        return f"It does not list the model `{model}`: set `model` to one of {names}"
    if not isinstance(models, list) and error.type in ("http_404", "http_405", "bad_response"):
        return "Check `model`, and that `base_url` ends in /v1"

    messages = (request.body or {}).get("messages", ())
    num_images = sum("image_url" in item for message in messages for item in message["content"])
    if num_images > 1:
        return (
            f"The request has {num_images} images: raise the server's context length and its limit "
            "of images. For the captions of clips, you can also lower `caption_frames`"
        )
    if num_images:
        return "Check that the model accepts images (llama.cpp needs --mmproj), and `extra_body`"
    return "Check the server's log"


def _suggest_other_field[T](
    endpoint: Endpoint, request: Request[T], error: EndpointError
) -> str | None:
    """Return what to do about the first field of a request that its error names, if any."""
    fields = set(request.body or ()) - {"model", "messages", "prompt"}
    words = re.findall(r"\w+", error.message)
    name = next((word for word in words if word in fields), None)
    if name == "max_completion_tokens" and "max_tokens" in fields.intersection(words):
        name = "max_tokens"  # The error names the field that it refuses, and its replacement.
    if not isinstance(endpoint, RequestParameters):
        return name and f"Change or remove `{name}`"
    if name is None:
        return "Remove `system`" if endpoint.system and "system" in words else None
    if name in endpoint.rename.values():
        return f"Remove `{name}` from `rename`"
    if name in ("logprobs", "top_logprobs"):
        return "Set `logprobs: false`"
    limits = (word for word in words if re.fullmatch(r"max_\w*tokens", word) and word != name)
    other_name = next(limits, None) if name == "max_tokens" else None
    if other_name:
        return f"Add `rename: {{{name}: {other_name}}}` beside `model`"
    return f"Change `{name}`, or leave it out with `extra_body: {{{name}: null}}`"


def _ask(operator: RequestParameters, question: Question, *, is_known: bool = False) -> Answer:
    """Return the answer to a question. Raises ConfigError if reasoning has used all its tokens."""
    answer = require_answer(operator, chat_request(question), operator.model, is_known=is_known)
    has_no_content = (
        has_reasoning(answer.text) if question.choices else not clean_answer(answer.text)
    )
    if answer.finish_reason == "length" and has_no_content:
        other_fix = "set `logprobs: false`" if question.choices else "raise `max_tokens`"
        raise ConfigError(
            f"the model at {operator.addresses[0]} uses all {question.max_tokens} tokens for "
            "reasoning, and gives no answer: turn it off with `extra_body` "
            f"(docs/guides/captions.md), or {other_fix}"
        )
    return answer


def _require_model(operator: RequestParameters, answered_by: str | None) -> None:
    """Raise ConfigError if a server ignores `model`, so that its answers would get a wrong name."""
    model = as_written(operator.model)
    if not answered_by or is_expected_model(answered_by, model, operator.answers_as):
        return
    problem = f"the server {operator.addresses[0]} answers as `{answered_by}`"
    if operator.answers_as:
        raise ConfigError(
            f"{problem}, but `answers_as` is `{operator.answers_as}`: correct it or `base_url`"
        )
    listed = list_models(operator)
    if not isinstance(listed, list) or model not in listed:  # A gateway lists its aliases.
        raise ConfigError(
            f"{problem}, but `model` is `{model}`: correct `model` or `base_url`. If both are the "
            f"same model, add `answers_as: {answered_by}`"
        )


def _require_sight(operator: RequestParameters) -> None:
    """Raise ConfigError unless a model describes the two test images differently.

    The operator's own prompt may rightly get the same answer twice, as when it asks for a score.
    """
    max_tokens = max(operator.max_tokens, _MIN_NEUTRAL_TOKENS)
    style = Style(name="", prompt=NEUTRAL_PROMPT, max_tokens=max_tokens)
    texts = []
    for number in range(2):
        question = operator.question(style, NEUTRAL_PROMPT, (draw_image(number),))
        parameters = dict(question.parameters)
        parameters.pop("response_format", None)
        texts.append(_ask(operator, replace(question, parameters=parameters)).text)

    if texts[0] == texts[1] or all(map(_asks_for_image, texts)):
        raise ConfigError(
            f"the answers of the server {operator.addresses[0]} do not depend on the image, such "
            f"as {' '.join(texts[0].split())[:100]!r}. Serve a vision-language model (llama.cpp "
            "needs --mmproj), and check that no gateway removes the images"
        )


def _asks_for_image(text: str) -> bool:
    """Return whether an answer refuses, or talks to the user instead of describing something."""
    return not {"refusal", "talk"}.isdisjoint(failed_checks(clean_description(text)))
