"""Positions, ticks, bars and lines of charts, and the counts of histograms."""

import math

import duckdb
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from nextscale.tools.pages.charts import (
    HEIGHT,
    MAX_POINTS,
    NUM_BINS,
    WIDTH,
    Axis,
    Histogram,
    bar_chart,
    histogram,
    line_chart,
    number,
)

CON = duckdb.connect()


def test_an_axis_places_values_and_has_ticks_at_round_numbers() -> None:
    # Both values are in the middle of an axis that is 100 pixels long.
    # The arguments are the lowest value, the highest value and the length.
    assert Axis(2, 4, 100).place(3) == 50
    assert Axis(1, 100, 100, logarithmic=True).place(10) == 50

    # A tick is a position and a label. `ticks(5)` asks for about five of them.
    assert [label for _, label in Axis(0, 1, 100).ticks(5)] == [
        "0",
        "0.2",
        "0.4",
        "0.6",
        "0.8",
        "1",
    ]
    logarithmic_labels = [label for _, label in Axis(40, 3_000, 100, logarithmic=True).ticks()]
    assert logarithmic_labels == ["50", "100", "200", "500", "1,000", "2,000"]


@given(st.floats(-1e3, 1e3), st.floats(1e-3, 1e9))
def test_an_axis_has_few_ticks_and_none_outside_its_length(low: float, span: float) -> None:
    ticks = Axis(low, low + span, 100).ticks()
    # The default is about six ticks. Rounding the step to 1, 2 or 5 may add some.
    assert len(ticks) <= 14
    # The axis is 100 long, and the margin of 0.1 allows for rounding errors.
    assert all(-0.1 <= x <= 100.1 for x, _ in ticks)


def test_bars_are_stacked_and_cuts_have_positions() -> None:
    # The three bins have 2, 0 and 1 passing rows, and 2, 0 and 0 failing rows.
    bin_counts = Histogram(
        (0.0, 1.0, 2.0, 3.0), False, (2, 0, 1), (2, 0, 0), missing=3, num_beyond=1
    )
    chart = bar_chart(bin_counts, [1.5])

    # The empty bin has no bar. The first bar is the highest, and y = 0 is the top.
    first_bar, last_bar = chart.bars
    assert (first_bar.passed_y, first_bar.passed_height) == (HEIGHT / 2, HEIGHT / 2)
    assert (first_bar.failed_y, first_bar.failed_height) == (0, HEIGHT / 2)
    assert last_bar.failed_height == 0
    # The cut at 1.5 is in the middle of the axis from 0 to 3.
    assert chart.cuts == ((WIDTH / 2, "1.5"),)
    assert first_bar.title == "0 to 1: 2 pass, 2 fail"
    assert chart.y_ticks[::2] == ((HEIGHT, "0"), (HEIGHT / 2, "2"), (0, "4"))
    assert chart.note == "3 without a value; 1 beyond the axis, counted in its outer bars"


def test_lines_share_their_axes_and_are_downsampled() -> None:
    long_series = [(float(i), 10.0 - i / 1000) for i in range(5_000)]
    chart = line_chart(
        [("loss", long_series), ("short", [(0.0, 3.0), (10.0, 2.0)]), ("one", [(0.0, 1.0)])]
    )
    assert chart is not None
    # The line with a single point is left out.
    assert [line.name for line in chart.lines] == ["loss", "short"]

    # `points` is an SVG attribute such as "x,y x,y". Downsampling also keeps the last point.
    points = [tuple(map(float, p.split(","))) for p in chart.lines[0].points.split()]
    assert len(points) <= MAX_POINTS + 1
    assert points[0][0] == 0
    assert points[-1][0] == WIDTH
    assert all(0 <= y <= HEIGHT for _, y in points)
    # The legend shows the first and the last value, which is 10 - 4,999 / 1,000.
    assert (chart.lines[0].first, chart.lines[0].last) == ("10", "5.001")


def test_a_line_needs_two_points() -> None:
    assert line_chart([("loss", [(1.0, 2.0)])]) is None


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (None, "-"),
        (0.123456, "0.1235"),
        (5, "5"),
        (1234567.8, "1,234,568"),
        (3e12, "3e+12"),
        (-0.5, "-0.5"),
        (float("inf"), "inf"),
    ],
)
def test_numbers_are_rounded_and_have_thousands_separators(value: float | None, shown: str) -> None:
    assert number(value) == shown


def histogram_of(
    values: list[float | None], failure: str = "NULL", cuts: tuple[float, ...] = ()
) -> Histogram | None:
    CON.execute("CREATE OR REPLACE TABLE given (v DOUBLE)")
    if values:
        CON.executemany("INSERT INTO given VALUES (?)", [[value] for value in values])
    return histogram(CON, "SELECT * FROM given", "v", cuts, failure)


numbers = st.none() | st.floats(-1e12, 1e12) | st.sampled_from([math.nan, math.inf, 0.0])


@settings(max_examples=60, deadline=None)
@given(st.lists(numbers, max_size=60), st.lists(st.floats(-1e3, 1e3), max_size=2))
@example([1e-300, 1e300], [])
@example([5.0, 5.0], [5.0])
def test_every_value_is_counted_once(values: list[float | None], cuts: list[float]) -> None:
    # The SQL expression makes negative values fail, and all others pass.
    counts = histogram_of(values, "CASE WHEN v < 0 THEN 'low' END", tuple(cuts))
    finite_values = [v for v in values if v is not None and math.isfinite(v)]
    if counts is None:
        assert not finite_values
        return
    assert sum(counts.failed) == sum(v < 0 for v in finite_values)
    assert sum(counts.passed) == sum(v >= 0 for v in finite_values)
    assert counts.missing == len(values) - len(finite_values)

    # The edges enclose the bins, increase strictly, and include all cuts.
    assert len(counts.edges) == len(counts.passed) + 1 == len(counts.failed) + 1 <= NUM_BINS + 1
    assert all(a < b for a, b in zip(counts.edges, counts.edges[1:], strict=False))
    assert all(counts.edges[0] <= cut <= counts.edges[-1] for cut in cuts)

    # Values outside the edges are also reported separately.
    num_outside = sum(not counts.edges[0] <= v <= counts.edges[-1] for v in finite_values)
    assert counts.num_beyond == num_outside


def test_bins_count_values_between_their_edges() -> None:
    counts = histogram_of([i / 100 for i in range(100)], cuts=(0.0, 1.0))
    assert counts is not None
    assert not counts.logarithmic
    # The 100 values are evenly spaced, so a bin's count is proportional to its width.
    for left, right, count in zip(counts.edges, counts.edges[1:], counts.passed, strict=False):
        assert abs(count - 100 * (right - left)) <= 1


def test_few_whole_numbers_get_a_bin_each() -> None:
    CON.execute("CREATE OR REPLACE TABLE given AS SELECT unnest([1, 1, 3])::INTEGER AS n")
    counts = histogram(CON, "SELECT * FROM given", "n")
    assert counts is not None
    # The bins are centred on 1, 2 and 3, which occur twice, never and once.
    assert counts.edges == (0.5, 1.5, 2.5, 3.5)
    assert counts.passed == (2, 0, 1)


def test_positive_values_with_a_wide_range_get_logarithmic_bins() -> None:
    counts = histogram_of([10.0**i for i in range(7)])
    assert counts is not None
    assert counts.logarithmic
    # Each of the seven powers of ten has its own bin.
    assert sum(counts.passed) == 7
    assert max(counts.passed) == 1


def test_an_outlier_does_not_stretch_the_axis() -> None:
    counts = histogram_of([*(i / 1000 for i in range(1000)), -500.0])
    assert counts is not None
    # The axis starts near 0 instead of -500, and the first bin counts the outlier.
    assert counts.edges[0] > -1
    assert counts.num_beyond >= 1
    assert counts.passed[0] >= 1


@pytest.mark.parametrize("expression", ["'a'", "v > 1", "NULL::INTEGER"])
def test_only_numbers_have_a_histogram(expression: str) -> None:
    CON.execute("CREATE OR REPLACE TABLE given AS SELECT 1.0::DOUBLE AS v")
    assert histogram(CON, "SELECT * FROM given", expression) is None
