"""JSON Lines and JSON arrays: a text, a chat, a document or a video's span per line or item.

Files may have any size. They are listed in pieces, so that many workers index a large file. A line
belongs to the piece that contains its first byte. Its ``table_row`` is ``<file>#<byte>``, with its
offset after decompression. Blank lines, a byte order mark and CRLF are ignored.
"""

import re
from collections.abc import Iterator
from typing import Any

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.compressed import AHEAD_BYTES, is_packed
from nextscale.pipelines.sources.formats.file_types import (
    LARGE_BYTES,
    find_tables,
    piece_bytes,
    table_suffix,
)
from nextscale.pipelines.sources.formats.json_records import (
    ARRAY,
    START_BYTES,
    BrokenArrayError,
    iterate_records,
)
from nextscale.pipelines.sources.formats.metadata import parse_json
from nextscale.pipelines.sources.keys import table_sample
from nextscale.pipelines.sources.media_files import MISSING, explain_missing
from nextscale.pipelines.sources.source import File, Source, SourceEntry, failure, sample_row

PIECE_BYTES = 8 << 20  # what a worker indexes at a time
MAX_LINE_BYTES = 8 << 20  # several books; a file with longer lines is damaged
LARGE_PIECE_BYTES = 32 << 20  # the minimum for arrays and compressed files

_MARK = b"\xef\xbb\xbf"
_LONG_OBJECT = re.compile(rb"(\xef\xbb\xbf)?\s*\{\s*\n")  # such as the description of a dataset


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """Return the pieces of all files. Raises ValueError if they are neither lines nor arrays."""
    tables = find_tables(source, files, "jsonl", "ndjson")
    for table, start in zip(tables, _read_starts(source, tables[:1]), strict=False):
        if ARRAY.match(start) or _LONG_OBJECT.match(start):
            raise _not_lines(table.uri, start)
    lines = [piece for table in tables for piece in _pieces(table, is_packed(table.uri))]
    others = find_tables(source, files, "json")  # lines if `Dataset.to_json` has written them
    starts = _read_starts(source, others)
    pieces = [
        piece
        for table, start in zip(others, starts, strict=True)
        if not _LONG_OBJECT.match(start)
        # Next to JSON Lines, a small object describes the dataset.
        if not lines or ARRAY.match(start) or is_packed(table.uri) or table.size_bytes > PIECE_BYTES
        for piece in _pieces(table, is_packed(table.uri) or bool(ARRAY.match(start)))
    ]
    if others and not lines + pieces:
        raise _not_lines(others[0].uri, starts[0])
    return lines + pieces


def _read_starts(source: Source, tables: list[SourceEntry]) -> list[bytes]:
    paths = [source.storage.path(table.uri) for table in tables]
    starts = source.storage.read_ranges(paths, [0] * len(paths), [START_BYTES] * len(paths))
    return [start if isinstance(start, bytes) else b"" for start in starts]


def _not_lines(uri: str, start: bytes) -> ValueError:
    if ARRAY.match(start):
        return ValueError(f"{uri} is a JSON array: rename it to .json")
    if b'"annotation"' in start:  # the meta file of InternVL
        advice = "add a source for each, with `annotation` as `path` and `root` as `image_folder`"
        return ValueError(f"{uri} lists datasets: {advice}")
    command = f"jq -c '.NAME[]' {uri} > rows.jsonl"
    return ValueError(f"{uri} is one JSON object: if NAME is its list of rows, use `{command}`")


def _pieces(table: SourceEntry, is_sequential: bool) -> Iterator[SourceEntry]:
    step = piece_bytes(table.size_bytes, LARGE_PIECE_BYTES) if is_sequential else PIECE_BYTES
    is_large = is_sequential and table.size_bytes > LARGE_BYTES
    for start in range(0, max(table.size_bytes, 1), step):
        yield table._replace(version=f"{table.version}|{start}", start=start, is_large=is_large)


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield the rows of `samples` for all lines or items of these pieces."""
    for entry in entries.to_pylist():
        uri, start = entry["uri"], entry["start"]
        try:
            for offset, line in _records(storage, uri, start, entry["size_bytes"]):
                if line is None:
                    message = f"the line is longer than {MAX_LINE_BYTES:,} bytes"
                    problem = failure("index", "too_long", message)
                    yield table_sample(source, uri, offset, offset=offset, error=problem)
                elif line.removeprefix(_MARK).strip():
                    yield from source.modality.index_line(source, uri, offset, line)
        except BrokenArrayError as error:
            problem = failure("index", "bad_json", f"{uri}: {error}: the rest is not read")
            yield sample_row(source, f"{uri}#broken", uri, offset=start, error=problem)
        except MISSING as error:
            problem = explain_missing(uri, error, "index")
            yield sample_row(source, f"{uri}#missing-{start}", uri, offset=start, error=problem)


def _records(
    storage: Storage, uri: str, start: int, size_bytes: int
) -> Iterator[tuple[int, bytes | None]]:
    is_json = table_suffix(uri) == "json" and size_bytes > 0
    if not is_json and not is_packed(uri):
        yield from lines_of(storage, uri, start, size_bytes)
        return
    with storage.open(uri, AHEAD_BYTES) as file:
        is_array = is_json and bool(ARRAY.match(file.read(START_BYTES)))
        if is_array or is_packed(uri):
            file.seek(0)
            stop = start + piece_bytes(size_bytes, LARGE_PIECE_BYTES)
            yield from iterate_records(file, is_array, start, stop, MAX_LINE_BYTES)
        else:
            yield from lines_of(storage, uri, start, size_bytes)


def lines_of(
    storage: Storage, uri: str, start: int, size_bytes: int
) -> Iterator[tuple[int, bytes | None]]:
    """Yield (offset, line) for the lines that begin in the piece at ``start``.

    A line longer than `MAX_LINE_BYTES` is None. ``size_bytes`` is the size of the file.
    """
    if not size_bytes:
        return
    stop = min(start + PIECE_BYTES, size_bytes)
    before = min(start, 1)  # the previous byte shows whether a line begins at ``start``
    first = start - before
    data = storage.read(uri, first, stop - first)
    at = data.find(b"\n") + 1 if before else 0
    if before and not at:
        return
    while at < len(data) and first + at < stop:
        end = data.find(b"\n", at)
        if end < 0:
            data, end = _read_on(storage, uri, first, data, at, size_bytes)
        offset = first + at
        yield offset, data[at:end] if end - at <= MAX_LINE_BYTES else None
        at = end + 1


def _read_on(
    storage: Storage, uri: str, first: int, data: bytes, at: int, size_bytes: int
) -> tuple[bytes, int]:
    """Return ``data`` with the rest of its last line, which begins ``at``, and the line's end."""
    step = 64 << 10
    while first + len(data) < size_bytes and len(data) - at <= MAX_LINE_BYTES:
        more = storage.read(uri, first + len(data), min(step, size_bytes - first - len(data)))
        end = more.find(b"\n")
        data += more
        if end >= 0:
            return data, len(data) - len(more) + end
        if not more:  # the file was truncated after it was listed
            break
        step *= 4
    return data, len(data)


def parse_object(line: bytes) -> dict[str, Any]:
    """Return the object of a line. Raises TextError."""
    try:
        values = parse_json(line.decode("utf-8-sig"))
    except UnicodeDecodeError as error:
        raise TextError("bad_utf8", f"byte {error.start:,} of the line is not UTF-8") from None
    except ValueError as error:
        raise TextError("bad_json", f"the line is not JSON: {error}") from None
    if not isinstance(values, dict):
        raise TextError("bad_json", f"the line is {type(values).__name__}, expected an object")
    return values


def read_rows(
    source: Source,
    storage: Storage,
    wanted: list[tuple[int, str, int, int]],
    data: list[bytes | None],
    errors: list[dict[str, str] | None],
) -> None:
    """Fill ``data[i]`` with the text of each wanted (i, uri, offset, length), or ``errors[i]``."""
    contents = storage.read_ranges(
        [storage.path(uri) for _, uri, _, _ in wanted],
        [offset for _, _, offset, _ in wanted],
        [offset + length for _, _, offset, length in wanted],
    )
    for (i, uri, _, _), content in zip(wanted, contents, strict=True):
        if isinstance(content, BaseException):
            errors[i] = explain_missing(uri, content)
            continue
        try:
            data[i] = source.modality.content(source, parse_object(content))
        except TextError as error:
            errors[i] = failure("load", error.type, str(error))
