"""Histograms and line charts as numbers for the SVG macros of templates/charts.html.

Coordinates are those of the view box: x from 0 to `WIDTH`, y from 0 (top) to `HEIGHT`. DuckDB
counts the bins of a histogram, so that no values are loaded.
"""

import itertools
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import duckdb
import pyarrow as pa

WIDTH, HEIGHT = 960.0, 150.0
MAX_POINTS = 600  # of a line
NUM_BINS = 48


class Axis(NamedTuple):
    """Maps values from ``low`` to ``high`` to positions from 0 to ``length``."""

    low: float
    high: float
    length: float
    logarithmic: bool = False

    def place(self, value: float) -> float:
        """Return the position of a value."""
        if self.logarithmic:
            start = math.log(self.low)
            share = (math.log(value) - start) / (math.log(self.high) - start)
        else:
            share = (value - self.low) / (self.high - self.low)
        return round(share * self.length, 2)

    def ticks(self, count: int = 6) -> list[tuple[float, str]]:
        """Return positions and labels of about ``count`` round values."""
        values = _decades(self.low, self.high) if self.logarithmic else []
        if len(values) < 3:
            values = _round_steps(self.low, self.high, count)
        return [(self.place(value), number(value)) for value in values]


class Histogram(NamedTuple):
    """Counts of values in bins, split by whether the row passes a rule."""

    edges: tuple[float, ...]  # one more than bins
    logarithmic: bool
    passed: tuple[int, ...]
    failed: tuple[int, ...]
    missing: int  # values that are NULL or not finite
    num_beyond: int  # values beyond the edges, which the first and the last bin include


class Bar(NamedTuple):
    """A bin: rows that passed at the bottom, rows that failed above them."""

    x: float
    width: float
    passed_y: float
    passed_height: float
    failed_y: float
    failed_height: float
    title: str


class BarChart(NamedTuple):
    """A histogram with vertical lines at thresholds. Cuts and ticks are (position, label)."""

    bars: tuple[Bar, ...]
    cuts: tuple[tuple[float, str], ...]
    ticks: tuple[tuple[float, str], ...]
    note: str


class Line(NamedTuple):
    """A line of a chart."""

    name: str
    points: str  # of an SVG polyline
    first: str
    last: str


class LineChart(NamedTuple):
    """Lines with common axes."""

    lines: tuple[Line, ...]
    x_ticks: tuple[tuple[float, str], ...]
    y_ticks: tuple[tuple[float, str], ...]


def histogram_chart(
    con: duckdb.DuckDBPyConnection,
    rows: str,
    expression: str,
    cuts: Sequence[float] = (),
    failure: str = "NULL",
) -> BarChart | None:
    """Return the chart of an SQL expression with lines at ``cuts``. See `histogram`."""
    counted = histogram(con, rows, expression, cuts, failure)
    return None if counted is None else bar_chart(counted, cuts)


def histogram(
    con: duckdb.DuckDBPyConnection,
    rows: str,
    expression: str,
    cuts: Sequence[float] = (),
    failure: str = "NULL",
) -> Histogram | None:
    """Count the values of ``expression`` over the rows of the query ``rows``.

    ``failure`` is an SQL expression that is NULL for rows that pass (`rules.failure_sql`). The axis
    includes all ``cuts``. Returns None if the expression is not a number or has no values.
    """
    schema = con.sql(f"SELECT ({expression}\n) AS v FROM ({rows}) LIMIT 0").to_arrow_table().schema
    is_integer = pa.types.is_integer(schema.field("v").type)
    if not (is_integer or pa.types.is_floating(schema.field("v").type)):
        return None
    values = f"SELECT ({expression}\n)::DOUBLE AS v, ({failure}) IS NOT NULL AS out FROM ({rows})"
    [(low, high, common, num_finite, total)] = con.execute(
        "SELECT min(v) FILTER (isfinite(v)), max(v) FILTER (isfinite(v)), "
        "approx_quantile(v, [0.005, 0.995]) FILTER (isfinite(v)), "
        f"count(*) FILTER (isfinite(v)), count(*) FROM ({values})"
    ).fetchall()
    if not num_finite:
        return None
    if is_integer and high - low < NUM_BINS:
        axis = Axis(low - 0.5, high + 0.5, 1.0)
        bins = int(high - low) + 1
    else:
        axis = value_axis(low, high, common, cuts)
        bins = min(NUM_BINS, max(8, math.ceil(2 * math.sqrt(num_finite))))
    first, last = axis.low, axis.high
    position = f"(greatest({first!r}, least({last!r}, v)) - {first!r}) / {last - first!r}"
    if axis.logarithmic:
        log_span = math.log(last) - math.log(first)
        position = (
            f"(ln(greatest({first!r}, least({last!r}, v))) - {math.log(first)!r}) / {log_span!r}"
        )
    counts = con.execute(
        f"SELECT least({bins - 1}, floor({position} * {bins}))::INTEGER AS bin, "
        "count(*) FILTER (NOT out), count(*) FILTER (out), "
        f"count(*) FILTER (v < {first!r} OR v > {last!r}) "
        f"FROM ({values}) WHERE isfinite(v) GROUP BY bin"
    ).fetchall()
    passed, failed = [0] * bins, [0] * bins
    for bin_, num_passed, num_failed, _ in counts:
        passed[bin_], failed[bin_] = num_passed, num_failed
    inner = [step / bins for step in range(1, bins)]
    if axis.logarithmic:
        edges = [first ** (1 - share) * last**share for share in inner]
    else:
        edges = [first + (last - first) * share for share in inner]
    return Histogram(
        edges=(first, *edges, last),
        logarithmic=axis.logarithmic,
        passed=tuple(passed),
        failed=tuple(failed),
        missing=total - num_finite,
        num_beyond=sum(beyond for *_, beyond in counts),
    )


def value_axis(low: float, high: float, common: Sequence[float], cuts: Sequence[float]) -> Axis:
    """Return an axis from 0 to 1 for values from ``low`` to ``high``, including all ``cuts``.

    It ends at the ``common`` range (the middle 99%) where outliers would occupy most of it, and is
    logarithmic for positive values that span a factor of 20 or more.
    """
    span = common[1] - common[0]
    start = common[0] if common[0] - low > span else low
    stop = common[1] if high - common[1] > span else high
    start, stop = min(start, *cuts, stop), max(stop, *cuts, start)
    if stop - start <= max(1e-9 * max(abs(start), abs(stop)), 1e-200):  # a single value
        margin = abs(start) / 10 or 0.5
        return Axis(start - margin, stop + margin, 1.0)
    return Axis(start, stop, 1.0, logarithmic=start > 0 and stop / start >= 20)


def bar_chart(counted: Histogram, cuts: Sequence[float] = ()) -> BarChart:
    """Return a histogram with vertical lines at ``cuts``."""
    axis = Axis(counted.edges[0], counted.edges[-1], WIDTH, counted.logarithmic)
    highest = max(1, *(p + f for p, f in zip(counted.passed, counted.failed, strict=True)))
    bars = []
    bins = zip(itertools.pairwise(counted.edges), counted.passed, counted.failed, strict=True)
    for (left, right), passed, failed in bins:
        if not passed + failed:
            continue
        x = axis.place(left)
        low, top = (round(HEIGHT * n / highest, 2) for n in (passed, passed + failed))
        counts = f"{passed:,} pass, {failed:,} fail" if any(counted.failed) else f"{passed:,}"
        title = f"{number(left)} to {number(right)}: {counts}"
        width = max(axis.place(right) - x - 1, 0.5)
        bars.append(Bar(x, width, HEIGHT - low, low, HEIGHT - top, top - low, title))
    notes = [f"highest bar: {highest:,}"]
    if counted.missing:
        notes.append(f"{counted.missing:,} without a value")
    if counted.num_beyond:
        notes.append(f"{counted.num_beyond:,} beyond the axis, counted in its outer bars")
    marks = tuple((axis.place(cut), number(cut)) for cut in cuts)
    return BarChart(tuple(bars), marks, tuple(axis.ticks()), "; ".join(notes))


def line_chart(series: Iterable[tuple[str, Sequence[tuple[float, float]]]]) -> LineChart | None:
    """Return a chart of named lines of (x, y), or None if no line has two points."""
    named = [(name, points) for name, points in series if len({x for x, _ in points}) > 1]
    if not named:
        return None
    xs = [x for _, points in named for x, _ in points]
    ys = [y for _, points in named for _, y in points]
    x_axis = Axis(min(xs), max(xs), WIDTH)
    margin = (max(ys) - min(ys)) / 20 or 0.5
    y_axis = Axis(min(ys) - margin, max(ys) + margin, HEIGHT)
    lines = []
    for name, points in named:
        step = math.ceil(len(points) / MAX_POINTS)
        drawn = " ".join(
            f"{x_axis.place(x)},{round(HEIGHT - y_axis.place(y), 2)}"
            for x, y in [*points[:-1:step], points[-1]]
        )
        lines.append(Line(name, drawn, number(points[0][1]), number(points[-1][1])))
    y_ticks = tuple((round(HEIGHT - y, 2), label) for y, label in y_axis.ticks(4))
    return LineChart(tuple(lines), tuple(x_axis.ticks()), y_ticks)


def number(value: float | None) -> str:
    """Format a value with up to four significant digits, and whole numbers in full."""
    if value is None:
        return "-"
    if not math.isfinite(value):
        return str(value)
    whole = abs(value) >= 1000 or value == int(value)
    return f"{value:,.0f}" if whole and abs(value) < 1e9 else f"{value:.4g}"


def _round_steps(low: float, high: float, count: int) -> list[float]:
    """Return multiples of 1, 2 or 5 times a power of ten between low and high."""
    rough = (high - low) / count
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(s * power for s in (1, 2, 5, 10) if s * power >= 0.7 * rough)
    first, last = math.ceil(low / step - 1e-9), math.floor(high / step + 1e-9)
    digits = max(0, 2 - math.floor(math.log10(step)))  # 3 * 0.1 is 0.30000000000000004
    return [round(i * step, digits) for i in range(first, last + 1)]


def _decades(low: float, high: float) -> list[float]:
    """Return 1, 2 and 5 times the powers of ten in a range, or only the powers if it is large."""
    powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    values = [s * 10.0**p for p in powers for s in (1, 2, 5) if low <= s * 10.0**p <= high]
    return values if len(values) <= 9 else [10.0**p for p in powers if low <= 10.0**p <= high]
