"""The step simulator is compared with plain loops, bounds and worked examples."""

import math
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.simulate import Lengths, PackStatistics, pack_lengths, simulate, sum_packs
from nextscale.packing.strategies import Packing, Strategy
from tests.packing.manifests import text_lengths

TOKENS = Coefficients(per_token=1.0, per_pair=0.0, per_loss=0.0)
STRATEGIES: list[Strategy] = ["fixed_compute", "fixed_length", "batch_padding"]


def lengths(num_tokens: list[int]) -> Lengths:
    """Return the counts of causal texts that have a loss on all tokens but the first."""
    tokens = np.array(num_tokens, np.int64)
    return text_lengths(tokens, tokens - 1, tokens * (tokens + 1) // 2)


def packs(costs: list[float]) -> PackStatistics:
    """Packs of these costs and of 1, 2, 3, ... tokens, without padding."""
    tokens = np.arange(1, len(costs) + 1)
    values = np.array(costs)
    return PackStatistics(Packing(), 0, {}, tokens * 0 + 1, tokens, tokens, values, values, values)


@settings(max_examples=200, deadline=None)
@given(st.lists(st.floats(0.1, 10), min_size=1, max_size=60), st.integers(1, 5), st.integers(1, 4))
def test_a_step_takes_as_long_as_its_slowest_rank(
    costs: list[float], ranks: int, micro_steps: int
) -> None:
    per_step = ranks * micro_steps
    steps = len(costs) // per_step
    if not steps:
        with pytest.raises(ValueError, match="do not fill a step"):
            simulate(packs(costs), num_ranks=ranks, micro_steps=micro_steps)
        return

    # Ranks wait for each other either after each step or after each micro-step.
    step_barrier, micro_barrier = (
        simulate(packs(costs), num_ranks=ranks, micro_steps=micro_steps, barrier=barrier)
        for barrier in ("step", "micro_step")
    )

    # Compute the duration of each step in a plain loop.
    for t in range(steps):
        pack_costs = {
            (m, r): costs[t * per_step + m * ranks + r]
            for m in range(micro_steps)
            for r in range(ranks)
        }
        by_rank = [sum(pack_costs[m, r] for m in range(micro_steps)) for r in range(ranks)]
        assert step_barrier.step_cost[t] == pytest.approx(max(by_rank))
        duration = sum(max(pack_costs[m, r] for r in range(ranks)) for m in range(micro_steps))
        assert micro_barrier.step_cost[t] == pytest.approx(duration)

    # More barriers only wait longer, and no schedule beats ranks that never wait.
    assert (micro_barrier.step_cost >= step_barrier.step_cost - 1e-9).all()
    assert micro_barrier.imbalance >= step_barrier.imbalance - 1e-9 >= 1 - 2e-9
    # The ideal duration is at least the mean work per rank, and at least the largest pack cost.
    bound = step_barrier.efficiency * step_barrier.step_cost.sum()
    assert bound >= sum(costs[: steps * per_step]) / ranks - 1e-6
    assert bound >= max(costs[: steps * per_step]) - 1e-6
    assert step_barrier.step_cost.sum() >= bound - 1e-6
    assert 0 < micro_barrier.efficiency <= step_barrier.efficiency + 1e-9 <= 1 + 2e-9

    # The time is divided into documents, padding (none here) and waiting.
    assert sum(step_barrier.time_fractions) == pytest.approx(1)
    assert step_barrier.time_fractions[1] == pytest.approx(0, abs=1e-9)
    assert step_barrier.time_fractions[2] == pytest.approx(1 - 1 / step_barrier.imbalance, abs=1e-9)
    # The helper `packs` gives the packs 1, 2, 3, ... tokens.
    assert step_barrier.num_tokens == sum(range(1, steps * per_step + 1))


def test_the_cost_of_a_pack_includes_the_padding_of_its_strategy() -> None:
    tokens = np.array([10, 4, 6, 4])
    loss = np.array([5, 2, 3, 2])
    pairs = tokens * (tokens + 1) // 2
    cells = np.array([4, 0, 1, 0])
    code_targets = np.array([4, 0, 2, 0])
    documents = Lengths(tokens, loss, pairs, cells, code_targets)
    coefficients = Coefficients(
        per_token=1.0,
        per_pair=100.0,
        per_loss=10_000.0,
        per_pack=7.0,
        per_cell=0.25,
        per_code_target=3_000.0,
    )

    # `total` returns the cost of the pack and its number of tokens with padding.
    def total(packing: Packing) -> tuple[float, int]:
        # All 4 documents are in pack 0. The returned cost excludes `per_pack`.
        packed = sum_packs(np.zeros(4, np.int64), documents, packing, coefficients, 1, {})
        document_costs = cost((tokens, loss, pairs, cells, code_targets), coefficients)
        assert packed.document_cost.tolist() == [document_costs.sum()]
        assert packed.max_document_cost.tolist() == [document_costs.max()]
        return packed.cost.sum() - 7.0, int(packed.padded_tokens.sum())

    # Padding adds neither targets nor cells.
    text_targets = loss - code_targets
    unpadded_cost = 10_000 * text_targets.sum() + 3_000 * code_targets.sum() + 0.25 * cells.sum()
    attention_cost = 100 * int(pairs.sum())

    # The documents have 24 tokens, and `fixed_compute` adds no padding.
    assert total(Packing(tokens_per_pack=24)) == (24 + attention_cost + unpadded_cost, 24)
    # With `fixed_length`, the 6 padding tokens cost only `per_token`.
    fixed = Packing("fixed_length", tokens_per_pack=30)
    assert total(fixed) == (30 + attention_cost + unpadded_cost, 30)
    padded = Packing("batch_padding", tokens_per_pack=40, batch_size=4)
    # All 4 documents are padded to 10 tokens, which have 10 * 11 / 2 = 55 causal pairs.
    assert total(padded) == (40 + 100 * 4 * 55 + unpadded_cost, 40)


def test_equal_packs_keep_every_rank_busy() -> None:
    simulation = simulate(packs([2.0] * 32), num_ranks=8, micro_steps=2)
    assert simulation.imbalance == simulation.efficiency == 1.0
    # The packs have 1 to 32 tokens, so 33 / 2 on average, and each costs 2.
    assert simulation.throughput == pytest.approx(33 / 2 / 2.0)


@settings(max_examples=100, deadline=None)
@given(
    st.lists(st.integers(1, 150), min_size=1, max_size=60),
    st.builds(
        Packing,
        strategy=st.sampled_from(STRATEGIES),
        tokens_per_pack=st.integers(150, 300),
        token_slack=st.sampled_from([1.0, 1.25]),
        batch_size=st.integers(1, 5),
        window=st.integers(1, 50),
        seed=st.integers(0, 3),
    ),
)
def test_packing_lengths_is_deterministic_and_preserves_the_totals(
    num_tokens: list[int], packing: Packing
) -> None:
    coefficients = Coefficients(
        per_token=5.0, per_pair=1.0, per_loss=2.0, per_cell=3.0, per_code_target=0.5
    )
    texts = lengths(num_tokens)
    documents = replace(
        texts, num_cells=texts.num_tokens // 2, num_code_targets=texts.num_loss // 3
    )
    packed = pack_lengths(documents, packing, coefficients)
    num_left_out = sum(packed.left_out.values())
    assert packed.num_documents.sum() == len(num_tokens) - num_left_out
    assert packed.lower_bound <= packed.num_packs
    assert packed.padded_tokens.max() <= packing.token_cap
    assert (packed.cost >= packed.document_cost - 1e-6).all()
    assert (packed.max_document_cost <= packed.document_cost + 1e-6).all()
    if not num_left_out:
        assert packed.num_tokens.sum() == sum(num_tokens)
        document_costs = cost(documents.counts, coefficients)
        assert packed.document_cost.sum() == pytest.approx(math.fsum(document_costs))
    repacked = pack_lengths(documents, packing, coefficients)
    assert np.array_equal(packed.cost, repacked.cost)


def test_documents_over_a_limit_are_left_out_and_counted() -> None:
    # The default slack of 1.25 gives a cap of 125 tokens, which the last document exceeds.
    packed = pack_lengths(lengths([50] * 40 + [130]), Packing(tokens_per_pack=100), TOKENS)
    assert packed.left_out == {"over_token_cap": 1}
    assert packed.num_documents.sum() == 40

    # All 41 documents have 50 tokens, but the last has a million attended pairs.
    pairs = np.array([1] * 40 + [10**6])
    costly = text_lengths(np.full(41, 50), np.zeros(41, np.int64), pairs)
    packed = pack_lengths(costly, Packing(tokens_per_pack=100), Coefficients(1.0, 1.0, 0.0))
    assert packed.left_out == {"over_budget": 1}

    # It is an error if all documents are left out.
    with pytest.raises(ValueError, match="no document fits into a pack of 10 tokens"):
        pack_lengths(lengths([50]), Packing("fixed_length", tokens_per_pack=10), TOKENS)
    with pytest.raises(ValueError, match="no document fits into a pack"):
        pack_lengths(lengths([]), Packing(), TOKENS)


def test_the_statistics_of_a_pack_are_the_sums_over_its_documents() -> None:
    # Pack 0 has the document of 5 tokens, and pack 1 has those of 3 and 7. Each token costs 1. The
    # last two arguments, the lower bound and `left_out`, are only copied to the result.
    packed = sum_packs(
        np.array([1, 0, 1]), lengths([3, 5, 7]), Packing("fixed_length", 20), TOKENS, 1, {"a": 0}
    )
    assert packed.num_tokens.tolist() == [5, 10]
    assert packed.cost.tolist() == [20.0, 20.0]
    assert packed.document_cost.tolist() == packed.num_tokens.tolist()
    # The documents fill 15 of the 2 * 20 padded tokens.
    assert (packed.fill, packed.imbalance, packed.left_out) == (15 / 40, 1.0, {"a": 0})
