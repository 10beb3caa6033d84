"""Requests to a vision-language model: their parameters, their body and the key of their answer."""

import base64
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import zip_longest
from typing import Any, ClassVar, Self

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.failures import NEARLY_ALL
from nextscale.infra.image.pixels import Pixels, encode_jpeg, resize_crop
from nextscale.infra.networks.hub import Checkpoint, find_checkpoint, without_revision
from nextscale.infra.recipe_paths import PathOrName, as_written
from nextscale.infra.schema import ANSWERS_COLUMN, IDENTIFYING, digest
from nextscale.infra.tables.answer_files import INPUTS_PREFIX
from nextscale.infra.tables.records import canonical
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import Operator
from nextscale.operators.vlm.answer_watch import AnswerWatch
from nextscale.operators.vlm.caption_checks import check_language
from nextscale.operators.vlm.caption_style import FilledStyle, Style
from nextscale.operators.vlm.endpoint import Endpoint
from nextscale.operators.vlm.prompt import columns_of, read_prompt
from nextscale.operators.vlm.shown import PAGE_SIDE, SHORT_SIDE, Shown, View, hash_pixels, views_of
from nextscale.operators.vlm.stored_answers import Answer, AnswerKey, Kind, with_own_seed

JPEG_QUALITY = 90
RETRY_TEMPERATURE = 0.7  # At the temperature 0, a retry would get the same answer again.
# `extra_body` must not override these request fields, but it may leave out `max_tokens`.
_RESERVED_FIELDS = {"model", "messages", "max_tokens", "max_new_tokens", "stream", "top_logprobs"}
_OWN_FIELDS = {"max_tokens", "temperature", "seed"}

SPEED_SETTINGS = frozenset(
    "tensor_parallel_size pipeline_parallel_size data_parallel_size gpu_memory_utilization "
    "max_num_seqs max_num_batched_tokens enable_prefix_caching enable_chunked_prefill "
    "cpu_offload_gb distributed_executor_backend download_dir load_format enforce_eager "
    "disable_log_stats".split()
)
"""Settings of vLLM that do not change its answers."""
MEMORY_SETTINGS = frozenset(
    "max_model_len limit_mm_per_prompt kv_cache_memory_bytes num_gpu_blocks_override "
    "enable_extensible_kv_cache kv_offloading_size mm_processor_cache_gb skip_mm_profiling "
    "cudagraph_capture_sizes max_cudagraph_capture_size".split()
)
"""Settings that fit vLLM into a GPU. They limit the size of requests, but change no answer."""


@dataclass(frozen=True, kw_only=True)
class RequestParameters(Endpoint, Operator):
    """The common parameters of all operators that query a vision-language model.

    Raises ValueError for invalid values.
    """

    not_in_output: ClassVar[tuple[str, ...]] = (
        *Endpoint.not_in_output,
        "ask",
        "rename",
        "device",
        "batch_rows",
        "max_failed",
        "engine_kwargs",
        "engines",
        "accelerator_type",
    )
    kind: ClassVar[Kind] = "text"

    engine: str = "openai"  # How the model is run. Each operator defines its own choices.
    # Name of the model on the server, or its hub id or folder for the engine `transformers`.
    model: PathOrName = ""
    # The name in the server's responses, if `model` is only an alias. The answers of other models
    # are then refused, also the stored ones.
    answers_as: str | None = None
    # Prompt text, path of a .txt file, or name of a file in `operators/vlm/prompts`. Workers do not
    # need the file. Variables such as {caption} and {metadata.title} insert a sample's values.
    prompt: PathOrName = "describe.txt"
    # A system message, or the path of a .txt file with one. It cannot have variables.
    system: PathOrName = ""
    max_tokens: int = 200  # Maximum length of an answer, in tokens.
    # Maximum short side of the images in a request, in pixels. Default: 512, or 1024 for a
    # transcription. Frames have at most their resolution, and a judge's images `probe.short_side`.
    short_side: int | None = None
    temperature: float = 0.0  # Sampling temperature. At 0, the model takes the likeliest token.
    # Each request gets its own seed, a hash of this one and the question. Null sends no seed.
    seed: int | None = 0
    # Expected language (ISO 639-1) for the check `language`. Default: not checked.
    language: str | None = None
    # Maximum characters of a value that is inserted into a prompt. Longer values are truncated, and
    # the caption fails the check `value_cut`.
    max_value_characters: int = 2_000
    # Whether to query the model. If false, only the answers stored in the workspace are used.
    ask: bool = True
    # Further fields of each request, such as {top_p: 0.9}. Null leaves a field out, as in
    # {temperature: null}. For the engine `transformers`, use the fields of its GenerationConfig.
    extra_body: dict[str, Any] = field(default_factory=dict, hash=False)
    # The server's names for fields of a request, such as {max_tokens: max_completion_tokens}.
    rename: dict[str, str] = field(default_factory=dict, hash=False)
    # Hub revision of the model for `transformers` and `vllm`, as in `model: HUB_ID@REVISION`.
    revision: str | None = None
    # Options of the model's image processor, for the engine `transformers`. By default, images are
    # not split into tiles.
    processor_options: dict[str, Any] = field(default_factory=dict, hash=False)
    # Device for `transformers`: cpu, cuda, cuda:N, mps (untested), or auto to prefer cuda.
    device: str = "auto"
    batch_rows: int = 8  # Maximum number of questions that `transformers` answers at once.
    # Arguments of `vllm serve` for the engine `vllm`, such as {tensor_parallel_size: 2}. The
    # default `max_model_len` is `auto`. Settings for speed and memory keep the stored answers.
    engine_kwargs: dict[str, Any] = field(default_factory=dict, hash=False)
    engines: int = 1  # Number of vLLM engines. Each has its own copy of the model, on one node.
    accelerator_type: str | None = None  # The GPU type that vLLM's engines need, as Ray names it.
    # An image-text encoder that compares each generated text with its images. Default: the recipe's
    # `encoder`. Without either, the texts are not compared.
    caption_encoder: ImageFeatures | None = None
    # A text fails the check `mismatch` unless its cosine with an image exceeds the cosine of the
    # words "an image" by this much. With null, texts are not compared, as for answers to questions.
    min_match: float | None = 0.015
    # It replaces the recipe's `max_failed` for this model, whose unusable answers count as failed.
    max_failed: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "prompt", read_prompt(self.prompt))
        check_range(self, ("max_tokens", "max_value_characters", "batch_rows", "engines"), 1)
        check_range(self, ("short_side",), 1)
        if self.system:
            object.__setattr__(self, "system", read_prompt(self.system))
        if columns_of(self.system):  # A model would trust a sample's text too much there.
            raise ConfigError("`system` has a variable: move it to `prompt`")
        check_range(self, ("max_failed",), 0, 1)
        check_range(self, ("temperature",), 0)
        if self.language is not None:
            check_language(self.language)
        if self.processor_options and self.engine != "transformers":
            raise ConfigError(
                "`processor_options` need the engine transformers: for a server, use `extra_body`"
            )
        self._check_fields()
        if self.engine_kwargs and self.engine != "vllm":
            raise ConfigError("`engine_kwargs` need the engine vllm")
        if self.engine == "vllm" and len(self._revisions) > 1:
            raise ConfigError(
                f"the model has the revisions {' and '.join(self._revisions)}: set only one of "
                "`model: NAME@REVISION`, `revision` and `engine_kwargs.revision`"
            )
        _ = self.gpus_per_engine  # This validates the settings of parallelism.

    def _check_fields(self) -> None:
        """Raise ConfigError if `extra_body` or `rename` would break the requests."""
        left_out = {name for name, value in self.extra_body.items() if value is None}
        if self.engine == "transformers" and (self.rename or left_out & _OWN_FIELDS):
            raise ConfigError("only the requests to a server can rename or leave out a field")
        reserved = (_RESERVED_FIELDS & self.extra_body.keys()) - (left_out & {"max_tokens"})
        if reserved:
            raise ConfigError(f"`extra_body` cannot set `{min(reserved)}`: remove it")
        known = _OWN_FIELDS | {"logprobs", "top_logprobs", "response_format"}
        for name in self.rename.keys() - known:
            raise ConfigError(f"`rename` names `{name}`: choose from {', '.join(sorted(known))}")

    def questions(self, batch: pa.Table) -> list[tuple[int, "Question"]]:
        """Return (row index, question) for each request that a batch needs, without asking."""
        raise NotImplementedError

    def example_questions(self, image: Pixels) -> list["Question"]:
        """Return one question of each kind, with as many copies of an image as a row may have."""
        raise NotImplementedError

    def with_recipe_encoder(self, encoder: ImageFeatures | None) -> Self:
        """Return the operator with a recipe's encoder, if it compares texts and has no encoder."""
        if self.caption_encoder or not self.compares_texts:
            return self
        return replace(self, caption_encoder=encoder)

    @property
    def compares_texts(self) -> bool:
        """Whether a model writes texts that should be compared with their images."""
        return self.asks_model and self.min_match is not None

    @property
    def match_encoder(self) -> ImageFeatures | None:
        """The encoder that compares the texts with their images, or None if nothing is compared."""
        return self.caption_encoder if self.compares_texts else None

    @cached_property
    def watch(self) -> AnswerWatch:
        """The count of the unusable answers that this object has received."""
        return AnswerWatch(NEARLY_ALL if self.max_failed is None else self.max_failed)

    def check_model(self) -> None:
        """Raise ConfigError if a parameter that a model needs is missing."""
        required = ("model", "base_url") if self.engine == "openai" else ("model",)
        for name in required:
            if self.asks_model and not getattr(self, name):
                raise ConfigError(f"`{name}` is empty, but engine {self.engine} needs it")

    def model_of(self, answered_by: str | None) -> str:
        """Return the model to record for an answer: the one that its server names, or `model`."""
        return answered_by or as_written(self.model)

    @property
    def optional_reads(self) -> tuple[str, ...]:
        return (ANSWERS_COLUMN, *IDENTIFYING)

    @property
    def asks_model(self) -> bool:
        """Whether the engine uses a model, whose answers are then stored in the workspace."""
        return self.engine not in ("none", "given")

    @property
    def sends_requests(self) -> bool:
        """Whether the operator asks an endpoint if no answer is stored."""
        return self.ask and self.engine == "openai"

    @property
    def asks_server(self) -> bool:
        """Whether a server gives the missing answers, which may be vLLM inside the cluster."""
        return self.ask and self.engine in ("openai", "vllm")

    @property
    def runs_model(self) -> bool:
        """Whether the operator runs the model itself if no answer is stored."""
        return self.ask and self.engine == "transformers"

    @property
    def is_divided(self) -> bool:
        """Whether a CPU worker can get the answers, so that a GPU only runs the encoder."""
        return super().is_divided and not self.runs_model

    @property
    def needs_device(self) -> bool:
        return self.runs_model or self.match_encoder is not None

    @property
    def memory_gb(self) -> float:
        """GB that the models need. Most CPUs run a local model in fp32, at twice its file size."""
        encoder_gb = self.match_encoder.memory_gb if self.match_encoder else 0.0
        return encoder_gb + (2 * self.checkpoint.size_gb if self.runs_model else 0.0)

    @property
    def packages(self) -> tuple[str, ...]:
        if self.match_encoder:
            return self.match_encoder.packages
        return ("torch", "transformers") if self.engine == "transformers" else ()

    @property
    def _revisions(self) -> list[str]:
        """The model's revisions from all settings that can name one."""
        in_name = self.model.removeprefix(without_revision(self.model)).removeprefix("@")
        revisions = (in_name, self.revision, self.engine_kwargs.get("revision"))
        return [str(revision) for revision in revisions if revision]

    @property
    def vllm_arguments(self) -> dict[str, Any]:
        """The engine arguments for vLLM, including the model's revision."""
        if self.engine == "vllm" and self._revisions:
            return self.engine_kwargs | {"revision": self._revisions[0]}
        return self.engine_kwargs

    @property
    def gpus_per_engine(self) -> int:
        """The GPUs of one vLLM engine, or 0 for other engines. Raises ConfigError for bad sizes."""
        gpus = int(self.engine == "vllm")
        for kind in ("tensor", "pipeline", "data"):
            name = f"{kind}_parallel_size"
            size = self.engine_kwargs.get(name, 1)
            if not isinstance(size, int) or size < 1:
                raise ConfigError(f"`engine_kwargs.{name}` is {size!r}: use an integer from 1")
            gpus *= size
        return gpus

    @cached_property
    def checkpoint(self) -> Checkpoint:
        """The version of the model, for the engine `transformers`."""
        return find_checkpoint(self.model, self.revision)

    @property
    def identity(self) -> str:
        """The version of a local model, or the settings of vLLM that change its answers."""
        if self.engine == "transformers":
            return self.checkpoint.identity
        if self.engine != "vllm":
            return ""
        ignored = SPEED_SETTINGS | MEMORY_SETTINGS
        settings = {
            name: value for name, value in self.vllm_arguments.items() if name not in ignored
        }
        return json.dumps(settings, sort_keys=True)

    def side_of(self, style: Style | None = None) -> int:
        """Return the maximum short side of the images for a style, in pixels."""
        default = PAGE_SIDE if style and style.is_transcription else SHORT_SIDE
        return (style and style.short_side) or self.short_side or default

    def question(
        self, style: Style, text: str, images: Sequence[Pixels], labels: tuple[str, ...] = ()
    ) -> "Question":
        """Build a request with this operator's model and sampling settings.

        Args:
            style: The caption style, which sets the maximum length of the answer.
            text: The prompt, already filled with the sample's values.
            images: The images to show, each uint8 [h, w, 3]. `Shown` decodes them when needed.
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
        parameters["max_tokens"] = style.max_tokens  # `extra_body` can only leave it out.
        left_out = {name: None for name, value in self.extra_body.items() if value is None}
        return Question(
            text,
            images,
            parameters,
            labels,
            self._engine_settings,
            self.kind,
            system=self.system,
            short_side=self.side_of(style),
            field_names={**self.rename, **left_out},
            answers_as=self.answers_as,
            memory_settings={
                name: value for name, value in self.engine_kwargs.items() if name in MEMORY_SETTINGS
            },
        )

    def request_text(
        self, filled: FilledStyle, images: Sequence[Pixels], labels: tuple[str, ...] = ()
    ) -> "Question":
        """Build a request for a text about images, whose answer gets the checks of a caption."""

        def check(answer: Answer) -> list[str]:
            text = filled.clean(answer.text)
            return filled.failed_checks(text, answer.finish_reason, self.language)

        question = self.question(filled.style, filled.text, images, labels)
        is_compared = self.match_encoder is not None and not filled.style.is_transcription
        min_match = self.min_match if is_compared else None
        return replace(question, check=check, clean=filled.clean, min_match=min_match)

    def prompt_hash(self, style: Style) -> str:
        """Return a hash of a style's unfilled prompt and the model settings, for provenance."""
        [hash_] = self.question(style, style.prompt, images=()).hash_requests([style.max_tokens])
        return hash_

    @property
    def _engine_settings(self) -> tuple[str, ...]:
        """Settings that change the answers but are not in the request, such as local weights."""
        if self.engine == "vllm":
            return ("vllm", self.identity)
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
    images: Sequence[Pixels]  # If this is a `Shown`, the answer is found without decoding them.
    # The other fields of the request: model, max_tokens, temperature and seed.
    parameters: Mapping[str, Any]
    labels: tuple[str, ...] = ()  # A text to put before each image. Default: none.
    # Settings that change the answers but are not in the request. Default: none.
    engine_settings: tuple[str, ...] = ()
    kind: Kind = "text"
    # The allowed answers of a multiple-choice question, one character each. If there are any, the
    # answer's text is a JSON list with the token probabilities at its first positions.
    choices: tuple[str, ...] = ()
    # Returns the checks that an answer fails, apart from the comparison with the images.
    check: Callable[[Answer], list[str]] = field(default=lambda answer: [], compare=False)
    # Converts an answer to the text that a table stores.
    clean: Callable[[str], str] = field(default=str.strip, compare=False)
    min_match: float | None = None  # If this is set, the answer is compared with the images.
    system: str = ""
    short_side: int = SHORT_SIDE  # Larger images are reduced to this many pixels.
    # The server's name for each field that has another one, or None to leave the field out.
    field_names: Mapping[str, str | None] = field(default_factory=dict)
    answers_as: str | None = None  # The model that must answer, if the request has an alias.
    attempt: int = 0  # The number of answers that retries have discarded. It is not in the key.
    # The engine's `MEMORY_SETTINGS`. They are not in the key, but find the answers of earlier keys.
    memory_settings: Mapping[str, Any] = field(default_factory=dict, compare=False)

    @property
    def max_tokens(self) -> int:
        return int(self.parameters["max_tokens"])

    @property
    def sent_parameters(self) -> dict[str, Any]:
        """The ``parameters`` with its own seed, so that similar questions sample differently."""
        parameters = dict(self.parameters)
        if self.attempt and parameters.get("temperature") == 0:
            parameters["temperature"] = RETRY_TEMPERATURE
        return (
            with_own_seed(parameters, self.key, self.attempt)
            if "seed" in parameters
            else parameters
        )

    @cached_property
    def key(self) -> AnswerKey:
        """What the answer is stored under. It does not depend on the wire format."""
        return self._key_for(views_of(self.images, self.short_side))

    @cached_property
    def inputs_hash(self) -> str | None:
        """A second name for a question about a transformed image, which lacks its pixels' hash."""
        if not isinstance(self.images, Shown) or self.images.input_views == self.images.views:
            return None
        return INPUTS_PREFIX + self._key_for(self.images.input_views).question

    @property
    def stored_key(self) -> AnswerKey:
        """The `key` with any `inputs_hash`, for storing an answer."""
        hashes = (*self.key.content_hashes, *filter(None, [self.inputs_hash]))
        return self.key._replace(content_hashes=hashes)

    def _key_for(self, views: Sequence[View]) -> AnswerKey:
        settings = {name: value for name, value in self.parameters.items() if name != "max_tokens"}
        question = [views, self.labels, self.text, settings, self.engine_settings, self.choices]
        question += [self.system] if self.system else []
        question += [{"answers_as": self.answers_as}] if self.answers_as else []
        media = [f"{view.content_hash} {view.time_s}" for view in views]
        return AnswerKey(
            kind=self.kind,
            subject=digest(*media or [self.text]),
            question=digest(canonical(question)),
            max_tokens=self.max_tokens,
            content_hashes=tuple(dict.fromkeys(view.content_hash for view in views)),
        )

    def hash_requests(self, token_limits: Sequence[int]) -> list[str]:
        """Return a hash of the request and its pixels for each of some limits.

        Tables and the store contain these hashes, so they must not follow changes of `body`.
        Raises DecodeError.
        """
        content = [{"type": "text", "text": text} for text in (*self.labels, self.text)]
        body = {"messages": [{"role": "user", "content": content}], **self.parameters}
        bodies = (
            json.dumps(body | {"max_tokens": limit}, sort_keys=True) for limit in token_limits
        )
        images = [f"jpeg q90, short side <= {self.short_side}", *map(hash_pixels, self.images)]
        settings = (*self.engine_settings, *filter(None, [self.system]))
        return [digest(serialized, *images, *settings) for serialized in bodies]

    def body(self) -> dict[str, Any]:
        """Return the request body, with the images as JPEGs of at most ``short_side`` pixels."""
        urls = (_data_url(shrink(image, self.short_side)) for image in self.images)
        images = [{"type": "image_url", "image_url": {"url": url}} for url in urls]
        body = {"messages": self.messages(images)}
        for name, value in self.sent_parameters.items():
            sent_name = self.field_names.get(name, name)
            if sent_name is not None:
                body[sent_name] = value
        return body

    def messages(self, images: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return a chat with one user message: each image after its label, and then the prompt.

        ``images`` has one content item per image, in the format of the engine. Models are mostly
        trained with the images first, and lose accuracy otherwise (QwenLM/Qwen3-VL#1053).
        """
        content: list[dict[str, Any]] = []
        for label, image in zip_longest(self.labels, images):
            if label is not None:
                content.append({"type": "text", "text": label})
            if image is not None:
                content.append(image)
        content.append({"type": "text", "text": self.text})
        system = {"role": "system", "content": [{"type": "text", "text": self.system}]}
        user = {"role": "user", "content": content}
        return [system, user] if self.system else [user]


def is_expected_model(answered_by: str, model: str, answers_as: str | None) -> bool:
    """Return whether the name in a response stands for a recipe's `model` and `answers_as`."""
    if answers_as and _are_related(model, answers_as):  # It selects one of the model's variants.
        return answered_by in (answers_as, model)
    return answered_by == answers_as or _are_related(model, answered_by)


def _are_related(model: str, answered_by: str) -> bool:
    """Return whether a server has only added to a model's name, such as a folder or a date."""
    return model.rstrip("/").rpartition("/")[2].casefold() in answered_by.casefold()


def shrink(image: Pixels, short_side: int) -> Pixels:
    """Return an image with a short side of at most this many pixels."""
    height, width = image.shape[:2]
    scale = short_side / min(height, width)
    if scale < 1.0:
        image, _ = resize_crop(image, round(height * scale), round(width * scale))
    return image


def _data_url(image: Pixels) -> str:
    """Encode an image as a JPEG in a base64 data URL."""
    encoded = encode_jpeg(image, JPEG_QUALITY)
    return f"data:image/jpeg;base64,{base64.b64encode(encoded).decode()}"
