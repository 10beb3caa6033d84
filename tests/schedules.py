"""Small schedules for tests: the first scales of the rows of Table 14."""

from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.infra.sequence.schedules import Schedule

SQUARE_ROW = 20


def first_scales(row: int, num_scales: int) -> Schedule:
    return Schedule(ROWS[row].grids[:num_scales])
