"""Each strategy is tested on cases that are small enough to follow by hand."""

import math

import numpy as np
import pytest

from nextscale.packing.strategies import (
    Packing,
    assign_window,
    default_budget,
    pack_budget,
    padded_tokens,
)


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


def test_the_budget_depends_only_on_the_mean_and_maximum_cost() -> None:
    rng = np.random.default_rng(0)
    tokens = rng.integers(1, 5_000, 10_000)
    costs = tokens * rng.uniform(0.9, 1.4, 10_000) * 1e9
    packing = Packing(tokens_per_pack=4_000, token_slack=1.05)
    budget = default_budget(tokens, costs, packing)
    for _ in range(3):
        order = rng.permutation(10_000)
        assert default_budget(tokens[order], costs[order], packing) == budget
    cost_per_token = math.fsum(costs) / tokens.sum()
    # The token cap is 4,000 * 1.05 = 4,200.
    max_cost = costs[tokens <= 4_200].max()
    assert pack_budget(cost_per_token, max_cost, packing) == budget

    # At a cost of 2 per token, the mean pack costs 8,000. The most expensive document raises the
    # budget, but at most to 8,000 * 1.05.
    assert pack_budget(2.0, 7_000.0, packing) == 8_000.0
    assert pack_budget(2.0, 8_100.0, packing) == 8_100.0
    assert pack_budget(2.0, 9_000.0, packing) == 8_400.0
    assert math.isinf(pack_budget(2.0, 9_000.0, Packing("fixed_length")))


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
