"""Find the model of the server that ``nextscale init --server`` names."""

import json
import os

from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm.chat_completions import list_models
from nextscale.operators.vlm.endpoint import Endpoint, EndpointError
from nextscale.operators.vlm.trial import explain_proxy

API_KEY_VARIABLE = "OPENAI_API_KEY"
TIMEOUT_S = 30.0


def describe_server(url: str) -> tuple[tuple[str, ...], str]:
    """Return the YAML lines for an operator that uses a server's first model, and a note.

    Raises ConfigError if the server does not list a model.
    """
    url = url.rstrip("/")
    try:
        endpoint = Endpoint(base_url=url, timeout_s=TIMEOUT_S)
    except ConfigError:  # The address is not repeated, because it may contain a password.
        raise ConfigError("--server is not an address like http://localhost:8000/v1") from None

    lines = [f"base_url: {json.dumps(url)}"]
    models = list_models(endpoint)
    # The key is only sent to a server that asks for one.
    # Without a database, LiteLLM 1.108 answers a request that has no key with the status 500.
    key_errors = ("http_401", "http_403", "http_500")
    needs_key = isinstance(models, EndpointError) and models.type in key_errors
    if needs_key and os.environ.get(API_KEY_VARIABLE):
        lines.append(f"api_key_env: {API_KEY_VARIABLE}")
        models = list_models(Endpoint(base_url=url, api_key_env=API_KEY_VARIABLE))

    if isinstance(models, EndpointError) or not models:
        problem = models.message if isinstance(models, EndpointError) else "it has no model"
        fix = "start the server, and check that its address ends in /v1"
        if needs_key:
            fix = f"set {API_KEY_VARIABLE} to its key"
        if isinstance(models, EndpointError) and models.type != "http_401":
            fix = explain_proxy(url) or fix
        raise ConfigError(f"--server {url} does not list its models ({problem}): {fix}")

    lines.append(f"model: {json.dumps(models[0])}")
    note = f"the recipe uses the model {models[0]} at {url}"
    if len(models) > 1:
        note += f". The server has {len(models)} models: check that this one accepts images"
    return tuple(lines), note
