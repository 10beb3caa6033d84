"""Times and spans of videos are parsed, and different clips have different keys."""

import math
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.pipelines.sources.formats.video_rows import clip_key, fragment, parse_time, span_of


@pytest.mark.parametrize(
    ("written", "expected_s"),
    [
        (12, 12.0),
        (12.5, 12.5),
        ("12.5", 12.5),
        (" 7 ", 7.0),
        (".5", 0.5),
        ("5.", 5.0),
        ("1:02", 62.0),
        ("0:00:12.500", 12.5),
        ("00:00:12,500", 12.5),
        ("01:02:03.004", 3723.004),
        ("100:00:00", 360_000.0),
        (0, 0.0),
        (None, None),
        ("", None),
    ],
)
def test_times_in_common_notations_are_parsed_to_seconds(written, expected_s):
    assert parse_time(written) == expected_s


@pytest.mark.parametrize(
    "written",
    ["soon", "-1", -1, -0.001, True, [], "1:2:3:4", "1:", "nan", float("nan"), float("inf"), "1e3"],
)
def test_invalid_times_are_rejected(written):
    with pytest.raises(ValueError, match="invalid time"):
        parse_time(written)


@pytest.mark.parametrize(
    "row",
    [
        {"start": 12.5, "end": "0:18"},
        {"t": [12.5, 18]},
        {"t": (12.5, "18")},
        {"t": "[12.5, 18.0]"},
        {"t": "['0:00:12.500', '0:00:18.000']"},
    ],
)
def test_a_span_is_read_from_one_or_two_columns(row):
    columns = ("t", "t") if "t" in row else ("start", "end")
    assert span_of(row, *columns) == (12.5, 18.0)


def test_a_span_may_be_open():
    assert span_of({}, "start", "end") == (None, None)
    assert span_of({"end": 3}, "start", "end") == (None, 3.0)
    assert span_of({"start": 3, "end": None}, "start", "end") == (3.0, None)


@pytest.mark.parametrize(
    "row",
    [
        {"start": 3, "end": 3},
        {"start": 3, "end": 2},
        {"end": 0},
        {"start": "x"},
        {"t": [1]},
        {"t": [1, 2, 3]},
        {"t": 5},
        {"t": "1 to 2"},
        {"t": [2, 1]},
    ],
)
def test_invalid_spans_are_rejected(row):
    with pytest.raises(ValueError, match=r"span|time"):
        span_of(row, *(("t", "t") if "t" in row else ("start", "end")))


def test_the_key_of_a_clip_contains_its_track_and_span():
    """The arguments are the video's key, the stream index, and the start and end in seconds."""
    assert clip_key("a.mp4") == "a.mp4"
    assert clip_key("a.mp4", 0, 12, 18.5) == "a.mp4#t=12.000,18.500"
    assert clip_key("a.mp4", 1) == "a.mp4#track=1"
    assert clip_key("a.mp4", 2, None, 4) == "a.mp4#track=2&t=0.000,4.000"
    assert clip_key("t.csv#7", 0, 3, None) == "t.csv#7&t=3.000"
    assert fragment(0, None, None) == ""


SPANS = st.tuples(st.integers(0, 3), st.integers(0, 10**7), st.integers(1, 10**6))


@given(st.sets(SPANS, min_size=2))
def test_different_spans_and_streams_have_different_keys(spans):
    """Each span is a tuple (stream index, start in milliseconds, length in milliseconds)."""
    keys = [clip_key("a", n, start / 1000, (start + ms) / 1000) for n, start, ms in sorted(spans)]
    assert len(set(keys)) == len(spans)


@given(st.lists(st.floats(0, 1e6), min_size=2, unique_by=lambda s: round(s * 1000)))
def test_neighbouring_clips_have_different_keys(borders):
    keys = [clip_key("a", 0, *span) for span in pairwise(sorted(borders))]
    assert len(set(keys)) == len(keys)


@pytest.mark.parametrize(
    "value", [10**400, "9" * 400, "9" * 400 + ":00:00", "1:75", "0:00:99", "1:60:00", -1, math.nan]
)
def test_times_with_out_of_range_values_are_rejected(value):
    with pytest.raises(ValueError, match="invalid time"):
        parse_time(value)


def test_an_empty_span_is_the_whole_video():
    assert span_of({"t": ""}, "t", "t") == span_of({"t": None}, "t", "t") == (None, None)
    with pytest.raises(ValueError, match="invalid span"):
        span_of({"t": b"ab"}, "t", "t")
