"""Limits that a rule sets for all kept rows."""

import pytest

from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.thresholds import Threshold, thresholds


def found(keep: str) -> dict[str, list[tuple[float, bool]]]:
    return {
        threshold.expression: [(side.at, side.above) for side in threshold.sides]
        for threshold in thresholds(Rule(name="rule", keep=keep))
    }


@pytest.mark.parametrize(
    ("keep", "expected"),
    [
        ("clarity > 0.4", {"clarity": [(0.4, True)]}),
        ("0.4 < clarity", {"clarity": [(0.4, True)]}),
        ("clarity <= -0.5", {"clarity": [(-0.5, False)]}),
        ("least(width, height) >= 2 * 128", {"least(width, height)": [(256, True)]}),
        ("a BETWEEN 1 AND 2", {"a": [(1, True), (2, False)]}),
        ("a > 1 AND (b < 2 AND a < 3)", {"a": [(1, True), (3, False)], "b": [(2, False)]}),
        ("a > 1 AND (b < 2 OR c > 3)", {"a": [(1, True)], "b": [(2, False)], "c": [(3, True)]}),
        ("NOT a > 1", {"a": []}),
        ("a > b", {"a": [], "b": []}),
        ("a BETWEEN b AND 2", {"a": [], "b": []}),
        ("caption > 'cat'", {"caption": []}),
        ("a > 1 AND a IS NOT NULL", {"a": [(1, True)]}),
        ('"odd name" > 1e3', {'"odd name"': [(1000, True)]}),
        ("3 < 4 AND a = 2", {"a": []}),
    ],
)
def test_thresholds_are_extracted_from_comparisons_with_constants(
    keep: str, expected: dict[str, list[tuple[float, bool]]]
) -> None:
    """Each expression maps to its limits, as (value, whether values above it are kept)."""
    assert found(keep) == expected


def test_a_quantile_rule_has_no_fixed_threshold() -> None:
    assert thresholds(Rule(name="best", top=0.1, by="a * 2")) == [Threshold("a * 2", ())]


def test_thresholds_keep_the_order_of_their_conditions() -> None:
    keep = "a > 0.5 AND b BETWEEN 1 AND 2 AND (c < 1 OR d > 2) AND 1e-3 <= e AND f = 'x'"
    # Each limit is (value, whether values above it are kept).
    assert list(found(keep).items()) == [
        ("a", [(0.5, True)]),
        ("b", [(1, True), (2, False)]),
        ("c", [(1, False)]),
        ("d", [(2, True)]),
        ("e", [(0.001, True)]),
        ("f", []),
    ]
