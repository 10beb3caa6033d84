"""Compute the geometry of a chart with two rings, which templates/charts.html draws as SVG.

The inner ring has groups, and the outer ring has their parts. The centre is at (0, 0). A position
on a ring is a fraction of the full circle, clockwise from the top.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

INNER_RADII = (48, 128)
OUTER_RADII = (128, 248)
MIN_SHARE = 0.002  # Smaller sectors would be invisible. Leaving them out limits the page's size.
LABEL_HEIGHT = 12  # A sector gets a label if it is this wide where a typical label starts.
_FIRST_HUE = 172
_HUE_STEP = 137.5  # The golden angle gives neighbours different colours, for any number of groups.


class Group(NamedTuple):
    """A sector of the inner ring. Its parts may add up to less than its ``num_rows``."""

    name: str
    num_rows: int
    parts: Sequence[tuple[str, int]]  # The name and the number of rows of each part.


class Sector(NamedTuple):
    """A group or a part, as it is drawn."""

    name: str
    num_rows: int
    share: float  # The fraction of all rows.
    is_inner: bool
    hue: int
    path: str  # The `d` attribute of an SVG path.
    label_transform: str | None  # The label's `transform` attribute, or None if it has no room.


class RingChart(NamedTuple):
    """The sectors of both rings."""

    sectors: tuple[Sector, ...]
    num_rows: int


def ring_chart(groups: Sequence[Group]) -> RingChart:
    """Lay out groups and their parts in the given order. A group's hue follows from its index."""
    total = sum(group.num_rows for group in groups)
    sectors = []

    def add_sector(name: str, first_row: int, num_rows: int, hue: int, *, is_inner: bool) -> None:
        if num_rows == 0 or num_rows < MIN_SHARE * total:
            return
        start = first_row / total
        share = num_rows / total
        radii = INNER_RADII if is_inner else OUTER_RADII
        path = _sector_path(start, share, radii)
        label_transform = _label_transform(start, share, radii)
        sectors.append(Sector(name, num_rows, share, is_inner, hue, path, label_transform))

    group_start = 0
    for index, group in enumerate(groups):
        hue = hue_of(index)
        add_sector(group.name, group_start, group.num_rows, hue, is_inner=True)
        part_start = group_start
        for name, num_rows in _merge_small_parts(group.parts, MIN_SHARE * total):
            add_sector(name, part_start, num_rows, hue, is_inner=False)
            part_start += num_rows
        group_start += group.num_rows
    return RingChart(tuple(sectors), total)


def hue_of(index: int) -> int:
    """Return the hue of the group with this index, in degrees."""
    return round(_FIRST_HUE + _HUE_STEP * index) % 360


def _merge_small_parts(parts: Sequence[tuple[str, int]], min_rows: float) -> list[tuple[str, int]]:
    """Return the parts with at least ``min_rows`` rows, and then the sum of the others."""
    large = [(name, num_rows) for name, num_rows in parts if num_rows >= min_rows]
    small_sizes = [num_rows for _, num_rows in parts if 0 < num_rows < min_rows]
    return [*large, (f"{len(small_sizes)} more", sum(small_sizes))]


def _sector_path(start: float, share: float, radii: tuple[int, int]) -> str:
    """Return the outline of a sector. Each arc has two halves, as SVG has no arc of 360 degrees."""
    inner, outer = radii
    middle = start + share / 2
    end = start + share
    clockwise = f"A{outer},{outer} 0 0 1"
    anticlockwise = f"A{inner},{inner} 0 0 0"
    return (
        f"M{_point(start, outer)} "
        f"{clockwise} {_point(middle, outer)} {clockwise} {_point(end, outer)} "
        f"L{_point(end, inner)} "
        f"{anticlockwise} {_point(middle, inner)} {anticlockwise} {_point(start, inner)} Z"
    )


def _label_transform(start: float, share: float, radii: tuple[int, int]) -> str | None:
    """Return the transform that puts a label along the radius, or None if it has no room."""
    inner, outer = radii
    start_radius = inner + (outer - inner) / 4
    if math.tau * start_radius * share < LABEL_HEIGHT:
        return None
    radius = (inner + outer) / 2
    middle = start + share / 2
    # Labels in the left half are turned over, so that none is upside down.
    degrees = 360 * middle + (-90 if middle < 0.5 else 90)
    return f"translate({_point(middle, radius)}) rotate({degrees:.1f})"


def _point(position: float, radius: float) -> str:
    """Return the coordinates "x,y" of a position on a circle."""
    angle = math.tau * position
    return f"{radius * math.sin(angle):z.1f},{-radius * math.cos(angle):z.1f}"
