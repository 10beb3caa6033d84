"""Convert table rows that refer to videos into samples with a file, a time span and a caption.

A time is ``12.5``, ``"12.5"``, ``"0:12.5"`` or ``"0:00:12.500"``. A column with both ends, as in
Koala-36M, has ``[12.5, 18]`` or ``"['0:00:12.500', '0:00:18.000']"``. Panda-70M has a list of such
spans per row, and lists of captions and scores with the same length.
"""

import ast
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from nextscale.pipelines.sources.file_paths import file_name
from nextscale.pipelines.sources.formats.metadata import (
    caption_column,
    sanitize_text,
    split_caption,
    to_json,
)
from nextscale.pipelines.sources.keys import table_sample
from nextscale.pipelines.sources.records import failure
from nextscale.pipelines.sources.source import Source

_CLOCK = re.compile(r"(?:(?:(\d+):)?([0-5]?\d):(?=[0-5]?\d(?:\.|$)))?(\d+(?:\.\d*)?|\.\d+)")
_MAX_TIME_S = 1e9  # About 30 years. This also excludes JSON numbers too large for a float.
_PAIR = re.compile(r"[\[(]([^,]*),([^,]*)[\])]")


def video_rows(
    source: Source, table: str, number: int | str, row: Mapping[str, Any]
) -> Iterator[dict[str, Any]]:
    """Yield one sample for each time span in a table row, or one for the whole video.

    A row without a video or with an invalid span becomes a failed sample.

    Args:
        source: The source that contains the table.
        table: The table's path, relative to the source.
        number: The row number, or the byte offset of a JSON line.
        row: The row's cells by column name.
    """
    for values in _split_spans(source, row):
        yield _video_row(source, table, number, values)


def _split_spans(source: Source, row: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Expand a row with a list of time spans, as in Panda-70M, into one row per span.

    Columns with one item per span are distributed over the new rows. Other rows stay unchanged.
    """
    spans = _parse_list(row.get(source.start_column))
    # A row has several spans only if one column holds both times, as [[start, end], ...].
    if source.start_column != source.end_column or not spans or _parse_list(spans[0]) is None:
        return [row]

    per_span = {}
    for name, value in row.items():
        items = _parse_list(value)
        if items is not None and len(items) == len(spans):
            per_span[name] = items

    caption = caption_column(source, row)
    if row.get(caption or "") and caption not in per_span:
        return [row]  # The captions cannot be matched to the spans.

    span_rows: list[Mapping[str, Any]] = []
    for i in range(len(spans)):
        span_values = {name: items[i] for name, items in per_span.items()}
        span_rows.append(dict(row) | span_values)
    return span_rows


def _parse_list(value: Any) -> Sequence[Any] | None:
    """Return a value as a sequence if it is one, or is a string like "[1, 2]". Else return None."""
    if isinstance(value, str) and value.startswith("[") and value.endswith("]"):
        try:
            value = ast.literal_eval(value)
        except ValueError, SyntaxError, MemoryError, RecursionError:
            return None
    return value if isinstance(value, list | tuple) else None


def _video_row(
    source: Source, table: str, number: int | str, row: Mapping[str, Any]
) -> dict[str, Any]:
    """Convert a table row with at most one time span to a sample. Invalid values make it fail."""
    problem = None  # The type and message of the error, if any.
    start_s = None
    end_s = None
    video = file_name(row.get(source.video_column))
    if not isinstance(video, str) or not video:
        value = str(video)[:100]
        problem = ("no_video", f"`{source.video_column}` is {value!r}: expected a file name")
        video = table
    else:
        try:
            start_s, end_s = span_of(row, source.start_column, source.end_column)
        except ValueError as error:
            problem = ("bad_span", str(error))

    try:
        sanitize_text(video)
        caption, others = split_caption(caption_column(source, row), row)
        caption = (caption or "").strip() or None
        clip_columns = (source.video_column, source.start_column, source.end_column)
        metadata = to_json({name: others[name] for name in others if name not in clip_columns})
    except ValueError as error:
        problem = ("bad_text", str(error))
        video = table
        caption = None
        metadata = None

    row_error = None
    if problem is not None:
        type_, message = problem
        row_error = failure("index", type_, f"{table} row {number}: {message}")
    return table_sample(
        source,
        table,
        number,
        uri=video,
        start_s=start_s,
        end_s=end_s,
        caption=caption,
        metadata=metadata,
        error=row_error,
    )


def span_of(
    row: Mapping[str, Any], start_column: str, end_column: str
) -> tuple[float | None, float | None]:
    """Return a clip's start and end in seconds. Each is None if the row does not give it.

    If both column names are equal, that column holds [start, end].

    Raises:
        ValueError: If a time is invalid, or if the end is not after the start.
    """
    start = row.get(start_column)
    end = row.get(end_column)
    if start_column == end_column and start not in (None, ""):
        start, end = _split_pair(start)
    start_s = parse_time(start)
    end_s = parse_time(end)
    if end_s is not None and end_s <= (start_s or 0.0):
        raise ValueError(f"the span ends at {end_s:g} s, but starts at {start_s or 0:g} s")
    return start_s, end_s


def parse_time(value: Any) -> float | None:
    """Convert a number or a string such as "0:01:12.5" to seconds. An empty value gives None.

    Raises:
        ValueError: If the value is malformed, negative or implausibly large.
    """
    if value is None or value == "":
        return None
    if isinstance(value, str):
        # Subtitle files use a decimal comma, as in 0:00:12,500.
        match = _CLOCK.fullmatch(re.sub(r"(:\d\d),", r"\1.", value.strip()))
        if match is None:
            raise ValueError(f"invalid time {value[:100]!r}: write seconds or H:MM:SS.mmm")
        hours, minutes, seconds = match.groups(default="0")
        time_s = float(hours) * 3600 + float(minutes) * 60 + float(seconds)
    elif isinstance(value, bool) or not isinstance(value, (int, float)):
        raise ValueError(f"invalid time {str(value)[:100]!r}: it is {type(value).__name__}")
    else:
        time_s = float(value) if abs(value) < _MAX_TIME_S else math.inf
    if not 0 <= time_s < _MAX_TIME_S:
        raise ValueError(f"invalid time {str(value)[:100]}: write seconds from the video's start")
    return time_s


def _split_pair(value: Any) -> tuple[Any, Any]:
    """Split a time span, given as [start, end] or as such a string. Raises ValueError otherwise."""
    if isinstance(value, str):
        match = _PAIR.fullmatch(value.strip())
        if match is not None:
            start = match[1].strip().strip("'\"")
            end = match[2].strip().strip("'\"")
            return start, end
    elif not isinstance(value, bytes) and isinstance(value, Sequence) and len(value) == 2:
        return value[0], value[1]
    raise ValueError(f"invalid span {str(value)[:100]!r}: write [start, end]")


def clip_key(
    key: str, stream: int = 0, start_s: float | None = None, end_s: float | None = None
) -> str:
    """Append a stream and a time span to a video's key, as in ``a.mp4#t=12.000,18.500``.

    Args:
        key: The key of the file or table row. It is returned unchanged for a whole default stream.
        stream: The index of the video stream, or 0 for the default.
        start_s: The clip's start in seconds, or None for the video's start.
        end_s: The clip's end in seconds, or None for the video's end.
    """
    clip = fragment(stream, start_s, end_s)
    if not clip:
        return key
    separator = "&" if "#" in key else "#"
    return f"{key}{separator}{clip}"


def fragment(stream: int, start_s: float | None, end_s: float | None) -> str:
    """Return a W3C media fragment such as ``track=1&t=12.000,18.500``.

    It is empty for the whole default stream. Times are rounded to milliseconds, so that equal spans
    give equal strings.
    """
    parts = [f"track={stream}"] if stream else []
    if start_s is not None or end_s is not None:
        end = "" if end_s is None else f",{end_s:.3f}"
        parts.append(f"t={start_s or 0.0:.3f}{end}")
    return "&".join(parts)
