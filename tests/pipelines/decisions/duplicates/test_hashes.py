"""Perceptual pairs: recall, number of comparisons, crowds, and interrupted searches."""

import itertools
from pathlib import Path

import duckdb
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.decisions.duplicates import hashes as hash_search
from nextscale.pipelines.decisions.duplicates.hashes import (
    Hashes,
    Key,
    choose_bands,
    compare,
    create_keys,
    find_pairs,
    search_metadata,
)

FOLDER = "duplicates/d/perceptual/v-1/_units"
Pairs = set[tuple[int, int]]


def uniform(count: int, seed: int = 0) -> Hashes:
    rng = np.random.default_rng(seed)
    return np.unique(rng.integers(0, 2**64, count, dtype=np.uint64))


def flipped(hashes: Hashes, bits: int, seed: int = 0) -> Hashes:
    """Return the hashes with ``bits`` random bits of each inverted."""
    order = np.random.default_rng(seed).random((len(hashes), 64)).argsort(axis=1)[:, :bits]
    return hashes ^ np.bitwise_or.reduce(np.uint64(1) << order.astype(np.uint64), axis=1)


def all_pairs(hashes: Hashes, radius: int) -> Pairs:
    near = np.bitwise_count(hashes[:, None] ^ hashes[None, :]) <= radius
    return {(int(hashes[i]), int(hashes[j])) for i, j in np.argwhere(near) if hashes[i] < hashes[j]}


def as_set(a: Hashes, b: Hashes) -> Pairs:
    return {(int(x), int(y)) for x, y in zip(np.minimum(a, b), np.maximum(a, b), strict=True)}


def database(hashes: Hashes) -> duckdb.DuckDBPyConnection:
    con = duckdb.connect(config={"threads": 2})
    con.register("hashes", pa.table({"key": hashes, "rank": np.arange(1, len(hashes) + 1)}))
    con.execute("CREATE TABLE nodes AS SELECT *, true AS is_new FROM hashes")
    return con


def read_pairs(storage: Storage, paths: list[str]) -> Pairs:
    tables = [storage.read_table(path) for path in paths]
    return set().union(*(as_set(t["a"].to_numpy(), t["b"].to_numpy()) for t in tables))


@given(
    st.lists(st.integers(0, 2**64 - 1), min_size=1, max_size=6),
    st.integers(1, 8),
    st.integers(1, 3),
    st.integers(0, 10**6),
)
@example([0, 2**64 - 1, 1, 2**63], 4, 2, 0)
@settings(max_examples=25, deadline=None)
def test_every_pair_is_found(centres: list[int], radius: int, more: int, seed: int) -> None:
    copies = [flipped(np.array(centres, np.uint64), bits, seed + bits) for bits in range(7)]
    hashes = np.unique(np.concatenate(copies))
    pairs: Pairs = set()
    for key in create_keys(radius + more, radius):
        near = compare(key, key.permute(hashes), radius)
        pairs |= as_set(near.a, near.b)
        assert near.num_crowded == 0
    assert pairs == all_pairs(hashes, radius)


@pytest.mark.parametrize(("bands", "radius"), [(5, 4), (6, 4), (8, 4), (3, 1), (9, 8)])
def test_keys_contain_all_bits_and_cover_all_differences(bands: int, radius: int) -> None:
    keys = create_keys(bands, radius)
    hashes = np.concatenate([uniform(100), np.array([0, 1, 2**63, 2**64 - 1], np.uint64)])
    con = database(hashes)
    for key in keys:
        assert sorted(bit for low, width in key.fields for bit in range(low, low + width)) == list(
            range(64)
        )
        assert np.array_equal(key.restore(key.permute(hashes)), hashes)
        in_sql = con.sql(f"SELECT {key.sql} AS hash FROM nodes ORDER BY rank").fetchnumpy()
        assert np.array_equal(in_sql["hash"], key.permute(hashes))
        distances = np.bitwise_count(hashes[:-1] ^ hashes[1:])
        permuted = key.permute(hashes)
        assert np.array_equal(np.bitwise_count(permuted[:-1] ^ permuted[1:]), distances)
    # For any choice of bands with flipped bits, a key does not start with any of them.
    heads = [{b for low, w in _head(key) for b in range(low, low + w)} for key in keys]
    edges = [round(i * 64 / bands) for i in range(bands)]
    for bits in itertools.combinations(edges, radius):
        assert any(not head & set(bits) for head in heads)


def _head(key: Key) -> list[tuple[int, int]]:
    widths = np.cumsum([width for _, width in key.fields])
    return [field for field, end in zip(key.fields, widths, strict=True) if end <= key.width]


def test_known_pairs_are_found_with_few_comparisons(tmp_path: Path) -> None:
    """Find every known pair of 200,000 hashes with fewer than 5 comparisons per hash."""
    base = uniform(150_000)
    copies = [flipped(base[k * 9_000 : (k + 1) * 9_000], k, k) for k in range(1, 6)]
    hashes = np.unique(np.concatenate([base, *copies]))
    storage = Storage(str(tmp_path))
    pairs = read_pairs(storage, find_pairs(database(hashes), storage, FOLDER, 4, 2**30))
    near, far = np.concatenate(copies[:4]), copies[4]
    assert as_set(base[9_000 : 9_000 + len(near)], near) <= pairs
    assert not as_set(base[45_000 : 45_000 + len(far)], far) & pairs
    assert all((a ^ b).bit_count() <= 4 for a, b in pairs)
    metadata = search_metadata(storage, FOLDER)
    assert metadata["crowded"] == 0
    assert metadata["comparisons"] / len(hashes) < 5


def test_keys_grow_with_the_number_of_hashes() -> None:
    sample = uniform(1 << 16)
    totals = [2**k for k in range(16, 31)]
    bands = [choose_bands(sample, total, 4) for total in totals]
    assert bands == sorted(bands)
    assert bands[0] <= 6 < 8 <= bands[-1]
    for total, number in zip(totals, bands, strict=True):
        keys = create_keys(number, 4)
        # Each pair is compared once, so a hash accounts for half of its comparisons.
        assert sum(total / 2**key.width / 2 for key in keys) < 30


def test_slices_do_not_divide_buckets(tmp_path: Path) -> None:
    base = uniform(1_500)
    hashes = np.unique(np.concatenate([base, flipped(base, 2), flipped(base, 1)]))
    con = database(hashes)
    whole, sliced = Storage(str(tmp_path / "whole")), Storage(str(tmp_path / "sliced"))
    paths = find_pairs(con, whole, FOLDER, 2, 2**30)
    many = find_pairs(con, sliced, FOLDER, 2, 800 * hash_search.BYTES_PER_HASH)
    assert len(many) >= 5 * len(paths)
    assert read_pairs(whole, paths) == read_pairs(sliced, many) == all_pairs(hashes, 2)
    assert search_metadata(whole, FOLDER) == search_metadata(sliced, FOLDER)


def test_the_cost_of_a_crowd_is_linear() -> None:
    """Compare similar hashes, most of which agree on most keys."""
    rng = np.random.default_rng(0)
    crowd = np.zeros(40_000, np.uint64)
    for _ in range(6):
        crowd ^= np.uint64(1) << rng.integers(0, 64, len(crowd)).astype(np.uint64)
    reach = 50
    for count in (5_000, 40_000):
        hashes = np.unique(crowd[:count])
        near = [compare(key, key.permute(hashes), 4, reach) for key in create_keys(6, 4)]
        assert all(n.num_compared <= len(hashes) * reach for n in near)
        assert sum(n.num_crowded for n in near) > len(hashes)
        for n in near:
            assert np.bitwise_count(n.a ^ n.b).max() <= 4


def test_an_interrupted_search_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    base = uniform(500)
    hashes = np.unique(np.concatenate([base, flipped(base, 2)]))
    storage, con = Storage(str(tmp_path)), database(hashes)
    paths = find_pairs(con, storage, FOLDER, 4, 2**30)
    files = {path: storage.read(path) for path in paths}
    searched: list[Key] = []

    def count(key: Key, permuted: Hashes, radius: int) -> hash_search.SimilarHashes:
        searched.append(key)
        return compare(key, permuted, radius)

    monkeypatch.setattr(hash_search, "compare", count)
    storage.remove(paths[3])
    assert find_pairs(con, storage, FOLDER, 4, 2**30) == paths
    assert len(searched) == 1
    assert {path: storage.read(path) for path in paths} == files


@pytest.mark.parametrize("count", [0, 1, 2])
def test_few_hashes(tmp_path: Path, count: int) -> None:
    hashes = np.array([7, 6][:count], np.uint64)
    storage = Storage(str(tmp_path))
    assert read_pairs(storage, find_pairs(database(hashes), storage, FOLDER, 4, 2**30)) == (
        {(6, 7)} if count == 2 else set()
    )
    assert find_pairs(database(hashes), storage, FOLDER, 0, 2**30) == []
