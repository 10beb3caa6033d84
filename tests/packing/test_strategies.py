"""Each strategy is tested on cases that are small enough to follow by hand."""

import math
from itertools import product

import numpy as np
import pytest

from nextscale.packing.strategies import (
    TRIAL_DOCUMENTS,
    CostRange,
    Float64,
    Int64,
    Packing,
    Strategy,
    assign_window,
    budget_range,
    choose_budget,
    expected_waiting,
    padded_tokens,
)
from tests.packing.manifests import default_budget, default_limits


def packs(tokens: list[int], costs: list[float], packing: Packing, budget: float) -> list[int]:
    carries = np.zeros(len(tokens), np.int8)
    return assign_window(
        np.array(tokens), np.array(costs), packing, budget, carries, is_last=True
    ).tolist()


def test_fixed_compute_obeys_the_token_cap_and_the_budget() -> None:
    """`packs` takes tokens, costs, settings and a budget, and returns each document's pack."""
    packing = Packing(tokens_per_pack=100, token_slack=1.2)
    assert packing.token_cap == 120
    # Documents 0 and 1 reach both limits exactly, and so do documents 2 and 3.
    assert packs([60, 60, 40, 80], [50.0, 50.0, 60.0, 40.0], packing, 100.0) == [0, 0, 1, 1]
    # With low costs, only the token cap matters: each pack has 80 + 40 tokens.
    assert packs([80, 80, 40, 40], [10.0, 10.0, 10.0, 10.0], packing, 100.0) == [0, 1, 1, 0]


def test_fixed_length_ignores_cost_and_slack() -> None:
    packing = Packing("fixed_length", tokens_per_pack=100, token_slack=1.2)
    assert packing.token_cap == 100
    assert math.isinf(default_budget(np.array([50]), np.array([1.0]), packing))
    # Each pack has 70 + 30 tokens, whatever they cost. The result is each document's pack.
    assert packs([70, 70, 30, 30], [1.0, 1.0, 1e9, 1e9], packing, math.inf) == [0, 1, 1, 0]
    # The arrays are the number of documents, the tokens and the longest document of two packs.
    pack_counts = (np.array([2, 2]), np.array([100, 90]), np.array([70, 60]))
    assert padded_tokens(packing, *pack_counts).tolist() == [100, 100]


def test_batch_padding_keeps_the_order_of_documents() -> None:
    """`packs` returns the number of each document's batch."""
    packing = Packing("batch_padding", tokens_per_pack=100, batch_size=3)
    # The first batch is full with three documents. The second has two, because 40, 30 and 30
    # would be padded to 3 x 40 tokens.
    tokens = [10, 20, 30, 40, 30, 30, 100, 1]
    assert packs(tokens, [1.0] * 8, packing, math.inf) == [0, 0, 0, 1, 1, 2, 3, 4]
    # The arrays are the number of documents, the tokens and the longest document of two packs.
    pack_counts = (np.array([3, 2]), np.array([60, 70]), np.array([30, 40]))
    # The batches are padded to 3 x 30 and 2 x 40 tokens.
    assert padded_tokens(packing, *pack_counts).tolist() == [90, 80]


def test_the_budget_ranges_from_an_average_pack_to_a_pack_at_the_token_cap() -> None:
    # At a cost of 2 per token, the mean pack costs 8,000.
    limits = budget_range(2.0, Packing(tokens_per_pack=4_000, token_slack=1.05))
    assert limits == CostRange(lowest=8_000.0, highest=8_400.0)


@pytest.mark.parametrize("strategy", ["fixed_length", "batch_padding"])
def test_other_strategies_have_an_infinite_budget(strategy: Strategy) -> None:
    packing = Packing(strategy, tokens_per_pack=100)
    limits = budget_range(2.0, packing)
    assert limits == (math.inf, math.inf)
    assert choose_budget(np.full(1_000, 50), np.full(1_000, 100.0), packing, limits) == math.inf


@pytest.mark.parametrize(
    ("max_cost", "budget"), [(7_000.0, 8_000.0), (8_100.0, 8_100.0), (9_000.0, 8_400.0)]
)
def test_the_budget_of_a_small_sample_covers_its_highest_cost_within_the_range(
    max_cost: float, budget: float
) -> None:
    packing = Packing(tokens_per_pack=4_000, token_slack=1.05)
    limits = CostRange(8_000.0, 8_400.0)
    tokens = np.array([100, 3_000, 100])
    costs = np.array([200.0, max_cost, 200.0])
    assert choose_budget(tokens, costs, packing, limits) == budget


@pytest.mark.parametrize("cost_per_token", [0.0, 2.0])
def test_an_empty_sample_gets_the_lowest_budget(cost_per_token: float) -> None:
    """The mean cost per token is 0 if the whole dataset is empty."""
    limits = budget_range(cost_per_token, Packing())
    assert choose_budget(np.zeros(0, np.int64), np.zeros(0), Packing(), limits) == limits.lowest


@pytest.mark.parametrize("num_ranks", [1, 2, 5])
@pytest.mark.parametrize("costs", [[3.0], [2.0, 2.0], [5.0, 1.0, 9.0, 5.0, 2.5]])
def test_the_expected_waiting_is_the_mean_over_all_ways_to_draw_packs(
    costs: list[float], num_ranks: int
) -> None:
    maxima = [max(drawn_costs) for drawn_costs in product(costs, repeat=num_ranks)]
    expected = np.mean(maxima) / np.mean(costs) - 1
    assert expected_waiting(np.array(costs), num_ranks) == pytest.approx(expected, abs=1e-12)


def imbalance(tokens: Int64, costs: Float64, packing: Packing, budget: float) -> float:
    """Pack the documents, and return the cost of the most expensive pack divided by the mean."""
    pack_costs = np.bincount(packs(tokens.tolist(), costs.tolist(), packing, budget), costs)
    return float(pack_costs.max() / pack_costs.mean())


def test_the_budget_rises_if_the_mean_budget_leaves_gaps_that_texts_cannot_fill() -> None:
    # An average pack holds 3.7 images, and the texts can fill the gaps of only a few packs.
    rng = np.random.default_rng(0)
    tokens = rng.permutation(np.repeat([1_000, 50], [1_200, 1_000]))
    costs = tokens * 2.0
    packing = Packing(tokens_per_pack=3_700)
    limits = default_limits(tokens, costs, packing)
    budget = choose_budget(tokens, costs, packing, limits)
    assert limits.lowest < budget <= limits.highest
    assert imbalance(tokens, costs, packing, limits.lowest) > 1.15
    assert imbalance(tokens, costs, packing, budget) < 1.02


def texts_and_expensive_documents(num_expensive: int) -> tuple[Int64, Float64]:
    """Return documents that cost 1,200, followed by long and by short texts.

    A long text reaches the token cap of 1,250 at a cost of 1,000, so a higher budget cannot fill
    its pack further.
    """
    repeats = [num_expensive, 1_000, 10_000]
    tokens = np.repeat([1_000, 1_250, 100], repeats)
    costs = np.repeat([1_200.0, 1_000.0, 100.0], repeats)
    return tokens, costs


def test_a_rare_expensive_document_gets_its_own_pack_and_does_not_raise_the_budget() -> None:
    packing = Packing(tokens_per_pack=1_000)
    tokens, costs = texts_and_expensive_documents(1)
    budget = choose_budget(tokens, costs, packing, CostRange(1_000.0, 1_250.0))
    assert budget == 1_000.0
    numbers = packs(tokens.tolist(), costs.tolist(), packing, budget)
    assert numbers.count(numbers[0]) == 1


def test_frequent_expensive_documents_raise_the_budget() -> None:
    packing = Packing(tokens_per_pack=1_000)
    tokens, costs = texts_and_expensive_documents(1_000)
    assert choose_budget(tokens, costs, packing, CostRange(1_000.0, 1_250.0)) == 1_200.0


def test_documents_after_the_sample_do_not_change_the_budget() -> None:
    # The expensive documents would raise the budget to 1,200 if they were part of the sample.
    tokens = np.repeat([10, 1_000], [TRIAL_DOCUMENTS, 100])
    costs = np.repeat([10.0, 1_200.0], [TRIAL_DOCUMENTS, 100])
    packing = Packing(tokens_per_pack=1_000)
    assert choose_budget(tokens, costs, packing, CostRange(1_000.0, 1_250.0)) == 1_000.0


@pytest.mark.parametrize(
    "wrong",
    [
        {"token_slack": 0.9},
        {"window": 0},
        {"tokens_per_pack": 0},
        {"token_slack": math.nan},
        {"token_slack": math.inf},
        {"token_slack": 1e9},
        {"token_slack": 1e308},
        {"tokens_per_pack": 10**13},
        {"tokens_per_pack": 10**400},
        {"tokens_per_pack": 2**31 - 1},
        {"strategy": "fixed_length", "tokens_per_pack": 2**31},
        {"seed": 2**63},
        {"seed": -(2**63) - 1},
    ],
)
def test_settings_out_of_range_are_refused(wrong: dict) -> None:
    # The message names the last setting of the case.
    with pytest.raises(ValueError, match=list(wrong)[-1]):
        Packing(**wrong)


def test_packing_works_at_the_largest_allowed_token_cap() -> None:
    max_tokens = 2**31 - 1
    for packing in (Packing("fixed_length", max_tokens), Packing("fixed_compute", max_tokens, 1.0)):
        assert packing.token_cap == max_tokens
        # The first document fills pack 0, and the two halves share pack 1.
        assert packs(
            [max_tokens, max_tokens // 2, max_tokens // 2], [2.0, 1.0, 1.0], packing, 2.0
        ) == [0, 1, 1]


def test_documents_that_use_up_the_budget_exactly_share_one_pack() -> None:
    """Rounding the costs, such as 1/3, must not push a document into a second pack."""
    packing = Packing(tokens_per_pack=20_480, token_slack=1.0)
    for parts in (3, 5, 7, 10):
        tokens = [20_480 // parts] * parts
        costs = [1.0 / parts] * parts
        assert packs(tokens, costs, packing, 1.0) == [0] * parts
