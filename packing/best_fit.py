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

MIN_FILL = 0.99  # bins below this fill in both sizes are emptied into the next window
MAX_CARRIES = 2  # times that an item moves to the next window, so that windows stay bounded
MAX_EMPTIED = 16  # only this many bins at the end of a window may be emptied
MAX_SCANNED = 32  # bins to inspect for a tight fit before taking one that fits for certain
LEVELS = 4096  # bins are listed by their free room, rounded to this many levels
MIN_COMPILED = 5000  # items of a process, of which fewer take less time than importing Numba
_GROUP = 64  # levels per group; empty groups are skipped
_num_items = 0  # that this process has placed


def best_fit(first: Int64, second: Int64, capacity: int) -> Int64:
    """Return the bin of each item. Bins are numbered from 0 in the order of their first items.

    ``first`` and ``second`` are the sizes of each item, both at most ``capacity``. Each item is
    placed into a bin that it leaves with little room.

    Bins are listed by the free room in their fuller size. Any bin in a list above the item's larger
    size is certain to fit. A few bins in the lists below may fit more tightly, if the item is small
    in the size that is scarce. The number of steps per item is bounded.
    """
    global _num_items
    smallest = int(np.minimum(first, second).min(initial=capacity))
    _num_items += len(first)
    place = _place if _num_items < MIN_COMPILED else _compile()
    return place(first, second, capacity, smallest)


@cache
def _compile() -> Callable[[Int64, Int64, int, int], Int64]:
    import numba.extending

    numba.extending.register_jitable(inline="always")(_level)
    numba.extending.register_jitable(_next_list)
    compiled: Callable[[Int64, Int64, int, int], Int64] = numba.njit(cache=True)(_place)
    return compiled


def _place(first: Int64, second: Int64, capacity: int, smallest: int) -> Int64:
    # Without NumPy's functions for arrays, which take Numba many seconds to compile.
    n = len(first)
    bins = np.empty(n, np.int64)
    first_room = np.empty(n, np.int64)
    second_room = np.empty(n, np.int64)
    next_bin = np.empty(n, np.int64)  # in the same list; -1 at its end
    heads = np.full(LEVELS, -1, np.int64)  # first bin of each list
    num_lists = np.zeros(LEVELS // _GROUP, np.int64)  # non-empty lists of each group
    num_bins = 0
    for item in range(n):
        a, b = first[item], second[item]
        certain_level = _level(max(a, b), capacity) + 1
        level = _next_list(heads, num_lists, _level(min(a, b), capacity))
        chosen, previous, num_scanned = -1, -1, 0
        while 0 <= level < certain_level and chosen < 0 and num_scanned < MAX_SCANNED:
            previous, candidate = -1, heads[level]
            while candidate >= 0 and num_scanned < MAX_SCANNED:
                num_scanned += 1
                if first_room[candidate] >= a and second_room[candidate] >= b:
                    chosen = candidate
                    break
                previous, candidate = candidate, next_bin[candidate]
            if chosen < 0:
                level = _next_list(heads, num_lists, level + 1)
        if chosen < 0:
            level, previous = _next_list(heads, num_lists, certain_level), -1
            if level >= 0:
                chosen = heads[level]
        if chosen < 0:
            chosen = num_bins
            num_bins += 1
            first_room[chosen] = second_room[chosen] = capacity
        elif previous < 0:
            heads[level] = next_bin[chosen]
            num_lists[level // _GROUP] -= heads[level] < 0
        else:
            next_bin[previous] = next_bin[chosen]
        bins[item] = chosen
        first_room[chosen] -= a
        second_room[chosen] -= b
        room = min(first_room[chosen], second_room[chosen])
        if room >= smallest:
            level = _level(room, capacity)
            num_lists[level // _GROUP] += heads[level] < 0
            next_bin[chosen] = heads[level]
            heads[level] = chosen
    return bins


def _level(room: int, capacity: int) -> int:
    # In floating point, because room * LEVELS may exceed 2^63. It only has to be monotonic.
    return min(int(room / capacity * LEVELS), LEVELS - 1)


def _next_list(heads: Int64, num_lists: Int64, level: int) -> int:
    """Return the first level at or above ``level`` whose list has a bin, or -1."""
    while level < LEVELS:
        if num_lists[level // _GROUP] == 0:
            level = (level // _GROUP + 1) * _GROUP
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
    emptied, except in the last window. ``num_carries`` counts how often each item has been moved.
    """
    bins = best_fit(first, second, capacity)
    is_kept = np.ones(int(bins.max(initial=-1)) + 1, np.bool_)
    if not is_last:
        fill = np.maximum(_sum_by_bin(bins, first), _sum_by_bin(bins, second))
        is_kept = fill >= int(MIN_FILL * capacity)
        is_kept[bins[num_carries >= MAX_CARRIES]] = True
        # Not the emptiest bins: their items are alike, and would all start the next window.
        is_kept[:-MAX_EMPTIED] = True
    return np.where(is_kept, np.cumsum(is_kept) - 1, -1)[bins]


def _sum_by_bin(bins: Int64, sizes: Int64) -> Int64:
    return np.bincount(bins, weights=sizes).astype(np.int64)  # exact, because sums are below 2^53
