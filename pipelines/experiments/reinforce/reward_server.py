"""``nextscale model serve-rewards FILE``: rate images with operators, for `rewards` of a recipe.

FILE lists the operators. Every number that they write is a reward:

    kind: rewards
    operators: [aesthetics, text_in_image, text_rendering]

Operators for pairs, such as `edit_similarity`, compare an image with the first input image of its
prompt. The answer for a prompt without input images does not contain their rewards.
"""

import base64
import json
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock
from typing import Any

import numpy as np

from nextscale.infra.config import load as load_config
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import encode_jpeg
from nextscale.operators.operator import (
    prepare_operators,
    with_encoders,
)
from nextscale.pipelines.recipes.kinds import find_recipe
from nextscale.pipelines.recipes.rewards import RewardOperators


def serve_rewards(name: str, host: str = "127.0.0.1", port: int = 8100) -> None:
    """Print the address, and serve the operators of a recipe until Ctrl-C. Raises ConfigError."""
    operators = load_config(RewardOperators, find_recipe(name, "rewards"))
    grey = encode_jpeg(np.full((256, 256, 3), 128, np.uint8))
    try:  # loads all models, so that mistakes are found now and the first request is fast
        for operator in with_encoders(operators.operators):
            getattr(operator, "identity", None)  # raises an error if the weights do not exist
        prepare_operators(operators.operators)
        operators.rate([grey], ["a grey square"], [[grey]])
    except (ValueError, RuntimeError) as error:  # open_clip raises the latter for hub models
        message = " ".join(str(error).split())[:300]
        raise ConfigError(f"{name}: {message}") from None
    try:
        server = create_server(operators, host, port)
    except OSError as error:
        raise ConfigError(f"cannot listen on {host}:{port}: {error.strerror}") from None
    with server:
        print(f"http://{host}:{server.server_port} returns {', '.join(operators.names)}")
        server.serve_forever()


def create_server(operators: RewardOperators, host: str, port: int) -> ThreadingHTTPServer:
    """Return a server that answers the requests of `rewards`, one at a time."""
    lock = Lock()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            try:
                images, prompts, inputs = _read(json.loads(body))
            except (ValueError, KeyError, TypeError) as error:
                self._answer(400, {"error": f"expected `images` and `prompts`: {error!r}"})
                return
            try:
                with lock:
                    rewards = operators.rate(images, prompts, inputs)
            except Exception as error:
                self._answer(500, {"error": repr(error)})
                raise
            self._answer(200, rewards)

        def _answer(self, status: int, content: Mapping[str, Any]) -> None:
            data = json.dumps(content).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        def log_message(self, format: str, *args: Any) -> None:
            """Requests are frequent, and errors are in the log of the client."""

    return ThreadingHTTPServer((host, port), Handler)


def _read(body: Any) -> tuple[list[bytes], list[str], list[list[bytes]]]:
    images = [base64.b64decode(image, validate=True) for image in body["images"]]
    prompts = [str(prompt) for prompt in body["prompts"]]
    if len(images) != len(prompts):
        raise ValueError(f"{len(images)} images and {len(prompts)} prompts")
    inputs = [[base64.b64decode(f, validate=True) for f in row] for row in body.get("inputs", ())]
    if inputs and (len(inputs) != len(images) or not all(inputs)):
        raise ValueError("`inputs` needs at least one input image for each image")
    return images, prompts, inputs
