"""Caption images with a vision-language model, or check the captions that came with them.

A caption that came with its sample is called *given*. For each batch, the operator first plans
which styles each image gets, then sends all questions together, and finally selects each image's
main caption from the resulting variants.
"""

import json
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import images_of
from nextscale.infra.networks.hub import without_revision
from nextscale.infra.recipe_paths import as_written
from nextscale.infra.schema import CAPTIONS, CHOICES
from nextscale.operators.columns import append_rows
from nextscale.operators.vlm.answers import (
    Failure,
    answer_questions,
    corrected_captions,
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
    """Write a caption for each image, with its source and its failed quality checks.

    With several styles or given ``choices``, ``variants`` contains all captions of an image, and
    ``text`` is the first that passes its checks, or else the first. ``engine`` states where it
    comes from: `given`, the engine of a model, or `none` for an image that is kept without one.

    Row errors have the stage ``caption``. Their type is no_caption, missing_variable (a variable of
    the prompt has no value), no_image, not_answered, or the type of an `EndpointError`.
    Raises ConfigError for invalid parameters.
    """

    writes: ClassVar[pa.Schema] = pa.schema(
        [CAPTIONS.field(name) for name in CAPTIONS.names if name not in ("sample_id", "error")]
    )
    version: ClassVar[int] = 8
    not_in_output: ClassVar[tuple[str, ...]] = (*RequestParameters.not_in_output, "engine_kwargs")

    # Where captions come from. `given` uses the caption that came with the sample. `openai` asks an
    # OpenAI-compatible endpoint. `transformers` runs the model in the workers. `vllm` runs vLLM in
    # the cluster first, and then reads its stored answers.
    engine: Literal["given", "openai", "transformers", "vllm"] = "given"
    # Whether the model only describes images whose given caption is missing or fails a check.
    keep_given: bool = False
    # Whether an image without a caption gets a null text instead of the error no_caption. With the
    # engine `given`, a caption that fails a check also becomes null. `documents.allow_no_text` sets
    # this option.
    optional: bool = False
    # Kinds of captions to mix, such as long and short. They replace `prompt` and `max_tokens`.
    styles: tuple[Style, ...] = ()
    per_image: int = 1  # Number of styles that each image draws, by their weights.
    style_seed: int = 0  # Seed for drawing the styles.
    engine_kwargs: dict[str, Any] = field(default_factory=dict)  # Engine arguments for vLLM.

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("per_image",), 1)
        if self.styles and self.engine == "given":
            raise ConfigError("`styles` need the engine openai, transformers or vllm")
        if self.engine_kwargs and self.engine != "vllm":
            raise ConfigError("`engine_kwargs` need the engine vllm")
        if self.engine == "vllm" and len(self._revisions) > 1:
            raise ConfigError(
                f"the model has the revisions {' and '.join(self._revisions)}: set only one of "
                "`model: NAME@REVISION`, `revision` and `engine_kwargs.revision`"
            )
        check_styles(self.styles, self.per_image)
        self.check_model()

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
    def identity(self) -> str:
        """The version of a local model, or the settings of vLLM that change its answers."""
        if self.engine == "transformers":
            return self.checkpoint.identity
        settings = {
            name: value for name, value in self.vllm_arguments.items() if name not in SPEED_SETTINGS
        }
        return json.dumps(settings, sort_keys=True)

    @property
    def _engine_settings(self) -> tuple[str, ...]:
        """Settings that change the answers but are not in the request, including vLLM's."""
        return ("vllm", self.identity) if self.engine == "vllm" else super()._engine_settings

    @property
    def all_styles(self) -> tuple[Style, ...]:
        """The caption styles to draw from. A single ``prompt`` counts as one unnamed style."""
        if self.engine == "given":
            return (_GIVEN_STYLE,)
        return self.styles or (Style(name="", prompt=self.prompt, max_tokens=self.max_tokens),)

    @property
    def _value_columns(self) -> tuple[str, ...]:
        """The columns that are needed to fill the prompts and to draw the styles."""
        styles = (*self.all_styles, _GIVEN_STYLE) if self.keep_given else self.all_styles
        columns: list[str] = []
        for style in styles:
            columns.extend(style.reads)
        if len(self.all_styles) > 1:
            columns.append("sample_id")  # The id seeds the draw.
        return tuple(dict.fromkeys(columns))

    @property
    def reads(self) -> tuple[str, ...]:
        """Columns that this engine needs."""
        image = () if self.engine == "given" else ("image",)
        return (*image, *self._value_columns)

    def prepare(self) -> None:
        prepare_model(self)

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Request the planned captions for all rows, and append each row's best caption.

        A row's plan lists its caption styles, each with a question for the model, or with None for
        a given caption (one that came with the sample). Each resulting caption is a variant.
        """
        errors: list[Failure | None] = batch["error"].to_pylist()
        plans = self._plan(batch, errors)  # This also adds failures to `errors`.
        answers = answer_questions(self, batch, _list_questions(plans))

        styles = {style.name or None: style for style in (_GIVEN_STYLE, *self.all_styles)}
        rows = [corrected or {} for corrected in corrected_captions(batch)]
        for row, plan in plans.items():
            if not plan:
                rows[row] = _NO_CAPTION
                continue

            variants = []
            for filled, question in plan:
                answer = answers[row, question.key] if question else None
                variants.append(to_variant(filled, answer, self.language))

            selected = _select_variant(variants)
            errors[row] = selected["error"]
            # `checks` lists the failed checks. Drop a bad optional caption, but keep its image.
            if self.optional and self.engine == "given" and selected["checks"]:
                rows[row] = _NO_CAPTION | {"checks": selected["checks"]}
            elif errors[row] is None:
                rows[row] = selected | self._source(styles[selected["style"]])
            if len(variants) > 1:
                rows[row]["variants"] = variants
        return append_rows(batch, self.writes, rows, errors)

    def questions(self, batch: pa.Table) -> list[tuple[int, str, Question]]:
        """Return (row index, key, question) for each request that a batch needs, without asking."""
        plans = self._plan(batch, batch["error"].to_pylist())
        return [(row, question.key, question) for row, question in _list_questions(plans)]

    def _plan(self, batch: pa.Table, errors: list[Failure | None]) -> dict[int, Plan]:
        """Decide which captions each row gets, and return {row index: [(style, question), ...]}.

        The question for the model is None if the caption came with the sample.

        A row that lacks an image or a usable style gets an entry in ``errors`` instead. A row that
        is kept without a caption gets an empty plan, and a row with a corrected caption gets none.
        """
        plans: dict[int, Plan] = {}
        columns = list(self._value_columns)
        if CHOICES in batch.column_names:  # This column lists a sample's alternative captions.
            columns.append(CHOICES)
        rows = batch.select(columns).to_pylist()
        images = [None] * len(batch) if self.engine == "given" else images_of(batch)
        corrected = corrected_captions(batch)

        for row, values in enumerate(rows):
            if errors[row] is not None or corrected[row]:
                continue
            # A good caption that came with the sample ("given") saves asking the model.
            if self.keep_given:
                given_plan = self._usable_given(values)
                if given_plan:
                    plans[row] = given_plan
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
                plans[row] = []
                for filled in filled_styles:
                    question = None
                    if not filled.style.is_given:
                        question = self.question(filled.style, filled.text, (image,))
                    plans[row].append((filled, question))
        return plans

    def _usable_given(self, values: dict[str, Any]) -> Plan:
        """Return (caption, None) for each of the sample's own captions that passes all checks.

        In a `Plan`, None takes the place of the question, so the model is not asked.
        """
        try:
            given = fill_styles((_GIVEN_STYLE,), values, self.max_value_characters)
        except MissingValueError:
            return []

        plan: Plan = []
        for filled in given:
            variant = to_variant(filled, answer=None, language=self.language)
            failed_checks = variant["checks"]
            if not failed_checks:
                plan.append((filled, None))
        return plan

    def _source(self, style: Style) -> dict[str, str | None]:
        """Return the columns that record which engine, model and prompt produced a caption."""
        if style.is_given:
            return {"engine": GIVEN, "model": None, "prompt_hash": None}
        return {
            "engine": self.engine,
            "model": as_written(self.model),
            "prompt_hash": self.prompt_hash(style),
        }


def _list_questions(plans: dict[int, Plan]) -> list[tuple[int, Question]]:
    """Return (row index, question) for each planned caption that the model has to write."""
    questions: list[tuple[int, Question]] = []
    for row, plan in plans.items():
        questions.extend((row, question) for _, question in plan if question is not None)
    return questions


def _select_variant(variants: list[dict[str, Any]]) -> dict[str, Any]:
    """Select an image's main caption: the first that passes its checks, or else the first answer.

    If a variant that could have won failed transiently, it is returned instead. Its error fails the
    row, so that a retry can fetch it.
    """
    answered = [variant for variant in variants if variant["error"] is None]
    # `checks` lists the checks that a caption has failed.
    passed = [variant for variant in answered if not variant["checks"]]
    candidates = passed or answered or variants
    best = candidates[0]

    could_win = variants[: variants.index(best)] if passed else variants
    for variant in could_win:
        if variant["error"] is not None and is_transient(variant["error"]["type"]):
            return variant
    return best
