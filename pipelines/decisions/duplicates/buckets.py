"""The base of all deduplication methods: rows are only compared if they share a bucket.

Each row has a *key*, such as a file hash, a MinHash signature or an embedding. A `Search` converts
keys to *entries*, so that similar keys share a bucket. Buckets are spread over 65,536 *slots*, by
which the work is divided among tasks.

Rows that may be similar are *linked*. A *linked set* is a connected component of the graph of
links, and is identified by its lowest row number. Duplicates are always in the same linked set, so
each set can be divided into duplicate groups on its own (see `groups`).
"""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

Hashes = NDArray[np.uint64]
Integers = NDArray[np.int64]
Mask = NDArray[np.bool_]

NUM_SLOTS = 1 << 16
NO_PAIRS: Integers = np.empty((2, 0), np.int64)
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)  # 2^64 / golden ratio, for Knuth's multiplicative hashing.


@dataclass(frozen=True)
class Search:
    """The search for equal keys. Subclasses also find similar ones."""

    row_bytes: ClassVar[int] = 1 << 10  # An upper bound on the bytes that a step sends per row.
    query_bytes: ClassVar[int] = 1 << 12  # The memory that `find_neighbours` needs per query.
    max_set_rows: ClassVar[int] = 1 << 17  # A larger linked set is cut into pieces.

    def create_entries(self, rows: pa.Table) -> pa.Table:
        """Return the entries for a table with the columns ``row``, ``key`` and ``content``.

        An entry has its ``row``, the columns that `link` needs, and a ``slot``: a 16-bit number
        that assigns it to a task. Similar rows must have entries with the same slot.
        """
        buckets = rows["content"].to_numpy()
        return pa.table({"slot": to_slots(buckets), "row": rows["row"], "bucket": buckets})

    def link(self, entries: pa.Table) -> Integers:
        """Return pairs of entry indices [2, links] that connect all similar entries.

        The connection may be indirect. Links between rows that are not similar only cost time,
        because `find_pairs` makes the final comparison.
        """
        return link_all(*find_shared_buckets(entries["bucket"].to_numpy()))

    def find_neighbours(self, queries: pa.Table, rows: pa.Table) -> pa.Table:
        """Return the ``position`` of each of ``rows`` that may be linked to one of ``queries``.

        Both tables have the columns ``key`` and ``content``, and at least one row.
        """
        keys = pa.concat_tables(table.select(["key", "content"]) for table in (queries, rows))
        entries = self.create_entries(keys.append_column("row", [np.arange(len(keys))]))
        slots = entries["slot"].to_numpy()
        is_query = entries["row"].to_numpy() < len(queries)
        entries = entries.filter(np.isin(slots, slots[is_query]))
        linked, roots = find_linked_sets(entries["row"].to_numpy()[self.link(entries)])
        # The queries come first, so the lowest row of a set is a query if the set has any.
        is_neighbour = (roots < len(queries)) & (linked >= len(queries))
        return pa.table({"position": linked[is_neighbour] - len(queries)})

    def sort_keys(self, rows: pa.Table) -> Hashes:
        """Return a number for each row of `create_entries`, which is often close for similar rows.

        A linked set that is too large for a task is sorted by these numbers, and then cut.
        """
        return np.asarray(rows["content"].to_numpy())

    def find_pairs(self, keys: pa.Array, linked_sets: Integers) -> Integers:
        """Return the index pairs [2, pairs] of similar keys. Exact deduplication has none.

        A key that is paired with itself is *crowded*: it had too many candidates to compare.

        Args:
            keys: Distinct keys, with the most preferred row's key first.
            linked_sets: The linked set of each key [keys].
        """
        return NO_PAIRS


def mix(values: NDArray[Any]) -> Hashes:
    """Return a hash of each integer. Different integers have different hashes."""
    hashes = values.astype(np.uint64) * _GOLDEN
    return (hashes ^ (hashes >> np.uint64(32))) * _GOLDEN


def to_slots(values: NDArray[Any]) -> NDArray[np.uint16]:
    """Hash integers to 16-bit slots, which divide rows evenly among tasks."""
    return (mix(values) >> np.uint64(48)).astype(np.uint16)


def to_array(keys: pa.Array | pa.ChunkedArray, dtype: type[np.generic]) -> NDArray[Any]:
    """Return byte strings of equal length as an array [n, values]. There must be at least one."""
    return np.frombuffer(b"".join(keys.to_pylist()), dtype).reshape(len(keys), -1)


def count_equal(*columns: NDArray[Any]) -> Integers:
    """Return the run lengths of equal rows in sorted columns, such as [2, 1] for [5, 5, 7]."""
    is_first = np.ones(len(columns[0]), np.bool_)
    is_first[1:] = np.any([column[1:] != column[:-1] for column in columns], axis=0)
    return np.diff(np.flatnonzero(is_first), append=len(is_first))


def ranks_in_runs(values: NDArray[Any]) -> Integers:
    """Return how many equal values precede each sorted value, such as [0, 1, 0] for [5, 5, 7]."""
    return np.arange(len(values)) - np.searchsorted(values, values)


def distinct_pairs(first: NDArray[Any], second: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return two columns without repeated rows, sorted by the first and then by the second."""
    order = np.lexsort((second, first))
    run_ends = np.cumsum(count_equal(first[order], second[order]))
    distinct = order[run_ends - 1]
    return first[distinct], second[distinct]


def find_shared_buckets(buckets: Hashes) -> tuple[Integers, Integers]:
    """Find the buckets that contain several entries, given the bucket of each entry [entries].

    Returns:
        The indices of the entries in such buckets, sorted by bucket, and the size of each bucket.
    """
    rows = np.argsort(buckets)
    sizes = count_equal(buckets[rows])
    return rows[np.repeat(sizes > 1, sizes)], sizes[sizes > 1]


def link_all(rows: Integers, sizes: Integers) -> Integers:
    """Return links [2, rows] from the first row of each bucket to all rows of the bucket.

    ``rows`` is sorted by bucket, and ``sizes`` has the number of rows in each bucket.
    """
    starts = np.cumsum(sizes) - sizes
    return np.stack([np.repeat(rows[starts], sizes), rows])


def find_linked_sets(links: Integers) -> Integers:
    """Find the sets of nodes that the edges ``links`` [2, edges] connect, directly or indirectly.

    Trees are hooked and flattened in turns (Y. Shiloach, U. Vishkin, "An O(log n) parallel
    connectivity algorithm", 1982). Importing SciPy for this would take longer than a small search.

    Returns:
        An array [2, nodes] with the sorted nodes, and for each node the lowest node of its set.
        This is also a list of edges with the same connectivity.
    """
    nodes, edges = np.unique(links, return_inverse=True)
    roots = np.arange(len(nodes))
    while edges.size:
        # Hook the higher end of each edge onto the lower end.
        np.minimum.at(roots, edges.max(axis=0), edges.min(axis=0))

        # Flatten the trees until each node points directly to its root.
        grandparents = roots[roots]
        while not np.array_equal(grandparents, roots):
            roots = grandparents
            grandparents = roots[roots]

        # Only edges between different trees remain.
        edges = roots[edges]
        edges = edges[:, edges[0] != edges[1]]
    return np.stack([nodes, nodes[roots]])
