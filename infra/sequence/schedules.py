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
MAX_SCALES = 18  # The model's scale embedding has this many rows.
MAX_SIDE = 1024  # A grid has at most this many cells per side.
_SCHEDULE_PATTERN = re.compile(r"[0-9]{1,4}x[0-9]{1,4}( [0-9]{1,4}x[0-9]{1,4})*")


@dataclass(frozen=True)
class Schedule:
    """The grids of all scales of an image. Raises ValueError if a model cannot predict them."""

    grids: tuple[Grid, ...]  # The order is from coarse to fine.

    def __post_init__(self) -> None:
        # Lists and NumPy integers are converted, so that a schedule is plain and hashable.
        grids = tuple((int(height), int(width)) for height, width in self.grids)
        object.__setattr__(self, "grids", grids)

        if not 1 <= self.num_scales <= MAX_SCALES:
            raise ValueError(
                f"schedule `{self}` has {self.num_scales} grids: use 1 to {MAX_SCALES}"
            )
        if self.grids[0] != (1, 1):
            raise ValueError(f"schedule `{self}` must start with 1x1, which <boi> predicts")
        if not all(1 <= side <= MAX_SIDE for grid in self.grids for side in grid):
            raise ValueError(f"schedule `{self}`: use sides of 1 to {MAX_SIDE} cells")

    def __str__(self) -> str:
        return self._text

    @cached_property
    def _text(self) -> str:
        """The grids as text, which each fingerprint of a tokenizer needs for all schedules."""
        return " ".join(f"{height}x{width}" for height, width in self.grids)

    @property
    def num_scales(self) -> int:
        return len(self.grids)

    @cached_property
    def num_codes(self) -> int:
        """The total number of codes over all scales, which shapes call N."""
        return self.code_ends[-1]

    @cached_property
    def code_ends(self) -> tuple[int, ...]:
        """The number of codes up to and including each scale."""
        return tuple(accumulate(height * width for height, width in self.grids))

    def first(self, num_scales: int) -> "Schedule":
        """Return this schedule, truncated to its first ``num_scales`` grids."""
        return Schedule(self.grids[:num_scales])


def square(*sides: int) -> Schedule:
    """Return the schedule of a square image with grids of these sides."""
    return Schedule(tuple((side, side) for side in sides))


@lru_cache(maxsize=1024)
def parse_schedule(text: str | None) -> Schedule:
    """Return the schedule of a text such as ``1x1 2x2 3x4``. Raises ValueError."""
    if text is None or not _SCHEDULE_PATTERN.fullmatch(text):
        raise ValueError(f"schedule is {text!r:.100}: expected grids such as `1x1 2x2 3x4`")

    grids = []
    for grid in text.split(" "):
        height, width = grid.split("x")
        grids.append((int(height), int(width)))
    return Schedule(tuple(grids))


@dataclass(frozen=True)
class Schedules:
    """All schedules of a tokenizer. Raises ValueError if a level has an aspect ratio twice."""

    # For each level, a schedule per aspect ratio. A level is about the side of its square images,
    # in pixels. Its schedules need not be prefixes of a higher level's schedules.
    levels: Mapping[int, Sequence[Schedule]]
    pixels_per_cell: float = PIXELS_PER_CELL  # The side of one cell in the last grid.

    def __post_init__(self) -> None:
        for level in self.levels:
            ratios = [Fraction(*size) for size in self.sizes(level)]
            if not ratios or len(set(ratios)) < len(ratios):
                raise ValueError(f"level {level} needs exactly one schedule for each aspect ratio")

    def at(self, level: int) -> Sequence[Schedule]:
        """Return the schedules of a level. Raises ConfigError if it does not exist."""
        if level not in self.levels:
            choices = ", ".join(map(str, sorted(self.levels)))
            raise ConfigError(
                f"level is {level}: choose {choices}, the resolutions of the tokenizer"
            )
        return self.levels[level]

    def image_size(self, schedule: Schedule) -> Size:
        """Return the height and width, in pixels, of the images that have this schedule."""
        height, width = schedule.grids[-1]
        return round(height * self.pixels_per_cell), round(width * self.pixels_per_cell)

    def sizes(self, level: int) -> tuple[Size, ...]:
        """Return a level's image sizes in pixels. Raises ConfigError for an unknown level."""
        return tuple(map(self.image_size, self.at(level)))

    @cached_property
    def level_of_size(self) -> dict[Size, int]:
        """Maps each image size to the highest level that uses it."""
        levels = {}
        for level in sorted(self.levels):
            for size in self.sizes(level):
                levels[size] = level
        return levels

    def nearest(self, height: int, width: int, level: int) -> Schedule:
        """Return the level's schedule whose aspect ratio is nearest to ``height / width``."""
        sizes = self.sizes(level)
        best_size = nearest_size(height, width, sizes)
        return self.at(level)[sizes.index(best_size)]


def nearest_size(height: int, width: int, sizes: Iterable[Size]) -> Size:
    """Return the size whose ratio is nearest to ``height / width`` on a log scale.

    Ties go to the earlier size. Raises ValueError if a side is not positive.
    """
    if height <= 0 or width <= 0:
        raise ValueError(f"image size is {height} x {width}: both sides must be at least 1")

    def distance(size: Size) -> float:
        """Return the larger aspect ratio divided by the smaller one."""
        # A single division of integers rounds equal quotients equally, so ties remain ties.
        first = height * size[1]
        second = width * size[0]
        return first / second if first > second else second / first

    return min(sizes, key=distance)
