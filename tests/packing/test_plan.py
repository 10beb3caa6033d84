"""Plans contain every document once, within all limits, for any split into batches."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.packing.best_fit import MAX_CARRIES
from nextscale.packing.blend import blend
from nextscale.packing.plan import MANIFEST, plan_windows
from nextscale.packing.strategies import Packing, Strategy
from nextscale.packing.summary import PlanSummary
from tests.packing.manifests import default_budget, make_plan, manifest

STRATEGIES: list[Strategy] = ["fixed_compute", "fixed_length", "batch_padding"]
Row = tuple[int, float, int]  # tokens, cost per token, component

documents = st.lists(
    st.tuples(st.integers(1, 50), st.floats(0.5, 3.0), st.integers(0, 2)),
    max_size=60,
)
packings = st.builds(
    Packing,
    strategy=st.sampled_from(STRATEGIES),
    tokens_per_pack=st.integers(50, 200),
    token_slack=st.sampled_from([1.0, 1.25]),
    batch_size=st.integers(1, 5),
    window=st.integers(1, 50),
)


def table_of(rows: list[Row]) -> pa.Table:
    """Return a manifest of the documents d0, d1, ..., with their row numbers in `extra`."""
    tokens, per_token, component = zip(*rows, strict=True) if rows else ([], [], [])
    table = manifest(
        np.array(tokens, np.int64),
        np.array(tokens, np.float64) * np.array(per_token, np.float64),
        component=np.array(component, np.int64),
    )
    return table.append_column("extra", pa.array(range(len(rows)), pa.int64()))


def cut(table: pa.Table, ends: list[int]) -> list[pa.Table]:
    ends = sorted(min(end, len(table)) for end in ends)
    return [
        table.slice(start, stop - start)
        for start, stop in zip([0, *ends], [*ends, len(table)], strict=True)
    ]


def planned(batches: list[pa.Table], packing: Packing, budget: float) -> pa.Table:
    tables = list(plan_windows(batches, packing, budget))
    schema = pa.schema([*MANIFEST, ("extra", pa.int64()), ("pack", pa.int64())]).append(
        pa.field("position", pa.int32())
    )
    assert all(table.schema.equals(schema) and len(table) for table in tables)
    packs = [set(table["pack"].to_pylist()) for table in tables]
    assert sum(map(len, packs)) == len(set().union(*packs))  # No pack spans two tables.
    return pa.concat_tables([schema.empty_table(), *tables])


@settings(max_examples=100, deadline=None)
@given(documents, packings, st.lists(st.integers(0, 60), max_size=8), st.floats(50, 300))
def test_each_row_is_in_one_pack_for_any_split_into_batches(
    rows: list[Row], packing: Packing, ends: list[int], budget: float
) -> None:
    table = table_of(rows)
    if packing.strategy != "fixed_compute":
        budget = float("inf")
    # The plan does not change if the table is cut into batches at `ends`.
    packed = planned([table], packing, budget)
    assert packed.equals(planned(cut(table, ends), packing, budget))

    # Each row appears once and unchanged. The column `extra` has its original row number.
    assert sorted(packed["extra"].to_pylist()) == [*range(len(rows))]
    assert packed.select(table.column_names).equals(table.take(packed["extra"]))

    # Each pack has consecutive positions, and respects the token cap and the budget.
    pack = packed["pack"].to_numpy()
    position = packed["position"].to_numpy()
    for number in range(int(pack.max(initial=-1)) + 1):
        pack_rows = np.flatnonzero(pack == number)
        tokens, cost = (packed[name].to_numpy()[pack_rows] for name in ("num_tokens", "cost"))
        assert position[pack_rows].tolist() == list(range(len(pack_rows))) != []
        padded = tokens.max() * len(tokens) if packing.strategy == "batch_padding" else tokens.sum()
        assert padded <= packing.token_cap
        # Only a document that has its own pack may exceed the budget.
        assert cost.sum() <= budget * (1 + 1e-8) or len(pack_rows) == 1
    assert (np.diff(pack) >= 0).all()


def mixture(n: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the tokens and partly quadratic costs of texts, images and long documents."""
    rng = np.random.default_rng(0)
    text = rng.lognormal(5.3, 1.0, n).clip(8, 4_000).astype(int)
    kind = rng.choice(3, n, p=[0.75, 0.23, 0.02])
    image = rng.integers(3_419, 3_790, n)
    tokens = np.choose(kind, [text, image, 4 * image])
    return tokens, tokens * 71_040.0 + tokens.astype(float) ** 2


def test_fixed_compute_balances_cost_and_fills_its_packs() -> None:
    tokens, cost = mixture(30_000)

    def summarize(packing: Packing) -> PlanSummary:
        summary = PlanSummary(packing, default_budget(tokens, cost, packing))
        summary.add(make_plan(manifest(tokens, cost), packing, summary.budget))
        return summary

    # `imbalance` is the cost of the most expensive pack divided by the mean cost.
    fixed_compute = summarize(Packing(window=8_192))
    assert fixed_compute.imbalance < 1.01
    assert fixed_compute.num_packs <= 1.005 * fixed_compute.lower_bound

    # Packing by length also needs at most 0.5% more packs than the bound, but has uneven costs.
    fixed_length = summarize(Packing("fixed_length", window=8_192))
    assert fixed_length.num_packs <= 1.005 * fixed_length.lower_bound
    assert fixed_length.imbalance > 1.05 > fixed_compute.imbalance

    # Padded batches waste more than 40% of their tokens, and packs less than 1%.
    batch_padding = summarize(Packing("batch_padding"))
    assert batch_padding.token_fill < 0.6 < 0.99 < fixed_length.token_fill


def test_the_order_of_packs_and_documents_does_not_depend_on_size() -> None:
    tokens, cost = mixture(30_000)
    packing = Packing(window=8_192)
    plan = make_plan(manifest(tokens, cost), packing, default_budget(tokens, cost, packing))
    plan = plan.filter(plan["pack"].is_valid())
    pack, position, length = (plan[name].to_numpy() for name in ("pack", "position", "num_tokens"))
    num_documents = np.bincount(pack)

    # Early packs do not have more or fewer documents than late packs.
    assert abs(np.corrcoef(np.arange(len(num_documents)), num_documents)[0, 1]) < 0.1
    # Within a pack, the documents are not sorted by length.
    assert abs(np.corrcoef(position / num_documents[pack], length)[0, 1]) < 0.1


def test_documents_of_badly_filled_packs_move_to_the_next_window() -> None:
    packing = Packing("fixed_length", 1_000, window=10)

    def num_packs(sizes: list[int]) -> int:
        plan = make_plan(manifest(sizes, np.ones(len(sizes))), packing, float("inf"))
        return pc.max(plan["pack"]).as_py() + 1

    # Two documents of 600 tokens never share a pack, but each can wait for one of 400 tokens
    # in the next window.
    assert num_packs([600] * 10 + [400] * 10) == 10
    assert num_packs([600] * 1_000) == 1_000


def test_a_document_moves_to_later_windows_only_a_limited_number_of_times() -> None:
    # Each window adds one short document, so no pack ever becomes full.
    packing = Packing("fixed_length", 1_000, window=1)
    packed = planned([table_of([(10, 1.0, 0)] * 10)], packing, float("inf"))

    # A pack is closed when its first document has moved `MAX_CARRIES` times.
    expected = [row // (MAX_CARRIES + 1) for row in range(10)]
    assert packed.sort_by("extra")["pack"].to_pylist() == expected


@pytest.mark.parametrize("window", [1, 2, 4, 7, 14])
def test_padded_batches_continue_across_windows(window: int) -> None:
    packing = Packing("batch_padding", 1_000, batch_size=3, window=window)
    packed = planned([table_of([(10, 1.0, 0)] * 14)], packing, float("inf"))
    packed = packed.sort_by("extra")
    assert packed["extra"].to_pylist() == list(range(14))
    assert packed["pack"].to_pylist() == [row // 3 for row in range(14)]


def test_components_are_spread_evenly_over_packs() -> None:
    rng = np.random.default_rng(0)
    # Each of the four windows has the same number of documents of each component.
    window_components = np.repeat([0, 1, 2], [3_500, 1_400, 100])
    component = np.concatenate([rng.permutation(window_components) for _ in range(4)])
    # The documents of the three components are short, medium and long.
    tokens = np.choose(component, [rng.integers(10, 200, 20_000), 1_900, 7_000])
    pairs = zip(tokens.tolist(), component.tolist(), strict=True)
    table = table_of([(t, 1.0, c) for t, c in pairs])
    packing = Packing("fixed_length", tokens_per_pack=10_000, window=5_000)

    # Blend the components into one stream, and plan its packs.
    streams = [iter([table.filter(pa.array(component == i))]) for i in range(3)]
    batches = list(blend(streams, np.bincount(component, tokens).tolist()))
    packed = planned(batches, packing, float("inf"))

    # Sum the tokens into an array [packs, components].
    pack = packed["pack"].to_numpy()
    num_packs = int(packed["pack"].to_numpy().max()) + 1
    cells = pack * 3 + packed["component"].to_numpy()
    pack_tokens = np.bincount(cells, packed["num_tokens"].to_numpy(), 3 * num_packs).reshape(-1, 3)

    # In any 100 consecutive packs, the token shares are close to the overall shares.
    overall_shares = pack_tokens.sum(axis=0) / pack_tokens.sum()
    for start in range(0, num_packs - 100, 50):
        run_tokens = pack_tokens[start : start + 100].sum(axis=0)
        assert np.abs(run_tokens / run_tokens.sum() - overall_shares).max() < 0.03


def images(rng: np.random.Generator, size: int, n: int) -> tuple[np.ndarray, np.ndarray]:
    """Tokens of captioned images in 40 shapes, and whether they have lost their prompts."""
    is_dropped = rng.random(n) < 0.1
    shapes = rng.integers(0.9 * size, 1.05 * size, 40)
    return rng.choice(shapes, n) + ~is_dropped * rng.integers(20, 200, n), is_dropped


@pytest.mark.parametrize("strategy", ["fixed_compute", "fixed_length"])
@pytest.mark.parametrize("dataset", ["posts", "level 256", "level 1024", "mixture"])
def test_steps_represent_the_dataset_about_as_well_as_shuffled_documents(
    dataset: str, strategy: Strategy
) -> None:
    """The marked documents are shorter than the others: posts, or images without a prompt."""
    rng = np.random.default_rng(0)
    n = 100_000
    tokens, is_marked = images(rng, 9_600 if dataset == "level 1024" else 850, n)
    if dataset == "posts":
        is_marked = rng.random(n) < 0.8
        tokens = (np.where(is_marked, 300, 2_000) * rng.lognormal(0, 0.5, n)).astype(int)
    elif dataset == "mixture":
        is_text = rng.random(n) < 0.6
        tokens = np.where(is_text, rng.lognormal(5.5, 0.8, n).astype(int), 4 * tokens)
        is_marked &= ~is_text
    # The cost has a linear term, and a quadratic term for attention.
    cost = tokens * 71_040.0 + tokens.astype(float) ** 2
    packing = Packing(strategy)
    rows = manifest(tokens, cost, token_row=np.arange(n))
    plan = pa.concat_tables(plan_windows([rows], packing, default_budget(tokens, cost, packing)))
    pack = plan["pack"].to_numpy()
    planned_order = plan["token_row"].to_numpy()

    def deviations(steps: np.ndarray, order: np.ndarray) -> np.ndarray:
        # Compare each step's share of marked tokens with the share in the whole dataset.
        shares = np.bincount(steps, (tokens * is_marked)[order]) / np.bincount(steps, tokens[order])
        return np.abs(shares[:-1] - tokens[is_marked].sum() / tokens.sum())

    shuffled = rng.permutation(n)
    for size in (4, 64):
        # The reference cuts the shuffled documents into steps of `size` average packs.
        steps = np.cumsum(tokens[shuffled]) * (pack[-1] + 1) // (size * tokens.sum() + 1)
        actual = deviations(pack // size, planned_order)
        expected = deviations(steps, shuffled)
        # On average, the steps may deviate 30% more than those of the reference.
        assert actual.mean() < 1.3 * expected.mean()
        # The maximum also covers the steps at the boundary between two windows.
        assert actual.max() < 2 * expected.max()


def test_memory_does_not_grow_with_the_stream() -> None:
    rows = table_of([(n, 1.0, n % 3) for n in range(1, 2_001)])

    def peak(batches: int) -> int:
        initial_bytes = pa.total_allocated_bytes()
        peak_bytes = 0
        packing = Packing("fixed_length", tokens_per_pack=5_000, window=2_000)
        for _ in plan_windows((rows for _ in range(batches)), packing, float("inf")):
            peak_bytes = max(peak_bytes, pa.total_allocated_bytes() - initial_bytes)
        return peak_bytes

    # Keeping all batches would need five times the memory for five times as many.
    assert peak(40) < 1.5 * peak(8)


def test_an_empty_input_yields_no_tables() -> None:
    assert list(plan_windows([], Packing(), 1.0)) == []
    assert list(plan_windows([table_of([])], Packing(), 1.0)) == []


def test_a_document_above_the_budget_gets_its_own_pack() -> None:
    # Document 1 costs 450. The tokens of all three documents would fit into one pack.
    table = table_of([(5, 1.0, 0), (50, 9.0, 0), (5, 1.0, 0)])
    packed = planned([table], Packing(tokens_per_pack=100), budget=400.0)
    pack = packed.sort_by("extra")["pack"].to_pylist()
    assert pack[0] == pack[2] != pack[1]


def test_a_document_with_an_invalid_cost_or_too_many_tokens_raises_an_error() -> None:
    # A pack holds 100 tokens.
    packing = Packing("fixed_length", 100)
    # Each row is (tokens, cost per token, component).
    for row, message in (
        ((5, 0.0, 0), "document d1 has 5 tokens and cost 0"),
        ((101, 1.0, 0), "document d1 has 101 tokens"),
        ((50, np.inf, 0), "document d1 has 50 tokens and cost inf"),
        ((50, np.nan, 0), "document d1 has 50 tokens and cost nan"),
    ):
        with pytest.raises(ValueError, match=message):
            list(plan_windows([table_of([(5, 1.0, 0), row])], packing, 400.0))


def test_a_document_may_have_from_one_token_to_the_token_cap() -> None:
    packing = Packing("fixed_length", 100)
    [packed] = plan_windows([manifest([1, 100], [1.0, 1.0])], packing, 400.0)
    assert packed["pack"].to_pylist() == [0, 1]
    with pytest.raises(ValueError, match="document d0 has 0 tokens"):
        list(plan_windows([manifest([0], [1.0])], packing, 400.0))
