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
_OWN_FIELDS = {"model", "messages", "max_tokens", "max_new_tokens", "stream", "top_logprobs"}
_IMAGE_FORMAT = f"jpeg q{JPEG_QUALITY}, short side <= {SHORT_SIDE}"


@dataclass(frozen=True, kw_only=True)
class RequestParameters(Endpoint):
    """Parameters that operators with a model share. Raises ValueError for invalid values."""

    not_in_output: ClassVar[tuple[str, ...]] = (
        *Endpoint.not_in_output,
        "ask",
        "device",
        "batch_rows",
    )
    engine: str = "openai"  # each operator has its own choices
    model: PathOrName = ""  # name of the model; for the engine `transformers`, a hub id or a folder
    # Prompt text, path of a .txt file, or name of a file in `operators/vlm/prompts`. Workers do not
    # read the file. For variables, see `caption_prompt`.
    prompt: PathOrName = "describe.txt"
    max_tokens: int = 200  # maximum length of an answer in tokens
    temperature: float = 0.0  # sampling temperature
    seed: int | None = 0  # sampling seed; null: not sent
    # Expected language (ISO 639-1) for the check `language`. Default: not checked.
    language: str | None = None
    # Longer values in a prompt are cut, and the caption fails the check `value_cut`.
    max_value_characters: int = 2_000
    # Whether to send requests. Otherwise, only answers that the workspace stores are used.
    ask: bool = True
    # Further fields of each request, such as {top_p: 0.9}. For the engine `transformers`, those of
    # its GenerationConfig.
    extra_body: dict[str, Any] = field(default_factory=dict, hash=False)
    # The other parameters are for the engine `transformers`.
    revision: str | None = None  # the same as `model: HUB_ID@REVISION`
    # Options of the model's image processor. Images are not split into tiles by default.
    processor_options: dict[str, Any] = field(default_factory=dict, hash=False)
    device: str = "auto"  # cpu, cuda or cuda:N; auto: a GPU if the worker has one
    batch_rows: int = 8  # questions that the model answers at once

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
        if reserved := _OWN_FIELDS & self.extra_body.keys():
            raise ConfigError(f"`extra_body` cannot set `{min(reserved)}`: remove it")

    def check_model(self) -> None:
        """Raise ConfigError if a parameter that a model needs is missing."""
        for name in ("model", "base_url") if self.engine == "openai" else ("model",):
            if self.asks_model and not getattr(self, name):
                raise ConfigError(f"`{name}` is empty, but engine {self.engine} needs it")

    @property
    def asks_model(self) -> bool:
        """Whether a model answers, so that its answers are stored."""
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
        """Published weights have 16 bits, and most CPUs need 32."""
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
        """Return the request of a style with the filled prompt ``text``."""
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
        """Return the hash of a style's requests without images and values."""
        return self.question(style, style.prompt, ()).key

    @property
    def _engine_settings(self) -> tuple[str, ...]:
        if self.engine != "transformers":
            return ()
        return (self.identity, json.dumps(self.processor_options, sort_keys=True))

    @property
    def _request_settings(self) -> Mapping[str, Any]:
        """Further fields of the request."""
        return {}


@dataclass(frozen=True)
class Question:
    """A text about images [h, w, 3] uint8."""

    text: str
    images: tuple[Pixels, ...]
    # The other fields of the request: model, max_tokens, temperature and seed.
    parameters: Mapping[str, Any]
    labels: tuple[str, ...] = ()  # a text before each image; default: none
    # Settings that change the answers but are not in the request. Default: none.
    engine_settings: tuple[str, ...] = ()
    # The allowed answers, one character each, which the text lists. If there are any, the answer is
    # JSON: for each of its first positions, the probabilities of tokens.
    choices: tuple[str, ...] = ()

    @cached_property
    def key(self) -> str:
        """Hash of the request. It uses the pixels, because encoding them takes longer."""
        hashes = []
        for image in self.images:
            pixels = hashlib.blake2b(f"{image.shape}:".encode(), digest_size=16)
            pixels.update(np.ascontiguousarray(image).data)
            hashes.append(pixels.hexdigest())
        body = json.dumps(self._body(()), sort_keys=True)
        return digest(body, _IMAGE_FORMAT, *hashes, *self.engine_settings)

    def body(self) -> dict[str, Any]:
        """Return the request body, with the images as JPEGs of at most `SHORT_SIDE` pixels."""
        return self._body([_data_url(image) for image in self.images])

    def messages(self, images: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return the chat, with these items of its content for the images."""
        content: list[dict[str, Any]] = []
        for label, image in zip_longest(self.labels, images):
            if label is not None:
                content.append({"type": "text", "text": label})
            if image is not None:
                content.append(image)
        content.append({"type": "text", "text": self.text})
        return [{"role": "user", "content": content}]

    def _body(self, urls: Sequence[str]) -> dict[str, Any]:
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
    encoded = encode_jpeg(shrink(image), JPEG_QUALITY)
    return f"data:image/jpeg;base64,{base64.b64encode(encoded).decode()}"
