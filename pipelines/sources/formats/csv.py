"""Index CSV and TSV tables that refer to videos or images by path or URL.

Cells that look like JSON numbers become numbers in the metadata, and all others remain text. A
sample's ``table_row`` is ``<file>#<row>``, where row 0 is the first row after the header.
"""

import csv
import io
import itertools
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, BinaryIO

import pyarrow as pa

from nextscale.infra.global_settings import SharedSettings
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.compressed import Unpacked, compression_of
from nextscale.pipelines.sources.formats.file_types import find_tables, piece_bytes, table_suffix
from nextscale.pipelines.sources.formats.metadata import UTF16_BOMS, caption_column
from nextscale.pipelines.sources.formats.parquet import index_row
from nextscale.pipelines.sources.formats.parquet_schema import WrongSchemaError
from nextscale.pipelines.sources.formats.video_rows import failed_row
from nextscale.pipelines.sources.media_files import MISSING, explain_missing
from nextscale.pipelines.sources.source import Columns, File, Source, SourceEntry

MAX_CELL_CHARS = 16 << 20  # In Panda-70M, one cell holds all captions of a video.
AHEAD_BYTES = 4 << 20  # The read-ahead for tables in an object store.
PIECE_BYTES = 128 << 20  # Larger files are indexed in pieces of at least this size.

_NUMBER = re.compile(r"-?(?:0|[1-9]\d{0,15})(\.\d+)?(?:[eE][-+]?\d{1,2})?")


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """List the CSV and TSV files, divided into byte ranges (pieces) that are indexed separately.

    Raises ValueError if the header of the first non-empty file lacks the expected columns.
    """
    tables = find_tables(source, files, "csv", "tsv")
    if tables:
        non_empty = [table for table in tables if table.size_bytes]
        uri = min(non_empty or tables).uri
        with _open(source.storage, uri) as file:
            header = next(read_cells(file, uri), [])
        _find_columns(source, uri, header)  # This only validates the header.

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


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield the samples in these pieces of CSV files. A missing file becomes a failed row."""
    for entry in entries.select(["uri", "start", "size_bytes"]).to_pylist():
        uri = entry["uri"]
        start = entry["start"]
        try:
            with _open(storage, uri) as file:
                stop = start + _piece_bytes(uri, entry["size_bytes"])
                yield from _index_piece(source, uri, file, start, stop)
        except MISSING as error:
            type_ = explain_missing(uri, error)["type"]
            yield failed_row(source, uri, f"missing{start or ''}", type_, "cannot be opened")


def _index_piece(
    source: Source, uri: str, file: BinaryIO, start: int, stop: int
) -> Iterator[dict[str, Any]]:
    """Yield the samples of the CSV rows that end within the byte range (``start``, ``stop``].

    The file is parsed from its beginning, because quoted cells may contain line breaks.
    """
    rows = read_cells(file, uri)
    try:
        header = next(rows, [])
        columns = _find_columns(source, uri, header)
        # These columns remain text. In all others, cells that look like numbers are parsed.
        text_columns = {
            *source.modality.columns(source),
            *columns.media,
            caption_column(source, header),
        }
        text_columns.add(source.key_column)  # As numbers, 1.10 and 1.1 would be one key.

        for number, cells in enumerate(rows):
            end = file.tell()
            if end > stop:
                break
            if end <= start:
                continue
            if len(cells) != len(header):
                message = f"row {number} has {len(cells)} cells, the header has {len(header)}"
                yield failed_row(source, uri, number, "ragged_row", message)
            elif _has_invalid_utf8(cells):
                # Without values, `index_row` yields a failed row of type `bad_utf8`.
                yield from index_row(source, columns, uri, number, values=None)
            else:
                values = dict(zip(header, cells, strict=True))
                typed = {name: parse_cell(values[name]) for name in values.keys() - text_columns}
                yield from index_row(source, columns, uri, number, values | typed)
    except ValueError as error:
        type_ = "wrong_schema" if isinstance(error, WrongSchemaError) else "broken_csv"
        # `start` gives the failed row of each byte range its own key.
        yield failed_row(source, uri, f"broken{start or ''}", type_, str(error))


def _has_invalid_utf8(cells: list[str]) -> bool:
    """Return whether decoding with ``surrogateescape`` has left escaped bytes in the cells."""
    return any("\udc80" <= character <= "\udcff" for character in "".join(cells))


@contextmanager
def _raise_cell_limit() -> Iterator[None]:
    """Temporarily raise the `csv` module's limit on cell size, which is a global setting."""
    previous_limit = csv.field_size_limit(MAX_CELL_CHARS)
    try:
        yield
    finally:
        csv.field_size_limit(previous_limit)


_long_cells = SharedSettings(_raise_cell_limit)


def read_cells(file: BinaryIO, uri: str) -> Iterator[list[str]]:
    """Yield the cells of each non-blank row of a CSV or TSV file, starting with the header.

    The delimiter and the encoding (UTF-8 or UTF-16) are detected.

    Raises:
        ValueError: If the file is not valid CSV.
    """
    # Invalid UTF-8 is escaped rather than rejected, so that only the affected row fails.
    lines: Iterator[str] = (line.decode("utf-8", "surrogateescape") for line in file)
    first_bytes = file.read(2)
    file.seek(0)
    if first_bytes in UTF16_BOMS:  # Excel and PowerShell write such tables, which are small.
        lines = io.StringIO(file.read().decode("utf-16", "replace"), newline="")

    header = next(lines, "").removeprefix("\ufeff")
    # Excel writes semicolons in many countries.
    delimiter = "\t" if table_suffix(uri) == "tsv" else max(",;\t|", key=header.count)
    lines = itertools.chain([header], lines)
    rows = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
    # A first line with a URL is data, as in Conceptual Captions. Such a file has no quoting, and
    # its column names are inferred from this line.
    if delimiter == "\t" and "://" in header:
        rows = csv.reader(lines, delimiter=delimiter, quoting=csv.QUOTE_NONE)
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


def _find_columns(source: Source, uri: str, header: list[str]) -> Columns:
    """Sort a CSV header into content, caption and metadata columns. Raises WrongSchemaError."""
    repeated = {name for name in header if header.count(name) > 1}
    if repeated:
        raise WrongSchemaError(f"{uri} has two columns `{min(repeated)[:40]}`: rename one")
    schema = pa.schema([(name, pa.string()) for name in header])
    return source.modality.find_columns(source, uri, schema)


def parse_cell(cell: str) -> str | int | float | None:
    """Return a number for a JSON number, None for an empty cell, otherwise the text."""
    if _NUMBER.fullmatch(cell) is None:
        return cell or None
    return int(cell) if cell.lstrip("-").isdigit() else float(cell)
