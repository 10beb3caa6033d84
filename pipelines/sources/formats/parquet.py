"""Parquet and Arrow files: images and their URIs, texts and chats, web documents, tables of videos.

An image is a file's bytes, also as base64 or in a struct with ``bytes``, or the URI of a file.
"""

import binascii
import json
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.compressed import compression_of
from nextscale.pipelines.sources.formats.file_types import TABLES, find_tables, table_suffix
from nextscale.pipelines.sources.formats.parquet_rows import (
    UNREADABLE,
    GroupReader,
    arrow_batches,
    arrow_rows,
    iterate_batches,
    iterate_rows,
    open_arrow,
)
from nextscale.pipelines.sources.formats.parquet_schema import (
    WrongSchemaError,
)
from nextscale.pipelines.sources.formats.video_rows import failed_row
from nextscale.pipelines.sources.keys import identify_by_content
from nextscale.pipelines.sources.media_files import MISSING, explain_missing, read_files
from nextscale.pipelines.sources.source import (
    Columns,
    Errors,
    File,
    Row,
    Source,
    SourceEntry,
    failure,
    sample_row,
)

PIECE_BYTES = 32 << 20
"""Of a table with URLs, which a worker indexes at a time: about 300,000 rows of LAION."""

# The start of a JPEG, PNG, GIF, WebP, BMP, TIFF or AVIF in base64, or a data URI.
BASE64 = re.compile(
    r"data:[^,]{0,90};base64,|([/_]9j[/_]|iVBOR|R0lGO|UklGR|Qk|SUkqA|TU0AK|AAAA)[\w+/\s-]{90}",
    re.ASCII,
)
_URL_SAFE = str.maketrans("-_", "+/")  # TensorFlow writes this variant

_CACHE = re.compile(r"(^|/)cache-\w+\.arrow$")  # copies that `Dataset.map` leaves behind
_BUFFER_BYTES = 32 << 20  # per request; larger pages are read at once
_CONTENT_ROWS = 64  # `iterate_contents` holds the media of this many rows in memory.
_MAX_DAMAGED = 100  # files, before a source is rejected


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """Return the Parquet and Arrow files. Raises ValueError for a wrong schema."""
    tables = find_tables(source, files, *TABLES["parquet"])
    tables = [table for table in tables if not _CACHE.search(table.uri)]
    for table in tables:
        if compression_of(table.uri) and not _is_arrow(table.uri):
            raise ValueError(f"{table.uri} is compressed and cannot be read by range: unpack it")
    if not tables:
        return []
    try:
        has_uris = source.modality.find_columns(
            source, *_first_schema(source, sorted(tables))
        ).has_uris
    except WrongSchemaError as error:
        raise WrongSchemaError(_advise_folders(source, tables) or str(error)) from None
    return [
        table._replace(start=start)
        for table in tables
        for step in [PIECE_BYTES if has_uris and not _is_arrow(table.uri) else sys.maxsize]
        for start in range(0, max(table.size_bytes, 1), step)
    ]


def _is_arrow(uri: str) -> bool:
    return table_suffix(uri) == "arrow"


def _advise_folders(source: Source, tables: list[SourceEntry]) -> str | None:
    """Return which subfolders to exclude, if only some of them have the right columns."""
    firsts = {table.uri.partition("/")[0]: table for table in sorted(tables, reverse=True)}
    wrong = []
    for name in sorted(firsts) if len(firsts) <= _MAX_DAMAGED else ():
        try:
            source.modality.find_columns(source, *_first_schema(source, [firsts[name]]))
        except ValueError:
            wrong.append(name)
    if not 0 < len(wrong) < len(firsts):
        return None
    right = min(firsts.keys() - {*wrong})
    return (
        f"{', '.join(wrong)} does not have the columns of {source.media}s, but {right} has them: "
        f"add `exclude: {json.dumps(wrong, ensure_ascii=False)}` to the source"
    )


def _first_schema(source: Source, tables: list[SourceEntry]) -> tuple[str, pa.Schema]:
    """Return the first file that is not damaged, and its schema. Raises ValueError without one."""
    problem = None
    for table in tables[:_MAX_DAMAGED]:
        try:
            with source.storage.open(table.uri) as file:
                schema = open_arrow(file).schema if _is_arrow(table.uri) else pq.read_schema(file)
                return table.uri, schema
        except UNREADABLE as error:
            message = explain(error, "index", table.uri)["message"]
            kind = "an Arrow" if _is_arrow(table.uri) else "a Parquet"
            problem = problem or f"{table.uri} is not {kind} file ({message})"
    raise ValueError(problem)


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield the rows of `samples` for all rows of these files."""
    for entry in entries.to_pylist():
        uri = entry["uri"]
        try:
            with storage.open(uri) as file:
                if _is_arrow(uri):
                    yield from _index_arrow(source, uri, file)
                else:
                    yield from _index_file(source, entry, pq.ParquetFile(file))
        except (WrongSchemaError, *UNREADABLE) as error:
            key = f"{uri}#broken{entry['start'] or ''}"
            yield sample_row(source, key, uri, error=explain(error, "index", uri))


def _index_arrow(source: Source, uri: str, file: BinaryIO) -> Iterator[dict[str, Any]]:
    columns = source.modality.find_columns(source, uri, open_arrow(file).schema)
    for number, values in enumerate(arrow_rows(file, _indexed(source, columns))):
        yield from index_row(source, columns, uri, number, values)


def _indexed(source: Source, columns: Columns) -> list[str]:
    names_files = columns.has_uris or source.modality.is_streamed
    return columns.metadata + (columns.media if names_files else [])


def _index_file(
    source: Source, entry: Mapping[str, Any], file: "pq.ParquetFile"
) -> Iterator[dict[str, Any]]:
    uri, size, start = entry["uri"], max(entry["size_bytes"], 1), entry["start"]
    columns = source.modality.find_columns(source, uri, file.schema_arrow)
    read = _indexed(source, columns)
    first, stop = 0, file.metadata.num_rows
    if columns.has_uris:  # the piece's share of the rows
        first, stop = (stop * min(byte, size) // size for byte in (start, start + PIECE_BYTES))
    for number, values in enumerate(iterate_rows(file, read, first, stop), first):
        yield from index_row(source, columns, uri, number, values)


def index_row(
    source: Source, columns: Columns, uri: str, number: int, values: dict[str, Any] | None
) -> Iterator[dict[str, Any]]:
    """Yield the samples of a row of a table, given None if it is not UTF-8."""
    if values is None:
        yield failed_row(source, uri, number, "bad_utf8", f"row {number} is not UTF-8")
    else:
        yield from source.modality.index_row(source, columns, uri, number, values)


def identify_rows(source: Source, rows: Sequence[Row]) -> None:
    """Identify rows of `samples` by the media in their cells, which are read for this."""
    if source.kind != "parquet" or not source.modality.columns(source):
        return
    with_cells = [row for row in rows if row.get("table_row") and row.get("offset") is not None]
    for row, content in iterate_contents(source, with_cells):
        identify_by_content(source, row, content)


def iterate_contents(source: Source, rows: Sequence[Row]) -> Iterator[tuple[Row, Any]]:
    """Yield rows of `samples` with their `Modality.content`.

    Unreadable rows are skipped, because they fail when the first scores are computed.
    """
    for start in range(0, len(rows), _CONTENT_ROWS):
        batch = rows[start : start + _CONTENT_ROWS]
        wanted = [(i, row["uri"], row["offset"]) for i, row in enumerate(batch)]
        contents: list[Any] = [None] * len(batch)
        errors: Errors = [None] * len(batch)
        _read_cells(source, source.storage, wanted, contents, errors)
        for row, content in zip(batch, contents, strict=True):
            if content is not None:
                yield row, content


def read_rows(
    source: Source,
    storage: Storage,
    wanted: list[tuple[int, str, int]],
    data: list[Any],
    errors: list[dict[str, str] | None],
) -> None:
    """Fill ``data[i]`` with the media of each wanted (i, uri, row), or ``errors[i]``.

    The media of a pair are the values of its columns with images.
    """
    _read_cells(source, storage, wanted, data, errors)
    with_paths = [(i, uri, data[i]) for i, uri, _ in wanted if isinstance(data[i], str)]
    for i, _, _ in with_paths:
        data[i] = None
    read_files(source, [(i, path, 0, None) for i, _, path in with_paths], data, errors)
    for i, uri, _ in with_paths:
        problem = errors[i]
        if problem is not None and problem["type"] != "outside_source":
            message = f"{uri}: the image has no bytes, and its file cannot be read: "
            errors[i] = failure("load", "no_image", message + problem["message"])


def _read_cells(
    source: Source,
    storage: Storage,
    wanted: list[tuple[int, str, int]],
    data: list[Any],
    errors: Errors,
) -> None:
    """Do the same as `read_rows`, but leave the path of a file that a cell only names."""
    # A row may be wanted several times, because each turn of an edit is a sample.
    by_file: dict[str, list[tuple[int, int]]] = {}
    for i, uri, number in wanted:
        by_file.setdefault(uri, []).append((number, i))
    for uri, rows in by_file.items():
        try:
            version = source.storage.version(uri)
            first = 0
            for group, count in enumerate(_group_rows(storage, uri, version)):
                in_group = [(n - first, i) for n, i in rows if first <= n < first + count]
                if in_group:
                    _read_group(source, storage, (uri, version, group), in_group, data, errors)
                first += count
        except UNREADABLE as error:
            for _, i in rows:
                errors[i] = explain(error, "load", uri)


def _read_group(
    source: Source,
    storage: Storage,
    group: tuple[str, str, int],
    wanted: list[tuple[int, int]],
    data: list[Any],
    errors: list[dict[str, str] | None],
) -> None:
    uri, _, number = group
    rows_in_order = sorted(wanted)
    for row, i in rows_in_order:
        label = f"{uri} row {row} of row group {number}"
        try:
            rows, position = _reader(source, storage, *group).find(row)
        except (WrongSchemaError, *UNREADABLE) as error:
            # Rows of other groups may be fine, and the result must not depend on the batch.
            for later, i in rows_in_order:
                if later >= row:
                    errors[i] = explain(error, "load", f"{uri} row group {number}")
            break
        try:
            values = {name: rows[name][position].as_py() for name in rows.column_names}
            data[i] = source.modality.content(source, values)
        except UnicodeDecodeError:
            errors[i] = failure("load", "bad_utf8", f"{label} is not UTF-8")
        except TextError as error:
            errors[i] = failure("load", error.type, f"{label}: {error}")


def image_of(value: Any) -> bytes | str:
    """Return the encoded image in a cell, or the path of its file. Raises TextError."""
    if isinstance(value, list):
        if len(value) > 1:
            raise TextError("several_images", f"the row has {len(value)} images, expected one")
        value = value[0] if value else None
    if isinstance(value, dict):  # `Dataset.to_parquet` only stores the paths of local files
        value = value["bytes"] if value["bytes"] is not None else value.get("path")
    if isinstance(value, bytes) and BASE64.match(value[:200].decode("latin-1")):
        value = value.decode("latin-1")
    if isinstance(value, str):
        if not BASE64.match(value):
            return value
        try:
            text = (value.partition(",")[2] or value).translate(_URL_SAFE)
            return binascii.a2b_base64(text + "==")  # often unpadded
        except binascii.Error as error:
            raise TextError("bad_base64", f"the image is not base64: {error}") from None
    if value is None:
        raise TextError("no_image", "the image is null")
    return bytes(value)


@lru_cache(maxsize=4)
def _group_rows(storage: Storage, uri: str, version: str) -> list[int]:
    if _is_arrow(uri):
        return [sys.maxsize]
    with storage.open(uri) as file:
        metadata = pq.ParquetFile(file).metadata
        return [metadata.row_group(group).num_rows for group in range(metadata.num_row_groups)]


@lru_cache(maxsize=1)
def _reader(source: Source, storage: Storage, uri: str, version: str, group: int) -> GroupReader:
    if _is_arrow(uri):
        stream = storage.open(uri, _BUFFER_BYTES)
        columns = source.modality.find_columns(source, uri, open_arrow(stream).schema).media
        return GroupReader(partial(arrow_batches, stream, columns))
    # By default, pyarrow reads all columns of a row group completely, and ignores `buffer_size`.
    file = pq.ParquetFile(storage.open(uri), buffer_size=_BUFFER_BYTES, pre_buffer=False)
    columns = source.modality.find_columns(source, uri, file.schema_arrow).media
    return GroupReader(partial(iterate_batches, file, group, columns))


def explain(
    error: Exception, stage: str, place: str, type_: str = "broken_parquet"
) -> dict[str, str]:
    """Return the error of an unreadable file. Raises errors of the storage again."""
    # Arrow also raises OSError for damaged files, but without an errno.
    is_in_store = isinstance(error, ConnectionError) or getattr(error, "errno", None) is not None
    if isinstance(error, MISSING) or is_in_store:
        return explain_missing(place, error, stage)
    if isinstance(error, WrongSchemaError):
        return failure(stage, "wrong_schema", str(error))
    return failure(stage, type_, f"{place}: {' '.join(str(error).split())}")
