"""95% confidence intervals for means, fractions, and the distance between two sets of images."""

from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

Z_95 = 1.959963984540054  # The 97.5% quantile of the normal distribution.
_BANDWIDTH = 1.0  # The width of the Gaussian kernel. Unit vectors are 0 to 2 apart.


class Estimate(NamedTuple):
    """A value and its 95% interval, which is None for a single observation."""

    value: float
    low: float | None
    high: float | None
    num_observations: int


def estimate_mean(values: ArrayLike) -> Estimate | None:
    """Return the mean of independent observations with its 95% confidence interval.

    NaN and infinite values are ignored, and the result is None if no value remains. If all values
    are 0 or 1, the interval is the Wilson score interval. Otherwise, it is Student's t-interval.
    """
    numbers = np.asarray(values, np.float64)
    numbers = numbers[np.isfinite(numbers)]
    if len(numbers) == 0:
        return None
    if len(numbers) == 1:
        return Estimate(float(numbers[0]), low=None, high=None, num_observations=1)

    if np.isin(numbers, (0, 1)).all():
        low, high = fraction_interval(int(numbers.sum()), len(numbers))
        return Estimate(float(numbers.mean()), low, high, len(numbers))
    standard_error = float(numbers.std(ddof=1) / len(numbers) ** 0.5)
    return _student_estimate(float(numbers.mean()), standard_error, len(numbers))


def fraction_interval(count: int, total: int) -> tuple[float, float]:
    """Return the 95% Wilson score interval of the fraction ``count / total``.

    Source: E. B. Wilson, "Probable inference" (1927).
    """
    if total == 0:
        return 0.0, 1.0

    fraction = count / total
    z_squared = Z_95**2
    denominator = 1 + z_squared / total
    centre = (fraction + z_squared / (2 * total)) / denominator
    variance = fraction * (1 - fraction) / total + z_squared / (4 * total**2)
    margin = Z_95 / denominator * variance**0.5

    low = centre - margin if count else 0.0
    high = centre + margin if count < total else 1.0
    return low, high


def estimate_mmd(first: NDArray[np.floating], second: NDArray[np.floating]) -> Estimate:
    """Return 1,000 times the squared maximum mean discrepancy (MMD) of two sets of embeddings.

    The estimator is unbiased (Gretton et al., "A Kernel Two-Sample Test", 2012, equation 3), so it
    may be negative. The 95% interval comes from the jackknife, and is too wide if the two
    distributions are equal.

    Args:
        first: Unit vectors [m, d], with m >= 3.
        second: Unit vectors [n, d], with n >= 3.
    """

    def kernel(a: NDArray[np.floating], b: NDArray[np.floating]) -> NDArray[np.float64]:
        # This is the Gaussian kernel, because -|a - b|^2 / 2 equals a.b - 1 for unit vectors.
        exponents: NDArray[np.float64] = a.astype(np.float64) @ b.T - 1
        exponents /= _BANDWIDTH**2
        values: NDArray[np.float64] = 1000 * np.exp(exponents)
        return values

    # MMD^2 is the mean kernel within each of the two sets, minus twice the mean across them.
    across = kernel(first, second)
    value = -2 * across.mean()
    variance = 0.0
    for features, mean_across in (first, across.mean(axis=1)), (second, across.mean(axis=0)):
        size = len(features)
        within = kernel(features, features)
        mean_within = (within.sum(axis=1) - within.diagonal()) / (size - 1)
        value += mean_within.mean()
        # Up to a constant, entry i is the estimate without image i.
        leave_one_out = 2 * mean_across / (size - 1) - 2 * mean_within / (size - 2)
        variance += (size - 1) * leave_one_out.var()
    return _student_estimate(float(value), float(np.sqrt(variance)), min(len(first), len(second)))


def _student_estimate(value: float, standard_error: float, num_observations: int) -> Estimate:
    """Return a value with its 95% interval from Student's t-distribution."""
    from scipy import stats  # Imported late, because `audit` works without SciPy.

    margin = float(stats.t.ppf(0.975, num_observations - 1)) * standard_error
    return Estimate(value, value - margin, value + margin, num_observations)
