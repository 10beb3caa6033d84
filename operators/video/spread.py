"""Choose points on a line that are as far apart as possible, and rank them."""

from collections.abc import Collection, Sequence


def spread(positions: Sequence[float], count: int) -> list[int]:
    """Return the indices of ``count`` positions, including the first, that are farthest apart.

    ``positions`` are ascending. The smallest gap between neighbours is maximised, then the next
    smallest, and so on (leximin); ties go to the earlier positions.
    """
    if count >= len(positions):
        return list(range(len(positions)))

    # Dynamic programming: best[i] has the sorted gaps and the indices of the best choice that ends
    # at i. Adding the same gap to two choices does not change which one is better, so one choice
    # per end and length is enough.
    best: dict[int, tuple[list[float], list[int]]] = {0: ([], [0])}
    for _ in range(count - 1):
        longer: dict[int, tuple[list[float], list[int]]] = {}
        for end in range(1, len(positions)):
            for before, (gaps, chosen) in best.items():
                if before >= end:
                    continue
                new_gaps = sorted([*gaps, positions[end] - positions[before]])
                new_chosen = [*chosen, end]
                rival_gaps, rival_chosen = longer.setdefault(end, (new_gaps, new_chosen))
                wins_tie = new_gaps == rival_gaps and new_chosen < rival_chosen
                if new_gaps > rival_gaps or wins_tie:
                    longer[end] = (new_gaps, new_chosen)
        best = longer

    best_gaps = max(gaps for gaps, _ in best.values())
    return min(chosen for gaps, chosen in best.values() if gaps == best_gaps)


def importance(positions: Sequence[float], first: Collection[int]) -> list[int]:
    """Rank positions on a line by farthest-point sampling, and return the rank of each.

    Index 0 has rank 0. The next rank goes to the position that is farthest from all ranked ones,
    and ties go to the earlier position. The indices in ``first`` are ranked before the others.
    """
    ranks = {0: 0}

    def distance_to_ranked(index: int) -> float:
        return min(abs(positions[index] - positions[ranked]) for ranked in ranks)

    for indices in (set(first), set(range(len(positions)))):
        unranked = sorted(indices - ranks.keys())
        while unranked:
            farthest = max(unranked, key=distance_to_ranked)
            ranks[farthest] = len(ranks)
            unranked.remove(farthest)
    return [ranks[i] for i in range(len(positions))]
