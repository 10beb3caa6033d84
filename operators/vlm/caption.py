"""Captions of images: given captions, or captions by a vision-language model."""

import json
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import images_of
from nextscale.infra.recipe_paths import as_written
from nextscale.infra.schema import CAPTIONS, CHOICES
from nextscale.operators.columns import append_rows
from nextscale.operators.vlm.answers import (
    Failure,
    answer_questions,
    failure,
    prepare_model,
    to_variant,
)
from nextscale.operators.vlm.caption_style import (
    GIVEN,
    FilledStyle,
    MissingValueError,
    Style,
    check_styles,
    draw_styles,
    fill_styles,
)
from nextscale.operators.vlm.chat_completions import is_transient
from nextscale.operators.vlm.request import Question, RequestParameters

SPEED_SETTINGS = frozenset(
    "tensor_parallel_size pipeline_parallel_size data_parallel_size gpu_memory_utilization "
    "max_num_seqs max_num_batched_tokens enable_prefix_caching enable_chunked_prefill "
    "cpu_offload_gb distributed_executor_backend download_dir load_format enforce_eager "
    "disable_log_stats".split()
)
"""Settings of vLLM that do not change its answers."""

_GIVEN_STYLE = Style(name=GIVEN)
_NO_CAPTION = {"engine": "none", "checks": []}

Plan = list[tuple[FilledStyle, Question | None]]
"""The styles of a row with their questions. A given caption has no question."""


@dataclass(frozen=True, kw_only=True)
class Caption(RequestParameters):
    """Write the columns of CAPTIONS for each image.

    With several styles or given ``choices``, ``variants`` contains all captions of an image, and
    ``text`` is the first that passes its checks, or else the first. ``engine`` states where it
    comes from: `given`, the engine of a model, or `none` for an image that is kept without one.

    Row errors have the stage ``caption`` and the type no_caption, missing_variable (the sample has
    no value for a variable of the prompt), no_image, not_answered, or that of an `EndpointError`.
    Raises ConfigError for invalid parameters.
    """

    writes: ClassVar[pa.Schema] = pa.schema(
        [CAPTIONS.field(n) for n in CAPTIONS.names if n not in ("sample_id", "error")]
    )
    version: ClassVar[int] = 7
    not_in_output: ClassVar[tuple[str, ...]] = (*RequestParameters.not_in_output, "engine_kwargs")

    # `given`: the caption that came with the sample. `openai`: an OpenAI-compatible endpoint.
    # `transformers`: the model runs in the workers. `vllm`: vLLM in the cluster, whose answers are
    # stored before.
    engine: Literal["given", "openai", "transformers", "vllm"] = "given"
    # Whether the model only describes images whose given caption is missing or fails a check.
    keep_given: bool = False
    # Whether an image without a caption gets a null text instead of the error no_caption. With the
    # engine `given`, so does one whose caption fails a check. Set by `documents.allow_no_text`.
    optional: bool = False
    styles: tuple[Style, ...] = ()  # kinds of captions; they replace `prompt` and `max_tokens`
    per_image: int = 1  # number of styles that each image draws, by weight
    style_seed: int = 0  # seed for drawing styles
    engine_kwargs: dict[str, Any] = field(default_factory=dict)  # engine arguments of vLLM

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("per_image",), 1)
        if self.styles and self.engine == "given":
            raise ConfigError("`styles` need the engine openai, transformers or vllm")
        if self.engine_kwargs and self.engine != "vllm":
            raise ConfigError("`engine_kwargs` need the engine vllm")
        check_styles(self.styles, self.per_image)
        self.check_model()

    @property
    def identity(self) -> str:
        """The version of a local model, or the settings of vLLM that change its answers."""
        if self.engine == "transformers":
            return self.checkpoint.identity
        settings = {k: v for k, v in self.engine_kwargs.items() if k not in SPEED_SETTINGS}
        return json.dumps(settings, sort_keys=True)

    @property
    def _engine_settings(self) -> tuple[str, ...]:
        return ("vllm", self.identity) if self.engine == "vllm" else super()._engine_settings

    @property
    def all_styles(self) -> tuple[Style, ...]:
        """The styles. A single prompt is a style without a name."""
        if self.engine == "given":
            return (_GIVEN_STYLE,)
        return self.styles or (Style(name="", prompt=self.prompt, max_tokens=self.max_tokens),)

    @property
    def _value_columns(self) -> tuple[str, ...]:
        """Columns whose values select and fill the styles."""
        styles = (*self.all_styles, _GIVEN_STYLE) if self.keep_given else self.all_styles
        columns = dict.fromkeys(name for style in styles for name in style.reads)
        return (*columns, *(("sample_id",) if len(self.all_styles) > 1 else ()))

    @property
    def reads(self) -> tuple[str, ...]:
        """Columns that this engine needs."""
        image = () if self.engine == "given" else ("image",)
        return (*image, *self._value_columns)

    def prepare(self) -> None:
        prepare_model(self)

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors: list[Failure | None] = batch["error"].to_pylist()
        plans = self._plan(batch, errors)
        questions = [(row, question) for row, plan in plans.items() for _, question in plan]
        answers = answer_questions(self, batch, [(row, q) for row, q in questions if q])
        styles = {style.name or None: style for style in (_GIVEN_STYLE, *self.all_styles)}
        rows: list[dict[str, Any]] = [{} for _ in errors]
        for row, plan in plans.items():
            if not plan:
                rows[row] = _NO_CAPTION
                continue
            variants = [
                to_variant(filled, answers[row, question.key] if question else None, self.language)
                for filled, question in plan
            ]
            selected = _select_variant(variants)
            errors[row] = selected["error"]
            if self.optional and self.engine == "given" and selected["checks"]:
                rows[row] = _NO_CAPTION | {"checks": selected["checks"]}
            elif errors[row] is None:
                rows[row] = selected | self._source(styles[selected["style"]])
            if len(variants) > 1:
                rows[row]["variants"] = variants
        return append_rows(batch, self.writes, rows, errors)

    def questions(self, batch: pa.Table) -> list[tuple[int, str, Question]]:
        """Return (row, key, question) for all requests of a batch."""
        return [
            (row, question.key, question)
            for row, plan in self._plan(batch, batch["error"].to_pylist()).items()
            for _, question in plan
            if question is not None
        ]

    def _plan(self, batch: pa.Table, errors: list[Failure | None]) -> dict[int, Plan]:
        """Return the drawn styles of each row. Rows without a style or an image fail.

        The plan of a row that is kept without a caption is empty.
        """
        plans: dict[int, Plan] = {}
        rows = batch.select([*self._value_columns, *{CHOICES} & {*batch.column_names}]).to_pylist()
        images = [None] * len(batch) if self.engine == "given" else images_of(batch)
        for row, values in enumerate(rows):
            if errors[row] is not None:
                continue
            if self.keep_given and (given := self._usable_given(values)):
                plans[row] = given
                continue
            try:
                filled_styles = fill_styles(self.all_styles, values, self.max_value_characters)
            except MissingValueError as error:
                if self.optional and error.type == "no_caption":
                    plans[row] = []
                else:
                    errors[row] = failure(error.type, str(error))
                continue
            if len(self.all_styles) > 1:
                filled_styles = draw_styles(
                    filled_styles, values["sample_id"], self.style_seed, self.per_image
                )
            image = images[row]
            if self.engine == "given":
                plans[row] = [(filled, None) for filled in filled_styles]
            elif image is None:
                errors[row] = failure("no_image", "the row does not have an image")
            else:
                plans[row] = [
                    (f, None if f.style.is_given else self.question(f.style, f.text, (image,)))
                    for f in filled_styles
                ]
        return plans

    def _usable_given(self, values: dict[str, Any]) -> Plan:
        """Return the plan that keeps the given caption, or an empty one if it is not usable."""
        try:
            given = fill_styles((_GIVEN_STYLE,), values, self.max_value_characters)
        except MissingValueError:
            return []
        return [(f, None) for f in given if not to_variant(f, None, self.language)["checks"]]

    def _source(self, style: Style) -> dict[str, str | None]:
        if style.is_given:
            return {"engine": GIVEN, "model": None, "prompt_hash": None}
        return {
            "engine": self.engine,
            "model": as_written(self.model),
            "prompt_hash": self.prompt_hash(style),
        }


def _select_variant(variants: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the first variant that passes its checks, or else the first with an answer.

    If a better variant failed transiently, return that one. It fails the row, so that a retry can
    fetch it.
    """
    answered = [variant for variant in variants if variant["error"] is None]
    passed = [variant for variant in answered if not variant["checks"]]
    best = (passed or answered or variants)[0]
    better = variants[: variants.index(best)] if passed else variants
    for variant in better:
        if variant["error"] is not None and is_transient(variant["error"]["type"]):
            return variant
    return best
