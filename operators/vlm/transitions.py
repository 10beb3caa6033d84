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
    ``engine``, ``model`` and ``prompt_hash`` refer to them, and token counts and latencies are
    summed. ``checks`` contains the failed checks of the caption and of all transitions.

    Rows fail with the same errors as in `Caption`, or with the type of a `DecodeError`. A failed
    transition fails its row, but ``transitions`` still contains the others. Raises ConfigError for
    invalid parameters.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        *(CAPTIONS.field(name) for name in CAPTIONS.names if name not in ("sample_id", "error")),
        TRANSITIONS,
    )
    version: ClassVar[int] = 4

    # What writes the transitions. `openai` asks an OpenAI-compatible endpoint, and `transformers`
    # runs the model in the workers. The model must accept two images. `none` and `given` write no
    # transitions, and `given` also fails clips that came without a caption.
    engine: Literal["none", "given", "openai", "transformers"] = "none"
    # Prompt text, path of a .txt file, or name of a bundled prompt. It may use the variables
    # {caption}, {key}, {source} and {metadata}.
    prompt: PathOrName = "transition.txt"
    max_tokens: int = 120  # Maximum length of a transition text, in tokens.

    def __post_init__(self) -> None:
        super().__post_init__()
        self.check_model()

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
        """The column ``caption``, and the columns that are needed to fill the prompt."""
        prompt_columns = columns_of(self.prompt) if self.asks_model else ()
        return tuple(dict.fromkeys(("caption", *prompt_columns)))

    def prepare(self) -> None:
        prepare_model(self)

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Append each clip's given caption, and the model's texts between consecutive frames."""
        errors: list[Failure | None] = batch["error"].to_pylist()
        rows = batch.select(list(self._value_columns)).to_pylist()
        plans: dict[int, tuple[FilledStyle, list[Question]]] = {}
        answers: dict[tuple[int, str], Answer | Failure] = {}
        if self.asks_model:
            plans = self._plan(batch, rows, errors)
            asked: list[tuple[int, Question]] = []
            for row, (_, questions) in plans.items():
                asked.extend((row, question) for question in questions)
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
                for question in questions:
                    answer = answers[row, question.key]
                    transitions.append(to_variant(filled, answer, self.language))
            results[row]["transitions"] = transitions

            failures = [transition["error"] for transition in transitions if transition["error"]]
            if failures:
                errors[row] = failures[0]
            else:
                results[row] |= self._summary(caption, transitions)
        return append_rows(batch, self.writes, results, errors)

    def _given_caption(self, values: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return the checked caption that came with the clip as a `CAPTION_VARIANT`, or None."""
        try:
            [filled] = fill_styles((Style(name=GIVEN),), values, self.max_value_characters)
        except MissingValueError:
            return None
        return to_variant(filled, answer=None, language=self.language)

    def _plan(
        self, batch: pa.Table, rows: Sequence[Mapping[str, Any]], errors: list[Failure | None]
    ) -> dict[int, tuple[FilledStyle, list[Question]]]:
        """Return each clip's filled prompt, and one question per pair of consecutive frames.

        ``rows`` has each clip's values for the prompt. Clips with fewer than two frames are left
        out. A clip with a missing value or a damaged frame gets an entry in ``errors`` instead.
        """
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

            # If the clip was cut out of its video during the download, its times start near 0.
            first_timestamp_s = batch["candidates"][row][0]["timestamp_s"].as_py()
            start_s = starts[row] or 0.0
            if first_timestamp_s is not None and first_timestamp_s < start_s / 2:
                start_s = 0.0
            questions = [
                self.question(self.style, filled.text, pair, _labels(first, second, start_s))
                for pair, (first, second) in zip(pairwise(images), pairwise(frames), strict=True)
            ]
            plans[row] = filled, questions
        return plans

    def _summary(
        self, caption: Mapping[str, Any] | None, transitions: Sequence[Mapping[str, Any]]
    ) -> dict[str, Any]:
        """Combine a clip's given caption and its transitions into one row of the captions table.

        Transitions are the model's texts between consecutive frames. The row's ``text`` is the
        caption, and ``checks`` has the failed checks of all texts. If there are transitions, the
        other columns describe their model and their total cost.
        """
        checks = list(caption["checks"]) if caption else []
        for transition in transitions:
            checks += transition["checks"]
        summary: dict[str, Any] = {"checks": list(dict.fromkeys(checks))}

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
    """Return the texts that introduce two frames in a request, with their times within the clip."""
    # The first frame of a clip may have a timestamp before the clip's start.
    times = [max(frame.timestamp_s - start_s, 0.0) for frame in (first, second)]
    return (
        f"First frame, {times[0]:.1f} s into the clip:",
        f"Second frame, {times[1]:.1f} s into the clip:",
    )
