"""Shared buckets, linked sets and sorted runs, compared with simple references."""

import numpy as np
import pyarrow as pa
import pytest
from scipy.sparse import coo_array
from scipy.sparse.csgraph import connected_components

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.decisions.duplicates import sorted_runs
from nextscale.pipelines.decisions.duplicates.buckets import (
    find_linked_sets,
    find_shared_buckets,
    mix,
)
from nextscale.pipelines.decisions.duplicates.sorted_runs import (
    SLOTS,
    SortedRun,
    divide_slots,
    encode_run,
)


def link_rows(search, keys, is_new=None):
    """Return the linked set of each row of ``keys``, as the search's index connects them."""
    entries = search.create_entries(pa.table({"row": np.arange(len(keys)), "key": keys}))
    rows = entries["row"].to_numpy()
    is_new = np.ones(len(keys), bool) if is_new is None else is_new
    linked, roots = find_linked_sets(rows[search.link(entries, is_new[rows])])
    linked_sets = np.arange(len(keys))
    linked_sets[linked] = roots
    return linked_sets


def to_set(pairs):
    return {(a, b) for a, b in np.sort(pairs, axis=0).T.tolist() if a != b}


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


@pytest.mark.parametrize("new_share", [0, 0.05, 1])
def test_only_buckets_with_a_new_entry_are_returned(new_share):
    rng = np.random.default_rng(0)
    values = rng.integers(0, 500, 1000)
    is_new = rng.random(1000) < new_share
    # A bucket is a set of rows with equal values. Buckets with a single row are left out.
    rows, sizes = find_shared_buckets(mix(values), is_new)
    buckets = [set(np.flatnonzero(values == value)) for value in set(values[is_new])]
    shared_buckets = {frozenset(bucket) for bucket in np.split(rows, np.cumsum(sizes))[:-1]}
    assert shared_buckets == {frozenset(bucket) for bucket in buckets if len(bucket) > 1}


@pytest.mark.parametrize("num_ranges", [1, 2, 7])
def test_ranges_of_slots_return_each_row_once(tmp_path, monkeypatch, num_ranges):
    monkeypatch.setattr(sorted_runs, "MIN_ROW_GROUP_BYTES", 1 << 14)
    storage = Storage(str(tmp_path))
    runs = []
    rows = pa.table({"slot": np.arange(SLOTS, dtype=np.uint16)[::-1]})
    # Write two runs that each contain every slot once, in one file and in three files.
    for num_files in (1, 3):
        paths = [f"{num_files}-{number}.parquet" for number in range(num_files)]
        for path, slots in zip(paths, divide_slots([SortedRun([], num_files, [])], 1), strict=True):
            storage.write(path, encode_run(rows[SLOTS - slots.stop : SLOTS - slots.start]))
        runs.append(SortedRun(paths, num_ranges, []))

    # Each run claims `num_ranges` bytes, so a limit of 2 bytes gives `num_ranges` ranges.
    ranges = divide_slots(runs, 2)
    assert (len(ranges), ranges[0].start, ranges[-1].stop) == (num_ranges, 0, SLOTS)
    for slots in ranges:
        assert slots.read(storage)["slot"].to_pylist() == [*range(slots.start, slots.stop)] * 2
    # Each range reads one file per run, and a second file only where it crosses one of the two
    # boundaries between files.
    assert sum(len(slots.files) for slots in ranges) <= 2 * num_ranges + 2
