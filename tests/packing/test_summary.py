"""The summary of a streamed plan is compared with sums over the whole plan."""

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.packing import summary
from nextscale.packing.plan import PLAN, plan_windows
from nextscale.packing.strategies import Packing, Strategy
from nextscale.packing.summary import PlanSummary
from tests.packing.manifests import default_budget, make_plan, manifest

STRATEGIES: list[Strategy] = ["fixed_compute", "fixed_length", "batch_padding"]


def rows_of(amounts: np.ndarray) -> pa.Table:
    """Return a plan with one document for each nonzero token count in [packs, components]."""
    pack, component = np.nonzero(amounts)
    n = len(pack)
    known = {
        "component": component,
        "num_tokens": amounts[pack, component],
        "cost": amounts[pack, component].astype(float),
        "pack": pack,
    }
    columns = [
        pa.array(known[field.name]).cast(field.type)
        if field.name in known
        else pa.nulls(n, field.type)
        for field in PLAN
    ]
    return pa.Table.from_arrays(columns, schema=PLAN)


@settings(max_examples=150, deadline=None)
@given(
    st.lists(st.tuples(st.integers(1, 150), st.floats(0.5, 3.0)), max_size=60),
    st.builds(
        Packing,
        strategy=st.sampled_from(STRATEGIES),
        tokens_per_pack=st.integers(50, 200),
        token_slack=st.sampled_from([1.0, 1.25]),
        batch_size=st.integers(1, 5),
        window=st.integers(1, 50),
    ),
)
def test_the_summary_has_the_totals_of_the_whole_plan(
    rows: list[tuple[int, float]], packing: Packing
) -> None:
    """Each row is (tokens, cost per token)."""
    tokens = np.array([t for t, _ in rows], np.int64)
    cost = tokens * np.array([c for _, c in rows])
    summary = PlanSummary(packing, default_budget(tokens, cost, packing))
    plan = make_plan(manifest(tokens, cost), packing, summary.budget)
    # Rejected documents have no pack, and get the number -1.
    pack = plan["pack"].fill_null(-1).to_numpy()
    # Add the plan pack by pack, because a table may end after any pack.
    ends = np.flatnonzero(np.diff(pack, append=-2)) + 1
    for start, stop in zip([0, *ends[:-1]], ends, strict=False):
        summary.add(plan.slice(start, stop - start))
    packed = plan.filter(plan["pack"].is_valid())
    assert summary.num_packs == pack.max(initial=-1) + 1
    assert summary.num_documents.sum() == len(packed)
    assert sum(summary.rejected.values()) == len(plan) - len(packed)
    assert summary.num_tokens == packed["num_tokens"].to_numpy().sum() == summary.tokens.sum()
    assert summary.lower_bound <= summary.num_packs
    if summary.num_packs:
        costs = np.bincount(packed["pack"].to_numpy(), packed["cost"].to_numpy())
        assert summary.imbalance == pytest.approx(costs.max() / costs.mean())
    else:
        assert (summary.lower_bound, summary.imbalance, summary.token_fill) == (0, 1.0, 1.0)

    # There is only one component, so it has all tokens and never deviates.
    assert summary.mixture.tolist() == [float(summary.num_packs > 0)]
    assert summary.deviation.tolist() == [0.0]


def test_the_deviation_is_the_largest_mixture_error_of_any_window_of_packs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rng = np.random.default_rng(0)
    shares = np.array([0.6, 0.3, 0.1])
    # Each of 3,000 packs divides 1,000 tokens among three components.
    amounts = rng.multinomial(1_000, shares, 3_000)
    # These 50 packs have too many tokens of component 0.
    amounts[1_000:1_050, 0] += 300
    table = rows_of(amounts)
    monkeypatch.setattr(summary, "MIN_DEVIATION_PACKS", 40)
    # The 3,000 packs have 2,961 windows of 40 packs.
    runs = np.stack([amounts[i : i + 40].sum(axis=0) for i in range(2_961)])
    expected = np.abs(runs / runs.sum(axis=1, keepdims=True) - shares).max(axis=0)

    def deviation(weights: np.ndarray) -> np.ndarray:
        plan_summary = PlanSummary(Packing(), 1e9, weights.tolist())
        # Add the plan in pieces of 17 packs.
        for start in range(0, 3_000, 17):
            pack = table["pack"].to_numpy()
            plan_summary.add(table.filter(pa.array((pack >= start) & (pack < start + 17))))
        assert plan_summary.tokens.tolist() == amounts.sum(axis=0).tolist()
        assert plan_summary.mixture == pytest.approx(amounts.sum(axis=0) / amounts.sum())
        return plan_summary.deviation

    # Weights are relative, so the factor 7 has no effect.
    assert deviation(7 * shares) == pytest.approx(expected)
    # With fewer and longer runs of packs, the result is only approximate.
    monkeypatch.setattr(summary, "MAX_RUNS", 512)
    assert deviation(shares) == pytest.approx(expected, rel=0.25)


def test_adding_a_pack_twice_or_out_of_order_is_refused() -> None:
    # The plan has three packs of one document each.
    table = rows_of(np.array([[10], [20], [30]]))
    plan_summary = PlanSummary(Packing(), 1e9)
    plan_summary.add(table.slice(0, 1))
    # Pack 1 must come next, so packs 0 and 2 are refused.
    for wrong_rows in (table.slice(0, 1), table.slice(2)):
        with pytest.raises(ValueError, match="follow 1 packs"):
            plan_summary.add(wrong_rows)
    plan_summary.add(table.slice(1))
    assert plan_summary.num_packs == 3


def test_documents_that_move_to_the_next_window_hardly_change_the_mixture() -> None:
    # No pack of the longer documents is full, so all of them could move to the next window.
    n = 40_000
    rng = np.random.default_rng(0)
    component = np.tile([0, 0, 0, 1], n // 4)
    tokens = np.where(component == 0, 100, rng.integers(250, 350, n))
    table = manifest(tokens, tokens, component=component)
    packing = Packing("fixed_length", tokens_per_pack=2_000, window=16_000)
    # Both components have the same weight: three documents of 100 tokens match one of about 300.
    plan_summary = PlanSummary(packing, float("inf"), (1, 1))
    for part in plan_windows([table], packing, float("inf")):
        plan_summary.add(part)
    # The deviation would be 0.48 if all of them moved.
    assert plan_summary.deviation.max() < 0.05
