"""Properties of Table 14, and matching an image to a row."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.paper_schedules import NUM_SCALES, PAPER, ROWS, nearest_row

SQUARE = next(row for row in ROWS if row.ratio == 1)


def test_the_table_has_41_distinct_rows_of_18_scales() -> None:
    assert len(ROWS) == 41
    assert len({row.grids for row in ROWS}) == len({row.ratio for row in ROWS}) == 41
    assert all(len(row.grids) == 18 and row.grids[0] == (1, 1) for row in ROWS)


def test_sides_never_decrease_and_level_grids_are_multiples() -> None:
    for row in ROWS:
        for (h1, w1), (h2, w2) in zip(row.grids, row.grids[1:], strict=False):
            assert h2 >= h1
            assert w2 >= w1
        # The levels 256, 512 and 1024 end with the scales 12, 16 and 18.
        h12, w12 = row.grids[11]
        assert row.grids[15] == (2 * h12, 2 * w12)
        assert row.grids[17] == (4 * h12, 4 * w12)


def test_every_row_of_the_table_has_a_transposed_row() -> None:
    grids = {row.grids for row in ROWS}
    assert {tuple((w, h) for h, w in g) for g in grids} == grids


@pytest.mark.parametrize(
    ("level", "square", "fewest", "most"),
    [(256, 900, 815, 905), (512, 3_684, 3_318, 3_689), (1024, 10_084, 9_093, 10_089)],
)
def test_each_level_has_the_known_number_of_codes_and_scales(
    level: int, square: int, fewest: int, most: int
) -> None:
    """`square` counts the codes of a square image. `fewest` and `most` cover all aspect ratios."""
    counts = [row.at(level).num_codes for row in ROWS]
    assert SQUARE.at(level).num_codes == square
    assert (min(counts), max(counts)) == (fewest, most)
    assert SQUARE.at(level).num_scales == NUM_SCALES[level]
    assert SQUARE.image_size(level) == (level, level)


def test_every_schedule_is_nearest_to_itself() -> None:
    for row in ROWS:
        assert nearest_row(*row.grids[-1]) is row
        assert nearest_row(*row.image_size(256)) is row


@pytest.mark.parametrize("level", NUM_SCALES)
def test_a_level_has_one_schedule_for_each_size(level: int) -> None:
    assert sorted(PAPER.sizes(level)) == sorted({row.image_size(level) for row in ROWS})
    assert PAPER.nearest(1, 1, level) == SQUARE.at(level)
    for row in ROWS:
        schedule = PAPER.nearest(*row.image_size(level), level)
        assert PAPER.image_size(schedule) == row.image_size(level)

        # Below level 256, several rows can have the same image size and share one schedule.
        assert schedule == row.at(level) or level < 256


@given(st.integers(1, 5_000), st.integers(1, 5_000))
def test_the_nearest_row_has_the_closest_aspect_ratio_on_a_log_scale(
    height: int, width: int
) -> None:
    def distance(ratio: float) -> float:
        return abs(math.log(height / width) - math.log(ratio))

    nearest_distance = distance(float(nearest_row(height, width).ratio))
    assert nearest_distance == pytest.approx(min(distance(float(row.ratio)) for row in ROWS))


def test_an_invalid_level_or_size_is_named_in_the_error() -> None:
    with pytest.raises(ConfigError, match="level is 300"):
        PAPER.at(300)
    with pytest.raises(ValueError, match="0 x 5"):
        nearest_row(0, 5)
