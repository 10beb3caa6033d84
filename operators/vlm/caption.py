"""Caption images with a vision-language model, or check the captions that came with them.

A caption that came with its sample is called *given*. For each batch, the operator first plans
which styles each image gets, then sends all questions together, and finally selects each image's
main caption from the resulting variants. If all generated variants fail a check, the given caption
becomes a further variant.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.schema import CAPTIONS, CHOICES, FILE_HASH, ROUTED_STYLE, SHOWN_PART
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.image.probe import Probe
from nextscale.operators.models.image_features import ImageFeatures, TokenIds, features_of
from nextscale.operators.vlm.answers import (
    Failure,
    answer_questions,
    corrected_captions,
    failure,
    needs_encoder,
    prepare_models,
    to_variant,
)
from nextscale.operators.vlm.caption_style import (
    GIVEN,
    TRANSCRIPTION_BY_FILE,
    FilledStyle,
    MissingValueError,
    Style,
    check_styles,
    draw_styles,
    fill_styles,
)
from nextscale.operators.vlm.changed_images import ImageChanges
from nextscale.operators.vlm.endpoint import is_transient
from nextscale.operators.vlm.request import Question, RequestParameters
from nextscale.operators.vlm.shown import Shown, enlarge, show_column, show_file
from nextscale.operators.vlm.stored_answers import current_answers
from nextscale.operators.vlm.text_match import judge_text, score_tokenized, tokenize_answers

_GIVEN_STYLE = Style(name=GIVEN)
_NO_CAPTION = {"engine": "none", "checks": []}

Variant = dict[str, Any]
"""A checked caption, with the fields of `CAPTION_VARIANT`."""
Plan = list[tuple[FilledStyle, Question | None]]
"""The styles of a row with their questions. A given caption has no question."""
_Tokenized = Sequence[tuple[Variant, TokenIds]]


class _Draft(NamedTuple):
    """The captions of a row before they are compared with its image."""

    error: Failure | None
    variants: list[Variant] | None = None  # This is None if the row has no plan.
    tokenized: _Tokenized = ()


@dataclass(frozen=True, kw_only=True)
class Caption(RequestParameters):
    """Write a caption for each image, with its source and its failed quality checks.

    With several styles or given ``choices``, ``variants`` contains all captions of an image, and
    ``text`` is the first that passes its checks, or else the first. ``engine`` states where it
    comes from: `given`, the engine of a model, or `none` for an image that is kept without one.

    A generated caption is compared with its image by ``caption_encoder``, and a transcription with
    ``ocr_text``. If it fails a check and the given caption passes them all, ``text`` is the given
    one, and ``variants`` has both.

    Row errors have the stage ``caption``. Their type is no_caption, missing_variable (a variable of
    the prompt has no value), no_image, not_answered, or the type of an `EndpointError`.
    Raises ConfigError for invalid parameters.
    """

    writes: ClassVar[pa.Schema] = pa.schema(
        [CAPTIONS.field(name) for name in CAPTIONS.names if name not in ("sample_id", "error")]
    )
    version: ClassVar[int] = 10
    not_in_output: ClassVar[tuple[str, ...]] = (*RequestParameters.not_in_output, "probe")

    # Where captions come from. `given` uses the caption that came with the sample. `openai` asks an
    # OpenAI-compatible endpoint. `transformers` runs the model in the workers. `vllm` starts vLLM
    # on the cluster's GPUs.
    engine: Literal["given", "openai", "transformers", "vllm"] = "given"
    # Whether the model only describes images whose given caption is missing or fails a check.
    keep_given: bool = False
    # Whether an image without a caption gets a null text instead of the error no_caption. With the
    # engine `given`, a caption that fails a check also becomes null. `documents.allow_no_text` sets
    # this option.
    optional: bool = False
    # Whether the answer to `prompt` quotes the text in the image, as for a style.
    transcription: bool | None = None
    # Kinds of captions to mix, such as long and short. They replace `prompt` and `max_tokens`.
    styles: tuple[Style, ...] = ()
    per_image: int = 1  # Number of styles that each image draws, by their weights.
    style_seed: int = 0  # Seed for drawing the styles.
    # Decodes the `bytes` of the images whose answers are not stored. Without it, the operator reads
    # the column `image`. Set automatically.
    probe: Probe | None = None
    # The blurring and the transforms of `documents`. Set automatically.
    changes: ImageChanges | None = None

    def __post_init__(self) -> None:
        if self.styles and self.transcription is not None:
            raise ConfigError("`transcription` is set beside `styles`: move it into its style")
        if not self.styles and self.transcription is None:
            object.__setattr__(self, "transcription", TRANSCRIPTION_BY_FILE.get(self.prompt))
        super().__post_init__()
        check_range(self, ("per_image",), 1)
        if self.styles and self.engine == "given":
            raise ConfigError("`styles` need the engine openai, transformers or vllm")
        check_styles(self.styles, self.per_image)
        if self.styles and all(style.is_given for style in self.styles):
            raise ConfigError("`styles` only has the style given: add one, or use `engine: given`")
        self.check_model()
        for style in self.all_styles:
            style.require_known_kind()

    @property
    def all_styles(self) -> tuple[Style, ...]:
        """The caption styles to draw from. A single ``prompt`` counts as one unnamed style."""
        if self.engine == "given":
            return (_GIVEN_STYLE,)
        if self.styles:
            return self.styles
        style = Style(name="", prompt=self.prompt, max_tokens=self.max_tokens)
        return (replace(style, transcription=self.transcription),)

    @property
    def _value_columns(self) -> tuple[str, ...]:
        """The columns that are needed to fill the prompts and to draw the styles."""
        styles = (*self.all_styles, _GIVEN_STYLE)
        columns: list[str] = []
        for style in styles:
            columns.extend(style.reads)
        if self.changes:
            columns.extend(self.changes.columns)
        if len(self.all_styles) > 1:
            columns.append("sample_id")  # The id seeds the draw.
        if any(style.when for style in styles):
            columns.append(ROUTED_STYLE)
        return tuple(dict.fromkeys(columns))

    @property
    def encoder(self) -> ImageFeatures | None:
        """The encoder whose features this operator reads, so that stored embeddings are used."""
        return self.match_encoder

    @property
    def reads(self) -> tuple[str, ...]:
        """Columns that this engine needs."""
        image = () if self.engine == "given" else (self._image_column,)
        features = (self.encoder.column,) if self.encoder else ()
        return (*image, *features, *self._value_columns)

    @property
    def preprocess_reads(self) -> tuple[str, ...]:
        return (self._image_column, *self._value_columns)

    @property
    def _image_column(self) -> str:
        return "bytes" if self.probe else "image"

    def prepare(self) -> None:
        prepare_models(self)

    def preprocess(self, batch: pa.Table) -> list[_Draft]:
        """Get the answers for each row, check them, and tokenize the usable ones.

        A row's plan lists its caption styles, each with a question for the model, or with None for
        a given caption (one that came with the sample). Each resulting caption is a variant.
        """
        errors: list[Failure | None] = batch["error"].to_pylist()
        plans = self._plan(batch, errors)  # This also adds failures to `errors`.
        answers = answer_questions(self, batch, _list_questions(plans))

        drafts = [_Draft(error) for error in errors]
        for row, plan in plans.items():
            variants = []
            generated = []
            for filled, question in plan:
                answer = answers[question.key] if question else None
                variants.append(to_variant(filled, answer, self.language))
                if question and needs_encoder(filled, variants[-1]):
                    generated.append(variants[-1])
            drafts[row] = _Draft(None, variants, self._tokenize_usable(generated))
        return drafts

    def infer(self, batch: pa.Table, inputs: Iterable[_Draft | None]) -> pa.Table:
        """Compare the answers from `preprocess` with their images, and append the best captions."""
        drafts = [draft or _Draft(None) for draft in inputs]
        earlier_errors = batch["error"].to_pylist()
        errors = [error or draft.error for error, draft in zip(earlier_errors, drafts, strict=True)]
        variants_by_row = {
            row: draft.variants for row, draft in enumerate(drafts) if draft.variants is not None
        }
        self._compare_with_images(batch, [draft.tokenized for draft in drafts])
        if self.asks_model:
            self._fall_back_to_given(batch, variants_by_row)

        styles = {style.name or None: style for style in (_GIVEN_STYLE, *self.all_styles)}
        rows = [corrected or {} for corrected in corrected_captions(batch)]
        for row, variants in variants_by_row.items():
            if not variants:
                rows[row] = _NO_CAPTION
                continue

            selected = _select_variant(variants)
            errors[row] = selected["error"]
            # `checks` lists the failed checks. Drop a bad optional caption, but keep its image.
            if self.optional and self.engine == "given" and selected["checks"]:
                rows[row] = _NO_CAPTION | {"checks": selected["checks"]}
            elif errors[row] is None:
                rows[row] = selected | self._source(styles[selected["style"]], selected["model"])
            if len(variants) > 1:
                rows[row]["variants"] = variants
        return append_rows(batch, self.writes, rows, errors)

    def questions(self, batch: pa.Table) -> list[tuple[int, Question]]:
        return _list_questions(self._plan(batch, batch["error"].to_pylist()))

    def example_questions(self, image: Pixels) -> list[Question]:
        styles = [style for style in self.all_styles if not style.is_given]
        return [
            self.request_text(style.fill_example(), (enlarge(image, self.side_of(style)),))
            for style in styles
        ]

    def _tokenize_usable(self, variants: Sequence[Variant]) -> _Tokenized:
        """Return the captions that are to be compared with their image, with their token ids."""
        if self.encoder is None or self.min_match is None:
            return []
        usable = [variant for variant in variants if variant["checks"] == []]
        ids = tokenize_answers(self.encoder, [variant["text"] for variant in usable])
        return list(zip(usable, ids, strict=True))

    def _compare_with_images(self, batch: pa.Table, by_row: Sequence[_Tokenized]) -> None:
        """Add the result of `judge_text` to each caption, for the image of its row."""
        if self.encoder is None or self.min_match is None:
            return
        features = features_of(batch, self.encoder)
        captions = [(row, *caption) for row, some in enumerate(by_row) for caption in some]
        images = [np.asarray(features[row]) for row, _, _ in captions]
        scores = score_tokenized(self.encoder, [ids for _, _, ids in captions], images)
        for (_, variant, _), score in zip(captions, scores, strict=True):
            min_match = None if "unchecked" in variant else self.min_match
            variant |= judge_text(self.encoder, variant["text"], score, min_match)

    def _fall_back_to_given(
        self, batch: pa.Table, variants_by_row: dict[int, list[Variant]]
    ) -> None:
        """Append the usable given captions to the rows in which every caption fails a check."""
        values = self._read_values(batch)
        given: list[list[Variant]] = [[] for _ in values]
        for row, variants in variants_by_row.items():
            if variants and all(variant["checks"] for variant in variants):
                for filled, _ in self._usable_given(values[row]):
                    given[row].append(to_variant(filled, answer=None, language=self.language))
        self._compare_with_images(batch, list(map(self._tokenize_usable, given)))
        for row, variants in variants_by_row.items():
            variants.extend(variant for variant in given[row] if not variant["checks"])

    def _read_values(self, batch: pa.Table) -> list[dict[str, Any]]:
        """Return each row's values for the prompts, and its given captions if the batch has any."""
        # `CHOICES` lists a sample's alternative captions.
        columns = [name for name in (*self._value_columns, CHOICES) if name in batch.column_names]
        rows: list[dict[str, Any]] = batch.select([*columns, "error"]).to_pylist()
        return rows

    def _plan(self, batch: pa.Table, errors: list[Failure | None]) -> dict[int, Plan]:
        """Decide which captions each row gets, and return {row index: [(style, question), ...]}.

        The question for the model is None if the caption came with the sample.

        A row that lacks an image or a usable style gets an entry in ``errors`` instead. A row that
        is kept without a caption gets an empty plan, and a row with a corrected caption gets none.
        """
        plans: dict[int, Plan] = {}
        rows = self._read_values(batch)
        # Showing an image is lazy, so each size is only decoded if one of its styles is asked.
        sides = {self.side_of(style) for style in self.all_styles if not style.is_given}
        images_by_side = {side: self._show(batch, errors, side) for side in sides}
        images = next(iter(images_by_side.values()), [None] * len(batch))
        corrected = corrected_captions(batch)
        # An image's file decides its styles, so that a new name keeps its answers.
        answers = current_answers()
        draws_by_sample = answers is not None and answers.migrated.draws_by_sample
        draws_by_file = self.probe is not None and not draws_by_sample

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
                filled_styles = self._fill_routed_styles(values)
            except MissingValueError as error:
                if self.optional and error.type == "no_caption":
                    plans[row] = []
                else:
                    errors[row] = failure(error.type, str(error))
                continue
            image = images[row]
            if len(self.all_styles) > 1:
                name = values["sample_id"]
                if draws_by_file and image is not None:
                    name = image.views[0].content_hash
                filled_styles = draw_styles(filled_styles, name, self.style_seed, self.per_image)

            if self.engine == "given":
                plans[row] = [(filled, None) for filled in filled_styles]
            elif image is None:
                errors[row] = failure("no_image", "the row does not have an image")
            else:
                plans[row] = []
                for filled in filled_styles:
                    question = None
                    if not filled.style.is_given:
                        shown = images_by_side[self.side_of(filled.style)][row]
                        assert shown is not None
                        question = self.request_text(filled, shown)
                    plans[row].append((filled, question))
        return plans

    def _show(
        self, batch: pa.Table, errors: list[Failure | None], short_side: int
    ) -> list[Shown | None]:
        """Return the image of each row. A damaged file may get an entry in ``errors`` instead."""
        probe = self.probe
        if probe is None:
            return show_column(batch, "image", short_side)
        crops, hashes = (
            batch[name].to_pylist() if name in batch.column_names else [None] * len(batch)
            for name in (SHOWN_PART, FILE_HASH)
        )

        def show(data: bytes, crop: str | None, file_hash: str | None) -> Shown:
            return show_file(data, probe, crop, short_side, file_hash)

        files = zip(batch["bytes"].fill_null(b"").to_pylist(), crops, hashes, strict=True)
        images = compute_rows(errors, "probe", files, lambda file: show(*file))
        return self.changes.apply(batch, images, errors) if self.changes else images

    def _fill_routed_styles(self, values: dict[str, Any]) -> list[FilledStyle]:
        """Return the style whose `when` a row meets, or else the styles without a condition.

        These also serve if the row lacks a value for the first one. Raises MissingValueError.
        """
        routed = [style for style in self.styles if style.name == values.get(ROUTED_STYLE)]
        if routed:
            with suppress(MissingValueError):
                return fill_styles(routed, values, self.max_value_characters)
        others = [style for style in self.all_styles if not style.when]
        return fill_styles(others, values, self.max_value_characters)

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

    def _source(self, style: Style, answered_by: str | None) -> dict[str, str | None]:
        """Return the columns that record which engine, model and prompt produced a caption."""
        if style.is_given:
            return {"engine": GIVEN, "model": None, "prompt_hash": None}
        return {
            "engine": self.engine,
            "model": self.model_of(answered_by),
            "prompt_hash": self.prompt_hash(style),
        }


def _list_questions(plans: dict[int, Plan]) -> list[tuple[int, Question]]:
    """Return (row index, question) for each planned caption that the model has to write."""
    questions: list[tuple[int, Question]] = []
    for row, plan in plans.items():
        questions.extend((row, question) for _, question in plan if question is not None)
    return questions


def _select_variant(variants: list[Variant]) -> Variant:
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
