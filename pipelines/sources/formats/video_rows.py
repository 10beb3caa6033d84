"""Samples of tables that refer to videos: a file, a span of it, a caption, and metadata.

A time is ``12.5``, ``"12.5"``, ``"0:12.5"`` or ``"0:00:12.500"``. A column with both ends, as in
Koala-36M, has ``[12.5, 18]`` or ``"['0:00:12.500', '0:00:18.000']"``. Panda-70M has a list of such
spans per row, and lists of captions and scores with the same length.
"""

import ast
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from nextscale.pipelines.sources.formats.metadata import (
    caption_column,
    check_text,
    split_caption,
    to_json,
)
from nextscale.pipelines.sources.keys import identify_by_content, table_sample
from nextscale.pipelines.sources.source import Source, failure

_CLOCK = re.compile(r"(?:(?:(\d+):)?([0-5]?\d):(?=[0-5]?\d(?:\.|$)))?(\d+(?:\.\d*)?|\.\d+)")
_MAX_TIME_S = 1e9  # 30 years; also excludes JSON numbers that do not fit into a float
_PAIR = re.compile(r"[\[(]([^,]*),([^,]*)[\])]")


def video_rows(
    source: Source, table: str, number: int, row: Mapping[str, Any]
) -> Iterator[dict[str, Any]]:
    """Yield the rows of `samples` for a row of the file ``table``: usually one, or one per span.

    ``number`` identifies the row in its file. A row without a video or with an invalid span fails.
    """
    for values in _split_spans(source, row):
        yield _video_row(source, table, number, values)


def _split_spans(source: Source, row: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return a row per span. Lists with one item per span are divided."""
    spans = _parse_list(row.get(source.start_column))
    if source.start_column != source.end_column or not spans or _parse_list(spans[0]) is None:
        return [row]
    lists = {name: _parse_list(value) for name, value in row.items()}
    per_span = {name: v for name, v in lists.items() if v is not None and len(v) == len(spans)}
    caption = caption_column(source, row)
    if row.get(caption or "") and caption not in per_span:  # unclear which caption is whose
        return [row]
    return [{**row} | {name: v[i] for name, v in per_span.items()} for i in range(len(spans))]


def _parse_list(value: Any) -> Sequence[Any] | None:
    """Return a list, also if it is written as text (Python or JSON), or None for other values."""
    if isinstance(value, str) and value.startswith("[") and value.endswith("]"):
        try:
            value = ast.literal_eval(value)
        except (ValueError, SyntaxError, MemoryError, RecursionError):
            return None
    return value if isinstance(value, list | tuple) else None


def _video_row(source: Source, table: str, number: int, row: Mapping[str, Any]) -> dict[str, Any]:
    problem = caption = metadata = None
    start_s = end_s = None
    video = row.get(source.video_column)
    video = video.get("path") if isinstance(video, Mapping) else video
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
        check_text(video)
        caption, others = split_caption(caption_column(source, row), row)
        caption = (caption or "").strip() or None
        places = (source.video_column, source.start_column, source.end_column)
        metadata = to_json({k: v for k, v in others.items() if k not in places})
    except ValueError as error:
        problem, video, caption = ("bad_text", str(error)), table, None
    sample = table_sample(
        source,
        table,
        number,
        uri=video,
        start_s=start_s,
        end_s=end_s,
        caption=caption,
        metadata=metadata,
        error=problem and failure("index", problem[0], f"{table} row {number}: {problem[1]}"),
    )
    if problem is None:
        identify_by_content(source, sample, clip_key(video, source.video_stream, start_s, end_s))
    return sample


def failed_row(
    source: Source, table: str, number: int | str, type_: str, message: str
) -> dict[str, Any]:
    """Return the row of `samples` for an unreadable row of a table, or for the whole table."""
    return table_sample(source, table, number, error=failure("index", type_, f"{table}: {message}"))


def span_of(
    row: Mapping[str, Any], start_column: str, end_column: str
) -> tuple[float | None, float | None]:
    """Return start and end in seconds, each None if the row does not have it.

    If both columns are the same, it contains both ends. Raises ValueError for an invalid span.
    """
    start, end = row.get(start_column), row.get(end_column)
    if start_column == end_column and start not in (None, ""):
        start, end = _split_pair(start)
    start_s, end_s = parse_time(start), parse_time(end)
    if end_s is not None and end_s <= (start_s or 0.0):
        raise ValueError(f"the span ends at {end_s:g} s, but starts at {start_s or 0:g} s")
    return start_s, end_s


def parse_time(value: Any) -> float | None:
    """Return a time in seconds, None for None and empty text. Raises ValueError."""
    if value is None or value == "":
        return None
    if isinstance(value, str):
        # Subtitles have a comma: 0:00:12,500.
        match = _CLOCK.fullmatch(re.sub(r"(:\d\d),", r"\1.", value.strip()))
        if match is None:
            raise ValueError(f"invalid time {value[:100]!r}: write seconds or H:MM:SS.mmm")
        hours, minutes, seconds = (float(part or 0) for part in match.groups())
        time_s = hours * 3600 + minutes * 60 + seconds
    elif isinstance(value, bool) or not isinstance(value, (int, float)):
        raise ValueError(f"invalid time {str(value)[:100]!r}: it is {type(value).__name__}")
    else:
        time_s = float(value) if abs(value) < _MAX_TIME_S else math.inf
    if not 0 <= time_s < _MAX_TIME_S:
        raise ValueError(f"invalid time {str(value)[:100]}: write seconds from the video's start")
    return time_s


def _split_pair(value: Any) -> tuple[Any, Any]:
    if isinstance(value, str):
        match = _PAIR.fullmatch(value.strip())
        if match is not None:
            start, end = (part.strip().strip("'\"") for part in match.groups())
            return start, end
    elif not isinstance(value, bytes) and isinstance(value, Sequence) and len(value) == 2:
        return value[0], value[1]
    raise ValueError(f"invalid span {str(value)[:100]!r}: write [start, end]")


def clip_key(
    key: str, stream: int = 0, start_s: float | None = None, end_s: float | None = None
) -> str:
    """Return the key of a clip of the file, or of the table's row, with the given key."""
    clip = fragment(stream, start_s, end_s)
    return f"{key}{'&' if '#' in key else '#'}{clip}" if clip else key


def fragment(stream: int, start_s: float | None, end_s: float | None) -> str:
    """Return a W3C media fragment such as ``track=1&t=12.000,18.500``.

    It is empty for the whole first stream. Equal spans give equal texts, in milliseconds.
    """
    parts = [f"track={stream}"] if stream else []
    if start_s is not None or end_s is not None:
        end = "" if end_s is None else f",{end_s:.3f}"
        parts.append(f"t={start_s or 0.0:.3f}{end}")
    return "&".join(parts)
