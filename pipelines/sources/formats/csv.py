"""Read the records of CSV and TSV tables, and of plain lists with one row per line.

Cells that look like JSON numbers become numbers in the metadata, and all others remain text. A
sample's ``table_row`` is ``<file>#<row>``, where row 0 is the first row after the header.
"""

import csv
import io
import itertools
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from typing import Any, BinaryIO

import pyarrow as pa

from nextscale.infra.global_settings import SharedSettings
from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.compressed import Unpacked, compression_of
from nextscale.pipelines.sources.formats.file_types import (
    TABLES,
    find_tables,
    piece_bytes,
    table_kind,
    table_suffix,
)
from nextscale.pipelines.sources.formats.metadata import caption_column
from nextscale.pipelines.sources.formats.parquet_schema import (
    WrongSchemaError,
    source_columns,
)
from nextscale.pipelines.sources.formats.text_encoding import (
    ENCODING_ADVICE,
    UTF16_BOMS,
    decode_or_escape,
)
from nextscale.pipelines.sources.media_files import MISSING, explain_missing
from nextscale.pipelines.sources.source import (
    ColumnFinder,
    Errors,
    File,
    Record,
    Source,
    SourceEntry,
    TableOptions,
    failed_record,
    failure,
)

MAX_CELL_CHARS = 16 << 20  # In Panda-70M, one cell holds all captions of a video.
AHEAD_BYTES = 4 << 20  # The read-ahead for tables in an object store.
PIECE_BYTES = 128 << 20  # Larger files are indexed in pieces of at least this size.

_ESCAPED_BYTE = re.compile("[\udc80-\udcff]")
_NUMBER = re.compile(r"-?(?:0|[1-9]\d{0,15})(\.\d+)?(?:[eE][-+]?\d{1,2})?")


def list_entries(
    source: Source, files: list[File], find_columns: ColumnFinder
) -> list[SourceEntry]:
    """List the tables and lists, divided into byte ranges (pieces) that are indexed separately.

    Raises ValueError if the header of the first non-empty file lacks the expected columns.
    """
    tables = find_tables(source, files, *TABLES["csv"], *TABLES["list"])
    if tables:
        non_empty = [table for table in tables if table.size_bytes]
        uri = min(non_empty or tables).uri
        with _open(source.storage, uri) as file:
            header = next(read_cells(file, uri, source), [])
        find_columns(uri, _schema(uri, header))  # This only validates the header.

    pieces = []
    for table in tables:
        step = _piece_bytes(table.uri, table.size_bytes)
        for start in range(0, max(table.size_bytes, 1), step):
            pieces.append(table._replace(start=start))
    return pieces


def _piece_bytes(uri: str, size_bytes: int) -> int:
    """Return how many bytes of a CSV file one task indexes. Compressed files are not divided."""
    return sys.maxsize if compression_of(uri) else piece_bytes(size_bytes, PIECE_BYTES)


def _open(storage: Storage, uri: str) -> BinaryIO:
    """Open a possibly compressed file, with a buffer for reading it line by line."""
    file = storage.open(uri, AHEAD_BYTES)
    return io.BufferedReader(file) if isinstance(file, Unpacked) else file


def read_records(
    source: Source, entry: SourceEntry, find_columns: ColumnFinder
) -> Iterator[Record]:
    """Yield the rows in a piece of a CSV file or list. Unreadable data give failed records."""
    stop = entry.start + _piece_bytes(entry.uri, entry.size_bytes)
    return _read_range(source, entry.uri, entry.start, stop, find_columns)


def _read_range(
    source: Source, uri: str, start: int, stop: int, find_columns: ColumnFinder
) -> Iterator[Record]:
    """Yield the rows that end within the byte range (``start``, ``stop``].

    The file is parsed from its beginning, because quoted cells may contain line breaks.
    """
    try:
        with _open(source.storage, uri) as file:
            rows = read_cells(file, uri, source)
            header = next(rows, [])
            columns = find_columns(uri, _schema(uri, header))
            # Content and keys remain text. As numbers, 1.10 and 1.1 would be one key.
            texts = {*source.modality.columns(source), *columns.media, source.key_column}
            numeric = set(header) - texts - {caption_column(source, header)}

            for number, cells in enumerate(rows):
                end = file.tell()
                if end > stop:
                    break
                if end <= start or not cells:
                    continue
                if len(cells) != len(header):
                    message = f"row {number} has {len(cells)} cells, the header has {len(header)}"
                    yield failed_record(uri, number, "ragged_row", message)
                elif _has_invalid_utf8(cells):
                    message = f"row {number} is not UTF-8: {ENCODING_ADVICE}"
                    yield failed_record(uri, number, "bad_utf8", message)
                else:
                    values = dict(zip(header, cells, strict=True))
                    typed = {name: parse_cell(values[name]) for name in numeric}
                    yield Record(uri, number, values | typed, columns=columns)
    except MISSING as error:
        # `start` gives the failed record of each byte range its own key.
        type_ = explain_missing(uri, error)["type"]
        yield failed_record(uri, f"missing{start or ''}", type_, "cannot be opened")
    except ValueError as error:
        type_ = "wrong_schema" if isinstance(error, WrongSchemaError) else "broken_csv"
        yield failed_record(uri, f"broken{start or ''}", type_, str(error))


class _Cursor:
    """Finds the rows of a table by number. Going back reads the file from its start again."""

    def __init__(self, source: Source, uri: str, version: str) -> None:
        self.uri = uri
        self.read = partial(
            _read_range, source, uri, 0, sys.maxsize, partial(source_columns, source)
        )
        self.records = self.read()
        self.last_number = -1
        self.lock = threading.Lock()

    def find(self, number: int) -> Record:
        """Return the row with a 0-based number, or a failed record if the table has changed."""
        with self.lock:
            if number <= self.last_number:
                self.records = self.read()
            self.last_number = sys.maxsize  # After any failure, the next search starts again.
            for record in self.records:
                if record.position == number:
                    self.last_number = number
                    return record
        return failed_record(self.uri, number, "missing", f"row {number} is missing")


# The next batch continues where the last one stopped, unless the file has a new version.
_open_cursor = lru_cache(maxsize=1)(_Cursor)


def read_rows(
    source: Source, wanted: list[tuple[int, str, int]], data: list[Any], errors: Errors
) -> None:
    """Read the content of rows, given as (output index, uri, row number).

    ``data`` and ``errors`` receive the content or the error of each row at its output index.
    """
    for uri in dict.fromkeys(uri for _, uri, _ in wanted):
        cursor = None
        for number, i in sorted((number, i) for i, table, number in wanted if table == uri):
            try:
                cursor = cursor or _open_cursor(source, uri, source.storage.version(uri))
                record = cursor.find(number)
                errors[i] = record.error
                if not record.error:
                    data[i] = source.modality.content(source, record.values)
            except MISSING as error:
                errors[i] = explain_missing(uri, error)
            except TextError as error:
                errors[i] = failure("load", error.type, f"{uri} row {number}: {error}")


def read_cells(file: BinaryIO, uri: str, options: TableOptions) -> Iterator[list[str]]:
    """Yield the column names and then the cells of each row. Raises ValueError for invalid CSV.

    A blank line of a list has no cells, but counts as a row, so that parallel lists stay aligned.
    """
    names = list(options.column_names)
    if names:
        yield names
    lines = _decode_lines(file, options.encoding)
    if not names or (table_kind(uri) == "csv" and not options.delimiter):
        rows = _parse_csv(lines, uri, has_names=bool(names))
        yield from rows if names else _without_blank_columns(rows)
        return
    for line in lines:
        cells = line.split(options.delimiter or None, len(names) - 1) if line.strip() else []
        yield [cell.strip() for cell in cells]


def _without_blank_columns(rows: Iterator[list[str]]) -> Iterator[list[str]]:
    """Drop the columns without a name that spreadsheets write, and their rows of empty cells.

    A single such column stays, because pandas writes its index like this. If there are several, a
    row with a value in one of them keeps its cells, and so fails as ragged.
    """
    header = next(rows, [])
    if header.count("") < 2:
        yield header
        yield from rows
        return

    yield [name for name in header if name]
    for cells in rows:
        if not any(cells):
            yield []
        elif len(cells) == len(header) and all(itertools.compress(header, cells)):
            yield list(itertools.compress(cells, header))
        else:
            yield cells


def _has_invalid_utf8(cells: list[str]) -> bool:
    """Return whether decoding with ``surrogateescape`` has left escaped bytes in the cells."""
    return _ESCAPED_BYTE.search("".join(cells)) is not None


@contextmanager
def _raise_cell_limit() -> Iterator[None]:
    """Temporarily raise the `csv` module's limit on cell size, which is a global setting."""
    previous_limit = csv.field_size_limit(MAX_CELL_CHARS)
    try:
        yield
    finally:
        csv.field_size_limit(previous_limit)


_long_cells = SharedSettings(_raise_cell_limit)


def _decode_lines(file: BinaryIO, encoding: str) -> Iterator[str]:
    """Yield the lines of a file in Unicode or in ``encoding``, without a byte order mark."""
    # Invalid UTF-8 is escaped rather than rejected, so that only the affected row fails.
    lines: Iterator[str] = (decode_or_escape(line, encoding) for line in file)
    first_bytes = file.read(2)
    file.seek(0)
    if first_bytes in UTF16_BOMS:  # Excel and PowerShell write such tables, which are small.
        lines = io.StringIO(file.read().decode("utf-16", "replace"), newline="")
    yield next(lines, "").removeprefix("\ufeff")
    yield from lines


def _parse_csv(lines: Iterator[str], uri: str, *, has_names: bool) -> Iterator[list[str]]:
    """Yield the cells of each non-blank row. Raises ValueError if the lines are not valid CSV.

    The delimiter is detected. Unless the recipe has the column names, they come first.
    """
    header = next(lines)
    # Excel writes semicolons in many countries.
    delimiter = "\t" if table_suffix(uri) == "tsv" else max(",;\t|", key=header.count)
    lines = itertools.chain([header], lines)
    rows = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
    # A first line with a URL is data, as in Conceptual Captions. Such a file has no quoting, and
    # its column names are inferred from this line.
    if delimiter == "\t" and "://" in header:
        rows = csv.reader(lines, delimiter=delimiter, quoting=csv.QUOTE_NONE)
        if not has_names:
            yield ["url" if cell.startswith("http") else "caption" for cell in header.split("\t")]

    try:
        while True:
            with _long_cells:  # This raises the `csv` module's limit on cell size.
                cells = next(filter(None, rows), None)  # The filter skips blank lines.
            if cells is None:
                return
            yield cells
    except csv.Error as error:
        raise ValueError(f"{uri} is not a valid CSV file: {error}") from None


def _schema(uri: str, header: list[str]) -> pa.Schema:
    """Return a schema with a text column for each name. Raises WrongSchemaError for repeats."""
    repeated = {name for name in header if header.count(name) > 1}
    if repeated:
        raise WrongSchemaError(f"{uri} has two columns `{min(repeated)[:40]}`: rename one")
    return pa.schema([(name, pa.string()) for name in header])


def parse_cell(cell: str) -> str | int | float | None:
    """Return a number for a JSON number, None for an empty cell, otherwise the text."""
    if _NUMBER.fullmatch(cell) is None:
        return cell or None
    return int(cell) if cell.lstrip("-").isdigit() else float(cell)
