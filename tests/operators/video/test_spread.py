"""Spreading positions on a line gives the same result as an exhaustive search."""

import itertools
from random import Random

import pytest

from nextscale.operators.video.spread import importance, spread


def gaps(places: list[float], chosen: list[int] | tuple[int, ...]) -> list[float]:
    return sorted(places[b] - places[a] for a, b in itertools.pairwise(chosen))


@pytest.mark.parametrize("seed", range(60))
def test_no_other_choice_of_positions_is_spread_more_widely(seed: int) -> None:
    random = Random(seed)
    num_positions = random.randrange(1, 10)
    # Whole numbers cause many ties, which must be broken in favour of earlier positions.
    steps = [random.choice([0, 1, 1, 2, 5]) for _ in range(num_positions)]
    positions = list(itertools.accumulate(map(float, steps)))
    for count in range(1, num_positions + 2):
        chosen = spread(positions, count)
        assert len(chosen) == min(count, num_positions)
        assert chosen[0] == 0

        # The best choice has the largest smallest gap, then the largest second gap, and so on.
        all_choices = [
            (0, *rest) for rest in itertools.combinations(range(1, num_positions), len(chosen) - 1)
        ]
        best_gaps = max(gaps(positions, choice) for choice in all_choices)
        assert gaps(positions, chosen) == best_gaps
        assert tuple(chosen) == min(
            choice for choice in all_choices if gaps(positions, choice) == best_gaps
        )


def test_the_chosen_frames_cover_a_clip_whose_motion_comes_late() -> None:
    still_then_fast = [0.0, 0.1, 0.2, 0.3, 10.0, 20.0, 30.0]

    # `spread` returns the indices of the given number of positions that are farthest apart.
    assert spread(still_then_fast, 3) == [0, 4, 6]
    assert spread(still_then_fast, 4) == [0, 4, 5, 6]


@pytest.mark.parametrize("seed", range(20))
def test_ranks_are_a_permutation_with_the_chosen_positions_first(seed: int) -> None:
    random = Random(seed)
    positions = sorted(random.uniform(0, 100) for _ in range(random.randrange(1, 12)))
    count = random.randrange(1, len(positions) + 1)
    chosen = spread(positions, count)
    ranks = importance(positions, chosen)
    assert sorted(ranks) == list(range(len(positions)))
    assert ranks[0] == 0
    assert {i for i, rank in enumerate(ranks) if rank < count} == set(chosen)
    # Among the chosen and among the other positions, the farthest from all ranked ones is next.
    order = sorted(range(len(positions)), key=ranks.__getitem__)
    for group in (order[1:count], order[count:]):
        for current, following in itertools.pairwise(group):
            ranked = order[: ranks[current]]
            assert min(abs(positions[current] - positions[j]) for j in ranked) >= min(
                abs(positions[following] - positions[j]) for j in ranked
            )


def test_no_positions_give_empty_results() -> None:
    assert importance([], []) == []
    assert spread([], 3) == []


def test_five_positions_are_chosen_from_the_maximum_of_64_candidates() -> None:
    """A clip has at most 64 candidates by default, for which an exhaustive search would be slow."""
    random = Random(0)
    positions = list(itertools.accumulate(random.uniform(0, 9) for _ in range(64)))
    chosen = spread(positions, 5)
    assert len(chosen) == 5
    assert chosen[-1] == 63
