"""Read the records of JSON Lines, of JSON arrays, and of collections inside a JSON object.

Files of any size are listed in pieces, so that many workers can index a large file. A line belongs
to the piece that contains its first byte. Its ``table_row`` is ``<file>#<byte>``, with the offset
after decompression. Blank lines, a byte order mark and CRLF line endings are accepted.
"""

import re
from collections.abc import Iterator
from typing import Any, BinaryIO

from nextscale.infra.store.storage import Storage
from nextscale.infra.text import AUTO, UTF16_BOMS, EncodingError, decode_text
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
    WHOLE_OBJECT,
    BrokenArrayError,
    iterate_records,
    list_collections,
)
from nextscale.pipelines.sources.formats.metadata import parse_json
from nextscale.pipelines.sources.limits import MAX_ROW_BYTES
from nextscale.pipelines.sources.media_files import MISSING, explain_missing
from nextscale.pipelines.sources.records import (
    ColumnFinder,
    File,
    Record,
    SourceEntry,
    failed_record,
    failure,
)
from nextscale.pipelines.sources.source import Source

PIECE_BYTES = 8 << 20  # The size of the pieces in which an uncompressed file is indexed.
LARGE_PIECE_BYTES = 32 << 20  # The minimum piece size for arrays and compressed files.

ORIENT_ADVICE = 'save it with an object for each row, in pandas with `orient="records"`'

_UTF8_BOM = b"\xef\xbb\xbf"
# Matches the start of a pretty-printed object, such as the description of a dataset.
_MULTILINE_OBJECT = re.compile(rb"(\xef\xbb\xbf)?\s*\{\s*\n")


def list_entries(
    source: Source, files: list[File], find_columns: ColumnFinder
) -> list[SourceEntry]:
    """List the JSON Lines files and JSON arrays of a source, divided into byte ranges (pieces).

    Raises:
        ValueError: If the first .jsonl file does not consist of lines, or if the source only has
            .json files that are single objects.
    """
    line_files = find_tables(source, files, "jsonl", "ndjson")
    if line_files:
        [head] = _read_heads(source, line_files[:1])
        if ARRAY.match(head) or _MULTILINE_OBJECT.match(head) or head.startswith(UTF16_BOMS):
            raise _wrong_layout_error(line_files[0].uri, head)

    pieces: list[SourceEntry] = []
    for file in line_files:
        # A packed (compressed or zipped) file can only be read sequentially from its start.
        pieces += _split_into_pieces(file, is_sequential=is_packed(file.uri))

    # A .json file may be an array, a single object, or lines as `Dataset.to_json` writes them.
    json_files = find_tables(source, files, "json")
    heads = _read_heads(source, json_files)
    for file, head in zip(json_files, heads, strict=True):
        if head.startswith(UTF16_BOMS):
            raise _wrong_layout_error(file.uri, head)
        if _MULTILINE_OBJECT.match(head) and not source.records:
            continue
        is_sequential = is_packed(file.uri) or bool(ARRAY.match(head) or source.records)
        if line_files and not is_sequential and file.size_bytes <= PIECE_BYTES:
            continue  # Next to JSON Lines, a small object only describes the dataset.
        pieces += _split_into_pieces(file, is_sequential=is_sequential)

    if json_files and not pieces:
        raise _wrong_layout_error(json_files[0].uri, heads[0])
    return pieces


def _read_heads(source: Source, files: list[SourceEntry]) -> list[bytes]:
    """Return the first `START_BYTES` of each file, or empty bytes if it is unreadable."""
    paths = [source.storage.path(file.uri) for file in files]
    heads = source.storage.read_ranges(paths, [0] * len(paths), [START_BYTES] * len(paths))
    return [head if isinstance(head, bytes) else b"" for head in heads]


def _wrong_layout_error(uri: str, head: bytes) -> ValueError:
    """Return an error with advice for a file whose first bytes show that it is not JSON Lines."""
    if head.startswith(UTF16_BOMS):  # Rows are found again by their bytes.
        return ValueError(f"{uri} is UTF-16, which JSON does not allow: save it as UTF-8")
    if ARRAY.match(head):
        return ValueError(f"{uri} is a JSON array: rename it to .json")
    if table_suffix(uri) != "json":
        return ValueError(f"the rows of {uri} span several lines: convert it with `jq -c . {uri}`")
    if b'"annotation"' in head:  # This is the meta file of InternVL.
        advice = "add a source for each, with `annotation` as `path` and `root` as `image_folder`"
        return ValueError(f"{uri} lists datasets: {advice}")
    return ValueError(
        f'{uri} is one JSON object: set `records` to its member with the rows, or to "." if each '
        "member is a row"
    )


def _split_into_pieces(table: SourceEntry, *, is_sequential: bool) -> Iterator[SourceEntry]:
    """Divide a file into byte ranges that workers index independently.

    A sequential file can only be read from its start, so it gets fewer and larger pieces.
    """
    step = piece_bytes(table.size_bytes, LARGE_PIECE_BYTES) if is_sequential else PIECE_BYTES
    is_large = is_sequential and table.size_bytes > LARGE_BYTES
    for start in range(0, max(table.size_bytes, 1), step):
        yield table._replace(version=f"{table.version}|{start}", start=start, is_large=is_large)


def read_records(
    source: Source, entry: SourceEntry, find_columns: ColumnFinder
) -> Iterator[Record]:
    """Yield the records in a piece of a JSON file. Unreadable data give failed records."""
    uri = entry.uri
    try:
        for offset, line in _read_piece(source, uri, entry.start, entry.size_bytes):
            if line is None:
                message = f"the line is longer than {MAX_ROW_BYTES:,} bytes"
                yield failed_record(uri, offset, "too_long", message)
            elif line.removeprefix(_UTF8_BOM).strip():
                try:
                    yield Record(uri, offset, _parse_record(source, line), len(line))
                except TextError as error:
                    problem = failure("index", error.type, f"byte {offset:,}: {error}")
                    yield Record(uri, offset, error=problem)
    except BrokenArrayError as error:
        yield failed_record(uri, "broken", "bad_json", f"{error}: the rest is not read")
    except MISSING as error:
        yield Record(uri, f"missing-{entry.start}", error=explain_missing(uri, error, "index"))


def _parse_record(source: Source, data: bytes) -> dict[str, Any]:
    """Parse an object, or a member ``"name": value`` of a collection. Raises TextError."""
    if not source.records or not data.lstrip().startswith(b'"'):
        return parse_object(data, source.encoding)
    key, value = parse_object(b"{" + data + b"}", source.encoding).popitem()
    return {"key": key} | (value if isinstance(value, dict) else {"value": value})


def _read_piece(
    source: Source, uri: str, start: int, size_bytes: int
) -> Iterator[tuple[int, bytes | None]]:
    """Yield (offset, bytes) for each line or array item in the byte range that ``start`` begins.

    Plain lines are read directly at ``start``. Arrays and compressed files must be scanned from
    their beginning. An overlong line is yielded as None.
    """
    storage = source.storage
    is_json = table_suffix(uri) == "json" and size_bytes > 0
    if not is_json and not is_packed(uri):
        yield from lines_of(storage, uri, start, size_bytes)
        return

    with storage.open(uri, AHEAD_BYTES) as file:
        is_array = is_json and bool(source.records or ARRAY.match(file.read(START_BYTES)))
        if is_array or is_packed(uri):
            file.seek(_find_collection(file, source.records) if is_array else 0)
            stop = start + piece_bytes(size_bytes, LARGE_PIECE_BYTES)
            yield from iterate_records(
                file, is_array=is_array, start=start, stop=stop, max_bytes=MAX_ROW_BYTES
            )
        else:
            yield from lines_of(storage, uri, start, size_bytes)


def _find_collection(file: BinaryIO, name: str) -> int:
    """Return the offset of the array or object with a file's records. Raises BrokenArrayError."""
    if name in ("", WHOLE_OBJECT):
        return 0
    others = []
    for member, offset in list_collections(file):
        if member == name:
            return offset
        others.append(member)
    raise BrokenArrayError(f"`{name}` is missing: set `records` to one of {', '.join(others[:20])}")


def lines_of(
    storage: Storage, uri: str, start: int, size_bytes: int
) -> Iterator[tuple[int, bytes | None]]:
    """Yield (byte offset, line) for the lines that begin in one piece of an uncompressed file.

    A line longer than `MAX_ROW_BYTES` is yielded as None.

    Args:
        storage: The source's storage.
        uri: The file's path.
        start: The offset of the piece, which is `PIECE_BYTES` long.
        size_bytes: The size of the whole file.
    """
    if not size_bytes:
        return
    stop = min(start + PIECE_BYTES, size_bytes)
    # The byte before the piece shows whether a line begins exactly at `start`.
    data_offset = max(start - 1, 0)
    data = storage.read(uri, data_offset, stop - data_offset)

    line_start = 0
    if start > 0:
        # Skip the rest of the line that began in an earlier piece.
        first_newline = data.find(b"\n")
        if first_newline < 0:
            return
        line_start = first_newline + 1

    while line_start < len(data) and data_offset + line_start < stop:
        line_end = data.find(b"\n", line_start)
        if line_end < 0:
            data, line_end = _read_rest_of_line(
                storage, uri, data_offset, data, line_start, size_bytes
            )
        line = data[line_start:line_end] if line_end - line_start <= MAX_ROW_BYTES else None
        yield data_offset + line_start, line
        line_start = line_end + 1


def _read_rest_of_line(
    storage: Storage, uri: str, data_offset: int, data: bytes, line_start: int, size_bytes: int
) -> tuple[bytes, int]:
    """Extend a buffer with growing reads, until its last line ends or exceeds `MAX_ROW_BYTES`.

    The buffer ``data`` starts at ``data_offset`` in the file, and ``line_start`` is an index into
    it. Returns the extended buffer and the index at which the line ends.
    """
    request_bytes = 64 << 10
    while data_offset + len(data) < size_bytes and len(data) - line_start <= MAX_ROW_BYTES:
        old_length = len(data)
        position = data_offset + old_length
        chunk = storage.read(uri, position, min(request_bytes, size_bytes - position))
        if not chunk:  # The file was truncated after it was listed.
            break
        data += chunk
        line_end = data.find(b"\n", old_length)
        if line_end >= 0:
            return data, line_end
        request_bytes *= 4
    return data, len(data)


def parse_object(line: bytes, encoding: str = AUTO) -> dict[str, Any]:
    """Parse a line as a JSON object. Raises TextError if it is anything else, or undecodable."""
    try:
        values = parse_json(decode_text(line, encoding))
    except EncodingError as error:
        raise TextError("bad_utf8", str(error)) from None
    except ValueError as error:
        raise TextError("bad_json", f"the line is not JSON: {error}") from None
    if not isinstance(values, dict):
        advice = f": {ORIENT_ADVICE}" if isinstance(values, list) else ""
        message = f"the line is {type(values).__name__}, expected an object{advice}"
        raise TextError("bad_json", message)
    return values


def read_rows(
    source: Source,
    storage: Storage,
    wanted: list[tuple[int, str, int, int]],
    data: list[bytes | None],
    errors: list[dict[str, str] | None],
) -> None:
    """Read JSON records by byte range, and extract the content of each.

    Args:
        source: The source, whose modality extracts the content.
        storage: The source's storage.
        wanted: The records as (output index, uri, byte offset, byte length).
        data: Receives the content of each record at its output index.
        errors: Receives the error of each unreadable record at its output index.
    """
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
            data[i] = source.modality.content(source, _parse_record(source, content))
        except TextError as error:
            errors[i] = failure("load", error.type, str(error))
