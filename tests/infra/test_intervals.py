"""Intervals contain the true value as often as they claim."""

import numpy as np
import pytest
from scipy import stats

from nextscale.infra.intervals import estimate_mean, estimate_mmd, fraction_interval


def unit_vectors(rng, count, shift=0.0):
    vectors = rng.normal(size=(count, 16)) + shift
    return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)


def test_boolean_values_get_a_wilson_interval_and_nan_values_are_ignored():
    # An estimate is (value, low, high, count). The lower bound is 10 / (10 + 1.96**2).
    assert estimate_mean([True] * 10) == pytest.approx((1.0, 0.7225, 1.0, 10), abs=1e-4)
    assert estimate_mean([np.nan]) is None
    assert estimate_mean([0.5, np.nan]) == (0.5, None, None, 1)


def test_the_interval_contains_the_true_mean_in_95_percent_of_the_samples():
    # There are 1,000 samples of 5 values each, with a true mean of 3.
    estimates = map(estimate_mean, np.random.default_rng(0).normal(3, 2, (1000, 5)))
    assert np.mean([e.low < 3 < e.high for e in estimates]) == pytest.approx(0.95, abs=0.02)


def test_the_mmd_of_small_sets_is_unbiased_and_its_interval_covers_the_truth():
    rng = np.random.default_rng(0)
    equal_mmds = [
        estimate_mmd(unit_vectors(rng, 20), unit_vectors(rng, 30)).value for _ in range(300)
    ]
    # Equal distributions have an MMD of 0. An estimator with the diagonal would give about 50.
    assert abs(np.mean(equal_mmds)) < 1.5

    # For different distributions, about 95% of the intervals contain the mean estimate.
    estimates = [
        estimate_mmd(unit_vectors(rng, 40, 0.5), unit_vectors(rng, 60)) for _ in range(300)
    ]
    truth = np.mean([estimate.value for estimate in estimates])
    assert truth > 50
    assert 0.92 < np.mean([e.low < truth < e.high for e in estimates]) < 0.995


def test_the_interval_of_a_fraction_matches_the_wilson_interval_of_scipy() -> None:
    for count, total in ((0, 10), (3, 10), (5, 100), (100, 100)):
        expected = stats.binomtest(count, total).proportion_ci(method="wilson")
        assert fraction_interval(count, total) == pytest.approx(tuple(expected), abs=1e-6)

    # Without any observations, every fraction is possible.
    assert fraction_interval(0, 0) == (0, 1)
