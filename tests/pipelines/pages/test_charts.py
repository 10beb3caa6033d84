"""Positions, ticks, bars and lines of charts, and the counts of histograms."""

import math

import duckdb
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from nextscale.pipelines.pages.charts import (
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


def test_axis() -> None:
    assert Axis(2, 4, 100).place(3) == 50
    assert Axis(1, 100, 100, logarithmic=True).place(10) == 50
    assert [label for _, label in Axis(0, 1, 100).ticks(5)] == [
        "0",
        "0.2",
        "0.4",
        "0.6",
        "0.8",
        "1",
    ]
    logarithmic = [label for _, label in Axis(40, 3_000, 100, logarithmic=True).ticks()]
    assert logarithmic == ["50", "100", "200", "500", "1,000", "2,000"]


@given(st.floats(-1e3, 1e3), st.floats(1e-3, 1e9))
def test_ticks_are_few_and_inside(low: float, span: float) -> None:
    ticks = Axis(low, low + span, 100).ticks()
    assert len(ticks) <= 14
    assert all(-0.1 <= x <= 100.1 for x, _ in ticks)


def test_bars_are_stacked_and_cuts_have_positions() -> None:
    counted = Histogram((0.0, 1.0, 2.0, 3.0), False, (2, 0, 1), (2, 0, 0), missing=3, num_beyond=1)
    chart = bar_chart(counted, [1.5])
    first, last = chart.bars
    assert (first.passed_y, first.passed_height) == (HEIGHT / 2, HEIGHT / 2)
    assert (first.failed_y, first.failed_height) == (0, HEIGHT / 2)
    assert last.failed_height == 0
    assert chart.cuts == ((WIDTH / 2, "1.5"),)
    assert first.title == "0 to 1: 2 pass, 2 fail"
    assert chart.note == (
        "highest bar: 4; 3 without a value; 1 beyond the axis, counted in its outer bars"
    )


def test_lines_share_their_axes_and_are_thinned() -> None:
    long = [(float(i), 10.0 - i / 1000) for i in range(5_000)]
    chart = line_chart(
        [("loss", long), ("short", [(0.0, 3.0), (10.0, 2.0)]), ("one", [(0.0, 1.0)])]
    )
    assert chart is not None
    assert [line.name for line in chart.lines] == ["loss", "short"]
    points = [tuple(map(float, p.split(","))) for p in chart.lines[0].points.split()]
    assert len(points) <= MAX_POINTS + 1
    assert points[0][0] == 0
    assert points[-1][0] == WIDTH
    assert all(0 <= y <= HEIGHT for _, y in points)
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
def test_formatted_numbers(value: float | None, shown: str) -> None:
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
    shown = histogram_of(values, "CASE WHEN v < 0 THEN 'low' END", tuple(cuts))
    finite = [v for v in values if v is not None and math.isfinite(v)]
    if shown is None:
        assert not finite
        return
    assert sum(shown.failed) == sum(v < 0 for v in finite)
    assert sum(shown.passed) == sum(v >= 0 for v in finite)
    assert shown.missing == len(values) - len(finite)
    assert len(shown.edges) == len(shown.passed) + 1 == len(shown.failed) + 1 <= NUM_BINS + 1
    assert all(a < b for a, b in zip(shown.edges, shown.edges[1:], strict=False))
    assert all(shown.edges[0] <= cut <= shown.edges[-1] for cut in cuts)
    outside = sum(not shown.edges[0] <= v <= shown.edges[-1] for v in finite)
    assert shown.num_beyond == outside


def test_bins_count_values_between_their_edges() -> None:
    shown = histogram_of([i / 100 for i in range(100)], cuts=(0.0, 1.0))
    assert shown is not None
    assert not shown.logarithmic
    for left, right, count in zip(shown.edges, shown.edges[1:], shown.passed, strict=False):
        assert abs(count - 100 * (right - left)) <= 1


def test_few_whole_numbers_get_a_bin_each() -> None:
    CON.execute("CREATE OR REPLACE TABLE given AS SELECT unnest([1, 1, 3])::INTEGER AS n")
    shown = histogram(CON, "SELECT * FROM given", "n")
    assert shown is not None
    assert shown.edges == (0.5, 1.5, 2.5, 3.5)
    assert shown.passed == (2, 0, 1)


def test_wide_positive_values_are_logarithmic() -> None:
    shown = histogram_of([10.0**i for i in range(7)])
    assert shown is not None
    assert shown.logarithmic
    assert sum(shown.passed) == 7
    assert max(shown.passed) == 1


def test_an_outlier_does_not_stretch_the_axis() -> None:
    shown = histogram_of([*(i / 1000 for i in range(1000)), -500.0])
    assert shown is not None
    assert shown.edges[0] > -1
    assert shown.num_beyond >= 1
    assert shown.passed[0] >= 1


@pytest.mark.parametrize("expression", ["'a'", "v > 1", "NULL::INTEGER"])
def test_only_numbers_have_a_histogram(expression: str) -> None:
    CON.execute("CREATE OR REPLACE TABLE given AS SELECT 1.0::DOUBLE AS v")
    assert histogram(CON, "SELECT * FROM given", expression) is None
