"""Choose points on a line that are as far apart as possible, and rank them."""

from collections.abc import Collection, Sequence


def spread(positions: Sequence[float], count: int) -> list[int]:
    """Return the indices of ``count`` positions, including the first, that are farthest apart.

    ``positions`` are ascending. The smallest gap between neighbours is maximised, then the next
    smallest, and so on (leximin); ties go to the earlier positions.
    """
    if count >= len(positions):
        return list(range(len(positions)))
    # best[i]: sorted gaps and indices of the best choice that ends at i. Adding the same gap to two
    # choices does not change which one is better, so one choice per end and length is enough.
    best: dict[int, tuple[list[float], list[int]]] = {0: ([], [0])}
    for _ in range(count - 1):
        longer: dict[int, tuple[list[float], list[int]]] = {}
        for end in range(1, len(positions)):
            for before, (gaps, chosen) in best.items():
                if before >= end:
                    continue
                new = sorted([*gaps, positions[end] - positions[before]]), [*chosen, end]
                known = longer.get(end)
                if known is None or (new[0], known[1]) > (known[0], new[1]):
                    longer[end] = new
        best = longer
    best_gaps = max(gaps for gaps, _ in best.values())
    return min(chosen for gaps, chosen in best.values() if gaps == best_gaps)


def importance(positions: Sequence[float], first: Collection[int]) -> list[int]:
    """Return the rank of each position, starting at 0; indices in ``first`` come before the others.

    Index 0 has rank 0. The next rank goes to the position that is farthest from all ranked ones;
    ties go to the earlier position.
    """
    ranks = dict.fromkeys(range(min(1, len(positions))), 0)
    for among in (set(first), set(range(len(positions)))):
        while left := sorted(among - ranks.keys()):
            next_ = max(left, key=lambda i: min(abs(positions[i] - positions[j]) for j in ranks))
            ranks[next_] = len(ranks)
    return [ranks[i] for i in range(len(positions))]
