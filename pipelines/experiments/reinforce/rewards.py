"""Rewards of images, from a server or a Python function.

The client sends ``POST {base_url}/rewards`` with the images of a group as JPEGs in base64:

    {"images": ["/9j/4AAQ…", …], "prompts": ["A red fox.", …]}

If the prompt has input images, ``"inputs": [["/9j/4AAQ…", …], …]`` lists them for each image.
The server returns a number, or null, for each image and reward:

    {"aesthetic": [5.1, …], "text_accuracy": [0.8, …]}
"""

import base64
import inspect
import json
import logging
import math
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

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


class RatedGroup(NamedTuple):
    """Images [H, W, 3] for one prompt."""

    images: Sequence[Pixels]
    prompt: str
    inputs: Sequence[Pixels] = ()  # the images of the prompt


def check_rewards(
    sources: Sequence[RewardSource], kinds: Collection[bool] = (False,)
) -> dict[str, float]:
    """Rate a grey image, and return the weights of all rewards. Raises ConfigError.

    ``kinds`` contains True if some prompts have input images, and False if some have none.
    """
    for has_inputs in kinds:
        if not any(source.rates(has_inputs) for source in sources):
            raise ConfigError(
                f"rewards: none applies to the prompts {'with' if has_inputs else 'without'} input "
                "images: add one, or change `applies_to`"
            )
    weights: dict[str, float] = {}
    for source in sources:
        if not (rated := [has_inputs for has_inputs in kinds if source.rates(has_inputs)]):
            raise ConfigError(
                f"rewards: {source.name} has applies_to {source.applies_to}, but there are no such "
                "prompts: add them to `prompts`, or remove this reward"
            )
        if source.function:
            try:
                load(source.function)
            except ValueError as error:
                raise ConfigError(f"rewards: {error}") from None
        else:
            _check_server(source, rated)
        if repeated := weights.keys() & source.weights.keys():
            raise ConfigError(f"rewards: two sources have `{repeated.pop()}`: remove one")
        weights |= source.weights
    return weights


def _check_server(source: RewardSource, kinds: Collection[bool]) -> None:
    """Raise ConfigError unless a server returns its rewards for these kinds of prompts."""
    grey, white = (np.full((256, 256, 3), value, np.uint8) for value in (128, 255))
    for has_inputs in kinds:
        body = _body(RatedGroup([grey], "a grey square", [white] * has_inputs))
        result = _request(replace(source, max_retries=0), {"check": body})["check"]
        if isinstance(result, EndpointError):
            raise ConfigError(f"rewards: {source.name}: {result.message}. Check the server")
        if missing := source.weights.keys() - result.keys():
            advice = " If it needs input images, set applies_to: with_inputs" * (not has_inputs)
            raise ConfigError(
                f"rewards: {source.name} does not return {', '.join(sorted(missing))}: choose "
                f"from {', '.join(result)}.{advice}"
            )


def rate_images(source: RewardSource, groups: Sequence[RatedGroup]) -> list[Values]:
    """Return the rewards of each group, which are NaN for all images if its request fails.

    A group to which the source does not apply has none. Waits for a server that cannot be reached.
    Raises PluginError if a function fails.
    """
    rated = {str(n): group for n, group in enumerate(groups) if source.rates(bool(group.inputs))}
    if source.function:
        values = {key: _call(source, group) for key, group in rated.items()}
    else:
        values = _ask_server(source, {key: _body(group) for key, group in rated.items()})
    return [values.get(str(number), {}) for number in range(len(groups))]


def _ask_server(source: RewardSource, bodies: Mapping[str, Any]) -> dict[str, Values]:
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
    return {key: _values(source, answers[key], len(body["images"])) for key, body in bodies.items()}


def _call(source: RewardSource, group: RatedGroup) -> Values:
    images, prompt, inputs = group
    try:
        function = load(source.function)
        takes_inputs = "inputs" in inspect.signature(function).parameters
        more = {"inputs": [list(inputs) for _ in images]} if takes_inputs else {}
        result = function(list(images), [prompt] * len(images), **more)
        return _values(source, result, len(images))
    except Exception as error:
        raise wrap_error(f"reward {source.function}", error) from error


def _values(source: RewardSource, result: Mapping[str, Any], num_images: int) -> Values:
    missing = [math.nan] * num_images
    return {name: np.array(result.get(name, missing), np.float64) for name in source.weights}


def _body(group: RatedGroup) -> dict[str, Any]:
    images, inputs = (
        [base64.b64encode(encode_jpeg(image)).decode() for image in pixels]
        for pixels in (group.images, group.inputs)
    )
    body = {"images": images, "prompts": [group.prompt] * len(images)}
    return body | ({"inputs": [inputs] * len(images)} if inputs else {})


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
