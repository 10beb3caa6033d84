"""Transition texts: descriptions of what happens between two frames of a clip (paper, 5.4)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, ClassVar, Literal

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.infra.recipe_paths import PathOrName, as_written
from nextscale.infra.schema import CAPTION_VARIANT, CAPTIONS, column, make_schema
from nextscale.operators.columns import KeptFrame, append_rows, kept_frames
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
    fill_styles,
)
from nextscale.operators.vlm.prompt import columns_of
from nextscale.operators.vlm.request import SHORT_SIDE, Question, RequestParameters
from nextscale.operators.vlm.stored_answers import Answer

TRANSITION = pa.struct(
    [field for field in CAPTION_VARIANT if field.name not in ("style", "weight")]
)
TRANSITIONS = column(
    "transitions",
    pa.list_(TRANSITION),
    "",
    "texts between consecutive kept frames, or their errors; empty if the engine writes none",
)


@dataclass(frozen=True, kw_only=True)
class Transitions(RequestParameters):
    """Write the given caption of a clip, and a text for each pair of consecutive kept frames.

    A request contains both frames and their times in the clip. If the engine wrote transitions,
    ``engine``, ``model`` and ``prompt_hash`` refer to them, and the numbers are sums. ``checks``
    contains the failed checks of the caption and of all transitions.

    Row errors are those of `Caption`, or have the type of a `DecodeError`. A failed transition
    fails its row, but ``transitions`` still contains the others. Raises ConfigError for invalid
    parameters.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        *(CAPTIONS.field(n) for n in CAPTIONS.names if n not in ("sample_id", "error")),
        TRANSITIONS,
    )
    version: ClassVar[int] = 4

    # `none`: no transitions. `given`: no transitions, and clips without a given caption fail.
    # `openai` and `transformers`: as for `Caption`, with a model that accepts two images.
    engine: Literal["none", "given", "openai", "transformers"] = "none"
    # As for `Caption`, with the variables {caption}, {key}, {source} and {metadata}.
    prompt: PathOrName = "transition.txt"
    max_tokens: int = 120  # maximum length of a transition in tokens

    def __post_init__(self) -> None:
        super().__post_init__()
        self.check_model()

    @property
    def style(self) -> Style:
        return Style(name="", prompt=self.prompt, max_tokens=self.max_tokens)

    @property
    def reads(self) -> tuple[str, ...]:
        """Columns that this engine needs."""
        frames = ("candidates", "start_s") if self.asks_model else ()
        return (*frames, *self._value_columns, "error")

    @property
    def _value_columns(self) -> tuple[str, ...]:
        prompt_columns = columns_of(self.prompt) if self.asks_model else ()
        return tuple(dict.fromkeys(("caption", *prompt_columns)))

    def prepare(self) -> None:
        prepare_model(self)

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors: list[Failure | None] = batch["error"].to_pylist()
        rows = batch.select(list(self._value_columns)).to_pylist()
        plans: dict[int, tuple[FilledStyle, list[Question]]] = {}
        answers: dict[tuple[int, str], Answer | Failure] = {}
        if self.asks_model:
            plans = self._plan(batch, rows, errors)
            asked = [(row, q) for row, (_, questions) in plans.items() for q in questions]
            answers = answer_questions(self, batch, asked)
        results: list[dict[str, Any]] = [{} for _ in errors]
        for row, values in enumerate(rows):
            if errors[row] is not None:
                continue
            caption = self._given_caption(values)
            if caption is None and self.engine == "given":
                errors[row] = failure("no_caption", "the clip does not have a caption")
                continue
            transitions = []
            if row in plans:
                filled, questions = plans[row]
                transitions = [
                    to_variant(filled, answers[row, q.key], self.language) for q in questions
                ]
            results[row]["transitions"] = transitions
            errors[row] = next((t["error"] for t in transitions if t["error"] is not None), None)
            if errors[row] is None:
                results[row] |= self._summary(caption, transitions)
        return append_rows(batch, self.writes, results, errors)

    def _given_caption(self, values: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return the caption that came with the clip as CAPTION_VARIANT."""
        try:
            [filled] = fill_styles((Style(name=GIVEN),), values, self.max_value_characters)
        except MissingValueError:
            return None
        return to_variant(filled, None, self.language)

    def _plan(
        self, batch: pa.Table, rows: Sequence[Mapping[str, Any]], errors: list[Failure | None]
    ) -> dict[int, tuple[FilledStyle, list[Question]]]:
        """Return the filled prompt and the questions of each row with at least two frames."""
        plans: dict[int, tuple[FilledStyle, list[Question]]] = {}
        starts = batch["start_s"].to_pylist()
        for row, frames in enumerate(kept_frames(batch)):
            if frames is None or len(frames) < 2:
                continue
            try:
                [filled] = fill_styles((self.style,), rows[row], self.max_value_characters)
                images = [decode(frame.image or b"", SHORT_SIDE).rgb for frame in frames]
            except (DecodeError, MissingValueError) as error:
                errors[row] = failure(error.type, str(error))
                continue
            # The times of a file that was cut during its download start at 0.
            is_cut = batch["candidates"][row][0]["timestamp_s"].as_py() == 0
            start_s = 0.0 if is_cut else starts[row] or 0.0
            questions = [
                self.question(self.style, filled.text, pair, _labels(first, second, start_s))
                for pair, (first, second) in zip(pairwise(images), pairwise(frames), strict=True)
            ]
            plans[row] = filled, questions
        return plans

    def _summary(
        self, caption: Mapping[str, Any] | None, transitions: Sequence[Mapping[str, Any]]
    ) -> dict[str, Any]:
        """Return the columns of CAPTIONS for a clip."""
        texts = [*([caption] if caption else []), *transitions]
        summary: dict[str, Any] = {
            "checks": list(dict.fromkeys(check for text in texts for check in text["checks"]))
        }
        if caption:
            summary |= {"text": caption["text"], "style": GIVEN, "engine": GIVEN}
        if transitions:
            summary |= {"style": None, "engine": self.engine, "model": as_written(self.model)}
            summary["prompt_hash"] = self.prompt_hash(self.style)
            for name in ("num_tokens", "num_prompt_tokens", "latency_s"):
                numbers = [transition[name] for transition in transitions]
                summary[name] = None if None in numbers else sum(numbers)
        return summary


def _labels(first: KeptFrame, second: KeptFrame, start_s: float) -> tuple[str, str]:
    """Return the text before each image. Times are relative to the start of the clip."""
    # The frame at the start of a clip can have an earlier time stamp.
    times = [max(frame.timestamp_s - start_s, 0.0) for frame in (first, second)]
    return (
        f"First frame, {times[0]:.1f} s into the clip:",
        f"Second frame, {times[1]:.1f} s into the clip:",
    )
