"""Read the records of CSV and TSV tables, and of plain lists with one row per line.

Cells that look like JSON numbers become numbers in the metadata, and all others remain text. A
sample's ``table_row`` is ``<file>#<row>``, where row 0 is the first row after the header.
"""

import itertools
import re
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache, partial
from textwrap import shorten
from typing import Any, BinaryIO

import pyarrow as pa

from nextscale.infra.text import ENCODING_ADVICE, read_lines
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.compressed import compression_of
from nextscale.pipelines.sources.formats import text_tables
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
from nextscale.pipelines.sources.formats.text_tables import (
    MAX_TITLE_LINES,
    TextRow,
    describe_long_line,
    explain_r_layout,
    guess_header_line,
)
from nextscale.pipelines.sources.limits import MAX_ROW_BYTES
from nextscale.pipelines.sources.media_files import MISSING, explain_missing
from nextscale.pipelines.sources.records import (
    ColumnFinder,
    Errors,
    File,
    Record,
    SourceEntry,
    failed_record,
    failure,
)
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.table_options import TableOptions

VERSION = "|3"  # It is part of the version of each file. Increase it when cells are read otherwise.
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
        refuse_r_layout(source, uri)
        with source.storage.open(uri, AHEAD_BYTES) as file:
            header = next(read_cells(file, uri, source)).cells
        try:
            find_columns(uri, _schema(uri, header))  # This only validates the header.
        except WrongSchemaError as error:
            raise WrongSchemaError(advise_on_header(source, uri) or str(error)) from None

    pieces = []
    for table in tables:
        step = _piece_bytes(table.uri, table.size_bytes)
        for start in range(0, max(table.size_bytes, 1), step):
            pieces.append(table._replace(start=start))
    return pieces


def refuse_r_layout(source: Source, uri: str) -> None:
    """Raise WrongSchemaError if a table starts with a header of R's `write.table`."""
    if source.column_names or source.header_line > 1:
        return
    if problem := explain_r_layout(_read_head(source, uri)):
        raise WrongSchemaError(f"{uri} cannot be read, because {problem}")


def _read_head(source: Source, uri: str) -> list[str]:
    with source.storage.open(uri, AHEAD_BYTES) as file:
        return list(itertools.islice(read_lines(file, source.encoding), MAX_TITLE_LINES))


def advise_on_header(source: Source, uri: str) -> str:
    """Return the line to add to the recipe if a table's first row is not its header, or else ""."""
    if table_kind(uri) != "csv" or source.column_names:
        return ""
    with source.storage.open(uri, AHEAD_BYTES) as file:
        cells = next(read_cells(file, uri, source)).cells
    number = guess_header_line(_read_head(source, uri))
    if any(map(is_web_address, cells)):  # Conceptual Captions has such tables.
        names = ", ".join("url" if is_web_address(cell) else "caption" for cell in cells[:20])
        return f"{uri} has no header: name its columns, as in `column_names: [{names}]`"
    if number > source.header_line:
        return f"{uri} has lines above the header: add `header_line: {number}`"
    return ""


def is_web_address(cell: str) -> bool:
    return cell.startswith(("http://", "https://"))


def _piece_bytes(uri: str, size_bytes: int) -> int:
    """Return how many bytes of a CSV file one task indexes. Compressed files are not divided."""
    return sys.maxsize if compression_of(uri) else piece_bytes(size_bytes, PIECE_BYTES)


def read_records(
    source: Source, entry: SourceEntry, find_columns: ColumnFinder
) -> Iterator[Record]:
    """Yield the rows in a piece of a CSV file or list. Unreadable data give failed records."""
    stop = entry.start + _piece_bytes(entry.uri, entry.size_bytes)
    return _read_range(source, entry.uri, entry.start, stop, find_columns)


def _read_range(
    source: Source, uri: str, start: int, stop: int, find_columns: ColumnFinder
) -> Iterator[Record]:
    """Yield the rows that end within the range (``start``, ``stop``] of characters.

    The file is parsed from its beginning, because quoted cells may contain line breaks. A file has
    no more characters than bytes, so the ranges of its pieces cover it.
    """
    try:
        with source.storage.open(uri, AHEAD_BYTES) as file:
            rows = read_cells(file, uri, source)
            header = next(rows).cells
            columns = find_columns(uri, _schema(uri, header))
            # Content and keys remain text. As numbers, 1.10 and 1.1 would be one key.
            texts = {*source.modality.columns(source), *columns.media, source.key_column}
            numeric = set(header) - texts - {caption_column(source, header)}

            for number, (line, end, cells, problem) in enumerate(rows):
                if end > stop:
                    break
                if end <= start or not (problem or any(cells)):
                    continue
                if problem:
                    yield failed_record(uri, number, "broken_csv", problem)
                elif len(cells) != len(header):
                    yield failed_record(
                        uri, number, "ragged_row", _explain_ragged(line, cells, header)
                    )
                elif _has_invalid_utf8(cells):
                    message = f"line {line} is not UTF-8: {ENCODING_ADVICE}"
                    yield failed_record(uri, number, "bad_utf8", message)
                else:
                    values: dict[str, Any] = dict(zip(header, cells, strict=True))
                    for name in numeric:
                        values[name] = parse_cell(values[name])
                    yield Record(uri, number, values, columns=columns)
    except MISSING as error:
        # `start` gives the failed record of each byte range its own key.
        type_ = explain_missing(uri, error)["type"]
        yield failed_record(uri, f"missing{start or ''}", type_, "cannot be opened")
    except ValueError as error:
        type_ = "wrong_schema" if isinstance(error, WrongSchemaError) else "broken_csv"
        yield failed_record(uri, f"broken{start or ''}", type_, str(error))


def _explain_ragged(line: int, cells: list[str], header: list[str]) -> str:
    names = shorten(", ".join(header[:20]), 100)
    return f"line {line} has {len(cells)} cells, but the header has {len(header)} ({names})"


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


def read_cells(file: BinaryIO, uri: str, options: TableOptions) -> Iterator[TextRow]:
    """Yield the column names and then each row of a table or list.

    A blank line of a list has no cells, but counts as a row, so that parallel lists stay aligned.
    """
    names = list(options.column_names)
    lines = read_lines(file, options.encoding)
    if names:
        yield TextRow(0, 0, names)
    if names and (table_kind(uri) != "csv" or options.delimiter):
        yield from _split_lines(lines, options.delimiter, len(names))
        return

    delimiter = options.delimiter if len(options.delimiter) == 1 else ""
    delimiter = delimiter or ("\t" if table_suffix(uri) == "tsv" else "")
    all_rows = text_tables.read_rows(
        lines, delimiter, header_line=options.header_line, quotes=options.quotes
    )
    rows = (row for row in all_rows if row.problem or len(row.cells) > 1 or "".join(row.cells))
    yield from rows if names else _with_header(rows, uri)


def _split_lines(lines: Iterator[str], delimiter: str, num_cells: int) -> Iterator[TextRow]:
    """Split each line of a list, without any quoting. The last cell gets the rest of the line."""
    end = 0
    for number, line in enumerate(lines, start=1):
        end += len(line)
        if len(line) > MAX_ROW_BYTES:
            yield TextRow(number, end, [], describe_long_line(number))
        else:
            cells = line.split(delimiter or None, num_cells - 1) if line.strip() else []
            yield TextRow(number, end, [cell.strip() for cell in cells])


def _with_header(rows: Iterator[TextRow], uri: str) -> Iterator[TextRow]:
    """Yield the names and the rows, without the unnamed columns that spreadsheets write.

    A single such column stays, because pandas writes its index like this. If there are several, a
    row with a value in one of them keeps its cells, and so fails as ragged.
    """
    first = next(rows, TextRow(0, 0, []))
    if first.problem:
        raise ValueError(f"the header of {uri} cannot be read, because {first.problem}")
    header = [name.strip() for name in first.cells]
    if header.count("") < 2:
        yield from itertools.chain([first._replace(cells=header)], rows)
    else:
        yield first._replace(cells=[name for name in header if name])
        for row in rows:
            if len(row.cells) == len(header) and all(itertools.compress(header, row.cells)):
                row = row._replace(cells=list(itertools.compress(row.cells, header)))
            yield row


def _has_invalid_utf8(cells: list[str]) -> bool:
    """Return whether decoding with ``surrogateescape`` has left escaped bytes in the cells."""
    text = "".join(cells)
    return not text.isascii() and _ESCAPED_BYTE.search(text) is not None


def _schema(uri: str, header: list[str]) -> pa.Schema:
    """Return a schema with a text column for each name. Raises WrongSchemaError for repeats."""
    if _has_invalid_utf8(header):
        raise WrongSchemaError(f"the header of {uri} is not UTF-8: {ENCODING_ADVICE}")
    if "\0" in "".join(header):
        raise WrongSchemaError(f"{uri} is UTF-16 without a byte order mark: save it as UTF-8")
    repeated = [name for name, count in Counter(header).items() if count > 1]
    if repeated:
        raise WrongSchemaError(f"{uri} has two columns `{min(repeated)[:40]}`: rename one")
    return pa.schema([(name, pa.string()) for name in header])


def parse_cell(cell: str) -> str | int | float | None:
    """Return a number for a JSON number, None for an empty cell, otherwise the text."""
    if _NUMBER.fullmatch(cell) is None:
        return cell or None
    return int(cell) if cell.lstrip("-").isdigit() else float(cell)
