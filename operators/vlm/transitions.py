"""The texts of a clip: its caption, and what happens between two frames (paper, 5.4)."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, ClassVar, Literal, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.schema import CAPTION_VARIANT, CAPTIONS, SHOWN_PART, column, make_schema
from nextscale.operators.columns import KeptFrame, append_rows, kept_frames
from nextscale.operators.vlm.answers import (
    Failure,
    answer_questions,
    corrected_captions,
    failure,
    prepare_models,
    to_variant,
)
from nextscale.operators.vlm.caption_style import (
    GIVEN,
    FilledStyle,
    MissingValueError,
    Style,
    fill_styles,
)
from nextscale.operators.vlm.prompt import columns_of, read_prompt
from nextscale.operators.vlm.request import Question, RequestParameters
from nextscale.operators.vlm.shown import Shown, enlarge, show_frame, show_together
from nextscale.operators.vlm.text_match import (
    encode_prepared,
    judge_text,
    prepare_images,
    score_tokenized,
    tokenize_answers,
)

TRANSITION = pa.struct(
    [member for member in CAPTION_VARIANT if member.name not in ("style", "weight")]
)
TRANSITIONS = column(
    "transitions",
    pa.list_(TRANSITION),
    "",
    "texts between consecutive kept frames, or their errors; null where a text has failed a check, "
    "and empty if the engine writes none",
)
MIN_CAPTION_CHARACTERS = len("A cat.")  # The usual minimum would drop good short captions.
# A transition names less of its frames than a caption, so its limit is this much lower.
TRANSITION_MARGIN = 0.035
SUBJECTLESS_MARGIN = 0.04  # The limit is lower again for a sentence that may only speak of motion.
_WITHOUT_SUBJECT = re.compile(
    r"(it|he|she|they|both|(some|every|no)(one|thing|body)"
    r"|the (view|scene|shot|frame|picture|image|light)|.*\b[ck][aá]m[aeé]ra)\b",
    re.IGNORECASE,
)
_LABEL_END = " s into the clip"  # Small models repeat the label of a frame.

Text = dict[str, Any]
"""A checked caption or transition, with the fields of `CAPTION_VARIANT`."""


class _Request(NamedTuple):
    """A question for the model, and the filled prompt against which its answer is checked."""

    filled: FilledStyle
    question: Question


@dataclass
class _Plan:
    """The given caption of a clip, and the requests for its other texts."""

    given: Text | None
    caption: _Request | None = None
    transitions: list[_Request] = field(default_factory=list)

    @property
    def requests(self) -> list[_Request]:
        return [self.caption, *self.transitions] if self.caption else self.transitions


class _Comparison(NamedTuple):
    """A generated text, and the encoder's inputs for it and for the frames of its question."""

    text: Text
    min_match: float | None
    ids: Any
    frames: Any


class _Draft(NamedTuple):
    """The texts of a clip before they are compared with its frames."""

    given: Text | None
    has_new_caption: bool  # Whether the first generated text is a caption.
    generated: list[Text]
    comparisons: list[_Comparison]


@dataclass(frozen=True, kw_only=True)
class Transitions(RequestParameters):
    """Write the caption of a clip, and a text for each pair of consecutive kept frames.

    With ``caption_prompt``, the model captions the clips whose given caption is missing or fails a
    check. It sees up to ``caption_frames`` of the kept frames. If its answer fails a check too, the
    clip stays without a caption, and the answer is in ``variants``. The request for a transition
    contains both frames and their times in the clip. ``caption_encoder`` compares each text with
    the frames of its request. A transition needs a lower match, and none if it names no subject, as
    in "He walks out of view." One that fails a check moves to ``variants``, and its two frames
    follow each other without a text.

    ``engine``, ``model`` and ``prompt_hash`` refer to the transitions if there are any, and else to
    the caption. Token counts and latencies are summed over all requests. ``checks`` contains the
    failed checks of ``text``.

    Rows fail with the same errors as in `Caption`, or with the type of a `DecodeError`. A failed
    transition fails its row, but ``transitions`` still contains the others. Raises ConfigError for
    invalid parameters.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        *(CAPTIONS.field(name) for name in CAPTIONS.names if name not in ("sample_id", "error")),
        TRANSITIONS,
    )
    version: ClassVar[int] = 9

    # What writes the texts. `openai` asks an OpenAI-compatible endpoint, `transformers` runs the
    # model in the workers, and `vllm` starts vLLM on the cluster's GPUs. `none` and `given` only
    # use given captions, and `given` also fails clips that came without a caption.
    engine: Literal["none", "given", "openai", "transformers", "vllm"] = "none"
    # Whether the model writes transitions. It must accept two images, and small models mostly
    # invent what happens between them.
    between_frames: bool = True
    # Prompt for transitions: a text, the path of a .txt file, or the name of a bundled prompt. It
    # may use the variables {caption} (the given caption), {key}, {source} and {metadata}.
    prompt: PathOrName = "transition.txt"
    # Prompt for missing captions, such as the bundled describe_clip.txt, or caption_clip.txt for a
    # small model. Default: none are written.
    caption_prompt: PathOrName = ""
    # Maximum number of frames in the request for a caption. With 1, the frame with the most
    # contrast is used, which suits a small model.
    caption_frames: int = 8
    max_tokens: int = 200  # Maximum length of each generated text, in tokens.

    def __post_init__(self) -> None:
        super().__post_init__()
        self.check_model()
        check_range(self, ("caption_frames",), 1)
        if self.caption_prompt:
            object.__setattr__(self, "caption_prompt", read_prompt(self.caption_prompt))
        elif self.asks_model and not self.between_frames:
            raise ConfigError(
                "`between_frames` is false and `caption_prompt` is empty, so the model would write "
                "nothing: set `caption_prompt` to describe_clip.txt, or `engine` to none"
            )

    @property
    def caption_style(self) -> Style:
        """The prompt and the length limits of generated captions. It needs `caption_prompt`."""
        return Style(
            name="",
            prompt=self.caption_prompt,
            max_tokens=self.max_tokens,
            min_characters=MIN_CAPTION_CHARACTERS,
        )

    @property
    def style(self) -> Style:
        """The prompt and the length limit of transitions, as an unnamed caption style."""
        return Style(name="", prompt=self.prompt, max_tokens=self.max_tokens)

    @property
    def reads(self) -> tuple[str, ...]:
        """Columns that this engine needs."""
        frames = ("candidates", "start_s") if self.asks_model else ()
        return (*frames, *self._value_columns, "error")

    @property
    def _value_columns(self) -> tuple[str, ...]:
        """The column ``caption``, and the columns that are needed to fill the prompts."""
        prompt_columns = columns_of(self.prompt + self.caption_prompt) if self.asks_model else ()
        return tuple(dict.fromkeys(("caption", *prompt_columns)))

    def prepare(self) -> None:
        prepare_models(self)

    def preprocess(self, batch: pa.Table) -> list[_Draft | Failure | None]:
        """Return each clip's checked texts with the encoder's inputs, or else its error."""
        errors: list[Failure | None] = batch["error"].to_pylist()
        plans = self._plan(batch, errors)  # This also adds failures to `errors`.
        answers = answer_questions(self, batch, _list_questions(plans))

        drafts: list[_Draft | Failure | None] = list(errors)
        for row, plan in plans.items():
            texts = [
                to_variant(filled, answers[question.key], self.language)
                for filled, question in plan.requests
            ]
            for text in texts:
                if _LABEL_END in (text["text"] or ""):
                    text["checks"] = [*text["checks"], "echo"]
            comparisons = self._prepare_comparisons(plan, texts)
            drafts[row] = _Draft(plan.given, plan.caption is not None, texts, comparisons)
        return drafts

    def infer(self, batch: pa.Table, inputs: Iterable[_Draft | Failure | None]) -> pa.Table:
        """Compare the texts from `preprocess` with their frames, and append them."""
        errors: list[Failure | None] = batch["error"].to_pylist()
        drafts = {}
        for row, draft in enumerate(inputs):
            if isinstance(draft, _Draft):
                drafts[row] = draft
            else:
                errors[row] = errors[row] or draft
        self._compare_with_frames([item for draft in drafts.values() for item in draft.comparisons])

        results: list[dict[str, Any]] = [{} for _ in errors]
        for row, (caption, has_new_caption, generated, _) in drafts.items():
            # Some bad answers are dropped, so that rules do not reject a good clip because of them.
            dropped = []
            transitions = generated
            if has_new_caption:
                caption, *transitions = generated
                if caption["checks"]:
                    dropped.append(caption)
                    caption = None
            dropped += [text for text in transitions if text["checks"]]
            usable = [text for text in transitions if not text["checks"]]
            transitions = [{} if text["checks"] else text for text in transitions] if usable else []
            results[row] = {"transitions": transitions, "variants": dropped or None}

            failures = [text["error"] for text in generated if text["error"]]
            if failures:
                errors[row] = failures[0]
            else:
                results[row] |= self._summary(caption, usable) | _total_costs(generated)
        return append_rows(batch, self.writes, results, errors)

    def questions(self, batch: pa.Table) -> list[tuple[int, Question]]:
        return _list_questions(self._plan(batch, batch["error"].to_pylist()))

    def example_questions(self, image: Pixels) -> list[Question]:
        image = enlarge(image, self.side_of())
        questions = []
        if self.between_frames:
            questions.append(self.request_text(self.style.fill_example(), (image, image)))
        if self.caption_prompt:
            frames = (image,) * self.caption_frames
            questions.append(self.request_text(self.caption_style.fill_example(), frames))
        return questions

    def _prepare_comparisons(self, plan: _Plan, texts: Sequence[Text]) -> list[_Comparison]:
        """Return the encoder's inputs for the answers to a plan that have passed their checks."""
        if self.match_encoder is None:
            return []
        answered = zip((request.question for request in plan.requests), texts, strict=True)
        passed = [(question, text) for question, text in answered if text["checks"] == []]
        frames = prepare_images(self.match_encoder, [question.images for question, _ in passed])
        ids = tokenize_answers(self.match_encoder, [text["text"] for _, text in passed])

        def limit_for(text: str, question: Question) -> float | None:
            is_caption = plan.caption is not None and question is plan.caption.question
            if question.min_match is None or is_caption or names_subject(text):
                return question.min_match
            return question.min_match - SUBJECTLESS_MARGIN

        return [
            _Comparison(text, limit_for(text["text"], question), *inputs)
            for (question, text), *inputs in zip(passed, ids, frames, strict=True)
        ]

    def _compare_with_frames(self, comparisons: Sequence[_Comparison]) -> None:
        """Add the result of `judge_text` to each text, for the frames of its question."""
        if self.match_encoder is None:
            return
        features = encode_prepared(self.match_encoder, [item.frames for item in comparisons])
        scores = score_tokenized(self.match_encoder, [item.ids for item in comparisons], features)
        for item, score in zip(comparisons, scores, strict=True):
            item.text.update(
                judge_text(self.match_encoder, item.text["text"], score, item.min_match)
            )

    def _given_caption(self, values: Mapping[str, Any]) -> Text | None:
        """Return the checked caption that came with the clip as a `CAPTION_VARIANT`, or None."""
        try:
            [filled] = fill_styles((Style(name=GIVEN),), values, self.max_value_characters)
        except MissingValueError:
            return None
        return to_variant(filled, answer=None, language=self.language)

    def _plan(self, batch: pa.Table, errors: list[Failure | None]) -> dict[int, _Plan]:
        """Decide which texts each clip gets, and return the plans by row index.

        A clip with a missing value gets an entry in ``errors`` instead.
        """
        plans: dict[int, _Plan] = {}
        rows = batch.select(list(self._value_columns)).to_pylist()
        clips = kept_frames(batch) if self.asks_model else [None] * len(batch)
        corrected = corrected_captions(batch)
        for row, (values, frames) in enumerate(zip(rows, clips, strict=True)):
            if errors[row] is not None:
                continue
            plan = _Plan(given=corrected[row] or self._given_caption(values))
            if plan.given is None and self.engine == "given":
                errors[row] = failure("no_caption", "the clip does not have a caption")
                continue

            needs_caption = plan.given is None or bool(plan.given["checks"])
            asks_for_caption = bool(frames and needs_caption and self.caption_prompt)
            asks_for_transitions = bool(frames and len(frames) > 1 and self.between_frames)
            try:
                if frames and (asks_for_caption or asks_for_transitions):
                    images = _show_frames(batch, row, frames, self.side_of())
                    if asks_for_caption:
                        plan.caption = self._request_caption(values, images)
                    if asks_for_transitions:
                        start_s = _clip_start_s(batch, row)
                        labels = [_labels(*pair, start_s) for pair in pairwise(frames)]
                        plan.transitions = self._request_transitions(values, images, labels)
            except MissingValueError as error:
                errors[row] = failure(error.type, str(error))
            else:
                plans[row] = plan
        return plans

    def _request_caption(self, values: Mapping[str, Any], images: Sequence[Shown]) -> _Request:
        """Return the request for a clip's caption. Raises MissingValueError."""
        [filled] = fill_styles((self.caption_style,), values, self.max_value_characters)
        if self.caption_frames == 1:
            # This frame is the least likely to show only an empty background.
            shown = _show_highest_contrast(show_together(images))
        else:
            positions = np.linspace(0, len(images) - 1, min(len(images), self.caption_frames))
            shown = show_together([images[round(position)] for position in positions])
        return _Request(filled, self.request_text(filled, shown))

    def _request_transitions(
        self, values: Mapping[str, Any], images: Sequence[Shown], labels: Sequence[tuple[str, str]]
    ) -> list[_Request]:
        """Return a request for each pair of frames with its labels. Raises MissingValueError."""
        [filled] = fill_styles((self.style,), values, self.max_value_characters)
        requests = []
        for pair, pair_labels in zip(pairwise(images), labels, strict=True):
            question = self.request_text(filled, show_together(pair), pair_labels)
            if question.min_match is not None:
                question = replace(question, min_match=question.min_match - TRANSITION_MARGIN)
            requests.append(_Request(filled, question))
        return requests

    def _summary(self, caption: Text | None, transitions: Sequence[Text]) -> dict[str, Any]:
        """Return the columns with a clip's caption, and the checks and origin of its texts."""
        reasons = (text.get("unchecked") for text in (caption or {}, *transitions))
        summary = {
            "text": caption["text"] if caption else None,
            "checks": caption["checks"] if caption else [],
            "unchecked": next(filter(None, reasons), None),
        }

        if transitions:
            return summary | self._source(self.style, transitions[0]["model"])
        if caption is None:
            return summary
        if caption["style"] == GIVEN:
            return summary | {"style": GIVEN, "engine": caption.get("engine", GIVEN)}
        return summary | self._source(self.caption_style, caption["model"])

    def _source(self, style: Style, answered_by: str | None) -> dict[str, str]:
        """Return the columns that record which engine, model and prompt produced a text."""
        return {
            "engine": self.engine,
            "model": self.model_of(answered_by),
            "prompt_hash": self.prompt_hash(style),
        }


def names_subject(transition: str) -> bool:
    """Return whether a transition may name something that an encoder can find in its frames."""
    return _WITHOUT_SUBJECT.match(transition) is None


def _list_questions(plans: Mapping[int, _Plan]) -> list[tuple[int, Question]]:
    """Return (row index, question) for each text that the model has to write."""
    return [(row, request.question) for row, plan in plans.items() for request in plan.requests]


def _show_frames(
    batch: pa.Table, row: int, frames: Sequence[KeptFrame], short_side: int
) -> list[Shown]:
    """Show each kept frame of a clip. Only recipes know the hash of its video."""
    if SHOWN_PART not in batch.column_names:
        return [show_frame(frame, None, "", short_side) for frame in frames]
    video_hash = batch["content_hash"][row].as_py()
    part = batch[SHOWN_PART][row].as_py()
    return [show_frame(frame, video_hash, part, short_side) for frame in frames]


def _show_highest_contrast(frames: Shown) -> Shown:
    """Show only the frame with the most contrast. Its key does not depend on which one that is."""
    views = (
        view._replace(part=f"{view.part} if it has the most contrast") for view in frames.views
    )
    return Shown(views, lambda: [max(frames, key=lambda rgb: float(rgb.std()))])


def _total_costs(generated: Sequence[Text]) -> dict[str, float]:
    """Sum the token counts and latencies of generated texts. Unknown sums are left out."""
    costs = {}
    for name in ("num_tokens", "num_prompt_tokens", "latency_s"):
        numbers = [text[name] for text in generated]
        if numbers and None not in numbers:
            costs[name] = sum(numbers)
    return costs


def _clip_start_s(batch: pa.Table, row: int) -> float:
    """Return the timestamp at which a clip starts in its file."""
    start_s = batch["start_s"][row].as_py() or 0.0
    # If the clip was cut out of its video during the download, its times start near 0.
    first_timestamp_s = batch["candidates"][row][0]["timestamp_s"].as_py()
    if first_timestamp_s is not None and first_timestamp_s < start_s / 2:
        return 0.0
    return start_s


def _labels(first: KeptFrame, second: KeptFrame, start_s: float) -> tuple[str, str]:
    """Return the texts that introduce two frames in a request, with their times within the clip."""
    # The first frame of a clip may have a timestamp before the clip's start.
    times = [max(frame.timestamp_s - start_s, 0.0) for frame in (first, second)]
    return (
        f"First frame, {times[0]:.1f}{_LABEL_END}:",
        f"Second frame, {times[1]:.1f}{_LABEL_END}:",
    )
