"""Requests to a vision-language model: their parameters, their body and the key of their answer."""

import base64
import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import zip_longest
from typing import Any, ClassVar

import numpy as np

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, encode_jpeg, resize_crop
from nextscale.infra.networks.hub import Checkpoint, find_checkpoint
from nextscale.infra.recipe_paths import PathOrName, as_written
from nextscale.infra.schema import digest
from nextscale.operators.vlm.caption_checks import check_language
from nextscale.operators.vlm.caption_style import Style
from nextscale.operators.vlm.chat_completions import Endpoint
from nextscale.operators.vlm.prompt import read_prompt

SHORT_SIDE = 512
"""Maximum short side of the images in a request, in pixels."""

JPEG_QUALITY = 90
# `extra_body` must not override these request fields.
_RESERVED_FIELDS = {"model", "messages", "max_tokens", "max_new_tokens", "stream", "top_logprobs"}
_IMAGE_FORMAT = f"jpeg q{JPEG_QUALITY}, short side <= {SHORT_SIDE}"


@dataclass(frozen=True, kw_only=True)
class RequestParameters(Endpoint):
    """The common parameters of all operators that query a vision-language model.

    Raises ValueError for invalid values.
    """

    not_in_output: ClassVar[tuple[str, ...]] = (
        *Endpoint.not_in_output,
        "ask",
        "device",
        "batch_rows",
    )
    engine: str = "openai"  # How the model is run. Each operator defines its own choices.
    # Name of the model on the server, or its hub id or folder for the engine `transformers`.
    model: PathOrName = ""
    # Prompt text, path of a .txt file, or name of a file in `operators/vlm/prompts`. Workers do not
    # need the file. Variables such as {caption} and {metadata.title} insert a sample's values.
    prompt: PathOrName = "describe.txt"
    max_tokens: int = 200  # Maximum length of an answer, in tokens.
    temperature: float = 0.0  # Sampling temperature. At 0, the model takes the likeliest token.
    seed: int | None = 0  # Sampling seed. If null, requests contain no seed.
    # Expected language (ISO 639-1) for the check `language`. Default: not checked.
    language: str | None = None
    # Maximum characters of a value that is inserted into a prompt. Longer values are truncated, and
    # the caption fails the check `value_cut`.
    max_value_characters: int = 2_000
    # Whether to query the model. If false, only the answers stored in the workspace are used.
    ask: bool = True
    # Further fields of each request, such as {top_p: 0.9}. For the engine `transformers`, use the
    # fields of its GenerationConfig.
    extra_body: dict[str, Any] = field(default_factory=dict, hash=False)
    # Hub revision of the model for `transformers` and `vllm`, as in `model: HUB_ID@REVISION`.
    revision: str | None = None
    # Options of the model's image processor, for the engine `transformers`. By default, images are
    # not split into tiles.
    processor_options: dict[str, Any] = field(default_factory=dict, hash=False)
    # Device for `transformers`: cpu, cuda, cuda:N, mps (untested), or auto to prefer cuda.
    device: str = "auto"
    batch_rows: int = 8  # Maximum number of questions that `transformers` answers at once.

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "prompt", read_prompt(self.prompt))
        check_range(self, ("max_tokens", "max_value_characters", "batch_rows"), 1)
        check_range(self, ("temperature",), 0)
        if self.language is not None:
            check_language(self.language)
        if self.processor_options and self.engine != "transformers":
            raise ConfigError(
                "`processor_options` need the engine transformers: for a server, use `extra_body`"
            )
        reserved = _RESERVED_FIELDS & self.extra_body.keys()
        if reserved:
            raise ConfigError(f"`extra_body` cannot set `{min(reserved)}`: remove it")

    def check_model(self) -> None:
        """Raise ConfigError if a parameter that a model needs is missing."""
        required = ("model", "base_url") if self.engine == "openai" else ("model",)
        for name in required:
            if self.asks_model and not getattr(self, name):
                raise ConfigError(f"`{name}` is empty, but engine {self.engine} needs it")

    @property
    def asks_model(self) -> bool:
        """Whether the engine uses a model, whose answers are then stored in the workspace."""
        return self.engine not in ("none", "given")

    @property
    def sends_requests(self) -> bool:
        """Whether the operator asks an endpoint if no answer is stored."""
        return self.ask and self.engine == "openai"

    @property
    def runs_model(self) -> bool:
        """Whether the operator runs the model itself if no answer is stored."""
        return self.ask and self.engine == "transformers"

    @property
    def needs_device(self) -> bool:
        return self.runs_model

    @property
    def memory_gb(self) -> float:
        """GB that a local model needs: twice its 16-bit files, because most CPUs run it in fp32."""
        return 2 * self.checkpoint.size_gb if self.runs_model else 0.0

    @property
    def packages(self) -> tuple[str, ...]:
        return ("torch", "transformers") if self.engine == "transformers" else ()

    @cached_property
    def checkpoint(self) -> Checkpoint:
        """The version of the model, for the engine `transformers`."""
        return find_checkpoint(self.model, self.revision)

    @property
    def identity(self) -> str:
        """The commit or the hashes of a local model."""
        return self.checkpoint.identity if self.engine == "transformers" else ""

    def question(
        self, style: Style, text: str, images: tuple[Pixels, ...], labels: tuple[str, ...] = ()
    ) -> "Question":
        """Build a request with this operator's model and sampling settings.

        Args:
            style: The caption style, which sets the maximum length of the answer.
            text: The prompt, already filled with the sample's values.
            images: The images to show, each uint8 [h, w, 3].
            labels: A text to put before each image, such as "First frame:".
        """
        parameters: dict[str, Any] = {
            "model": as_written(self.model),
            "max_tokens": style.max_tokens,
            "temperature": self.temperature,
        }
        if self.seed is not None:
            parameters["seed"] = self.seed
        parameters |= {**self._request_settings, **self.extra_body}
        return Question(text, images, parameters, labels, self._engine_settings)

    def prompt_hash(self, style: Style) -> str:
        """Return a hash of a style's unfilled prompt and the model settings, for provenance."""
        return self.question(style, style.prompt, images=()).key

    @property
    def _engine_settings(self) -> tuple[str, ...]:
        """Settings that change the answers but are not in the request, such as local weights."""
        if self.engine != "transformers":
            return ()
        return (self.identity, json.dumps(self.processor_options, sort_keys=True))

    @property
    def _request_settings(self) -> Mapping[str, Any]:
        """Further request fields that a subclass needs, such as a response format."""
        return {}


@dataclass(frozen=True)
class Question:
    """One request to a vision-language model: a prompt, and images as uint8 [h, w, 3]."""

    text: str
    images: tuple[Pixels, ...]
    # The other fields of the request: model, max_tokens, temperature and seed.
    parameters: Mapping[str, Any]
    labels: tuple[str, ...] = ()  # A text to put before each image. Default: none.
    # Settings that change the answers but are not in the request. Default: none.
    engine_settings: tuple[str, ...] = ()
    # The allowed answers of a multiple-choice question, one character each. If there are any, the
    # answer's text is a JSON list with the token probabilities at its first positions.
    choices: tuple[str, ...] = ()

    @cached_property
    def key(self) -> str:
        """The hash under which the answer is stored. Raw pixels are hashed to avoid encoding."""
        hashes = []
        for image in self.images:
            hasher = hashlib.blake2b(f"{image.shape}:".encode(), digest_size=16)
            hasher.update(np.ascontiguousarray(image).data)
            hashes.append(hasher.hexdigest())
        body = json.dumps(self._body(urls=()), sort_keys=True)
        return digest(body, _IMAGE_FORMAT, *hashes, *self.engine_settings)

    def body(self) -> dict[str, Any]:
        """Return the request body, with the images as JPEGs of at most `SHORT_SIDE` pixels."""
        return self._body([_data_url(image) for image in self.images])

    def messages(self, images: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return a chat with one user message: each image after its label, and then the prompt.

        ``images`` has one content item per image, in the format of the engine.
        """
        content: list[dict[str, Any]] = []
        for label, image in zip_longest(self.labels, images):
            if label is not None:
                content.append({"type": "text", "text": label})
            if image is not None:
                content.append(image)
        content.append({"type": "text", "text": self.text})
        return [{"role": "user", "content": content}]

    def _body(self, urls: Sequence[str]) -> dict[str, Any]:
        """Return the body of a chat completion request that shows the images at ``urls``."""
        images = [{"type": "image_url", "image_url": {"url": url}} for url in urls]
        return {"messages": self.messages(images), **self.parameters}


def shrink(image: Pixels) -> Pixels:
    """Return an image with a short side of at most `SHORT_SIDE` pixels."""
    height, width = image.shape[:2]
    scale = SHORT_SIDE / min(height, width)
    if scale < 1.0:
        image, _ = resize_crop(image, round(height * scale), round(width * scale))
    return image


def _data_url(image: Pixels) -> str:
    """Downscale an image, and encode it as a JPEG in a base64 data URL."""
    encoded = encode_jpeg(shrink(image), JPEG_QUALITY)
    return f"data:image/jpeg;base64,{base64.b64encode(encoded).decode()}"
