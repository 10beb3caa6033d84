"""What all kinds of duplicates share: rows are only compared if they are in the same bucket."""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

Hashes = NDArray[np.uint64]
Integers = NDArray[np.int64]
Mask = NDArray[np.bool_]

NO_PAIRS: Integers = np.empty((2, 0), np.int64)
GOLDEN = np.uint64(0x9E3779B97F4A7C15)  # 2^64 / golden ratio, for Knuth's multiplicative hashing
PART_SHIFT = 32  # the number of a row is its part's number << PART_SHIFT, plus its position there


@dataclass(frozen=True)
class Search:
    """The search for equal keys. Subclasses also find similar ones."""

    row_bytes: ClassVar[int] = 1 << 10  # that a step writes for a row, at most

    def create_entries(self, members: pa.Table) -> pa.Table:
        """Return the entries of the index for rows with ``row``, ``key`` and ``key_hash``.

        An entry has a ``slot``, its ``row``, and the columns that `link` needs. Similar rows must
        have entries with the same slot. Entries with a true ``is_probe`` are only used once.
        """
        buckets = members["key_hash"].to_numpy()
        return pa.table({"slot": to_slots(buckets), "row": members["row"], "bucket": buckets})

    def link(self, entries: pa.Table, is_new: Mask) -> Integers:
        """Return positions [2, n] that connect each new entry with all similar ones.

        They may be connected through others. Links between rows that are not similar only cost
        time, because `find_pairs` decides.
        """
        return link_all(*find_shared_buckets(entries["bucket"].to_numpy(), is_new))

    def find_pairs(self, keys: pa.Array, components: Integers) -> Integers:
        """Return the positions [2, n] of similar keys, which are distinct and sorted by preference.

        A key that is paired with itself was not compared with all that may be similar.
        """
        return NO_PAIRS


def mix(values: NDArray[Any]) -> Hashes:
    """Return a hash of each integer. Different integers have different hashes."""
    hashes = values.astype(np.uint64) * GOLDEN
    return (hashes ^ (hashes >> np.uint64(32))) * GOLDEN


def to_slots(values: NDArray[Any]) -> NDArray[np.uint16]:
    """Spread integers evenly over the slots of `sorted_runs`."""
    return (mix(values) >> np.uint64(48)).astype(np.uint16)


def to_array(keys: pa.Array | pa.ChunkedArray, dtype: type[np.generic]) -> NDArray[Any]:
    """Return byte strings of equal length as an array [n, values]. There must be at least one."""
    return np.frombuffer(b"".join(keys.to_pylist()), dtype).reshape(len(keys), -1)


def count_equal(*columns: NDArray[Any]) -> Integers:
    """Return the lengths of the sequences of equal rows in sorted columns."""
    is_first = np.ones(len(columns[0]), np.bool_)
    is_first[1:] = np.any([column[1:] != column[:-1] for column in columns], axis=0)
    return np.diff(np.flatnonzero(is_first), append=len(is_first))


def find_shared_buckets(buckets: Hashes, is_new: Mask) -> tuple[Integers, Integers]:
    """Return the positions in buckets with several entries of which one is new, and their sizes.

    The positions are sorted by bucket. The first bits of ``buckets`` should be uniform.
    """
    if is_new.all():
        rows = np.argsort(buckets)
    else:
        # A table of the first bits excludes most entries, and is much faster than sorting them.
        bits = (32 * int(np.count_nonzero(is_new)) + 1).bit_length()
        heads = (buckets >> np.uint64(64 - bits)).view(np.int64)
        is_used = np.zeros(1 << bits, np.bool_)
        is_used[heads[is_new]] = True
        rows = np.flatnonzero(is_used.take(heads))
        rows = rows[np.argsort(buckets[rows])]
    sizes = count_equal(buckets[rows])
    rows, sizes = rows[np.repeat(sizes > 1, sizes)], sizes[sizes > 1]
    has_new = np.logical_or.reduceat(is_new[rows], np.cumsum(sizes) - sizes)
    return rows[np.repeat(has_new, sizes)], sizes[has_new]


def link_all(rows: Integers, sizes: Integers) -> Integers:
    """Return links [2, n] from the first row of each bucket to all its rows."""
    return np.stack([np.repeat(rows[np.cumsum(sizes) - sizes], sizes), rows])


def find_components(links: Integers) -> Integers:
    """Return [2, n]: the sorted numbers in ``links``, and the lowest of each one's component.

    Trees are hooked and flattened in turns (Y. Shiloach, U. Vishkin, "An O(log n) parallel
    connectivity algorithm", 1982). Importing SciPy for this would take longer than a small search.
    """
    numbers, ends = np.unique(links, return_inverse=True)
    roots = np.arange(len(numbers))
    while ends.size:
        np.minimum.at(roots, ends.max(axis=0), ends.min(axis=0))
        while not np.array_equal(higher := roots[roots], roots):
            roots = higher
        ends = roots[ends]
        ends = ends[:, ends[0] != ends[1]]
    return np.stack([numbers, numbers[roots]])
