"""The lower bound on the number of packs is compared with optimal packings and with formulas."""

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.packing.lower_bound import LEVELS, LowerBound
from nextscale.packing.strategies import Packing


def lower_bound(
    tokens: np.ndarray, costs: np.ndarray, packing: Packing, budget: float = math.inf
) -> int:
    bound = LowerBound(packing, budget)
    bound.add(tokens, costs)
    return bound.num_packs


def martello_toth(sizes: list[int], capacity: int) -> int:
    tokens = np.array(sizes, np.int64)
    return lower_bound(tokens, np.ones(len(tokens)), Packing("fixed_length", capacity))


def fewest_bins(sizes: list[int], capacity: int) -> int:
    """Return the optimal number of bins, by trying every bin for every item."""
    return fewest_packs([(size, 0) for size in sizes], capacity, 0)


@settings(max_examples=150, deadline=None)
@given(st.lists(st.integers(0, 20), max_size=7), st.sampled_from([20, 21]))
def test_the_bound_is_between_the_sum_and_the_best_packing(sizes: list[int], capacity: int) -> None:
    bound = martello_toth(sizes, capacity)
    assert math.ceil(sum(sizes) / capacity) <= bound <= fewest_bins(sizes, capacity)


@settings(max_examples=150, deadline=None)
@given(st.lists(st.integers(0, 30), max_size=40), st.integers(30, 41))
def test_the_bound_equals_the_formula_of_martello_and_toth(sizes: list[int], capacity: int) -> None:
    """This is their bound L2, in which `k` is the smallest item size that is counted."""
    bounds = []
    for k in range(capacity // 2 + 1):
        alone = [w for w in sizes if w > capacity - k]
        large = [w for w in sizes if capacity / 2 < w <= capacity - k]
        small = [w for w in sizes if k <= w <= capacity / 2]
        overflow = sum(small) - (len(large) * capacity - sum(large))
        bounds.append(len(alone) + len(large) + max(0, math.ceil(overflow / capacity)))
    assert martello_toth(sizes, capacity) == max(bounds)


def fewest_packs(items: list[tuple[int, int]], cap: int, budget: int) -> int:
    """Return the optimal number of packs for (tokens, cost) items, by trying all assignments."""

    def place(left: list[tuple[int, int]], rooms: tuple[tuple[int, int], ...], best: int) -> int:
        if len(rooms) >= best or not left:
            return min(len(rooms), best)
        t, c = left[0]
        rest = left[1:]
        for i, (a, b) in enumerate(rooms):
            if a >= t and b >= c:
                best = place(rest, (*rooms[:i], (a - t, b - c), *rooms[i + 1 :]), best)
        return place(rest, (*rooms, (cap - t, budget - c)), best)

    return place(sorted(items, reverse=True), (), len(items))


@pytest.mark.integration
@settings(max_examples=200, deadline=None)
@given(st.lists(st.tuples(st.integers(1, 20), st.integers(1, 20)), min_size=1, max_size=7))
def test_no_packing_by_tokens_and_cost_beats_the_bound(items: list[tuple[int, int]]) -> None:
    """Each item is (tokens, cost). A pack holds 20 tokens and a cost of 20."""
    packing = Packing(tokens_per_pack=20, token_slack=1.0)
    tokens, costs = np.array(items, np.int64).T
    bound = lower_bound(tokens, costs.astype(float), packing, 20.0)
    assert bound <= fewest_packs(items, 20, 20)

    # Adding the documents one by one gives the same bound.
    incremental = LowerBound(packing, 20.0)
    for i in range(len(items)):
        incremental.add(tokens[i : i + 1], costs[i : i + 1].astype(float))
    assert math.ceil(tokens.sum() / 20) <= incremental.num_packs == bound


def test_the_bound_counts_the_room_that_expensive_documents_waste() -> None:
    packing = Packing(tokens_per_pack=100, token_slack=1.0)
    # There are 10 expensive documents and 50 cheap ones.
    tokens = np.array([50] * 10 + [10] * 50)
    costs = np.array([90.0] * 10 + [10.0] * 50)
    # The total cost is 1,400, and the budget of a pack is 100.
    assert lower_bound(tokens, costs, packing, 100.0) == 14

    # Each of the 10 expensive documents leaves room for 2 cheap ones. The other 30 cheap documents
    # have 300 tokens, which need 3 more packs.
    costs[10:] = 5.0
    assert lower_bound(tokens, costs, packing, 100.0) == 13

    # With negligible costs, only the 1,000 tokens count.
    assert lower_bound(tokens, np.full(60, 1.0), packing, 100.0) == 10


def test_rounding_sizes_to_histogram_levels_hardly_changes_the_bound() -> None:
    # Each histogram level covers 40 sizes. With a capacity of `LEVELS`, no size is rounded.
    cap = 40 * LEVELS
    tokens = np.random.default_rng(0).integers(1, cap + 1, 20_000)
    exact = martello_toth((tokens // 40).tolist(), LEVELS)
    assert 0.9999 * exact <= martello_toth(tokens.tolist(), cap) <= 1.0001 * exact


def test_items_that_share_no_bin_need_one_each() -> None:
    """The arguments are the sizes of the items and the capacity of a bin."""
    assert martello_toth([6, 6, 6, 6], 10) == 4  # The total size alone would give 3.
    assert martello_toth([7, 7, 4, 4], 10) == 3  # A 4 does not fit beside a 7.


@pytest.mark.parametrize(("strategy", "bound"), [("fixed_compute", 4), ("fixed_length", 2)])
def test_the_bound_follows_the_tighter_of_the_token_and_cost_limits(
    strategy: str, bound: int
) -> None:
    packing = Packing(strategy, tokens_per_pack=100, token_slack=1.0)  # type: ignore[arg-type]
    # Two documents fit into 100 tokens, but only one fits into a budget of 10.
    tokens = np.full(4, 40)
    costs = np.full(4, 6.0)
    assert lower_bound(tokens, costs, packing, budget=10.0) == bound

    # Without a budget, only the tokens count. Without documents, no pack is needed.
    assert lower_bound(tokens, costs, packing) == 2
    assert lower_bound(tokens[:0], costs[:0], packing, 10.0) == 0


def test_the_bound_respects_the_batch_size() -> None:
    packing = Packing("batch_padding", tokens_per_pack=1000, batch_size=3)
    # Seven documents need three batches of at most three documents.
    assert lower_bound(np.full(7, 40), np.ones(7), packing) == 3
