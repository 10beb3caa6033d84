"""The scale schedules of the paper (Table 14): the grids of an image's codes, by aspect ratio.

Level 256 uses the first 12 of the 18 scales of a schedule, level 512 the first 16, and level 1024
all. The resolutions and some ratios in the table contradict its grids, so only the grids are used.
The levels 64 and 128, with 4 and 8 scales, are for cheap experiments and not in the paper.
"""

import csv
from collections.abc import Mapping
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from types import MappingProxyType

from nextscale.infra.sequence.schedules import (
    MAX_SCALES,
    PIXELS_PER_CELL,
    Grid,
    Schedule,
    Schedules,
    Size,
    nearest_size,
    parse_schedule,
)

NUM_SCALES: Mapping[int, int] = MappingProxyType({64: 4, 128: 8, 256: 12, 512: 16, 1024: 18})
"""The number of scales of each level (appendix A.1)."""
PAPER_LEVELS = (256, 512, 1024)


@dataclass(frozen=True)
class ScheduleRow:
    """A row of Table 14. ``grids[s - 1]`` is the grid of scale s."""

    grids: tuple[Grid, ...]

    @property
    def ratio(self) -> Fraction:
        """The aspect ratio (height / width) of the last grid."""
        return Fraction(*self.grids[-1])

    def at(self, level: int) -> Schedule:
        """Return the schedule of a level. Raises KeyError if it does not exist."""
        return Schedule(self.grids[: NUM_SCALES[level]])

    def image_size(self, level: int) -> Size:
        """Return the size of an image at this level."""
        height, width = self.grids[NUM_SCALES[level] - 1]
        return height * PIXELS_PER_CELL, width * PIXELS_PER_CELL


def _read_table() -> tuple[ScheduleRow, ...]:
    """Parse Table 14 of the paper from the bundled CSV file."""
    text = Path(__file__).with_name("scale_schedules.csv").read_text(encoding="utf-8")
    lines = [line for line in text.splitlines() if not line.startswith("#")]

    rows = []
    for row in csv.DictReader(lines):
        grids = " ".join(row[f"scale_{scale}"] for scale in range(1, MAX_SCALES + 1))
        rows.append(ScheduleRow(parse_schedule(grids).grids))
    return tuple(rows)


ROWS = _read_table()
"""The 41 rows of Table 14, in its order."""
_ROW_OF_GRID = {row.grids[-1]: row for row in ROWS}


def nearest_row(height: int, width: int) -> ScheduleRow:
    """Return the row of the paper's schedule table with the nearest aspect ratio to an image."""
    return _ROW_OF_GRID[nearest_size(height, width, tuple(_ROW_OF_GRID))]


def _schedules_at(level: int) -> tuple[Schedule, ...]:
    """Return one schedule for each image size of a level.

    A level is a nominal image size, such as 256. `ROWS` is the paper's table of schedules, with one
    row per aspect ratio.

    At the levels 64 and 128, several rows have the same size. The row with the nearest aspect ratio
    to this size is then preferred.
    """
    by_size: dict[Size, Schedule] = {}
    for row in ROWS:
        size = row.image_size(level)
        if size not in by_size or row == nearest_row(*size):
            by_size[size] = row.at(level)
    return tuple(by_size.values())


PAPER = Schedules({level: _schedules_at(level) for level in NUM_SCALES})
"""The schedules of our own tokenizers."""
