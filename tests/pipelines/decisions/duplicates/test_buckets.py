"""Shared buckets and linked sets, compared with simple references."""

import numpy as np
import pyarrow as pa
import pytest
from scipy.sparse import coo_array
from scipy.sparse.csgraph import connected_components

from nextscale.pipelines.decisions.duplicates import update
from nextscale.pipelines.decisions.duplicates.buckets import (
    find_linked_sets,
    find_shared_buckets,
    mix,
)
from nextscale.pipelines.engine.dataflow import Loop


@pytest.mark.parametrize("num_links", [0, 1, 300, 500, 2000])
def test_linked_sets_equal_the_connected_components_of_scipy(num_links):
    links = np.random.default_rng(num_links).integers(0, 1000, (2, num_links))
    _, labels = connected_components(coo_array((np.ones(num_links), links), (1000, 1000)))
    # The expected root of a row is the lowest row of its component.
    lowest_rows = np.unique(labels, return_index=True)[1][labels]
    rows, roots = find_linked_sets(links << 33) >> 33  # Row numbers may exceed 32 bits.
    assert rows.tolist() == sorted(set(links.ravel().tolist()))
    assert roots.tolist() == lowest_rows[rows].tolist()


def test_a_long_chain_is_one_linked_set():
    chain = np.random.default_rng(0).permutation(100_000)
    # The root of every row is the lowest row, 0.
    assert not find_linked_sets(np.stack([chain[1:], chain[:-1]]))[1].any()


CHAIN = np.random.default_rng(0).permutation(3000)
GRAPHS = {
    "small sets": np.random.default_rng(1).integers(0, 10_000, (2, 3000)),
    "a giant set": np.random.default_rng(2).integers(0, 2000, (2, 3000)),
    "a chain": np.stack([CHAIN[1:], CHAIN[:-1]]),
    "a sorted chain": np.stack([np.arange(3000), np.arange(3000) + 1]),
    "a star around the highest row": np.stack([np.arange(3000), np.full(3000, 3000)]),
}


@pytest.mark.parametrize("graph", GRAPHS)
def test_links_in_many_groups_are_connected_in_few_rounds(graph, monkeypatch):
    monkeypatch.setattr(update, "LINKS_PER_GROUP", 100)
    links = GRAPHS[graph][:, GRAPHS[graph][0] != GRAPHS[graph][1]]
    shuffled_rows = []

    class CountingLoop(Loop):
        def map_groups(self, function, rows):
            shuffled_rows.append(self.count(rows))
            return super().map_groups(function, rows)

    flow = CountingLoop(task_bytes=1)
    members = flow.collect(update.connect([pa.table({"row": links[0], "other": links[1]})], flow))
    expected = set(zip(*find_linked_sets(links).tolist(), strict=True))
    assert {(member["row"], member["linked_set"]) for member in members} == expected
    # The rounds grow with the logarithm of a chain's length, which is 12 here.
    assert 1 < len(shuffled_rows) <= 14
    assert max(shuffled_rows) <= 2 * 30 * links.shape[1]


def test_only_buckets_with_several_entries_are_returned():
    values = np.random.default_rng(0).integers(0, 500, 1000)
    rows, sizes = find_shared_buckets(mix(values))
    # A bucket is a set of rows with equal values.
    buckets = [set(np.flatnonzero(values == value)) for value in set(values)]
    shared_buckets = {frozenset(bucket) for bucket in np.split(rows, np.cumsum(sizes))[:-1]}
    assert shared_buckets == {frozenset(bucket) for bucket in buckets if len(bucket) > 1}
