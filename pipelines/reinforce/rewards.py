"""Rewards of images, from a server or a Python function.

The client sends ``POST {base_url}/rewards`` with the images of a group as JPEGs in base64:

    {"images": ["/9j/4AAQ…", …], "prompts": ["A red fox.", …]}

The server returns a number, or null, for each image and reward:

    {"aesthetic": [5.1, …], "text_accuracy": [0.8, …]}
"""

import base64
import json
import math
import sqlite3
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.config import ConfigError
from nextscale.infra.image.pixels import Pixels, encode_jpeg
from nextscale.infra.plugins import load, wrap_error
from nextscale.infra.schema import digest
from nextscale.operators.vlm.chat_completions import EndpointError, checked, send_all
from nextscale.pipelines.engine.progress import say
from nextscale.pipelines.recipes.reinforce import RewardSource

if TYPE_CHECKING:
    from openai import AsyncOpenAI

_RETRY_S = 10.0  # between requests to a server that cannot be reached

Values = dict[str, NDArray[np.float64]]
"""The rewards [G] of a group of images by name. Missing values are NaN."""


def check_rewards(sources: Iterable[RewardSource]) -> dict[str, float]:
    """Rate a grey image, and return the weights of all rewards. Raises ConfigError."""
    weights: dict[str, float] = {}
    grey = np.full((256, 256, 3), 128, np.uint8)
    for source in sources:
        with _open_cache(source.cache):
            pass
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
    bodies = [_body(images, prompt) for images, prompt in groups]
    keys = [digest(source.base_url, json.dumps(body)) for body in bodies]
    pending = dict(zip(keys, bodies, strict=True))
    with _open_cache(source.cache) as cache:
        query = "SELECT key, response FROM responses WHERE key = ?"
        rows = (row for key in pending for row in cache.execute(query, [key]))
        answers: dict[str, Any] = {key: json.loads(response) for key, response in rows}
        give_up = time.monotonic() + source.wait_s
        while missing := {key: body for key, body in pending.items() if key not in answers}:
            is_unreachable = False
            for key, result in _request(source, missing).items():
                if not isinstance(result, EndpointError):
                    answers[key] = result
                    values = _values(source, result, len(missing[key]["images"]))
                    # A missing value may be the failure of a judge, so ask again after a resume.
                    if np.isfinite([*values.values()]).all():
                        row = (key, json.dumps(result))
                        cache.execute("INSERT OR IGNORE INTO responses VALUES (?, ?)", row)
                elif result.type == "connection" and time.monotonic() < give_up:
                    is_unreachable = True
                else:
                    say(f"rewards: {source.name}: {result.message}. The group is not trained")
                    answers[key] = {}
            if is_unreachable:
                say(f"rewards: cannot connect to {source.name}. Trying again in {_RETRY_S:.0f} s")
                time.sleep(_RETRY_S)
    return [
        _values(source, answers[key], len(images))
        for key, (images, _) in zip(keys, groups, strict=True)
    ]


@contextmanager
def _open_cache(path: str | None) -> Iterator[sqlite3.Connection]:
    """Open the shared file of responses, or an empty cache in memory. Raises ConfigError."""
    try:
        cache = sqlite3.connect(path or ":memory:", timeout=30, isolation_level=None)
        cache.execute("CREATE TABLE IF NOT EXISTS responses (key TEXT PRIMARY KEY, response TEXT)")
    except sqlite3.Error as error:
        raise ConfigError(f"rewards: `cache` is {path}: {error}. Use a writable file") from None
    with closing(cache):
        yield cache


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
