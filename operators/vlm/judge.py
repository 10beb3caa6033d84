"""Scores by a vision-language model, which answers the questions of a rubric."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from string import ascii_uppercase
from typing import Any, ClassVar, Literal

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels, decode, from_struct
from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows
from nextscale.operators.vlm.answers import Failure, answer_questions, clean_answer, prepare_model
from nextscale.operators.vlm.caption_style import FilledStyle, MissingValueError, Style, fill_styles
from nextscale.operators.vlm.prompt import columns_of
from nextscale.operators.vlm.request import SHORT_SIDE, Question, RequestParameters
from nextscale.operators.vlm.stored_answers import Answer

_SCORE = re.compile(r"^(?P<name>[A-Za-z_]\w*) \((?P<worst>\d+) to (?P<best>\d+)\): ", re.MULTILINE)
_TEXT = re.compile(r"^([A-Za-z_]\w*) \((text|[^()\n]+ \| [^()\n]+)\): ", re.MULTILINE)


@dataclass(frozen=True, kw_only=True)
class Judge(RequestParameters):
    """Write a column for each score of a rubric, and the model's reasons.

    An endpoint's model gives its reasons before the scores, because they then depend on the
    reasons. With ``logprobs`` or the engine `transformers`, each line of the rubric is a question
    of its own, and the reasons are null. A score is then the mean of the allowed values, weighted
    by their probabilities (Y. Liu et al., "G-Eval", arXiv:2303.16634), so that any model gives one.

    Row
    errors are those of `Caption`, or have the type ``unreadable_answer`` if the answer is not JSON
    or a score is missing or out of range. Such answers are not stored, so that
    ``nextscale workspace retry`` asks again. Raises ConfigError for invalid parameters.
    """

    version: ClassVar[int] = 2

    engine: Literal["openai", "transformers"] = "openai"  # as for `Caption`
    model: PathOrName = field()  # as for `Caption`
    # The rubric: a text or file as for `Caption`. Each line such as ``natural (1 to 5): Does the
    # image look natural?`` defines a score and its column, ``name (text): …`` a text, and
    # ``name (A | B): …`` a choice.
    prompt: PathOrName = "judge_caption.txt"
    # Columns with the images to show, in this order; ``input_bytes``: all inputs of a pair.
    images: tuple[str, ...] = ("image",)
    # Column for the reasons. Needs another name if a recipe has several judges.
    reasons: str = "judge_reasons"
    # Whether to send the JSON Schema of the answer. Some servers do not accept it.
    json_schema: bool = True
    logprobs: bool = False  # whether to compute scores from the endpoint's log-probabilities
    max_tokens: int = 500

    def __post_init__(self) -> None:
        super().__post_init__()
        self.check_model()
        names = [score["name"] for score in _SCORE.finditer(self.prompt)]
        columns = [*names, *(name for name, _ in _TEXT.findall(self.prompt)), self.reasons]
        if len(columns) < 2 or len({*columns}) < len(columns):
            raise ConfigError(
                f"the rubric defines the scores {names}, expected at least one, each once. "
                "Write a line such as `natural (1 to 5): Does the image look natural?`"
            )
        for name, (worst, best) in self.scales.items():
            if worst >= best:
                raise ConfigError(f"`{name} ({worst} to {best})` must end with a larger one")
        for name in (*self.scales, *self.texts) if self._asks_separately else ():
            self._options(name)  # raises ConfigError if there are too many

    @property
    def scales(self) -> dict[str, tuple[int, int]]:
        """The lowest and highest value of each score."""
        return {
            score["name"]: (int(score["worst"]), int(score["best"]))
            for score in _SCORE.finditer(self.prompt)
        }

    @property
    def texts(self) -> dict[str, list[str]]:
        """The columns with texts that the model writes, and the choices, if there are any."""
        found = _TEXT.findall(self.prompt)
        return {name: [] if form == "text" else form.split(" | ") for name, form in found}

    @property
    def reads(self) -> tuple[str, ...]:
        return (*self.images, *columns_of(self.prompt), "error")

    @property
    def writes(self) -> pa.Schema:
        return make_schema(
            column(self.reasons, pa.string(), "", "the model's reasons for its scores"),
            *(
                column(name, pa.float32(), f"{worst}..{best}", f"score by {self.model}")
                for name, (worst, best) in self.scales.items()
            ),
            *(column(name, pa.string(), "", f"text by {self.model}") for name in self.texts),
        )

    def prepare(self) -> None:
        prepare_model(self)

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors: list[Failure | None] = batch["error"].to_pylist()
        questions = self._questions(batch, errors)
        asked = [(row, question) for (row, _), question in questions.items()]
        answers = answer_questions(self, batch, asked, self._is_readable)
        rows: list[dict[str, Any]] = [{} for _ in errors]
        for (row, name), question in questions.items():
            answer = answers[row, question.key]
            if isinstance(answer, Answer):
                try:
                    rows[row] |= self._read(name, answer.text)
                except ValueError as error:
                    errors[row] = _failure("unreadable_answer", f"{error}: {answer.text[:200]}")
            else:
                errors[row] = _failure(answer["type"], answer["message"])
        rows = [{} if error else row for row, error in zip(rows, errors, strict=True)]
        return append_rows(batch, self.writes, rows, errors)

    @property
    def _asks_separately(self) -> bool:
        return self.logprobs or self.engine == "transformers"

    def _options(self, name: str) -> dict[str, int | str]:
        """Return the values of a score or choice by their labels, which are one token each."""
        values: Sequence[int | str] = self.texts.get(name, ())
        if name in self.scales:
            worst, best = self.scales[name]
            values = range(worst, best + 1)
            if best <= 9:
                return {str(value): value for value in values}
        if len(values) > len(ascii_uppercase):
            raise ConfigError(f"`{name}` has {len(values)} values: use at most 26")
        return dict(zip(ascii_uppercase, values, strict=False))

    def _read(self, name: str, text: str) -> dict[str, Any]:
        """Return the columns in the answer about one line, or all (""). Raises ValueError."""
        if not name:
            return self.read_scores(text)
        options = self._options(name)
        if not options:
            if not clean_answer(text):
                raise ValueError(f"`{name}` is not a text")
            return {name: clean_answer(text)}
        # The first position at which the model prefers one of the labels
        positions = (p for p in json.loads(text) if p and max(p, key=p.get) in options)
        probabilities: dict[str, float] = next(positions, {})
        shares = {value: probabilities.get(label, 0.0) for label, value in options.items()}
        total = sum(shares.values())
        if not total:
            raise ValueError(f"the answer does not start with a value of `{name}`")
        if name in self.scales:
            return {name: sum(int(value) * share for value, share in shares.items()) / total}
        return {name: max(shares, key=shares.__getitem__)}

    def read_scores(self, text: str) -> dict[str, Any]:
        """Return the reasons and scores of an answer by column. Raises ValueError."""
        try:
            answer = _json_in(clean_answer(text))
        except ValueError:
            raise ValueError("the answer is not JSON") from None
        reasons = answer.get("reasons") if isinstance(answer, dict) else None
        if isinstance(reasons, list) and all(isinstance(reason, str) for reason in reasons):
            reasons = " ".join(reasons)
        if not isinstance(reasons, str):
            raise ValueError("the answer has no reasons")
        scores: dict[str, Any] = {self.reasons: reasons}
        for name, (worst, best) in self.scales.items():
            value = answer.get(name)
            if isinstance(value, str) and value.strip().isdecimal():  # small models add quotes
                value = int(value)
            if isinstance(value, bool) or not isinstance(value, int | float):
                raise ValueError(f"`{name}` is not a number")
            if not worst <= value <= best:
                raise ValueError(f"`{name}` is not between {worst} and {best}")
            scores[name] = value
        for name, choices in self.texts.items():
            text = answer.get(name)
            if not isinstance(text, str) or not text.strip():
                raise ValueError(f"`{name}` is not a text")
            if choices and text.strip() not in choices:
                raise ValueError(f"`{name}` is not one of {', '.join(choices)}")
            scores[name] = text.strip()
        return scores

    def _is_readable(self, answer: Answer) -> bool:
        try:
            return self._asks_separately or bool(self.read_scores(answer.text))
        except ValueError:
            return False

    def _questions(
        self, batch: pa.Table, errors: list[Failure | None]
    ) -> dict[tuple[int, str], Question]:
        """Return the questions by row and line of the rubric. Rows that lack an input fail."""
        names = [*self.scales, *self.texts] if self._asks_separately else [""]
        styles = [
            Style(name="", prompt=self._prompt_of(n), max_tokens=self.max_tokens) for n in names
        ]
        images = [_images_of(batch[name]) for name in self.images]
        values = batch.select(list(columns_of(self.prompt))).to_pylist()
        questions = {}
        for row in range(len(batch)):
            if errors[row] is not None:
                continue
            shown = tuple(image for column in images for image in column[row])
            if not all(column[row] for column in images):
                errors[row] = _failure("no_image", "the row does not have all images")
                continue
            try:
                filled = [
                    fill_styles((style,), values[row] if values else {}, self.max_value_characters)[
                        0
                    ]
                    for style in styles
                ]
            except MissingValueError as error:
                errors[row] = _failure(error.type, str(error))
                continue
            for name, prompt in zip(names, filled, strict=True):
                questions[row, name] = self._question(name, prompt, shown)
        return questions

    def _prompt_of(self, name: str) -> str:
        """Return the rubric with only the question of this line, or all ("") of it."""
        if not name:
            return self.prompt
        lines = []
        for line in self.prompt.splitlines():
            definition = _SCORE.match(line) or _TEXT.match(line)
            if definition is None or definition[1] == name:
                lines.append(line[definition.end() :] if definition else line)
        return "\n".join(lines)

    def _question(self, name: str, prompt: FilledStyle, images: tuple[Pixels, ...]) -> Question:
        options = self._options(name)
        if not options:
            form = "Answer with the text alone." if name else self._format
            return self.question(prompt.style, f"{prompt.text}\n\n{form}", images)
        if "A" in options:
            listed = "".join(f"{label}. {value}\n" for label, value in options.items())
            form = f"{listed}Answer with the letter."
        else:
            form = f"Answer with one number from {min(options)} to {max(options)}."
        question = self.question(prompt.style, f"{prompt.text}\n\n{form}", images)
        # The label may follow "Answer: ". OpenAI returns at most 20 alternatives.
        changes = {"max_tokens": 5, "logprobs": True, "top_logprobs": 20}
        return replace(question, parameters={**question.parameters, **changes}, choices=(*options,))

    @property
    def _format(self) -> str:
        """What the answer must look like, in words."""
        scores = "".join(
            f', "{name}": <{worst} to {best}>' for name, (worst, best) in self.scales.items()
        )
        forms = {name: " or ".join(choices) or "text" for name, choices in self.texts.items()}
        texts = "".join(f', "{name}": "<{form}>"' for name, form in forms.items())
        return (
            "Answer with this JSON object alone, in this order: "
            f'{{"reasons": "<one short sentence for each score>"{scores}{texts}}}'
        )

    @property
    def _request_settings(self) -> Mapping[str, Any]:
        if not self.json_schema or self._asks_separately:
            return {}
        numbers = {
            name: {"type": "integer", "enum": list(range(worst, best + 1))}
            for name, (worst, best) in self.scales.items()
        }
        texts = {
            name: {"type": "string"} | ({"enum": choices} if choices else {})
            for name, choices in self.texts.items()
        }
        schema = {
            "type": "object",
            "properties": {"reasons": {"type": "string"}, **numbers, **texts},
            "required": ["reasons", *numbers, *texts],
            "additionalProperties": False,
        }
        named = {"name": "scores", "strict": True, "schema": schema}
        return {"response_format": {"type": "json_schema", "json_schema": named}}


def _json_in(text: str) -> Any:
    """Return the JSON of an answer, which may have text or a code block around it.

    Raises ValueError.
    """
    start, end = text.find("{"), text.rfind("}") + 1
    try:
        return json.loads(text[start:end] if 0 <= start < end else text)
    except RecursionError as error:
        raise ValueError(str(error)) from None


def _images_of(column: pa.ChunkedArray) -> list[list[Pixels]]:
    """Return the images of each row, none if one is missing or damaged."""
    if not pa.types.is_list(column.type):
        return [[] if image is None else [image] for image in from_struct(column)]
    rows: list[list[Pixels]] = []
    for files in column:
        try:
            rows.append([decode(file, SHORT_SIDE).rgb for file in files.as_py() or ()])
        except DecodeError:
            rows.append([])
    return rows


def _failure(type_: str, message: str) -> Failure:
    return {"stage": "judge", "type": type_, "message": message}
