"""Divide connected rows into groups, each with one representative.

Groups are not connected components, because a chain A ~ B ~ C would merge images that differ. The
rows are processed in the order of preference, and a row is a duplicate if it is similar to a
representative. Each duplicate is therefore similar to its representative, and no two
representatives are similar. The groups of a component do not depend on any other row.
"""

from collections import Counter
from itertools import islice

import numpy as np
import pyarrow as pa

from nextscale.operators.image.perceptual_hash import local_differences
from nextscale.pipelines.decisions.duplicates.buckets import Integers, Search, count_equal

BATCH_PAIRS = 1 << 17
MAX_CHAIN = 4  # pairs of similar hashes between images that are compared
MAX_COMPARED = 256  # different images with similar hashes, with which another one is compared
PREFERENCE = "preference_"  # the start of the names of these columns


def form_groups(
    rows: pa.Table, search: Search, max_difference: float | None = None
) -> tuple[pa.Table, Counter[int]]:
    """Return ``row`` and the columns of DUPLICATES, and the crowded keys of each component.

    ``rows`` are whole components, with ``row``, ``component``, ``sample_id``, ``key``, a hash of
    the ``caption``, preferences, ``was_kept``, and with ``max_difference`` also ``tiny_thumbnail``. The
    highest preference comes first and null last, then a row that was kept, then the lowest id.
    """
    names = [*(name for name in rows.column_names if name.startswith(PREFERENCE)), "was_kept"]
    rows = rows.sort_by([*((name, "descending") for name in names), ("sample_id", "ascending")])
    keys = rows["key"].combine_chunks().dictionary_encode()  # in the order of their first rows
    key_numbers = keys.indices.to_numpy()
    first_rows = np.unique(key_numbers, return_index=True)[1]
    components = rows["component"].to_numpy()[first_rows]
    pairs = search.find_pairs(keys.dictionary, components)
    choose = choose_representatives if max_difference is None else follow_chains
    groups = first_rows[choose(pairs, len(first_rows))[key_numbers]]
    if max_difference is not None:
        confirm(groups, rows["tiny_thumbnail"].combine_chunks(), max_difference)
    captions = rows["caption"].to_numpy()
    order = np.lexsort((captions, groups))
    distinct = order[np.cumsum(count_equal(groups[order], captions[order])) - 1]
    columns = {
        "row": rows["row"],
        "sample_id": rows["sample_id"],
        "group": rows["sample_id"].take(groups),
        "representative": groups == np.arange(len(rows)),
        "group_size": np.bincount(groups)[groups],
        "group_captions": np.bincount(groups[distinct])[groups],
    }
    return pa.table(columns), Counter(components[pairs[0, pairs[0] == pairs[1]]].tolist())


def choose_representatives(pairs: Integers, count: int) -> Integers:
    """Return the first similar representative of each of ``count`` keys, or the key itself."""
    best, pairs = list(range(count)), np.sort(pairs, axis=0)
    pairs = pairs[:, np.lexsort(pairs)]  # by the worse key, so all keys before it are decided
    for start in range(0, pairs.shape[1], BATCH_PAIRS):
        for better, worse in zip(*pairs[:, start : start + BATCH_PAIRS].tolist(), strict=True):
            if best[better] == better and best[worse] == worse:
                best[worse] = better
    return np.array(best, np.int64)


def follow_chains(pairs: Integers, count: int) -> Integers:
    """Return the first key that a short chain of pairs connects with each key, for `confirm`.

    With `choose_representatives`, a copy could join another image of the same template, and miss
    its original.
    """
    best = np.arange(count)
    for _ in range(MAX_CHAIN):
        np.minimum.at(best, pairs.ravel(), best[pairs[::-1].ravel()])
    return best


def confirm(groups: Integers, tiny_thumbnails: pa.Array, max_difference: float) -> None:
    """Divide the ``groups`` of the rows in place, by the tiny thumbnails of their images.

    A row is compared with the latest `MAX_COMPARED` representatives, so that costs stay linear.
    """
    order = np.argsort(groups, kind="stable")
    current, kept = (
        None,
        dict[bytes, int](),
    )  # the representatives of a group, by their tiny thumbnail
    for row, group in zip(order.tolist(), groups[order].tolist(), strict=True):
        if group != current:
            current, kept = group, {}
        if image := tiny_thumbnails[row].as_py():
            groups[row] = _representative(kept, row, image, max_difference)


def _representative(kept: dict[bytes, int], row: int, image: bytes, max_difference: float) -> int:
    """Return the first representative that looks like an image. Without one, add the image."""
    if kept and image not in kept:
        latest = list(islice(reversed(kept), MAX_COMPARED))[::-1]
        similar = np.flatnonzero(local_differences(image, latest) <= max_difference)
        if len(similar):
            return kept[latest[similar[0]]]
    return kept.setdefault(image, row)
