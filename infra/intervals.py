"""Estimates with 95% intervals: of means, of shares, and of the distance between two image sets."""

from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray
from scipy import stats

_BANDWIDTH = 1.0  # of the Gaussian kernel; distances of unit vectors are between 0 and 2


class Estimate(NamedTuple):
    """A value and its 95% interval, which is None for a single observation."""

    value: float
    low: float | None
    high: float | None
    num_observations: int


def estimate_mean(values: ArrayLike) -> Estimate | None:
    """Return the mean of independent values without NaN, or None if there are none.

    The interval is Wilson's if all values are 0 or 1, and otherwise Student's.
    """
    numbers = np.asarray(values, np.float64)
    numbers = numbers[np.isfinite(numbers)]
    if len(numbers) < 2:
        return Estimate(float(numbers[0]), None, None, 1) if len(numbers) else None
    if np.isin(numbers, (0, 1)).all():
        low, high = stats.binomtest(int(numbers.sum()), len(numbers)).proportion_ci(method="wilson")
        return Estimate(float(numbers.mean()), float(low), float(high), len(numbers))
    return _student(float(numbers.mean()), float(stats.sem(numbers)), len(numbers))


def estimate_mmd(first: NDArray[np.floating], second: NDArray[np.floating]) -> Estimate:
    """Return 1,000 times the squared MMD of unit vectors [m, d] and [n, d], with m, n >= 3.

    The estimator is unbiased (Gretton et al., "A Kernel Two-Sample Test", 2012, equation 3), so it
    may be negative. The interval is from the jackknife, and too wide for equal distributions.
    """

    def kernel(a: NDArray[np.floating], b: NDArray[np.floating]) -> NDArray[np.float64]:
        values: NDArray[np.float64] = 1000 * np.exp(
            (a.astype(np.float64) @ b.T - 1) / _BANDWIDTH**2
        )
        return values

    across = kernel(first, second)
    value, variance = -2 * across.mean(), 0.0
    for features, to_other in (first, across.mean(axis=1)), (second, across.mean(axis=0)):
        n, within = len(features), kernel(features, features)
        to_own = (within.sum(axis=1) - within.diagonal()) / (n - 1)
        value += to_own.mean()
        # The estimate without each image, up to a constant
        left_out = 2 * to_other / (n - 1) - 2 * to_own / (n - 2)
        variance += (n - 1) * left_out.var()
    return _student(float(value), float(np.sqrt(variance)), min(len(first), len(second)))


def _student(value: float, standard_error: float, num_observations: int) -> Estimate:
    margin = float(stats.t.ppf(0.975, num_observations - 1)) * standard_error
    return Estimate(value, value - margin, value + margin, num_observations)
