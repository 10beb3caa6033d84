"""Perceptual pairs: recall, number of comparisons, and crowds."""

import itertools

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from nextscale.pipelines.decisions.duplicates import hashes as hash_search
from nextscale.pipelines.decisions.duplicates.hashes import HashSearch, choose_masks, create_masks
from tests.pipelines.decisions.duplicates.example_rows import link_rows, to_pair_set


def uniform(count, seed=0):
    return np.random.default_rng(seed).integers(0, 2**64, count, dtype=np.uint64)


def flipped(hashes, bits, seed=0):
    """Return the hashes with ``bits`` random bits of each inverted."""
    order = np.random.default_rng(seed).random((len(hashes), 64)).argsort(axis=1)[:, :bits]
    return hashes ^ np.bitwise_or.reduce(np.uint64(1) << order.astype(np.uint64), axis=1)


def all_pairs(hashes, radius):
    return to_pair_set(np.argwhere(np.bitwise_count(hashes[:, None] ^ hashes) <= radius).T)


@pytest.fixture
def comparisons(monkeypatch):
    """The numbers of hashes that are compared."""
    counts = []
    count_bits = np.bitwise_count
    monkeypatch.setattr(np, "bitwise_count", lambda x: counts.append(len(x)) or count_bits(x))
    return counts


@given(
    st.lists(st.integers(0, 2**64 - 1), min_size=1, max_size=6),
    st.integers(0, 8),
    st.integers(0, 10**6),
)
@example([0, 2**64 - 1, 1, 2**63], 4, 0)
@settings(max_examples=25, deadline=None)
def test_every_pair_within_the_radius_is_found(centres, radius, seed):
    # Each centre has two equal copies, and copies with 1 to 8 flipped bits.
    copies = [flipped(np.array(centres, np.uint64), bits, seed + bits) for bits in (0, *range(9))]
    hashes = np.concatenate(copies)
    search = HashSearch(radius)
    linked_sets = link_rows(search, hashes)
    assert all(linked_sets[a] == linked_sets[b] for a, b in all_pairs(hashes, radius))

    # Within the linked sets, the search finds exactly the pairs of a full comparison.
    distinct, first_rows = np.unique(hashes, return_index=True)
    pairs = search.find_pairs(pa.array(distinct), linked_sets[first_rows])
    assert to_pair_set(pairs) == all_pairs(distinct, radius)


def test_a_large_linked_set_without_crowds_has_all_its_pairs():
    # Both calls of `uniform` return the same hashes, so each has one copy at a distance of 4.
    hashes = np.unique(np.concatenate([uniform(400), flipped(uniform(400), 4)]))
    pairs = HashSearch(4).find_pairs(pa.array(hashes), np.zeros(len(hashes), np.int64))
    assert to_pair_set(pairs) == all_pairs(hashes, 4)
    assert pairs.shape == (2, 400)


@pytest.mark.parametrize(("bands", "radius"), [(5, 4), (6, 4), (8, 4), (3, 1), (9, 8)])
def test_hashes_within_the_radius_agree_on_at_least_one_mask(bands, radius):
    # The masks cover the lowest 52 bits of a hash.
    masks = [int(mask) for mask in create_masks(52, bands, radius)]
    assert max(masks) < 1 << 52
    # Flip `radius` bits, chosen among every fifth bit. Some mask must contain none of them.
    for bits in itertools.combinations(range(0, 52, 5), radius):
        assert any(not mask & sum(1 << bit for bit in bits) for mask in masks)


def test_known_pairs_are_found_with_few_comparisons(comparisons):
    base = uniform(75_000)
    # Five blocks of 5,000 hashes get copies with 1, 2, 3, 4 and 5 flipped bits.
    copies = [flipped(base[k * 5_000 : (k + 1) * 5_000], k + 1, k) for k in range(5)]
    hashes = np.concatenate([base, *copies])
    linked_sets = link_rows(HashSearch(4), hashes)
    # The 20,000 copies with 1 to 4 flipped bits join their originals. The 5,000 copies with 5
    # flipped bits are outside the radius, and stay alone.
    assert linked_sets[75_000:].tolist() == [*range(20_000), *range(95_000, 100_000)]
    assert sum(comparisons) < 5 * len(hashes)


def test_the_number_of_masks_grows_with_the_number_of_hashes():
    # The arguments are the bits for masks, the radius, and the neighbours of a hash when 2**16 to
    # 2**32 hashes are divided among 4,096 slots.
    counts = [len(choose_masks(52, 4, 2**bits / 4096)) for bits in range(16, 33)]
    assert counts == sorted(counts)
    # At a radius of 4, the minimum of 5 bands gives 5 masks, and the maximum of 8 gives 70.
    assert counts[0] == 5 < counts[-1] <= 70


def test_the_cost_of_a_crowd_is_linear(monkeypatch, comparisons):
    """Compare similar hashes, most of which agree on most masks."""
    monkeypatch.setattr(hash_search, "REACH", 10)
    # Each hash has only 3 bits set.
    hashes = np.unique(flipped(np.zeros(5_000, np.uint64), 3))
    search = HashSearch(4)
    linked_sets = link_rows(search, hashes)
    # All hashes are in the linked set of row 0.
    assert not linked_sets.any()
    a, b = search.find_pairs(pa.array(hashes), linked_sets)
    # The limit allows 40 masks, each with `REACH` (10) comparisons per hash.
    assert sum(comparisons) <= (25 + 15) * 10 * len(hashes)
    # A pair (i, i) marks a hash whose pairs may be incomplete.
    assert (a == b).sum() > len(hashes) / 2
    assert np.bitwise_count(hashes[a] ^ hashes[b]).max() <= 4
