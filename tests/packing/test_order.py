"""The shuffled order is uniform, and depends only on ids, repeats, components and the seed."""

import random

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.packing import order
from nextscale.packing.order import order_keys

rows = st.lists(
    st.tuples(
        st.text(max_size=40).filter(lambda name: "\0" not in name),
        st.integers(0, 3),
        st.integers(0, 3),
    ),
    max_size=30,
)


@pytest.mark.integration
@settings(max_examples=100, deadline=None)
@given(rows, st.integers(-(2**63), 2**63 - 1), st.randoms(use_true_random=False))
def test_the_key_of_a_row_does_not_depend_on_other_rows(
    given_: list[tuple[str, int, int]], seed: int, draw: random.Random
) -> None:
    """Each row is (id, repeat, component). It keeps its key when it is shuffled or alone."""

    def keys(key_rows: list[tuple[str, int, int]]) -> dict[tuple[str, int, int], int]:
        names, repeats, components = ([row[i] for row in key_rows] for i in range(3))
        row_keys = order_keys(names, repeats, components, seed)
        assert row_keys.dtype == np.uint64
        assert np.array_equal(
            order_keys(pa.array(names, pa.string()), repeats, components, seed), row_keys
        )
        return dict(zip(key_rows, row_keys.tolist(), strict=True))

    all_keys = keys(given_)
    assert keys(draw.sample(given_, len(given_))) == all_keys
    for row in given_:
        assert keys([row])[row] == all_keys[row]
    assert len(set(all_keys.values())) == len(all_keys)  # So few keys do not collide by chance.


def test_keys_do_not_depend_on_batch_size_or_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["a" * (i % 23) + str(i) for i in range(100)]
    # The arguments after the ids are the repeat, the component and the seed.
    expected = order_keys(names, 0, 0, 5)
    chunked = pa.chunked_array([names[:13], names[13:]], pa.string())
    monkeypatch.setattr(order, "_BATCH_SIZE", 7)
    assert np.array_equal(order_keys(names, 0, 0, 5), expected)
    assert np.array_equal(order_keys(chunked, 0, 0, 5), expected)


def test_keys_are_stable_across_versions() -> None:
    # The arguments are the ids, repeats, components and seed. The expected keys are fixed values.
    # If these keys change, existing packs are no longer up to date.
    keys = order_keys(["a", "b" * 32, "ü"], [0, 1, 2], [0, 0, 0], 3)
    assert keys.tolist() == [11365220231941867557, 7077944468533136616, 3706132556164941060]


def test_repeats_and_components_of_a_document_are_shuffled_independently() -> None:
    # One document has 200 repeats in each of 200 components.
    repeats, components = (grid.ravel() for grid in np.meshgrid(np.arange(200), np.arange(200)))
    keys = order_keys(["x"] * len(repeats), repeats, components, 0)
    assert len(np.unique(keys)) == len(keys)
    # Sorting twice gives the position of each row in the shuffled order.
    positions = np.argsort(np.argsort(keys))
    for numbers in (repeats, components):
        # The limit is four standard deviations of the correlation in a random order.
        assert abs(np.corrcoef(positions, numbers)[0, 1]) < 4 / np.sqrt(len(keys))


def test_ids_are_spread_uniformly_over_the_order() -> None:
    n = 20_000
    # Sorting twice gives the position of each id in the shuffled order.
    positions = np.argsort(np.argsort(order_keys([f"d{i}" for i in range(n)], 0, 0, 5)))
    first_half = positions[: n // 2]
    # The mean position of the first half of the ids is within 4 sigma of a uniform draw.
    assert abs(first_half.mean() - n / 2) < 4 * n / np.sqrt(12 * n // 2)
    # Each of 16 equal ranges gets at least 85% of its expected n / 32 ids.
    assert np.bincount(first_half * 16 // n, minlength=16).min() > n / 32 * 0.85
