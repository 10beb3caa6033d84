"""The statistics of `compare`, on simulated results."""

import numpy as np
import pytest
from scipy import stats

from nextscale.lab.compare.verdicts import judge_difference


def simulate(rng, num_variants, num_seeds, effect=0.0):
    """Return results [1 + variants, seeds] in which seeds differ much more than variants."""
    results = 10 * rng.normal(size=num_seeds) + rng.normal(size=(1 + num_variants, num_seeds))
    results[1:] += effect
    return results


@pytest.mark.nightly
@pytest.mark.parametrize("num_variants", [1, 5])
def test_equal_variants_rarely_get_any_verdict(num_variants, monkeypatch):
    # The slow search for the number of seeds that would be needed does not affect a verdict.
    monkeypatch.setattr("nextscale.lab.compare.verdicts.MAX_SEEDS", 3)
    rng = np.random.default_rng(0)
    has_wrong_verdict = []
    for _ in range(400):
        # Each simulated experiment has 3 seeds and no real effect.
        baseline, *variants = simulate(rng, num_variants, 3)
        verdicts = {judge_difference(v, baseline, num_variants).verdict for v in variants}
        has_wrong_verdict.append(verdicts != {"undecided"})
    # The expected share of experiments with a wrong verdict is `ALPHA` = 0.05.
    assert 0.02 < np.mean(has_wrong_verdict) < 0.08


def test_the_confidence_interval_matches_the_paired_t_test_of_scipy():
    values = [3.1, 4.4, 2.0, 5.9]
    reference = [3.0, 4.0, 1.2, 5.5]
    result = judge_difference(values, reference, 2)
    # With two comparisons, Bonferroni's correction gives the level 1 - 0.05 / 2.
    expected = stats.ttest_rel(values, reference).confidence_interval(0.975)
    assert (result.low, result.high) == pytest.approx(expected)
    # These are the mean of the values and the mean of the differences.
    assert (result.value, result.difference) == pytest.approx((3.85, 0.425))


def test_the_verdict_is_reversed_if_lower_values_are_better():
    higher = [2.0, 3.1, 4.0]
    lower = [1.0, 2.0, 3.1]
    # The third argument is the number of comparisons in the experiment.
    assert judge_difference(higher, lower, 1).verdict == "better"
    assert judge_difference(lower, higher, 1).verdict == "worse"
    assert judge_difference(higher, lower, 1, is_lower_better=True).verdict == "worse"
    assert judge_difference(lower, higher, 1, is_lower_better=True).verdict == "better"


def test_equal_results_are_undecided_and_no_number_of_seeds_would_help():
    # The fields are the verdict, the mean, the difference, its bounds, and the seeds needed.
    verdict = judge_difference([1.0, 2.0], [1.0, 2.0], num_comparisons=1)
    assert verdict == ("undecided", 1.5, 0, 0, 0, None)


def test_the_estimated_number_of_seeds_detects_the_effect_in_80_percent_of_cases():
    # The differences have the mean 1 and the standard deviation 2.
    num_seeds = judge_difference([-1.0, 1.0, 3.0], [0.0] * 3, 1).seeds_needed
    # Power tables of the t-test list 34 pairs for Cohen's d = 0.5 and a power of 0.8.
    assert num_seeds == 34
    rng = np.random.default_rng(0)
    # Simulated differences have the standard deviation sqrt(2), so this effect has d = 0.5.
    results = (simulate(rng, 1, num_seeds, effect=0.5**0.5) for _ in range(300))
    decided = [judge_difference(v, baseline, 1).verdict == "better" for baseline, v in results]
    # The bounds allow for the sampling error of 300 experiments around the power of 0.8.
    assert 0.72 < np.mean(decided) < 0.88


def test_differences_that_are_equal_by_chance_do_not_decide():
    """A share of 16 images has few possible values, so all seeds may have the same difference."""
    # All three differences are -0.125, but the values vary by just as much between seeds.
    verdict = judge_difference([0.5, 0.75, 0.625], [0.625, 0.875, 0.75], 1)
    assert verdict.verdict == "undecided"
    assert verdict.low < 0 < verdict.high

    # If the values do not vary either, a constant difference does decide.
    assert judge_difference([1.0] * 3, [0.0] * 3, 1).verdict == "better"
