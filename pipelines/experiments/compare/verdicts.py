"""Decide whether a variant is better than its reference, from results that are paired by seed."""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np
from scipy import stats

ALPHA = 0.05  # probability of any wrong verdict about a measure, if all variants are equal
POWER = 0.8  # probability that `seeds_needed` decide, if the observed difference is the true one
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
    """Return the verdict of a paired t-test with Bonferroni's correction, for 2 or more seeds."""
    alpha, differences = ALPHA / num_comparisons, np.subtract(values, reference)
    mean, error = float(differences.mean()), float(stats.sem(differences))
    if mean and np.allclose(differences, mean, atol=0):  # by chance, if a measure counts successes
        error = float(np.hypot(stats.sem(values), stats.sem(reference)))
    margin = float(stats.t.isf(alpha / 2, len(differences) - 1)) * error
    numbers = float(np.mean(values)), mean, mean - margin, mean + margin
    if abs(mean) > margin:
        return Verdict("better" if (mean < 0) == is_lower_better else "worse", *numbers)
    effect = abs(mean) / (error * len(differences) ** 0.5) if error else 0.0
    return Verdict("undecided", *numbers, _seeds_needed(effect, alpha, len(differences)))


def _seeds_needed(effect: float, alpha: float, num_seeds: int) -> int | None:
    """Return the sample size of the test for Cohen's d, from the noncentral t-distribution."""

    def power(size: int) -> float:
        critical = stats.t.isf(alpha / 2, size - 1)
        return float(stats.nct.sf(critical, size - 1, effect * size**0.5))

    size = bisect_left(range(MAX_SEEDS + 1), POWER, lo=num_seeds + 1, key=power)
    return size if size <= MAX_SEEDS else None
