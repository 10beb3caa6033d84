"""Rewards of images, from a server or a Python function.

The client sends ``POST {base_url}/rewards`` with the images of a group as JPEGs in base64:

    {"images": ["/9j/4AAQ…", …], "prompts": ["A red fox.", …]}

The server returns a number, or null, for each image and reward:

    {"aesthetic": [5.1, …], "text_accuracy": [0.8, …]}
"""

import base64
import json
import logging
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, encode_jpeg
from nextscale.infra.plugins import load, wrap_error
from nextscale.operators.vlm.chat_completions import EndpointError, checked, send_all
from nextscale.pipelines.recipes.reinforce import RewardSource

if TYPE_CHECKING:
    from openai import AsyncOpenAI

logger = logging.getLogger(__name__)

_RETRY_S = 10.0  # between requests to a server that cannot be reached

Values = dict[str, NDArray[np.float64]]
"""The rewards [G] of a group of images by name. Missing values are NaN."""


def check_rewards(sources: Iterable[RewardSource]) -> dict[str, float]:
    """Rate a grey image, and return the weights of all rewards. Raises ConfigError."""
    weights: dict[str, float] = {}
    grey = np.full((256, 256, 3), 128, np.uint8)
    for source in sources:
        if source.function:
            try:
                load(source.function)
            except ValueError as error:
                raise ConfigError(f"rewards: {error}") from None
        else:
            once = replace(source, max_retries=0)
            result = _request(once, {"check": _body([grey], "a grey square")})["check"]
            if isinstance(result, EndpointError):
                raise ConfigError(f"rewards: {source.name}: {result.message}. Check the server")
            if missing := source.weights.keys() - result.keys():
                raise ConfigError(
                    f"rewards: {source.name} does not return {', '.join(sorted(missing))}: choose "
                    f"from {', '.join(result)}"
                )
        if repeated := weights.keys() & source.weights.keys():
            raise ConfigError(f"rewards: two sources have `{repeated.pop()}`: remove one")
        weights |= source.weights
    return weights


def rate_images(
    source: RewardSource, groups: Sequence[tuple[Sequence[Pixels], str]]
) -> list[Values]:
    """Return the rewards of each group, which are NaN for all images if its request fails.

    Waits for a server that cannot be reached. Raises PluginError if a function fails.
    """
    if source.function:
        return [_call(source, images, prompt) for images, prompt in groups]
    bodies = {str(number): _body(*group) for number, group in enumerate(groups)}
    answers: dict[str, Any] = {}
    give_up = time.monotonic() + source.wait_s
    while missing := {key: body for key, body in bodies.items() if key not in answers}:
        for key, result in _request(source, missing).items():
            if not isinstance(result, EndpointError):
                answers[key] = result
            elif result.type != "connection" or time.monotonic() >= give_up:
                logger.warning(
                    f"rewards: {source.name}: {result.message}. The group is not trained"
                )
                answers[key] = {}
        if len(answers) < len(bodies):
            logger.warning(
                f"rewards: cannot connect to {source.name}. Trying again in {_RETRY_S:.0f} s"
            )
            time.sleep(_RETRY_S)
    return [_values(source, answers[key], len(body["images"])) for key, body in bodies.items()]


def _call(source: RewardSource, images: Sequence[Pixels], prompt: str) -> Values:
    try:
        result = load(source.function)(list(images), [prompt] * len(images))
        return _values(source, result, len(images))
    except Exception as error:
        raise wrap_error(f"reward {source.function}", error) from error


def _values(source: RewardSource, result: Mapping[str, Any], num_images: int) -> Values:
    missing = [math.nan] * num_images
    return {name: np.array(result.get(name, missing), np.float64) for name in source.weights}


def _body(images: Sequence[Pixels], prompt: str) -> dict[str, Any]:
    encoded = [base64.b64encode(encode_jpeg(image)).decode() for image in images]
    return {"images": encoded, "prompts": [prompt] * len(images)}


def _request(
    source: RewardSource, bodies: Mapping[str, Mapping[str, Any]]
) -> dict[str, dict[str, list[float | None]] | EndpointError]:
    return send_all(source, bodies, _post, lambda _, result: result)


async def _post(client: "AsyncOpenAI", body: Mapping[str, Any]) -> dict[str, list[float | None]]:
    """Return the rewards by name. Raises EndpointError."""
    text = await checked(client, client.post("/rewards", cast_to=str, body=body))
    try:
        result = json.loads(text)
        lengths = {len(np.array(values, np.float64)) for values in result.values()}
    except (ValueError, TypeError, AttributeError):
        lengths = set()
    if lengths != {len(body["images"])}:
        message = "the response is not a number or null for each image and reward"
        raise EndpointError("bad_response", message)
    return dict(result)
