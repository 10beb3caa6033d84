"""Best fit in two dimensions: valid, tight, bounded."""

import sys

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.packing.best_fit import MAX_CARRIES, MAX_EMPTIED, best_fit, pack_window

CAPACITY = 1_000
items = st.lists(st.tuples(st.integers(0, CAPACITY), st.integers(1, CAPACITY)), min_size=1)


@pytest.mark.integration
@settings(max_examples=200, deadline=None)
@given(items, st.booleans())
def test_every_item_is_in_one_bin_and_no_bin_overflows(
    sizes: list[tuple[int, int]], last: bool
) -> None:
    first, second = np.array(sizes, np.int64).T
    num_carries = np.zeros(len(first), np.int8)
    packed = pack_window(first, second, CAPACITY, num_carries, last)

    # The bin -1 defers an item to the next window, which the last window must not do.
    assert not last or packed.min() >= 0
    for bins in (best_fit(first, second, CAPACITY), packed):
        assert bins.shape == first.shape
        assert set(bins) - {-1} == set(range(bins.max() + 1))  # Bins are numbered without gaps.
        inside = bins >= 0
        for size in (first[inside], second[inside]):
            assert np.bincount(bins[inside], weights=size).max(initial=0) <= CAPACITY


@settings(max_examples=100, deadline=None)
@given(items)
def test_almost_all_bins_are_more_than_half_full(sizes: list[tuple[int, int]]) -> None:
    """A bin is only opened if an item fits nowhere, but the search for a fit is bounded."""
    first, second = np.array(sizes, np.int64).T
    bins = best_fit(first, second, CAPACITY)
    fill = np.maximum(np.bincount(bins, weights=first), np.bincount(bins, weights=second))

    # The fullest bin is left out, and up to 16 of the others may be at most half full.
    assert (np.sort(fill)[:-1] * 2 > CAPACITY).sum() >= len(fill) - 1 - 16


def test_exact_fits_are_found() -> None:
    # Each two neighbouring sizes add up to the capacity of 1,000.
    sizes = np.array([600, 400, 700, 300, 500, 500], np.int64)
    bins = best_fit(sizes, np.ones(6, np.int64), CAPACITY)
    assert bins[0] == bins[1]
    assert bins[2] == bins[3]
    assert bins[4] == bins[5]


def test_an_item_skips_a_bin_in_which_only_its_first_size_fits() -> None:
    # The capacity is 1,000 for both sizes. Item 0 leaves room for only 100 of the second size.
    first = np.array([500, 500, 400], np.int64)
    second = np.array([900, 200, 300], np.int64)
    bins = best_fit(first, second, CAPACITY)
    assert bins[1] == bins[2] != bins[0]


def count_executed_lines(first: np.ndarray, second: np.ndarray) -> int:
    """Return how many lines of Python `best_fit` executes, as a repeatable measure of its work."""
    num_lines = 0

    def trace(frame, event, argument):
        nonlocal num_lines
        num_lines += event == "line"
        return trace

    previous_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        best_fit(first, second, CAPACITY)
    finally:
        sys.settrace(previous_trace)
    return num_lines


@pytest.mark.parametrize("kind", ["equal", "lonely", "tiny", "opposed", "one_sided"])
def test_no_input_makes_it_quadratic(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # Compiled code cannot be traced, so Numba is disabled.
    monkeypatch.setattr("nextscale.packing.best_fit.MIN_COMPILED", sys.maxsize)

    def work(n: int) -> int:
        rng = np.random.default_rng(0)
        tiny = rng.integers(1, 3, n)
        varied = rng.integers(1, 900, n)
        first, second = {
            "equal": (np.full(n, 50), np.full(n, 50)),
            "lonely": (np.full(n, 600), np.full(n, 600)),
            "tiny": (tiny, tiny),
            "opposed": (varied, 901 - varied),
            "one_sided": (np.full(n, 600), tiny),  # Every bin is a candidate, but none fits.
        }[kind]
        return count_executed_lines(first, second)

    assert 2 < work(4_000) / work(1_000) < 6  # Linear work gives 4, and quadratic work 16.


def test_compiled_code_gives_the_same_bins(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = np.random.default_rng(0).integers(1, CAPACITY // 3, (2, 4000))
    # Earlier tests count towards the threshold for compiling, so reset the counter.
    monkeypatch.setattr("nextscale.packing.best_fit._num_items", 0)
    interpreted = best_fit(first, second, CAPACITY)
    monkeypatch.setattr("nextscale.packing.best_fit.MIN_COMPILED", 0)
    assert np.array_equal(best_fit(first, second, CAPACITY), interpreted)


def test_only_badly_filled_bins_with_recent_items_are_emptied() -> None:
    # Each item needs its own bin. A bin is full if either size reaches 99% of the capacity.
    first = np.array([990, 989, 600, 600, 600])
    second = np.array([600, 989, 990, 600, 600])
    num_carries = np.array([0, 0, 0, MAX_CARRIES - 1, MAX_CARRIES], np.int8)
    bins = pack_window(first, second, CAPACITY, num_carries, is_last=False)
    assert bins.tolist() == [0, -1, 1, -1, 2]


def test_only_the_last_bins_of_a_window_are_emptied() -> None:
    # Each item needs its own bin, and fills it badly.
    sizes = np.full(3 + MAX_EMPTIED, 600)
    bins = pack_window(sizes, sizes, CAPACITY, np.zeros(len(sizes), np.int8), is_last=False)
    assert bins.tolist() == [0, 1, 2, *[-1] * MAX_EMPTIED]
