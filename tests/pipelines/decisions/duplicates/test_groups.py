"""Groups: a comparison with a simple loop over all rows, chains, and large groups."""

import random
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.operators.image.perceptual_hash import local_differences, tiny_thumbnail
from nextscale.pipelines.decisions.duplicates import groups as groups_module
from nextscale.pipelines.decisions.duplicates.buckets import Search
from nextscale.pipelines.decisions.duplicates.groups import ThumbnailCheck, form_groups

Row = tuple[str, int, float | None]  # sample_id, key, preference


def group_in_a_loop(rows: Iterable[Row], near: set[tuple[int, int]]) -> dict[str, str]:
    """Return the group of each row. Rows are compared with the representatives so far."""
    groups: dict[str, str] = {}
    kept: list[Row] = []
    for row in sorted(rows, key=lambda r: (r[2] is None, -(r[2] or 0), r[0])):
        better = [k for k in kept if k[1] == row[1] or {(k[1], row[1]), (row[1], k[1])} & near]
        groups[row[0]] = better[0][0] if better else row[0]
        if not better:
            kept.append(row)
    return groups


@dataclass(frozen=True)
class ListedPairs(Search):
    near: Iterable[tuple[int, int]]

    def find_pairs(self, keys, linked_sets):
        places = {key: place for place, key in enumerate(keys.to_pylist())}
        pairs = [(places[a], places[b]) for a, b in self.near if a in places and b in places]
        return np.array(pairs, np.int64).reshape(-1, 2).T


def grouped(rows: list[Row], near, tiny_thumbnails=None) -> dict[str, dict]:
    """Return the result of each row. Its caption is its key."""
    ids, keys, preferences = zip(*rows, strict=True)
    columns = {"row": range(len(rows)), "sample_id": ids, "key": keys, "count": [1] * len(rows)}
    columns |= {"captions": [[key] for key in keys], "is_cut": [False] * len(rows)}
    columns |= {"preference_0": pa.array(preferences, pa.float64())}
    columns |= dict.fromkeys(("linked_set", "was_kept"), np.zeros(len(rows), np.int64))
    columns |= {"tiny_thumbnail": tiny_thumbnails} if tiny_thumbnails else {}
    check = ThumbnailCheck("tiny_thumbnail", local_differences, 14) if tiny_thumbnails else None
    table = form_groups(pa.table(columns), ListedPairs(near), check)
    return {ids[row["row"]]: row for row in table.to_pylist()}


@given(
    st.integers(1, 60),
    st.integers(1, 30),
    st.integers(0, 90),
    st.integers(0, 10**6),
    st.sampled_from([1, 2, 5, 1000]),
)
@settings(max_examples=40, deadline=None)
def test_groups_equal_the_result_of_a_plain_loop(count, keys, pairs, seed, batch):
    rng = random.Random(seed)
    # Each row is (id, key, preference). Rows are similar if their keys are equal or a near pair.
    rows = [(f"s{i:03d}", rng.randrange(keys), rng.choice([None, 1, 2, 3])) for i in range(count)]
    near_pairs = {(rng.randrange(keys), rng.randrange(keys)) for _ in range(pairs)}
    near_pairs |= {(b, a) for a, b in near_pairs if rng.random() < 0.3}  # Pairs can repeat.
    expected = group_in_a_loop(rows, near_pairs)
    rng.shuffle(rows)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(groups_module, "BATCH_PAIRS", batch)
        results = grouped(rows, near_pairs)
    assert results.keys() == expected.keys()
    for id_, row in results.items():
        # `grouped` uses the key of a row as its caption.
        captions = [key for other, key, _ in rows if expected[other] == expected[id_]]
        assert row["group"] == expected[id_]
        assert (row["group_size"], row["group_captions"]) == (len(captions), len(set(captions)))


def test_a_chain_is_not_one_group():
    """Every second row of a chain is a representative."""
    # Each row is (id, key, preference). Each key is near the next one, and s0 is preferred most.
    rows = grouped([(f"s{i}", i, 10.0 - i) for i in range(6)], {(i, i + 1) for i in range(5)})
    groups = {id_: row["group"] for id_, row in rows.items()}
    assert groups == {"s0": "s0", "s1": "s0", "s2": "s2", "s3": "s2", "s4": "s4", "s5": "s4"}


def test_long_chains_and_large_groups_take_linear_time():
    """An algorithm with quadratic cost would take very long for these rows."""
    count = 100_000
    # Each row is (id, key, preference).
    chain = [(f"c{i}", i, -i) for i in range(count)]
    equal_rows = [(f"e{i}", -1, i) for i in range(count)]
    rows = grouped(chain + equal_rows, [(i, i + 1) for i in range(count - 1)])
    # Every second row of the chain is a representative, and so is one of the equal rows.
    assert len({row["group"] for row in rows.values()}) == count // 2 + 1
    # The last of the equal rows has the highest preference.
    assert rows["e0"]["group"] == f"e{count - 1}"
    # The chain forms pairs with two captions each, and the equal rows share one caption.
    sizes = {(row["group_size"], row["group_captions"]) for row in rows.values()}
    assert sizes == {(2, 2), (count, 1)}


def test_a_copy_finds_its_original_although_its_hash_is_also_near_another_image():
    rng = np.random.default_rng(0)
    first, second = (tiny_thumbnail(rng.integers(0, 256, (32, 32, 3), np.uint8)) for _ in range(2))
    # Each row is (id, key, preference). The key of b2 is near both others, but only b has the same
    # thumbnail.
    images = [("a", 1, 3), ("b", 2, 2), ("b2", 3, 1)]
    rows = grouped(images, [(1, 3), (2, 3)], [first, second, second])
    assert {id_: row["group"] for id_, row in rows.items()} == {"a": "a", "b": "b", "b2": "b"}
