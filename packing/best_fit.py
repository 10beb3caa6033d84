"""Two-dimensional best-fit bin packing, compiled by Numba for many items.

Items are placed in their given order. Sorting them by size would fill bins slightly better, but
each bin would contain items of one size, and thus documents of one kind.

Every item has two sizes (compute and tokens), and every bin has the same capacity for both. Sizes
are integers, so that the result does not depend on the machine.
"""

from collections.abc import Callable
from functools import cache

import numpy as np
from numpy.typing import NDArray

Int64 = NDArray[np.int64]

MIN_FILL = 0.99  # A bin counts as full if either of its sizes reaches this fraction.
MAX_CARRIES = 2  # An item moves to the next window at most this often, so windows stay bounded.
MAX_EMPTIED = 16  # Only this many bins at the end of a window may be emptied.
MAX_SCANNED = 32  # Number of bins to inspect for a tight fit, before taking one that surely fits.
LEVELS = 4096  # Bins are indexed by their free room, which is rounded down to this many levels.
MIN_COMPILED = 5000  # Placing fewer items in plain Python is faster than importing Numba.
_LEVELS_PER_GROUP = 64  # The search skips whole groups of levels that have no bins.
_num_items = 0  # Number of items that this process has placed so far.


def best_fit(first: Int64, second: Int64, capacity: int) -> Int64:
    """Return the bin of each item. Bins are numbered from 0 in the order of their first items.

    Each item is placed into a bin that it leaves with little room. Bins are kept in lists by the
    free room in their fuller dimension. Any bin in a list above the item's larger size is certain
    to fit. A few bins in the lists below may fit more tightly, if the item is small in the scarce
    dimension. The number of steps per item is bounded.

    Args:
        first: The size of each item in the first dimension, at most ``capacity``.
        second: The size of each item in the second dimension, at most ``capacity``.
        capacity: The size of a bin in both dimensions.
    """
    global _num_items
    smallest = int(np.minimum(first, second).min(initial=capacity))
    # Numba compiles the loop only once all calls together reach `MIN_COMPILED` items.
    _num_items += len(first)
    place = _place if _num_items < MIN_COMPILED else _compile()
    return place(first, second, capacity, smallest)


@cache
def _compile() -> Callable[[Int64, Int64, int, int], Int64]:
    """Return `_place`, compiled by Numba."""
    import numba.extending

    numba.extending.register_jitable(inline="always")(_level)
    numba.extending.register_jitable(_next_list)
    compiled: Callable[[Int64, Int64, int, int], Int64] = numba.njit(cache=True)(_place)
    return compiled


def _place(first: Int64, second: Int64, capacity: int, smallest: int) -> Int64:
    """Place each item into a bin in which both of its sizes fit, and return the items' bins.

    This is the loop of `best_fit`. Open bins are kept in linked lists, one for each level of free
    room. A bin is closed when it has less room than ``smallest``, the smallest size of any item.
    The code avoids NumPy's array operations, which take Numba many seconds to compile.
    """
    num_items = len(first)
    bins = np.empty(num_items, np.int64)
    first_room = np.empty(num_items, np.int64)
    second_room = np.empty(num_items, np.int64)
    next_bin = np.empty(num_items, np.int64)  # The next bin in the same list, or -1.
    heads = np.full(LEVELS, -1, np.int64)  # The first bin of each list, or -1.
    num_lists = np.zeros(LEVELS // _LEVELS_PER_GROUP, np.int64)  # Non-empty lists per group.
    num_bins = 0

    for item in range(num_items):
        first_size = first[item]
        second_size = second[item]

        # Look for a tight fit among the bins that may or may not have enough room.
        # Every bin at `certain_level` or above has room for both sizes.
        certain_level = _level(max(first_size, second_size), capacity) + 1
        level = _next_list(heads, num_lists, _level(min(first_size, second_size), capacity))
        chosen = -1
        previous = -1
        num_scanned = 0
        while 0 <= level < certain_level and chosen < 0 and num_scanned < MAX_SCANNED:
            previous = -1
            candidate = heads[level]
            while candidate >= 0 and num_scanned < MAX_SCANNED:
                num_scanned += 1
                if first_room[candidate] >= first_size and second_room[candidate] >= second_size:
                    chosen = candidate
                    break
                previous = candidate
                candidate = next_bin[candidate]
            if chosen < 0:
                level = _next_list(heads, num_lists, level + 1)

        # Otherwise, take one of the fullest bins that certainly have enough room.
        if chosen < 0:
            level = _next_list(heads, num_lists, certain_level)
            previous = -1
            if level >= 0:
                chosen = heads[level]

        # Open a new bin, or unlink the chosen bin from its list.
        if chosen < 0:
            chosen = num_bins
            num_bins += 1
            first_room[chosen] = second_room[chosen] = capacity
        elif previous < 0:
            heads[level] = next_bin[chosen]
            num_lists[level // _LEVELS_PER_GROUP] -= heads[level] < 0
        else:
            next_bin[previous] = next_bin[chosen]

        # Add the item, and link the bin into the list for its remaining room.
        bins[item] = chosen
        first_room[chosen] -= first_size
        second_room[chosen] -= second_size
        room = min(first_room[chosen], second_room[chosen])
        if room >= smallest:
            level = _level(room, capacity)
            num_lists[level // _LEVELS_PER_GROUP] += heads[level] < 0
            next_bin[chosen] = heads[level]
            heads[level] = chosen
    return bins


def _level(room: int, capacity: int) -> int:
    """Round a bin's free room down to a level from 0 to ``LEVELS - 1``."""
    # Floats are used because room * LEVELS may exceed 2^63. The result only has to be monotonic.
    return min(int(room / capacity * LEVELS), LEVELS - 1)


def _next_list(heads: Int64, num_lists: Int64, level: int) -> int:
    """Return the first level of free room, from ``level`` on, that has an open bin, or -1.

    ``heads`` has the first bin at each level, or -1. ``num_lists`` counts the non-empty levels in
    each group of consecutive levels, so that the search can skip empty groups.
    """
    while level < LEVELS:
        if num_lists[level // _LEVELS_PER_GROUP] == 0:
            level = (level // _LEVELS_PER_GROUP + 1) * _LEVELS_PER_GROUP
        elif heads[level] >= 0:
            return level
        else:
            level += 1
    return -1


def pack_window(
    first: Int64, second: Int64, capacity: int, num_carries: NDArray[np.int8], is_last: bool
) -> Int64:
    """Return the bin of each item of one window, or -1 to move the item to the next window.

    Bins are numbered from 0 in the order of their first items. Badly filled bins at the end are
    emptied, so that their items get another chance in the next window.

    Args:
        first: The size of each item in the first dimension.
        second: The size of each item in the second dimension.
        capacity: The size of a bin in both dimensions.
        num_carries: How often each item has already moved to a later window.
        is_last: Whether this is the last window, in which all items must be placed.
    """
    bins = best_fit(first, second, capacity)
    num_bins = int(bins.max(initial=-1)) + 1
    is_kept = np.ones(num_bins, np.bool_)
    if not is_last:
        fill = np.maximum(_sum_by_bin(bins, first), _sum_by_bin(bins, second))
        is_kept = fill >= int(MIN_FILL * capacity)
        # A bin also stays if one of its items has already been postponed too often.
        is_kept[bins[num_carries >= MAX_CARRIES]] = True
        # Only the last bins are emptied. The emptiest bins would be a bad choice, because their
        # items are alike, and would all start the next window.
        is_kept[:-MAX_EMPTIED] = True

    new_numbers = np.where(is_kept, np.cumsum(is_kept) - 1, -1)
    return new_numbers[bins]


def _sum_by_bin(bins: Int64, sizes: Int64) -> Int64:
    """Return the total size of the items in each bin."""
    return np.bincount(bins, weights=sizes).astype(np.int64)  # Float sums below 2^53 are exact.
