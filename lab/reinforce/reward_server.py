"""``nextscale model serve-rewards FILE``: serve operators' scores as rewards over HTTP.

FILE lists the operators. Every number that they write is a reward:

    kind: rewards
    operators: [aesthetics, text_in_image, text_rendering]

Operators for pairs, such as `edit_similarity`, compare an image with the first input image of its
prompt. The answer for a prompt without input images does not contain their rewards.
"""

import base64
import json
from collections.abc import Mapping
from threading import Lock
from typing import Any

import flask
import numpy as np
from werkzeug.serving import BaseWSGIServer

from nextscale.infra.config import load as load_config
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import encode_jpeg
from nextscale.lab.reinforce.reward_operators import RewardOperators
from nextscale.operators.encoders import with_encoders
from nextscale.operators.operator import prepare_operators
from nextscale.pipelines.recipes.kinds import find_recipe
from nextscale.tools.pages.server import listen


def serve_rewards(name: str, host: str = "127.0.0.1", port: int = 8100) -> None:
    """Serve the operators in the recipe file ``name`` as rewards, until Ctrl-C.

    Raises:
        ConfigError: If an operator cannot run, or the port is unavailable.
    """
    operators = load_config(RewardOperators, find_recipe(name, "rewards"))
    grey = encode_jpeg(np.full((256, 256, 3), 128, np.uint8))

    # A test image loads all models, so that mistakes show up now and the first request is fast.
    try:
        for operator in with_encoders(operators.operators):
            getattr(operator, "identity", None)  # This property raises if the weights are missing.
        prepare_operators(operators.operators)
        operators.rate([grey], ["a grey square"], [[grey]])
    except (ValueError, RuntimeError) as error:  # open_clip raises RuntimeError for hub models.
        message = " ".join(str(error).split())[:300]
        raise ConfigError(f"{name}: {message}") from None

    with create_server(operators, host, port) as server:
        print(f"http://{host}:{server.port} returns {', '.join(operators.names)}")
        server.serve_forever()


def create_server(operators: RewardOperators, host: str, port: int) -> BaseWSGIServer:
    """Return an HTTP server that rates posted images, one request at a time. It is not serving yet.

    The protocol is described in rewards.py. Raises ConfigError if the port is unavailable.
    """
    app = flask.Flask(__name__, static_folder=None)
    lock = Lock()

    @app.post("/")
    @app.post("/<path:_path>")
    def rate(_path: str = "") -> tuple[Mapping[str, Any], int]:
        try:
            images, prompts, inputs = _parse_request(json.loads(flask.request.get_data()))
        except (ValueError, KeyError, TypeError) as error:
            return {"error": f"expected `images` and `prompts`: {error!r}"}, 400
        with lock:
            return operators.rate(images, prompts, inputs), 200

    app.register_error_handler(500, lambda error: ({"error": repr(error.original_exception)}, 500))
    return listen(app, host, port)


def _parse_request(body: Any) -> tuple[list[bytes], list[str], list[list[bytes]]]:
    """Decode a reward request's JSON to image files, prompts, and each image's input files.

    Raises ValueError, KeyError or TypeError if the request is malformed.
    """
    images = [base64.b64decode(image, validate=True) for image in body["images"]]
    prompts = [str(prompt) for prompt in body["prompts"]]
    if len(images) != len(prompts):
        raise ValueError(f"{len(images)} images and {len(prompts)} prompts")

    inputs = []
    for files in body.get("inputs", ()):
        inputs.append([base64.b64decode(file, validate=True) for file in files])
    if inputs and (len(inputs) != len(images) or not all(inputs)):
        raise ValueError("`inputs` needs at least one input image for each image")
    return images, prompts, inputs
