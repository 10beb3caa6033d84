"""Index and read columnar tables: Parquet, Arrow, Delta and Lance.

If a sample's content is in the table, its ``offset`` is the row number. An image cell holds encoded
bytes, base64, a struct with ``bytes``, or the path or URL of a file.
"""

import binascii
import json
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import lru_cache, partial
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.compressed import compression_of
from nextscale.pipelines.sources.file_paths import candidate_paths
from nextscale.pipelines.sources.formats.file_types import find_tables, table_suffix
from nextscale.pipelines.sources.formats.parquet_rows import (
    UNREADABLE,
    ArrowGroups,
    GroupReader,
    ParquetGroups,
    RowGroups,
    iterate_rows,
)
from nextscale.pipelines.sources.formats.parquet_schema import (
    WrongSchemaError,
    source_columns,
)
from nextscale.pipelines.sources.formats.table_formats import (
    DeltaGroups,
    LanceGroups,
    find_delta_table,
    incomplete_table,
    lance_version,
)
from nextscale.pipelines.sources.keys import identify_by_content
from nextscale.pipelines.sources.media_files import MISSING, explain_missing, read_files
from nextscale.pipelines.sources.records import (
    ColumnFinder,
    Columns,
    Errors,
    File,
    Record,
    Row,
    SourceEntry,
    failed_record,
    failure,
)
from nextscale.pipelines.sources.source import Source

PIECE_BYTES = 32 << 20
"""Tables of URLs are indexed in pieces of this size, which is about 300,000 rows of LAION."""

# The start of a JPEG, PNG, GIF, WebP, BMP, TIFF or AVIF in base64, or a data URI.
BASE64 = re.compile(
    r"data:[^,]{0,90};base64,|([/_]9j[/_]|iVBOR|R0lGO|UklGR|Qk|SUkqA|TU0AK|AAAA)[\w+/\s-]{90}",
    re.ASCII,
)
_FROM_URL_SAFE = str.maketrans("-_", "+/")  # TensorFlow writes the URL-safe variant of base64.
_BASE64_HEAD_BYTES = 200  # This is enough for `BASE64` to match.

_CACHE = re.compile(r"(^|/)cache-\w+\.arrow$")  # `Dataset.map` leaves these copies behind.
_NULL_FOLDER = "__HIVE_DEFAULT_PARTITION__"
_BUFFER_BYTES = 32 << 20  # The size of one read request. Larger Parquet pages are read at once.
_CONTENT_ROWS = 64  # `iterate_contents` holds the content of this many rows in memory.
_MAX_DAMAGED = 100  # A source is rejected if it starts with this many damaged files.
_MAX_CHECKED_FOLDERS = 100  # With more subfolders, no advice on excluding some is given.


def list_entries(
    source: Source, files: list[File], find_columns: ColumnFinder
) -> list[SourceEntry]:
    """List the tables among the files. Large tables of URLs are divided into pieces.

    Raises:
        ValueError: If a Parquet file is compressed as a whole, if no file is readable, or if the
            first readable file has the wrong columns.
    """
    tables = find_tables(source, files, *{table_suffix(file.uri) for file in files})
    # Skip the `cache-*.arrow` copies that Hugging Face's `Dataset.map` leaves behind.
    tables = [table for table in tables if not _CACHE.search(table.uri)]
    for table in tables:
        if compression_of(table.uri) and _is_parquet(table.uri):
            raise ValueError(f"{table.uri} is compressed and cannot be read by range: unpack it")
    if not tables:
        return []

    try:
        uri, schema = _first_schema(source, sorted(tables))
        columns = find_columns(uri, schema)
    except WrongSchemaError as error:
        raise WrongSchemaError(_advise_folders(source, tables) or str(error)) from None

    pieces = []
    for table in tables:
        if _has_pieces(table.uri, columns):
            starts = range(0, max(table.size_bytes, 1), PIECE_BYTES)
            pieces += [table._replace(start=start) for start in starts]
        else:
            pieces.append(table)
    return pieces


def _is_parquet(uri: str) -> bool:
    return table_suffix(uri) in ("parquet", "pq")


def _has_pieces(uri: str, columns: Columns) -> bool:
    """Return whether a table is indexed in pieces, for which its number of rows must be known."""
    return columns.has_uris and _is_parquet(uri)


def _open_table(source: Source, uri: str, files: ExitStack, buffer_bytes: int = 0) -> RowGroups:
    """Open a table of any columnar format. ``files`` closes its file."""
    if table_suffix(uri) == "lance":
        return LanceGroups(source.storage.path(uri))
    if table_suffix(uri) == "arrow":
        return ArrowGroups(files.enter_context(source.storage.open(uri, buffer_bytes)))
    file = ParquetGroups(files.enter_context(source.storage.open(uri)), buffer_bytes)
    folder = find_delta_table(source.storage, uri)
    return file if folder is None else DeltaGroups(file, source.storage, folder, uri)


def _advise_folders(source: Source, tables: list[SourceEntry]) -> str | None:
    """Return advice on which subfolders to exclude, if only some have the expected columns."""
    first_table_by_folder: dict[str, SourceEntry] = {}
    for table in sorted(tables):
        first_table_by_folder.setdefault(table.uri.partition("/")[0], table)
    if len(first_table_by_folder) > _MAX_CHECKED_FOLDERS:
        return None

    wrong = []
    for folder, table in sorted(first_table_by_folder.items()):
        try:
            uri, schema = _first_schema(source, [table])
            source_columns(source, uri, schema)  # This raises for wrong columns.
        except ValueError:
            wrong.append(folder)
    if not wrong or len(wrong) == len(first_table_by_folder):
        return None

    right = min(first_table_by_folder.keys() - set(wrong))
    return (
        f"{', '.join(wrong)} does not have the columns of {source.media}s, but {right} has them: "
        f"add `exclude: {json.dumps(wrong, ensure_ascii=False)}` to the source"
    )


def _first_schema(source: Source, tables: list[SourceEntry]) -> tuple[str, pa.Schema]:
    """Return the path and schema of the first readable file. Raises ValueError if there is none."""
    problem = None
    for table in tables[:_MAX_DAMAGED]:
        try:
            with ExitStack() as files:
                return table.uri, _open_table(source, table.uri, files).schema
        except UNREADABLE as error:
            message = explain(error, "index", table.uri)["message"]
            kind = "a Parquet" if _is_parquet(table.uri) else "a readable"
            kind = "an Arrow" if table_suffix(table.uri) == "arrow" else kind
            problem = problem or f"{table.uri} is not {kind} file ({message})"
    raise ValueError(problem)


def read_records(
    source: Source, entry: SourceEntry, find_columns: ColumnFinder
) -> Iterator[Record]:
    """Yield the rows in a piece of a table.

    Damage gives a failed record. In a Delta or Lance table, it raises ConfigError instead.
    """
    uri = entry.uri
    partition = _partition_values(uri)
    try:
        with ExitStack() as files:
            table = _open_table(source, uri, files)
            columns = find_columns(uri, table.schema)
            names = _columns_to_index(source, columns, table.schema)
            first_row = 0
            stop_row = sys.maxsize
            if _has_pieces(uri, columns):
                first_row, stop_row = _rows_of_piece(entry, sum(table.sizes))

            rows = iterate_rows(table, names, first_row, stop_row)
            for number, values in enumerate(rows, start=first_row):
                if values is None:
                    yield failed_record(uri, number, "bad_utf8", f"row {number} is not UTF-8")
                else:
                    yield Record(uri, number, partition | values, columns=columns)
    except (WrongSchemaError, *UNREADABLE) as error:
        problem = explain(error, "index", uri)
        has_log = table_suffix(uri) == "lance" or find_delta_table(source.storage, uri) is not None
        if has_log:
            reason = f"cannot be read ({problem['message']})"
            raise incomplete_table(source.storage.path(uri), reason) from None
        yield Record(uri, f"broken{entry.start or ''}", error=problem)


def _partition_values(uri: str) -> dict[str, str | None]:
    """Return the columns that Hive only stores in folder names, such as ``lang=en``."""
    folders = (folder.partition("=") for folder in uri.split("/")[:-1])
    values = {name: unquote(value) for name, is_column, value in folders if is_column}
    return {name: None if value == _NULL_FOLDER else value for name, value in values.items()}


def _columns_to_index(source: Source, columns: Columns, schema: pa.Schema) -> list[str]:
    """Return the columns that indexing reads: metadata and file paths, but no large content."""
    refers_to_files = columns.has_uris or source.modality.is_streamed
    names = columns.metadata + (columns.media if refers_to_files else [])
    # Other names are expressions, which are evaluated later.
    known = set(schema.names)
    return [name for name in names if name in known or name.removesuffix(".path") in known]


def _rows_of_piece(entry: SourceEntry, num_rows: int) -> tuple[int, int]:
    """Return the first row of a Parquet file's piece, and the first row after it."""
    # A piece covers the same fraction of the rows as of the file's bytes.
    size = max(entry.size_bytes, 1)
    first_row = num_rows * min(entry.start, size) // size
    stop_row = num_rows * min(entry.start + PIECE_BYTES, size) // size
    return first_row, stop_row


def identify_rows(source: Source, rows: Sequence[Row]) -> None:
    """Read the content of samples stored in Parquet cells, and derive their keys from it."""
    # `columns` names the table columns that may hold content, such as the image column.
    if source.kind != "parquet" or not source.modality.columns(source):
        return
    # `offset` is the Parquet row number. A sample that only refers to a file has none.
    with_cells = [row for row in rows if row.get("table_row") and row.get("offset") is not None]
    unhashed = [row for row in with_cells if not row.get("content_hash")]
    for row, content in iterate_contents(source, unhashed):
        identify_by_content(source, row, content)


def iterate_contents(source: Source, rows: Sequence[Row]) -> Iterator[tuple[Row, Any]]:
    """Yield each row of `samples` together with the content from its Parquet cells.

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
    """Read the content of rows. If a cell holds a path, that file is read.

    Args:
        source: The source, whose modality extracts the content.
        storage: The source's storage.
        wanted: The rows as (output index, uri, row number).
        data: Receives each row's content at its output index. For an edit, the content is
            a dict with its image cells.
        errors: Receives the error of each unreadable row at its output index.
    """
    _read_cells(source, storage, wanted, data, errors)

    # A string is a path. Replace it by the file's bytes, or by None if the file is unreadable.
    with_paths = [(i, uri, data[i]) for i, uri, _ in wanted if isinstance(data[i], str)]
    for i, _, _ in with_paths:
        data[i] = None
    whole_files: list[tuple[int, str, int, int | None]] = [
        (i, candidate_paths(source, "", path)[-1], 0, None) for i, _, path in with_paths
    ]
    read_files(source, whole_files, data, errors)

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
    """Read the content of each (i, uri, row number) into ``data[i]``, or set ``errors[i]``.

    Unlike `read_rows`, this returns a path in a cell as a string, without reading that file.
    """
    # A row may be wanted several times, because each turn of an edit is a sample.
    by_file: dict[str, list[tuple[int, int]]] = {}
    for i, uri, number in wanted:
        by_file.setdefault(uri, []).append((number, i))

    for uri, rows in by_file.items():
        try:
            is_lance = table_suffix(uri) == "lance"  # Deleting its rows changes no data file.
            version = lance_version(storage.path(uri)) if is_lance else source.storage.version(uri)
            start = 0
            for group, num_rows in enumerate(_loaded_table(source, uri, version).sizes):
                stop = start + num_rows
                in_group = [(number - start, i) for number, i in rows if start <= number < stop]
                if in_group:
                    _read_group(source, (uri, version, group), in_group, data, errors)
                start = stop
        except (WrongSchemaError, *UNREADABLE) as error:
            for _, i in rows:
                errors[i] = explain(error, "load", uri)


def _read_group(
    source: Source,
    group: tuple[str, str, int],
    wanted: list[tuple[int, int]],
    data: list[Any],
    errors: list[dict[str, str] | None],
) -> None:
    """Read rows of one Parquet row group into ``data``, or set their ``errors``.

    ``group`` is (uri, file version, group number). ``wanted`` has pairs of a row number within the
    group and an output index.
    """
    uri, version, number = group
    rows_in_order = sorted(wanted)
    for row, i in rows_in_order:
        location = f"{uri} row {row} of row group {number}"
        try:
            batch, row_in_batch = _reader(source, uri, version, number).find(row)
        except (WrongSchemaError, *UNREADABLE) as error:
            # Only the rest of this group fails, so that results do not depend on the batching.
            for other_row, other_index in rows_in_order:
                if other_row >= row:
                    errors[other_index] = explain(error, "load", f"{uri} row group {number}")
            break

        try:
            values = {name: batch[name][row_in_batch].as_py() for name in batch.column_names}
            data[i] = source.modality.content(source, values)
        except UnicodeDecodeError:
            errors[i] = failure("load", "bad_utf8", f"{location} is not UTF-8")
        except TextError as error:
            errors[i] = failure("load", error.type, f"{location}: {error}")


def image_of(value: Any) -> bytes | str:
    """Extract the encoded image (bytes) or the image's path (str) from a table cell.

    The cell may hold bytes, base64, a path, a struct {bytes, path}, or a list with one of them.

    Raises:
        TextError: If the cell has no image, several images, or invalid base64.
    """
    if isinstance(value, list):
        if len(value) > 1:
            raise TextError("several_images", f"the row has {len(value)} images, expected one")
        value = value[0] if value else None
    if isinstance(value, dict):  # For local files, `Dataset.to_parquet` stores only the path.
        value = value["bytes"] if value.get("bytes") is not None else value.get("path")
    if isinstance(value, bytes) and BASE64.match(value[:_BASE64_HEAD_BYTES].decode("latin-1")):
        value = value.decode("latin-1")

    if isinstance(value, str):
        if not BASE64.match(value):
            return value
        try:
            _, _, data_uri_payload = value.partition(",")
            text = (data_uri_payload or value).translate(_FROM_URL_SAFE)
            return binascii.a2b_base64(text + "==")  # The padding is often missing.
        except binascii.Error as error:
            raise TextError("bad_base64", f"the image is not base64: {error}") from None
    if not isinstance(value, bytes):
        raise TextError("no_image", f"the image is {json.dumps(value, default=str):.100}")
    return value


@lru_cache(maxsize=1)
def _loaded_table(source: Source, uri: str, version: str) -> RowGroups:
    """Open a table for reading its content. ``version`` invalidates the cache when it changes."""
    return _open_table(source, uri, ExitStack(), _BUFFER_BYTES)


@lru_cache(maxsize=1)
def _reader(source: Source, uri: str, version: str, group: int) -> GroupReader:
    """Open the content columns of a row group. The next batch continues where the last stopped."""
    table = _loaded_table(source, uri, version)
    columns = source_columns(source, uri, table.schema).media
    return GroupReader(partial(table.read_group, group, columns))


def explain(
    error: Exception, stage: str, place: str, type_: str = "broken_parquet"
) -> dict[str, str]:
    """Convert an exception from reading a table to a row error. Storage outages are raised again.

    Args:
        error: The exception.
        stage: The step that has failed, such as "index" or "load".
        place: The file, and optionally the position in it, for the message.
        type_: The error type to report for a damaged file.
    """
    # Arrow also raises OSError for damaged files, but without an errno.
    is_storage_error = (
        isinstance(error, ConnectionError) or getattr(error, "errno", None) is not None
    )
    if isinstance(error, MISSING) or is_storage_error:
        return explain_missing(place, error, stage)
    if isinstance(error, WrongSchemaError):
        return failure(stage, "wrong_schema", str(error))
    return failure(stage, type_, f"{place}: {' '.join(str(error).split())}")
