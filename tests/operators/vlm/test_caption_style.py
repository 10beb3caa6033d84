"""Styles: impossible ones are refused, and each sample draws its own by weight."""

from collections import Counter
from itertools import permutations
from typing import Any

import pytest

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import digest
from nextscale.operators.vlm.caption_style import (
    FilledStyle,
    MissingValueError,
    Style,
    draw_styles,
    fill_styles,
)


def drafts(**weights: float) -> list[FilledStyle]:
    return [
        FilledStyle(Style(name=name, prompt="Say it.", weight=weight), "Say it.")
        for name, weight in weights.items()
    ]


def drawn(of: list[FilledStyle], id_: str, seed: int = 0, count: int = 1) -> list[str]:
    return [filled.style.name for filled in draw_styles(of, id_, seed, count)]


def test_the_first_is_drawn_by_weight_and_the_second_among_the_rest() -> None:
    styles = drafts(long=6, short=3, tags=1)

    # Each of 20,000 samples draws two styles, with the seed 0.
    pairs = Counter(tuple(drawn(styles, digest(str(i)), 0, 2)) for i in range(20_000))
    weights = {"long": 6, "short": 3, "tags": 1}
    for first, second in permutations(weights, 2):
        # The weights add up to 10, and the second draw excludes the first style.
        expected = weights[first] / 10 * weights[second] / (10 - weights[first])

        # The tolerance is more than three standard deviations for 20,000 draws.
        assert abs(pairs[first, second] / 20_000 - expected) < 0.012, (first, second)


@pytest.mark.parametrize("count", [1, 2, 3, 4])
def test_drawn_styles_are_used_by_their_weights(count: int) -> None:
    weights = {"long": 0.6, "short": 0.25, "tags": 0.1, "poem": 0.05}
    styles = drafts(**weights)
    used = dict.fromkeys(weights, 0.0)

    # However many styles a sample draws, their mean weights equal the configured weights.
    for number in range(5_000):
        for filled in draw_styles(styles, str(number), 0, count):
            used[filled.style.name] += filled.weight / 5_000
    assert used == pytest.approx(weights, abs=0.02)


def test_the_order_of_styles_depends_only_on_the_sample_and_the_seed() -> None:
    styles = drafts(a=1, b=2, c=0.5, d=1)
    for number in range(200):
        id_ = digest(str(number))

        # The last two arguments are the seed, 3, and the number of styles to draw.
        order = drawn(styles, id_, 3, 4)
        assert sorted(order) == list("abcd")

        # Reversing the list, removing a style or drawing more than all styles keeps the order.
        assert drawn(styles[::-1], id_, 3, 2) == order[:2]
        without_b = [filled for filled in styles if filled.style.name != "b"]
        assert drawn(without_b, id_, 3, 4) == [name for name in order if name != "b"]
        assert drawn(styles, id_, 3, 9) == order

    # Other seeds give other orders.
    orders = {tuple(drawn(styles, "x", seed, 4)) for seed in range(20)}
    assert len(orders) > 5


def test_only_styles_whose_variables_have_values_are_filled() -> None:
    styles = (
        Style(name="given"),
        Style(name="plain", prompt="Say it."),
        Style(name="world", prompt="Of {metadata.title}."),
    )

    def names(**row: Any) -> dict[str, str]:
        row = {"caption": None, "metadata": None, **row}
        return {filled.style.name: filled.text for filled in fill_styles(styles, row, 100)}

    assert names() == {"plain": "Say it."}
    assert names(caption=" A cat. ") == {"given": "A cat.", "plain": "Say it."}
    assert names(metadata='{"title": "Cats"}') == {"plain": "Say it.", "world": "Of Cats."}

    # If no style can be filled, the error names the missing values.
    with_variables = (styles[0], styles[2])
    with pytest.raises(
        MissingValueError, match=r"no value for \{caption\}, \{metadata\.title\}$"
    ) as raised:
        fill_styles(with_variables, {"caption": " ", "metadata": "{}"}, 100)
    assert raised.value.type == "missing_variable"

    # If only the style `given` exists, the error is a missing caption.
    with pytest.raises(MissingValueError) as raised:
        fill_styles(styles[:1], {"caption": None}, 100)
    assert raised.value.type == "no_caption"


def test_a_cut_value_is_noted_after_the_checks() -> None:
    style = Style(name="refine", prompt="Improve: {caption}", min_characters=0, max_characters=9)

    # The caption is cut to 10 characters in the prompt, and answers may have 9 characters.
    [filled] = fill_styles([style], {"caption": "word " * 9}, 10)
    assert filled.failed_checks("A small cat.", None, None) == ["too_long", "value_cut"]
    assert filled.failed_checks("A cat.", None, None) == ["value_cut"]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"name": "x"}, "the prompt is empty"),
        ({"name": "given", "prompt": "Say it."}, "style `given` cannot have a prompt"),
        ({"name": "x", "prompt": "gone.txt"}, "gone.txt does not exist"),
        ({"name": "x", "prompt": "Say.", "weight": 0}, "weight is 0.0: use a positive number"),
        ({"name": "x", "prompt": "Say.", "weight": float("inf")}, "weight is inf"),
        (
            {"name": "x", "prompt": "Say.", "max_tokens": 0},
            "max_tokens is 0: use at least 1",
        ),
        ({"name": "given", "min_characters": 5, "max_characters": 3}, "is 5: use 0 to 3"),
    ],
)
def test_invalid_styles_are_refused(values: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        build(Style, values)
    assert message in str(caught.value)
    assert "\n" not in str(caught.value)
