"""Schedules: the grids of an image's codes, from 1 x 1 to the full size.

A tokenizer defines its schedules. Tokens and packs store the grids of each image as a text such as
``1x1 2x2 3x4``, so that readers need neither the tokenizer nor a table.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property, lru_cache
from itertools import accumulate

from nextscale.infra.errors import ConfigError

Grid = tuple[int, int]
"""Height and width, in cells."""
Size = tuple[int, int]
"""Height and width, in pixels."""

PIXELS_PER_CELL = 16
MAX_SCALES = 18  # rows of a model's embedding of the scale
MAX_SIDE = 1024  # cells
_TEXT = re.compile(r"[0-9]{1,4}x[0-9]{1,4}( [0-9]{1,4}x[0-9]{1,4})*")


@dataclass(frozen=True)
class Schedule:
    """The grids of all scales of an image. Raises ValueError if a model cannot predict them."""

    grids: tuple[Grid, ...]  # coarse to fine

    def __post_init__(self) -> None:
        object.__setattr__(self, "grids", tuple((int(h), int(w)) for h, w in self.grids))
        if not 1 <= self.num_scales <= MAX_SCALES:
            raise ValueError(
                f"schedule `{self}` has {self.num_scales} grids: use 1 to {MAX_SCALES}"
            )
        if self.grids[0] != (1, 1):
            raise ValueError(f"schedule `{self}` must start with 1x1, which <boi> predicts")
        if not all(1 <= side <= MAX_SIDE for grid in self.grids for side in grid):
            raise ValueError(f"schedule `{self}`: use sides of 1 to {MAX_SIDE} cells")

    def __str__(self) -> str:
        return " ".join(f"{height}x{width}" for height, width in self.grids)

    @property
    def num_scales(self) -> int:
        return len(self.grids)

    @cached_property
    def num_codes(self) -> int:
        """N, the number of codes of all scales."""
        return self.code_ends[-1]

    @cached_property
    def code_ends(self) -> tuple[int, ...]:
        """The number of codes up to and including each scale."""
        return tuple(accumulate(height * width for height, width in self.grids))

    def first(self, num_scales: int) -> "Schedule":
        """Return the schedule of the first scales."""
        return Schedule(self.grids[:num_scales])


def square(*sides: int) -> Schedule:
    """Return the schedule of a square image with grids of these sides."""
    return Schedule(tuple((side, side) for side in sides))


@lru_cache(maxsize=1024)
def parse_schedule(text: str | None) -> Schedule:
    """Return the schedule of a text such as ``1x1 2x2 3x4``. Raises ValueError."""
    if text is None or not _TEXT.fullmatch(text):
        raise ValueError(f"schedule is {text!r:.100}: expected grids such as `1x1 2x2 3x4`")
    sides = [int(side) for side in re.split("[x ]", text)]
    return Schedule(tuple(zip(sides[::2], sides[1::2], strict=True)))


@dataclass(frozen=True)
class Schedules:
    """The schedules of a tokenizer. Raises ValueError if two of a level have the same ratio."""

    # For each level, a schedule per aspect ratio. A level is about the side of its square images,
    # in pixels. Its schedules need not be the first scales of those of a higher level.
    levels: Mapping[int, Sequence[Schedule]]
    pixels_per_cell: float = PIXELS_PER_CELL  # of the last grid

    def __post_init__(self) -> None:
        for level in self.levels:
            ratios = [Fraction(*size) for size in self.sizes(level)]
            if not ratios or len(set(ratios)) < len(ratios):
                raise ValueError(f"level {level} needs exactly one schedule for each aspect ratio")

    def at(self, level: int) -> Sequence[Schedule]:
        """Return the schedules of a level. Raises ConfigError if it does not exist."""
        if level not in self.levels:
            choices = ", ".join(map(str, sorted(self.levels)))
            raise ConfigError(f"level is {level}: choose {choices}, the levels of the tokenizer")
        return self.levels[level]

    def image_size(self, schedule: Schedule) -> Size:
        """Return the size of the images of a schedule."""
        height, width = schedule.grids[-1]
        return round(height * self.pixels_per_cell), round(width * self.pixels_per_cell)

    def sizes(self, level: int) -> tuple[Size, ...]:
        """Return the sizes of the images of a level. Raises ConfigError like `at`."""
        return tuple(map(self.image_size, self.at(level)))

    @cached_property
    def level_of_size(self) -> dict[Size, int]:
        """The highest level that has each size."""
        return {size: level for level in sorted(self.levels) for size in self.sizes(level)}

    def nearest(self, height: int, width: int, level: int) -> Schedule:
        """Return the schedule of a level for an image of this size. See `nearest_size`."""
        sizes = self.sizes(level)
        return self.at(level)[sizes.index(nearest_size(height, width, sizes))]


@lru_cache(maxsize=65_536)
def nearest_size(height: int, width: int, sizes: Iterable[Size]) -> Size:
    """Return the size whose ratio is nearest to ``height / width`` on a log scale.

    Ties go to the earlier size. Raises ValueError if a side is not positive.
    """
    if height <= 0 or width <= 0:
        raise ValueError(f"image size is {height} x {width}: both sides must be at least 1")

    def distance(size: Size) -> Fraction:  # exp |log a - log b|, computed exactly
        quotient = Fraction(height * size[1], width * size[0])
        return max(quotient, 1 / quotient)

    return min(sizes, key=distance)
