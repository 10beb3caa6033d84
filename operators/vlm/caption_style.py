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
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.schema import CHOICES, uniform
from nextscale.operators.metadata_fields import parse_metadata
from nextscale.operators.vlm.caption_checks import MAX_CHARACTERS, failed_checks
from nextscale.operators.vlm.prompt import (
    columns_of,
    fill,
    read_prompt,
    without_variables,
)

GIVEN = "given"


@dataclass(frozen=True, kw_only=True)
class Style:
    """One kind of caption. Raises ValueError for invalid values."""

    name: str  # unique name; the style `given` is the caption that came with the sample
    # Prompt text or file (see `read_prompt`); empty for the style `given` only
    prompt: PathOrName = ""
    weight: float = 1.0  # relative frequency
    max_tokens: int = 200  # maximum length of an answer in tokens
    # Shorter captions fail the check `too_short`. Default: 12, but one letter for `given`.
    min_characters: int | None = None
    max_characters: int = MAX_CHARACTERS  # longer captions fail the check `too_long`

    def __post_init__(self) -> None:
        if self.is_given and self.prompt:
            raise ConfigError(f"style `{GIVEN}` cannot have a prompt. Rename the style.")
        if not self.is_given:
            object.__setattr__(self, "prompt", read_prompt(self.prompt))
        check_positive(self, "weight")
        check_range(self, ("max_tokens",), 1)
        check_range(self, ("min_characters",), 0, self.max_characters)

    @property
    def is_given(self) -> bool:
        return self.name == GIVEN

    @property
    def reads(self) -> tuple[str, ...]:
        """Columns with the values that this style needs."""
        return ("caption",) if self.is_given else columns_of(self.prompt)


def check_styles(styles: Sequence[Style], per_image: int) -> None:
    """Raise ConfigError unless names are unique and ``per_image`` styles can be drawn."""
    names = [style.name for style in styles]
    for name in names:
        if not name or names.count(name) > 1:
            raise ConfigError(f"style name `{name}` is empty or not unique")
    if per_image > max(len(names), 1):
        raise ConfigError(f"`per_image` is {per_image}, but there are {len(names)} styles")


class FilledStyle(NamedTuple):
    """A style with the values of a sample."""

    style: Style
    text: str  # the filled prompt, or the given caption for the style `given`
    is_cut: bool = False  # whether a value in the prompt was too long
    weight: float = 1.0  # share of this caption among those of its image

    def failed_checks(
        self, text: str, finish_reason: str | None, language: str | None
    ) -> list[str]:
        """Return the checks that the caption ``text`` fails; see `caption_checks`."""
        names = failed_checks(
            text,
            finish_reason,
            is_given=self.style.is_given,
            min_characters=self.style.min_characters,
            max_characters=self.style.max_characters,
            prompt=without_variables(self.style.prompt),
            language=language,
        )
        return [*names, "value_cut"] if self.is_cut else names


class MissingValueError(Exception):
    """A sample lacks a value for every style. ``type`` is no_caption or missing_variable."""

    def __init__(self, type_: str, message: str) -> None:
        super().__init__(message)
        self.type = type_


def fill_styles(
    styles: Sequence[Style], row: Mapping[str, Any], max_characters: int
) -> list[FilledStyle]:
    """Return the styles for which a row has all values. Raises MissingValueError if there are none.

    ``row`` contains the columns that the styles read. Values are cut after ``max_characters``.
    The style `given` occurs once for each of the row's ``choices``, if it has any.
    """
    values = {**row, "metadata": parse_metadata(row.get("metadata"))}
    if row.get(CHOICES):  # of repeated rows, the one that is kept may lack a caption
        values["caption"] = row[CHOICES][0]["text"]
    filled_styles: list[FilledStyle] = []
    missing: set[str] = set()
    for style in styles:
        filled = fill(style.prompt or "{caption}", values, max_characters)
        if filled.missing:
            missing.add(filled.missing[0])
        elif style.is_given:
            choices = row.get(CHOICES) or [{"text": values["caption"].strip(), "weight": 1.0}]
            total = sum(choice["weight"] for choice in choices)
            filled_styles += [
                FilledStyle(style, choice["text"], weight=choice["weight"] / total)
                for choice in choices
            ]
        else:
            filled_styles.append(FilledStyle(style, filled.text, filled.is_cut))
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
    """

    weights = {filled.style.name: filled.style.weight for filled in styles}

    def order(name: str) -> tuple[float, str]:
        u = uniform(f"{sample_id}/{name}", seed)
        return (-math.log(u) / weights[name] if u > 0 else math.inf, name)

    names = sorted(weights, key=order)
    drawn, others = ([weights[name] for name in some] for some in (names[:count], names[count:]))
    chances = _chances(tuple(drawn), sum(others))
    return [
        filled._replace(weight=filled.weight * chance / sum(chances))
        for name, chance in zip(names, chances, strict=False)
        for filled in styles
        if filled.style.name == name
    ]


@cache
def _chances(drawn: tuple[float, ...], others: float) -> tuple[float, ...]:
    """Return for each drawn weight the probability that it is drawn first, and then the rest.

    ``others`` is the sum of the remaining weights. If an image uses its styles in these
    proportions, each style has its weight in the dataset. Its plain weight would count twice
    (M. N. Murthy, "Ordered and unordered estimators in sampling without replacement", 1957).
    """
    total = sum(drawn) + others
    if len(drawn) == 1 or not others:
        return tuple(weight / total for weight in drawn)
    return tuple(
        weight / total * sum(_chances(tuple(sorted(drawn[:i] + drawn[i + 1 :])), others))
        for i, weight in enumerate(drawn)
    )
