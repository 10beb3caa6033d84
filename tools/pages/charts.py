"""Compute the geometry of histograms and line charts, which templates/charts.html draws as SVG.

All positions are in view box units: x runs from 0 to `WIDTH`, and y from 0 (top) to `HEIGHT`.
DuckDB counts the histogram bins, so the values are never loaded into Python. The pages set the
colours with CSS, which lets the charts follow the browser's dark mode.

Matplotlib is too slow here: ``nextscale explore`` redraws up to 12 histograms on every click, which
took 1.6 CPU seconds with Matplotlib, against 0.03 with this module.
"""

import itertools
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import duckdb
import pyarrow as pa

WIDTH = 960.0
HEIGHT = 150.0
MAX_POINTS = 600  # Longer lines are subsampled to about this many points.
NUM_BINS = 48  # A histogram of few values has fewer bins.
_MAX_FONT_SIZE = 24  # page.html uses it on narrow screens.
_DIGIT_WIDTH = 0.64  # This is a fraction of the font size.
_MIN_BINS = 8
_MIN_LOG_RATIO = 20  # An axis is logarithmic if its ends differ by at least this factor.
_MIN_LOG_TICKS = 3
_MAX_LOG_TICKS = 9


class Axis(NamedTuple):
    """Maps values from ``low`` to ``high`` to positions from 0 to ``length``."""

    low: float
    high: float
    length: float
    logarithmic: bool = False

    def place(self, value: float) -> float:
        """Return the position of a value along the axis, rounded to two decimals."""
        if self.logarithmic:
            start = math.log(self.low)
            fraction = (math.log(value) - start) / (math.log(self.high) - start)
        else:
            fraction = (value - self.low) / (self.high - self.low)
        return round(fraction * self.length, 2)

    def ticks(self, count: int = 6) -> list[tuple[float, str]]:
        """Return (position, label) for about ``count`` ticks at round values."""
        values = _logarithmic_ticks(self.low, self.high) if self.logarithmic else []
        if len(values) < _MIN_LOG_TICKS:
            values = _linear_ticks(self.low, self.high, count)
        return [(self.place(value), number(value)) for value in values]


class Histogram(NamedTuple):
    """Counts of values in bins, split by whether the row passes a rule."""

    edges: tuple[float, ...]  # There is one more edge than there are bins.
    logarithmic: bool
    passed: tuple[int, ...]
    failed: tuple[int, ...]
    missing: int  # Number of values that are NULL or not finite.
    num_beyond: int  # Number of values outside the edges. The outer bins include them.


class Bar(NamedTuple):
    """The stacked bar of one bin, with the passing rows below the failing rows."""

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
    y_ticks: tuple[tuple[float, str], ...]  # Their labels are numbers of rows.
    note: str


class Line(NamedTuple):
    """A line of a chart."""

    name: str
    points: str  # The `points` attribute of an SVG polyline.
    first: str  # The legend shows the first and the last y value.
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
    """Return a drawable histogram of an SQL expression, or None if it has no numeric values.

    Args:
        con: The connection that runs the queries.
        rows: An SQL query for the rows to count.
        expression: The SQL expression to plot.
        cuts: Thresholds, which are drawn as vertical lines.
        failure: An SQL expression that is NULL for rows that pass. Others get another colour.
    """
    counted = histogram(con, rows, expression, cuts, failure)
    return None if counted is None else bar_chart(counted, cuts)


def histogram(
    con: duckdb.DuckDBPyConnection,
    rows: str,
    expression: str,
    cuts: Sequence[float] = (),
    failure: str = "NULL",
) -> Histogram | None:
    """Count the values of an SQL expression in bins, separately for passing and failing rows.

    Args:
        con: The connection that runs the queries.
        rows: An SQL query for the rows to count.
        expression: The SQL expression whose values are binned.
        cuts: Thresholds that the axis should include.
        failure: An SQL expression that is NULL for rows that pass (see `rules.failure_sql`).

    Returns:
        The counts, or None if the expression is not numeric or has no finite values.
    """
    # The line break ends any SQL comment in the expression.
    schema = con.sql(f"SELECT ({expression}\n) AS v FROM ({rows}) LIMIT 0").to_arrow_table().schema
    is_integer = pa.types.is_integer(schema.field("v").type)
    if not (is_integer or pa.types.is_floating(schema.field("v").type)):
        return None

    # `v` is a row's value, and `out` is whether the row fails.
    values = f"SELECT ({expression}\n)::DOUBLE AS v, ({failure}) IS NOT NULL AS out FROM ({rows})"
    [(low, high, central_range, num_finite, total)] = con.execute(
        "SELECT min(v) FILTER (isfinite(v)), max(v) FILTER (isfinite(v)), "
        "approx_quantile(v, [0.005, 0.995]) FILTER (isfinite(v)), "
        f"count(*) FILTER (isfinite(v)), count(*) FROM ({values})"
    ).fetchall()
    if not num_finite:
        return None

    # A small range of integers gets one bin per value.
    if is_integer and high - low < NUM_BINS:
        axis = Axis(low - 0.5, high + 0.5, 1.0)
        num_bins = int(high - low) + 1
    else:
        axis = value_axis(low, high, central_range, cuts)
        num_bins = min(NUM_BINS, max(_MIN_BINS, math.ceil(2 * math.sqrt(num_finite))))

    position = _position_sql(axis)
    counts = con.execute(
        f"SELECT least({num_bins - 1}, floor({position} * {num_bins}))::INTEGER AS bin, "
        "count(*) FILTER (NOT out), count(*) FILTER (out), "
        f"count(*) FILTER (v < {axis.low!r} OR v > {axis.high!r}) "
        f"FROM ({values}) WHERE isfinite(v) GROUP BY bin"
    ).fetchall()

    passed = [0] * num_bins
    failed = [0] * num_bins
    num_beyond = 0
    for bin_index, num_passed, num_failed, num_clamped in counts:
        passed[bin_index] = num_passed
        failed[bin_index] = num_failed
        num_beyond += num_clamped

    return Histogram(
        edges=_bin_edges(axis, num_bins),
        logarithmic=axis.logarithmic,
        passed=tuple(passed),
        failed=tuple(failed),
        missing=total - num_finite,
        num_beyond=num_beyond,
    )


def _position_sql(axis: Axis) -> str:
    """Return SQL that maps the column ``v`` to its position on the axis, clamped to [0, 1]."""
    clamped = f"greatest({axis.low!r}, least({axis.high!r}, v))"
    if axis.logarithmic:
        log_span = math.log(axis.high) - math.log(axis.low)
        return f"(ln({clamped}) - {math.log(axis.low)!r}) / {log_span!r}"
    return f"({clamped} - {axis.low!r}) / {axis.high - axis.low!r}"


def _bin_edges(axis: Axis, num_bins: int) -> tuple[float, ...]:
    """Return the ``num_bins + 1`` edges of bins that look equally wide on the axis."""
    fractions = [step / num_bins for step in range(1, num_bins)]
    if axis.logarithmic:
        inner_edges = [axis.low ** (1 - fraction) * axis.high**fraction for fraction in fractions]
    else:
        inner_edges = [axis.low + (axis.high - axis.low) * fraction for fraction in fractions]
    return (axis.low, *inner_edges, axis.high)


def value_axis(
    low: float, high: float, central_range: Sequence[float], cuts: Sequence[float]
) -> Axis:
    """Choose the range of a histogram's x axis, and whether it is logarithmic.

    Args:
        low: The smallest value.
        high: The largest value.
        central_range: The bounds of the middle 99% of the values. The axis ends at such a bound
            if the outliers beyond it would take up more room than the central range.
        cuts: Thresholds that the axis must include.

    Returns:
        An axis of length 1. It is logarithmic if it is positive and spans a factor of 20 or more.
    """
    central_low, central_high = central_range
    span = central_high - central_low
    first_shown = central_low if central_low - low > span else low
    last_shown = central_high if high - central_high > span else high
    start = min(first_shown, *cuts, last_shown)
    stop = max(last_shown, *cuts, first_shown)

    is_single_value = stop - start <= max(1e-9 * max(abs(start), abs(stop)), 1e-200)
    if is_single_value:
        margin = abs(start) / 10 or 0.5
        return Axis(start - margin, stop + margin, 1.0)
    return Axis(start, stop, 1.0, logarithmic=start > 0 and stop / start >= _MIN_LOG_RATIO)


def bar_chart(
    counted: Histogram, cuts: Sequence[float] = (), font_size: float = _MAX_FONT_SIZE
) -> BarChart:
    """Lay out a bar for each non-empty bin, and a vertical line at each threshold in ``cuts``.

    Ticks are left out if their labels would touch at ``font_size``, in the units of `WIDTH`.
    """
    axis = Axis(counted.edges[0], counted.edges[-1], WIDTH, counted.logarithmic)
    totals = [
        passed + failed for passed, failed in zip(counted.passed, counted.failed, strict=True)
    ]
    highest = max(1, *totals)

    bars = []
    bins = zip(itertools.pairwise(counted.edges), counted.passed, counted.failed, strict=True)
    for (left, right), passed, failed in bins:
        if passed + failed == 0:
            continue
        x = axis.place(left)
        passed_height = round(HEIGHT * passed / highest, 2)
        total_height = round(HEIGHT * (passed + failed) / highest, 2)
        counts = f"{passed:,} pass, {failed:,} fail" if any(counted.failed) else f"{passed:,}"
        bar = Bar(
            x=x,
            width=max(axis.place(right) - x - 1, 0.5),  # Leave a gap between the bars.
            passed_y=HEIGHT - passed_height,
            passed_height=passed_height,
            failed_y=HEIGHT - total_height,
            failed_height=total_height - passed_height,
            title=f"{number(left)} to {number(right)}: {counts}",
        )
        bars.append(bar)

    notes = []
    if counted.missing:
        notes.append(f"{counted.missing:,} without a value")
    if counted.num_beyond:
        notes.append(f"{counted.num_beyond:,} beyond the axis, counted in its outer bars")

    cut_lines = tuple((axis.place(cut), number(cut)) for cut in cuts)
    whole_counts = [count for count in _linear_ticks(0, highest, 3) if float(count).is_integer()]
    y_ticks = tuple((round(HEIGHT * (1 - n / highest), 2), number(n)) for n in whole_counts)
    ticks = _keep_apart(axis.ticks(), font_size)
    return BarChart(tuple(bars), cut_lines, ticks, y_ticks, "; ".join(notes))


def _keep_apart(
    ticks: Sequence[tuple[float, str]], font_size: float
) -> tuple[tuple[float, str], ...]:
    """Return the ticks without those whose label would touch the previous one."""
    kept = []
    previous_end = -math.inf
    for x, label in ticks:
        width = _DIGIT_WIDTH * font_size * len(label)
        # As in charts.html, a label at an end of the axis does not extend beyond it.
        start = x - width * (0 if x < 0.03 * WIDTH else 1 if x > 0.97 * WIDTH else 0.5)
        if start >= previous_end + font_size / 2:
            kept.append((x, label))
            previous_end = start + width
    return tuple(kept)


def line_chart(series: Iterable[tuple[str, Sequence[tuple[float, float]]]]) -> LineChart | None:
    """Lay out lines on common axes. Each series is a name and its (x, y) points.

    A series needs two different x values to be drawn. Returns None if no series has them.
    """
    drawable = []
    xs: list[float] = []
    ys: list[float] = []
    for name, points in series:
        if len({x for x, _ in points}) > 1:
            drawable.append((name, points))
            xs += [x for x, _ in points]
            ys += [y for _, y in points]
    if not drawable:
        return None

    x_axis = Axis(min(xs), max(xs), WIDTH)
    margin = (max(ys) - min(ys)) / 20 or 0.5
    y_axis = Axis(min(ys) - margin, max(ys) + margin, HEIGHT)

    lines = []
    for name, points in drawable:
        stride = math.ceil(len(points) / MAX_POINTS)
        subsampled = list(points[:-1:stride])
        subsampled.append(points[-1])
        polyline = " ".join(
            f"{x_axis.place(x)},{round(HEIGHT - y_axis.place(y), 2)}" for x, y in subsampled
        )
        lines.append(Line(name, polyline, first=number(points[0][1]), last=number(points[-1][1])))

    y_ticks = tuple((round(HEIGHT - y, 2), label) for y, label in y_axis.ticks(4))
    return LineChart(tuple(lines), tuple(x_axis.ticks()), y_ticks)


def number(value: float | None) -> str:
    """Format a value with up to four significant digits, and whole numbers in full."""
    if value is None:
        return "-"
    if not math.isfinite(value):
        return str(value)
    omits_decimals = abs(value) >= 1000 or value == int(value)
    return f"{value:,.0f}" if omits_decimals and abs(value) < 1e9 else f"{value:.4g}"


def _linear_ticks(low: float, high: float, count: int) -> list[float]:
    """Return about ``count`` tick values in a range, spaced by 1, 2 or 5 times a power of ten."""
    ideal_step = (high - low) / count
    power = 10.0 ** math.floor(math.log10(ideal_step))
    # Take the smallest round step that is not much smaller than the ideal one.
    step = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= 0.7 * ideal_step)

    # The tolerance and the rounding hide float errors, as in 3 * 0.1 = 0.30000000000000004.
    first = math.ceil(low / step - 1e-9)
    last = math.floor(high / step + 1e-9)
    digits = max(0, 2 - math.floor(math.log10(step)))
    return [round(multiple * step, digits) for multiple in range(first, last + 1)]


def _logarithmic_ticks(low: float, high: float) -> list[float]:
    """Return tick values such as 1, 2, 5, 10, 20, or only the powers of ten for a wide range."""
    exponents = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    powers = [10.0**exponent for exponent in exponents]
    values = []
    for power in powers:
        values += [factor * power for factor in (1, 2, 5) if low <= factor * power <= high]

    if len(values) <= _MAX_LOG_TICKS:
        return values
    return [power for power in powers if low <= power <= high]
