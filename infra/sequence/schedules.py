"""The scale schedules of the paper (Table 14): the grids of an image's codes, by aspect ratio.

Level 256 uses the first 12 of the 18 scales of a schedule, level 512 the first 16, and level 1024
all. The resolutions and some ratios in the table contradict its grids, so only the grids are used.
The levels 64 and 128, with 4 and 8 scales, are for cheap experiments and not in the paper.
"""

import csv
from collections.abc import Mapping
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property, lru_cache
from itertools import accumulate
from pathlib import Path
from types import MappingProxyType

Grid = tuple[int, int]
"""Height and width, in tokens."""

PIXELS_PER_CELL = 16
MAX_SCALES = 18
NUM_SCALES: Mapping[int, int] = MappingProxyType({64: 4, 128: 8, 256: 12, 512: 16, 1024: 18})
"""The number of scales of each level (appendix A.1)."""
PAPER_LEVELS = (256, 512, 1024)


@dataclass(frozen=True)
class Schedule:
    """A row of Table 14. ``grids[s - 1]`` is the grid of scale s."""

    index: int
    grids: tuple[Grid, ...]

    @property
    def ratio(self) -> Fraction:
        """Height / width of the last grid, which is matched with that of an image."""
        height, width = self.grids[-1]
        return Fraction(height, width)

    def image_size(self, level_or_num_scales: int) -> tuple[int, int]:
        """Return (height, width) in pixels of an image at this level."""
        height, width = self.grids[num_scales(level_or_num_scales) - 1]
        return height * PIXELS_PER_CELL, width * PIXELS_PER_CELL

    def num_codes(self, level_or_num_scales: int) -> int:
        """Return N, the number of codes of all scales of the level."""
        return self.code_ends[num_scales(level_or_num_scales) - 1]

    @cached_property
    def code_ends(self) -> tuple[int, ...]:
        """The number of codes up to and including each scale."""
        return tuple(accumulate(h * w for h, w in self.grids))


def num_scales(level_or_num_scales: int) -> int:
    """Return the number of scales of a level; a number of scales (1 to 18) is returned unchanged.

    Raises ValueError for any other number.
    """
    if 1 <= level_or_num_scales <= MAX_SCALES:
        return level_or_num_scales
    if level_or_num_scales not in NUM_SCALES:
        raise ValueError(
            f"level {level_or_num_scales} does not exist: use a level of {list(NUM_SCALES)} "
            f"or a number of scales from 1 to {MAX_SCALES}"
        )
    return NUM_SCALES[level_or_num_scales]


def _read() -> tuple[Schedule, ...]:
    text = Path(__file__).with_name("scale_schedules.csv").read_text(encoding="utf-8")
    rows = csv.DictReader(line for line in text.splitlines() if not line.startswith("#"))
    return tuple(
        Schedule(
            int(row["index"]),
            tuple(_grid(row[f"scale_{scale}"]) for scale in range(1, MAX_SCALES + 1)),
        )
        for row in rows
    )


def _grid(text: str) -> Grid:
    height, width = text.split("x")
    return int(height), int(width)


SCHEDULES = _read()
"""The 41 rows of Table 14, tallest first. ``SCHEDULES[i].index == i``."""


@lru_cache(maxsize=65_536)
def nearest(height: int, width: int) -> Schedule:
    """Return the schedule whose ratio is nearest to ``height / width`` on a log scale.

    Ties go to the lower index. Raises ValueError if a side is not positive.
    """
    if height <= 0 or width <= 0:
        raise ValueError(f"image size is {height} x {width}: both sides must be at least 1")
    ratio = Fraction(height, width)

    def distance(schedule: Schedule) -> Fraction:  # exp |log a - log b|, computed exactly
        return max(ratio / schedule.ratio, schedule.ratio / ratio)

    return min(SCHEDULES, key=lambda schedule: (distance(schedule), schedule.index))
