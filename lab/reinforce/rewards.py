"""Rewards of images, from a server or a Python function.

The client sends ``POST {base_url}/rewards`` with the images of a group as JPEGs in base64:

    {"images": ["/9j/4AAQ…", …], "prompts": ["A red fox.", …]}

If the prompt has input images, ``"inputs": [["/9j/4AAQ…", …], …]`` lists them for each image.
The server returns a number, or null, for each image and reward:

    {"aesthetic": [5.1, …], "text_accuracy": [0.8, …]}
"""

import base64
import inspect
import logging
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError, ServerUnavailableError
from nextscale.infra.image.pixels import Pixels, encode_jpeg
from nextscale.infra.plugins import load, wrap_error
from nextscale.lab.reinforce.recipe import RewardSource
from nextscale.operators.vlm.client import Request, send_all, send_once
from nextscale.operators.vlm.endpoint import EndpointError

logger = logging.getLogger(__name__)

Values = dict[str, NDArray[np.float64]]
"""The rewards [G] of a group of images by name. Missing values are NaN."""


class RatedGroup(NamedTuple):
    """The generated images [H, W, 3] for one prompt, which are rated together."""

    images: Sequence[Pixels]
    prompt: str
    inputs: Sequence[Pixels] = ()  # The prompt's input images.


def check_rewards(
    sources: Sequence[RewardSource], kinds: Collection[bool] = (False,)
) -> dict[str, float]:
    """Validate the reward sources before training, and return each reward's weight by its name.

    Functions are imported, and servers must rate a test image.

    Args:
        sources: The reward servers and functions.
        kinds: Contains True if any prompt has input images, and False if any has none.

    Raises:
        ConfigError: If a source does not work or applies to no prompt, a kind of prompt has no
            reward, or two sources have a reward of the same name.
    """
    for has_inputs in kinds:
        if not any(source.rates(has_inputs) for source in sources):
            raise ConfigError(
                f"rewards: none applies to the prompts {'with' if has_inputs else 'without'} input "
                "images: add one, or change `applies_to`"
            )

    weights: dict[str, float] = {}
    for source in sources:
        rated_kinds = [has_inputs for has_inputs in kinds if source.rates(has_inputs)]
        if not rated_kinds:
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
            _check_server(source, rated_kinds)

        repeated = weights.keys() & source.weights.keys()
        if repeated:
            raise ConfigError(f"rewards: two sources have `{repeated.pop()}`: remove one")
        weights |= source.weights
    return weights


def _check_server(source: RewardSource, kinds: Collection[bool]) -> None:
    """Send a test image to a server, and raise ConfigError unless all its rewards come back.

    One request is sent per value in ``kinds``: with an input image for True, and without for False.
    """
    for has_inputs in kinds:
        result = send_once(source, _test_request(has_inputs))
        if isinstance(result, EndpointError):
            raise ConfigError(f"rewards: {source.name}: {result.message}. Check the server")

        missing = source.weights.keys() - result.keys()
        if missing:
            advice = "" if has_inputs else " If it needs input images, set applies_to: with_inputs"
            raise ConfigError(
                f"rewards: {source.name} does not return {', '.join(sorted(missing))}: choose "
                f"from {', '.join(result)}.{advice}"
            )


def rate_images(source: RewardSource, groups: Sequence[RatedGroup]) -> list[Values]:
    """Return the rewards that a server or function gives to each group of images.

    A group gets NaN for all images if its request fails, and no rewards if the source does not
    apply to it. An unreachable server is retried for ``source.wait_s`` seconds.

    Raises:
        PluginError: If a reward function fails.
    """
    applicable_groups = {
        str(number): group
        for number, group in enumerate(groups)
        if source.rates(has_inputs=bool(group.inputs))
    }
    if source.function:
        values = {key: _call_function(source, group) for key, group in applicable_groups.items()}
    else:
        values = _ask_server(source, applicable_groups)
    return [values.get(str(number), {}) for number in range(len(groups))]


def _ask_server(source: RewardSource, groups: Mapping[str, RatedGroup]) -> dict[str, Values]:
    """Send reward requests, and return their rewards under the same keys.

    A failed request gives NaN, and so do all requests after an outage of ``source.wait_s`` seconds.
    """
    requests = [_request(group) for group in groups.values()]
    has_inputs = any(group.inputs for group in groups.values())
    try:
        results = send_all(source, requests, probe=_test_request(has_inputs))
    except ServerUnavailableError as error:
        problem, _, _ = str(error).partition(". Check the server")
        results = [EndpointError("connection", problem)] * len(requests)

    rewards = {}
    for (key, group), result in zip(groups.items(), results, strict=True):
        if isinstance(result, EndpointError):
            logger.warning(f"rewards: {source.name}: {result.message}. The group is not trained")
            result = {}
        rewards[key] = _reward_arrays(source, result, len(group.images))
    return rewards


def _call_function(source: RewardSource, group: RatedGroup) -> Values:
    """Rate a group with the user's reward function, passing ``inputs`` only if it accepts them."""
    images, prompt, inputs = group
    try:
        function = load(source.function)
        takes_inputs = "inputs" in inspect.signature(function).parameters
        keywords = {"inputs": [list(inputs) for _ in images]} if takes_inputs else {}
        result = function(list(images), [prompt] * len(images), **keywords)
        return _reward_arrays(source, result, len(images))
    except Exception as error:
        raise wrap_error(f"reward {source.function}", error) from error


def _reward_arrays(source: RewardSource, result: Mapping[str, Any], num_images: int) -> Values:
    """Extract the source's configured rewards from a result as arrays, with NaN if missing."""
    missing = [math.nan] * num_images
    return {name: np.array(result.get(name, missing), np.float64) for name in source.weights}


def _request(group: RatedGroup) -> Request[dict[str, Any]]:
    """Build a reward request, with the images as base64-encoded JPEGs."""
    images = [base64.b64encode(encode_jpeg(image)).decode() for image in group.images]
    inputs = [base64.b64encode(encode_jpeg(image)).decode() for image in group.inputs]
    body: dict[str, Any] = {"images": images, "prompts": [group.prompt] * len(images)}
    if inputs:
        body["inputs"] = [inputs] * len(images)

    def read_rewards(result: Any, _latency_s: float) -> dict[str, Any]:
        try:
            lengths = {len(np.array(values, np.float64)) for values in result.values()}
        except ValueError, TypeError, AttributeError:
            lengths = set()
        if lengths != {len(images)}:
            raise ValueError("the response is not a number or null for each image and reward")
        return dict(result)

    return Request("/rewards", body, read_rewards)


def _test_request(has_inputs: bool) -> Request[dict[str, Any]]:
    """Build a request for a grey image, which a working server rates."""
    grey = np.full((256, 256, 3), 128, np.uint8)
    white = np.full((256, 256, 3), 255, np.uint8)
    return _request(RatedGroup([grey], "a grey square", [white] if has_inputs else []))
