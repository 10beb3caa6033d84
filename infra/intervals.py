"""Estimates with 95% intervals: of means, of shares, and of the distance between two image sets."""

from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

Z_95 = 1.959963984540054  # the 97.5% quantile of the normal distribution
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
        low, high = fraction_interval(int(numbers.sum()), len(numbers))
        return Estimate(float(numbers.mean()), low, high, len(numbers))
    standard_error = float(numbers.std(ddof=1) / len(numbers) ** 0.5)
    return _student(float(numbers.mean()), standard_error, len(numbers))


def fraction_interval(count: int, total: int) -> tuple[float, float]:
    """Return the 95% interval of a share (E. B. Wilson, "Probable inference", 1927)."""
    if total == 0:
        return 0.0, 1.0
    share, z2 = count / total, Z_95**2
    centre = (share + z2 / (2 * total)) / (1 + z2 / total)
    spread = Z_95 / (1 + z2 / total) * (share * (1 - share) / total + z2 / (4 * total**2)) ** 0.5
    return centre - spread if count else 0.0, centre + spread if count < total else 1.0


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
    from scipy import stats  # which `audit` does not need

    margin = float(stats.t.ppf(0.975, num_observations - 1)) * standard_error
    return Estimate(value, value - margin, value + margin, num_observations)
