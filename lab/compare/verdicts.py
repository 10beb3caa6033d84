"""Decide whether a variant is better than its reference, from results that are paired by seed."""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np
from scipy import stats

ALPHA = 0.05  # The probability of any wrong verdict on a measure if all variants are truly equal.
POWER = 0.8  # The probability that `seeds_needed` seeds detect a difference of the observed size.
MAX_SEEDS = 1_000


class Verdict(NamedTuple):
    """A comparison of two arms by one measure. The fields are columns of ``comparisons``."""

    verdict: Literal["better", "worse", "undecided", "diverged"]
    value: float | None = None
    difference: float | None = None
    low: float | None = None
    high: float | None = None
    seeds_needed: int | None = None


def judge_difference(
    values: Sequence[float],
    reference: Sequence[float],
    num_comparisons: int,
    is_lower_better: bool = False,
) -> Verdict:
    """Compare a variant with its reference by a two-sided paired t-test.

    Args:
        values: The variant's result for each of at least two seeds.
        reference: The reference's results for the same seeds.
        num_comparisons: The number of comparisons in the experiment, for Bonferroni's correction.
        is_lower_better: Whether lower values are better, as for a loss.

    Returns:
        The verdict, with the mean difference and its confidence interval. If the interval contains
        zero, the verdict is "undecided", with an estimate of the number of seeds needed.
    """
    alpha = ALPHA / num_comparisons
    differences = np.subtract(values, reference)
    num_seeds = len(differences)
    difference = float(differences.mean())
    standard_error = float(stats.sem(differences))
    if difference and np.allclose(differences, difference, atol=0):
        # A measure that counts successes can give equal differences by chance. An error of zero
        # would claim certainty, so the unpaired standard error is used instead.
        standard_error = float(np.hypot(stats.sem(values), stats.sem(reference)))

    margin = float(stats.t.isf(alpha / 2, num_seeds - 1)) * standard_error
    low = difference - margin
    high = difference + margin
    mean = float(np.mean(values))
    if abs(difference) > margin:
        is_better = difference < 0 if is_lower_better else difference > 0
        return Verdict("better" if is_better else "worse", mean, difference, low, high)

    effect = abs(difference) / (standard_error * num_seeds**0.5) if standard_error else 0.0
    seeds_needed = _seeds_needed(effect, alpha, num_seeds)
    return Verdict("undecided", mean, difference, low, high, seeds_needed)


def _seeds_needed(effect: float, alpha: float, num_seeds: int) -> int | None:
    """Return the smallest seed count above ``num_seeds`` at which the t-test reaches `POWER`.

    ``effect`` is Cohen's d, and the power follows from the noncentral t-distribution. Returns None
    if more than `MAX_SEEDS` would be needed.
    """

    def power(size: int) -> float:
        critical = stats.t.isf(alpha / 2, size - 1)
        return float(stats.nct.sf(critical, size - 1, effect * size**0.5))

    size = bisect_left(range(MAX_SEEDS + 1), POWER, lo=num_seeds + 1, key=power)
    return size if size <= MAX_SEEDS else None
