"""Caption styles: several prompts with weights, from which each sample draws.

A model that is trained on captions of one form follows only prompts of that form. Datasets for
recaptioning therefore mix long captions, short captions, tags and given captions.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

from nextscale.infra.config import check_positive, check_range
from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.schema import CHOICES
from nextscale.operators.metadata_fields import parse_metadata
from nextscale.operators.vlm.caption_checks import MAX_CHARACTERS, failed_checks
from nextscale.operators.vlm.cleaning import clean_answer, clean_description, clean_verbatim
from nextscale.operators.vlm.ocr_agreement import UNREAD, disagrees_with_ocr, reliable_ocr_text
from nextscale.operators.vlm.prompt import (
    columns_of,
    fill,
    read_prompt,
    without_variables,
)

GIVEN = "given"
TRANSCRIPTION_BY_FILE = {"text_rich.txt": True, "instruct_text.txt": False}
"""The value of `Style.transcription` for the bundled prompts that quote the OCR, by their names."""


@dataclass(frozen=True, kw_only=True)
class Style:
    """One kind of caption. Raises ValueError for invalid values."""

    name: str  # Unique name of the style. The style `given` is the caption from the source.
    # Prompt text, path of a .txt file, or name of a bundled prompt. The style `given` has none.
    prompt: PathOrName = ""
    # An SQL condition over the scores. An image gets the first style whose condition it meets, and
    # otherwise draws from the styles without one. Only recipes support it.
    when: str = ""
    weight: float = 1.0  # How often this style is drawn, relative to the other styles.
    max_tokens: int = 200  # Maximum length of an answer, in tokens.
    # Captions with fewer characters fail the check `too_short`. Default: 12, or one letter or digit
    # for the style `given`.
    min_characters: int | None = None
    max_characters: int = MAX_CHARACTERS  # Captions with more characters fail the check `too_long`.
    # Whether the answer quotes the text in the image. It is then compared with `ocr_text` instead
    # of the image. Your own prompt with {ocr_text} must set it. Default: only for text_rich.txt.
    transcription: bool | None = None
    # Whether the answer keeps its Markdown, lists and sentences that address a reader. Default:
    # only for a transcription.
    verbatim: bool | None = None
    # Maximum short side of the image in the request, in pixels. Default: that of the operator.
    short_side: int | None = None

    def __post_init__(self) -> None:
        # The style `given` uses the source's own caption instead of asking a model.
        if self.is_given and self.prompt:
            raise ConfigError(f"style `{GIVEN}` cannot have a prompt. Rename the style.")
        if self.transcription is None:
            object.__setattr__(self, "transcription", TRANSCRIPTION_BY_FILE.get(self.prompt))
        if not self.is_given:
            object.__setattr__(self, "prompt", read_prompt(self.prompt))
        check_positive(self, "weight")
        check_range(self, ("max_tokens", "short_side"), 1)
        check_range(self, ("min_characters",), 0, self.max_characters)

    @property
    def is_given(self) -> bool:
        return self.name == GIVEN

    @property
    def is_transcription(self) -> bool:
        return bool(self.transcription)

    @property
    def is_verbatim(self) -> bool:
        return self.is_transcription if self.verbatim is None else self.verbatim

    @property
    def reads(self) -> tuple[str, ...]:
        """Columns with the values that this style needs."""
        if self.is_given:
            return ("caption",)
        ocr_columns = ("ocr_text", "ocr_score") if self.is_transcription else ()
        return (*columns_of(self.prompt), *ocr_columns)

    def require_known_kind(self) -> None:
        """Raise ConfigError if the prompt quotes the OCR, and `transcription` is not set."""
        if self.transcription is None and "ocr_text" in columns_of(self.prompt):
            place = f"the prompt of style `{self.name}`" if self.name else "`prompt`"
            raise ConfigError(
                f"{place} contains {{ocr_text}}: add `transcription: true` beside it if the answer "
                "quotes the image's text, and otherwise `transcription: false`"
            )

    def fill_example(self) -> "FilledStyle":
        """Return the style without the values of any sample, for the trial of a server."""
        return FilledStyle(self, without_variables(self.prompt))


def check_styles(styles: Sequence[Style], per_image: int) -> None:
    """Raise ConfigError unless names are unique and ``per_image`` styles can be drawn."""
    names = [style.name for style in styles]
    for name in names:
        if not name or names.count(name) > 1:
            raise ConfigError(f"style name `{name}` is empty or not unique")
    num_drawn = sum(not style.when for style in styles)
    if styles and not num_drawn:
        raise ConfigError("each style has a `when`: add one without, for the remaining images")
    if per_image > max(num_drawn, 1):
        raise ConfigError(f"`per_image` is {per_image}, but there are {num_drawn} styles to draw")


class FilledStyle(NamedTuple):
    """A caption style whose prompt is filled with the values of one sample."""

    style: Style
    text: str  # The filled prompt, or the caption itself for the style `given`.
    is_cut: bool = False  # Whether a value in the prompt had to be truncated.
    weight: float = 1.0  # How often this caption is used, relative to the image's other captions.
    ocr_text: str | None = None  # For a transcription, this is the text that the OCR is sure of.

    def clean(self, answer: str) -> str:
        """Return the text of an answer as documents get it."""
        if self.style.is_given:  # Given captions may also have been written by a model.
            return clean_answer(answer)
        if self.style.is_verbatim:
            return clean_verbatim(answer, self.ocr_text)
        return clean_description(answer)

    def failed_checks(
        self, text: str, finish_reason: str | None, language: str | None
    ) -> list[str]:
        """Return the names of the quality checks that a caption fails, with this style's limits.

        Args:
            text: The caption.
            finish_reason: Why the model stopped, if a model wrote the caption.
            language: The expected ISO 639-1 language, or None to skip this check.
        """
        names = failed_checks(
            text,
            finish_reason,
            is_given=self.style.is_given,
            is_verbatim=self.style.is_verbatim,
            min_characters=self.style.min_characters,
            max_characters=self.style.max_characters,
            prompt=without_variables(self.style.prompt),
            language=language,
        )
        if not names and disagrees_with_ocr(text, self.ocr_text):
            names = [UNREAD]
        # `is_cut` means that one of the sample's values was truncated in the prompt.
        return [*names, "value_cut"] if self.is_cut else names


class MissingValueError(Exception):
    """No style can be filled for a sample. ``type`` is no_caption or missing_variable."""

    def __init__(self, type_: str, message: str) -> None:
        super().__init__(message)
        self.type = type_


def fill_styles(
    styles: Sequence[Style], row: Mapping[str, Any], max_characters: int
) -> list[FilledStyle]:
    """Fill each style's prompt with a row's values, skipping styles for which a value is missing.

    If the row has several given captions (``choices``), the style `given` occurs once for each.
    An empty list rules out the given caption, but prompts may still quote it.

    Args:
        styles: The caption styles.
        row: The values of the columns that the styles read.
        max_characters: Longer values are truncated in prompts.

    Raises:
        MissingValueError: None of the styles can be filled.
    """
    values = {**row, "metadata": parse_metadata(row.get("metadata"))}
    # The sample's first caption is not among the choices if its weight is 0.
    if row.get(CHOICES):
        values["caption"] = row[CHOICES][0]["text"]

    filled_styles: list[FilledStyle] = []
    missing: set[str] = set()
    for style in styles:
        # The style `given` has no prompt, and only requires the sample's own caption.
        filled = fill(style.prompt or "{caption}", values, max_characters)
        if filled.missing:
            missing.add(filled.missing[0])
        elif style.is_given and row.get(CHOICES) == []:
            missing.add("{caption}")
        elif style.is_given:
            choices = row.get(CHOICES) or [{"text": values["caption"].strip(), "weight": 1.0}]
            total = sum(choice["weight"] for choice in choices)
            filled_styles += [
                FilledStyle(style, choice["text"], weight=choice["weight"] / total)
                for choice in choices
            ]
        else:
            ocr_text = reliable_ocr_text(row) if style.is_transcription else None
            filled_styles.append(FilledStyle(style, filled.text, filled.is_cut, ocr_text=ocr_text))

    if not filled_styles:
        type_ = "no_caption" if missing == {"{caption}"} else "missing_variable"
        raise MissingValueError(type_, f"the sample has no value for {', '.join(sorted(missing))}")
    return filled_styles


def draw_styles(
    styles: Sequence[FilledStyle], sample_id: str, seed: int, count: int
) -> list[FilledStyle]:
    """Draw ``count`` styles (or all, if fewer) by weight, without replacement.

    A draw depends only on the sample and the seed. It takes the smallest -log(u) / weight, where u
    is `uniform` for the sample and style (P. Efraimidis, P. Spirakis, "Weighted random sampling
    with a reservoir", 2006).

    Args:
        styles: The candidates. Entries with the same style name are drawn together.
        sample_id: The id or the content hash of the sample for which to draw.
        seed: The seed of the draw.
        count: The number of distinct styles to draw.

    Returns:
        The drawn styles in order. Their new weights state how often training should use each.
    """
    weights = {filled.style.name: filled.style.weight for filled in styles}

    def sort_key(name: str) -> tuple[float, str]:
        draw = uniform(Purpose.CAPTION_STYLE, sample_id, seed, option=name)
        priority = -math.log(draw) / weights[name] if draw > 0 else math.inf
        return priority, name

    ranked_names = sorted(weights, key=sort_key)
    drawn_names = ranked_names[:count]
    drawn_weights = tuple(weights[name] for name in drawn_names)
    remaining_weight = sum(weights[name] for name in ranked_names[count:])
    chances = _chances(drawn_weights, remaining_weight)

    drawn_styles = []
    for name, chance in zip(drawn_names, chances, strict=True):
        for filled in styles:
            if filled.style.name == name:
                drawn_styles.append(filled._replace(weight=filled.weight * chance / sum(chances)))
    return drawn_styles


@cache
def _chances(drawn: tuple[float, ...], others: float) -> tuple[float, ...]:
    """Return for each drawn style the probability of drawing this set with that style first.

    If every image uses its drawn styles in these proportions, each style has its configured
    frequency in the dataset. Using the plain weights would apply them twice, because they have
    already influenced the draw (M. N. Murthy, "Ordered and unordered estimators in sampling without
    replacement", 1957).

    Args:
        drawn: The weights of the styles that were drawn without replacement.
        others: The total weight of the styles that were not drawn.
    """
    total = sum(drawn) + others
    if len(drawn) == 1 or not others:
        return tuple(weight / total for weight in drawn)

    chances = []
    for index, weight in enumerate(drawn):
        rest = tuple(sorted(drawn[:index] + drawn[index + 1 :]))
        chance_of_rest = sum(_chances(rest, others))
        chances.append(weight / total * chance_of_rest)
    return tuple(chances)
