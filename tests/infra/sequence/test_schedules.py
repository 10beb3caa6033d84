"""The grids of an image, their text, and the choice of a tokenizer's schedule for an image."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.schedules import (
    MAX_SCALES,
    MAX_SIDE,
    Grid,
    Schedule,
    Schedules,
    parse_schedule,
    square,
)

WIDE = parse_schedule("1x1 1x2 2x4")
TALL = parse_schedule("1x1 2x1 4x2")
SCHEDULES = Schedules({48: (WIDE, square(1, 3), TALL), 96: (square(1, 2, 6),)})
sides = st.integers(1, MAX_SIDE)


def test_a_schedule_counts_its_codes_and_returns_its_first_scales() -> None:
    schedule = Schedule(((1, 1), (2, 2), (3, 4)))
    # The three grids have 1, 4 and 12 codes.
    assert (schedule.num_scales, schedule.num_codes, schedule.code_ends) == (3, 17, (1, 5, 17))
    assert str(schedule) == "1x1 2x2 3x4"
    assert schedule.first(2) == square(1, 2)


@given(st.lists(st.tuples(sides, sides), max_size=MAX_SCALES - 1))
def test_a_schedule_is_read_from_its_text(grids: list[Grid]) -> None:
    schedule = Schedule(((1, 1), *grids))
    assert parse_schedule(str(schedule)) == schedule
    assert hash(parse_schedule(str(schedule))) == hash(schedule)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "schedule is None: expected grids"),
        ("", "schedule is '': expected grids"),
        ("20", "schedule is '20'"),
        ("1x1  2x2", "expected grids"),
        ("1x1 2x2\n", "expected grids"),
        ("1x1 -2x2", "expected grids"),
        ("2x2 3x3", "must start with 1x1"),
        ("1x1 0x2", "use sides of 1 to 1024"),
        ("1x1 2x1025", "use sides of 1 to 1024"),
        (" ".join(["1x1"] * 19), "has 19 grids: use 1 to 18"),
    ],
)
def test_invalid_texts_are_rejected(text: str | None, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_schedule(text)


def test_a_schedule_needs_a_grid() -> None:
    with pytest.raises(ValueError, match="has 0 grids"):
        Schedule(())


def test_sizes_are_the_last_grids_in_pixels() -> None:
    # A cell has 16 pixels by default, so the grid 2x4 covers 32 x 64 pixels.
    assert SCHEDULES.sizes(48) == ((32, 64), (48, 48), (64, 32))
    assert Schedules({24: (WIDE,)}, pixels_per_cell=8).image_size(WIDE) == (16, 32)
    assert SCHEDULES.level_of_size == {(32, 64): 48, (48, 48): 48, (64, 32): 48, (96, 96): 96}
    # A size that belongs to two levels maps to the level 64.
    assert Schedules({64: (WIDE,), 32: (WIDE,)}).level_of_size == {(32, 64): 64}


def test_the_nearest_schedule_is_chosen_within_the_level() -> None:
    # The boundary between the ratios 1 and 2 is the square root of 2, about 1.414.
    assert SCHEDULES.nearest(100, 141, 48) == square(1, 3)

    # The arguments are the height, the width and the level.
    assert SCHEDULES.nearest(100, 142, 48) == WIDE
    assert SCHEDULES.nearest(900, 100, 48) == TALL

    # Level 96 has only a square schedule.
    assert SCHEDULES.nearest(900, 100, 96) == square(1, 2, 6)


def test_ties_go_to_the_earlier_schedule() -> None:
    # A square image is equally far from the aspect ratios 1:2 and 2:1.
    assert Schedules({48: (WIDE, TALL)}).nearest(1, 1, 48) == WIDE
    assert Schedules({48: (TALL, WIDE)}).nearest(1, 1, 48) == TALL


def test_an_invalid_level_or_size_is_named_in_the_error() -> None:
    with pytest.raises(ConfigError, match="level is 300: choose 48, 96"):
        SCHEDULES.nearest(1, 1, 300)
    with pytest.raises(ValueError, match="0 x 5"):
        SCHEDULES.nearest(0, 5, 48)

    # A level is invalid without any schedule, or with two schedules of the same aspect ratio.
    for schedules in ((), (square(1, 2), square(1, 3))):
        with pytest.raises(ValueError, match="level 48 needs exactly one schedule"):
            Schedules({48: schedules})
