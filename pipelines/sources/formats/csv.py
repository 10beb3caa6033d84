"""CSV and TSV tables of videos, or of images by URL or path. They are read row by row.

Cells with JSON numbers become numbers in the metadata. All others remain text. ``table_row`` is
``<file>#<row>``, and row 0 follows the header.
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
from nextscale.pipelines.sources.formats.metadata import UTF16_MARKS, caption_column
from nextscale.pipelines.sources.formats.parquet import index_row
from nextscale.pipelines.sources.formats.parquet_schema import (
    WrongSchemaError,
)
from nextscale.pipelines.sources.formats.video_rows import failed_row
from nextscale.pipelines.sources.media_files import MISSING, explain_missing
from nextscale.pipelines.sources.source import Columns, File, Source, SourceEntry

MAX_CELL_CHARS = 16 << 20  # rows of Panda-70M have the captions of a whole video
AHEAD_BYTES = 4 << 20  # of a table in an object store
PIECE_BYTES = 128 << 20  # what a worker indexes at a time

_NUMBER = re.compile(r"-?(?:0|[1-9]\d{0,15})(\.\d+)?(?:[eE][-+]?\d{1,2})?")


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """Return the tables. Raises ValueError for a wrong header."""
    tables = find_tables(source, files, "csv", "tsv")
    if tables:
        uri = min([table for table in tables if table.size_bytes] or tables).uri
        with _open(source.storage, uri) as file:
            header = next(read_cells(file, uri), [])
        _find_columns(source, uri, header)
    return [
        table._replace(start=start)
        for table in tables
        for start in range(0, table.size_bytes or 1, _piece_bytes(table.uri, table.size_bytes))
    ]


def _piece_bytes(uri: str, size_bytes: int) -> int:
    return sys.maxsize if compression_of(uri) else piece_bytes(size_bytes, PIECE_BYTES)


def _open(storage: Storage, uri: str) -> BinaryIO:
    file = storage.open(uri, AHEAD_BYTES)
    return io.BufferedReader(file) if isinstance(file, Unpacked) else file


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield the rows of `samples` for all rows of these tables."""
    for entry in entries.select(["uri", "start", "size_bytes"]).to_pylist():
        uri, start = entry["uri"], entry["start"]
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
    """Yield the samples of the rows that end after ``start`` and not after ``stop`` (in bytes)."""
    rows = read_cells(file, uri)
    try:
        header = next(rows, [])
        columns = _find_columns(source, uri, header)
        texts = {*source.modality.columns(source), *columns.media, caption_column(source, header)}
        texts.add(source.key_column)  # As numbers, 1.10 and 1.1 would be one key.
        for number, cells in enumerate(rows):
            if (end := file.tell()) > stop:
                break
            if end <= start:
                continue
            if len(cells) != len(header):
                message = f"row {number} has {len(cells)} cells, the header has {len(header)}"
                yield failed_row(source, uri, number, "ragged_row", message)
            elif any("\udc80" <= letter <= "\udcff" for cell in cells for letter in cell):
                yield from index_row(source, columns, uri, number, None)
            else:
                values = dict(zip(header, cells, strict=True))
                typed = {name: parse_cell(values[name]) for name in values.keys() - texts}
                yield from index_row(source, columns, uri, number, values | typed)
    except ValueError as error:
        type_ = "wrong_schema" if isinstance(error, WrongSchemaError) else "broken_csv"
        yield failed_row(source, uri, f"broken{start or ''}", type_, str(error))


@contextmanager
def _raise_cell_limit() -> Iterator[None]:
    before = csv.field_size_limit(MAX_CELL_CHARS)
    try:
        yield
    finally:
        csv.field_size_limit(before)


_long_cells = SharedSettings(_raise_cell_limit)


def read_cells(file: BinaryIO, uri: str) -> Iterator[list[str]]:
    """Yield the cells of each row, including the header. Raises ValueError."""
    # Bytes that are not UTF-8 must reach their row, so that only this row fails.
    lines: Iterator[str] = (line.decode("utf-8", "surrogateescape") for line in file)
    start, _ = file.read(2), file.seek(0)
    if start in UTF16_MARKS:  # small tables of Excel and PowerShell
        lines = io.StringIO(file.read().decode("utf-16", "replace"), newline="")
    header = next(lines, "").removeprefix("\ufeff")
    # Excel writes semicolons in many countries.
    delimiter = "\t" if table_suffix(uri) == "tsv" else max(",;\t|", key=header.count)
    lines = itertools.chain([header], lines)
    rows = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
    if delimiter == "\t" and "://" in header:  # Conceptual Captions: no header, and no quotes
        rows = csv.reader(lines, delimiter=delimiter, quoting=csv.QUOTE_NONE)
        yield ["url" if cell.startswith("http") else "caption" for cell in header.split("\t")]
    try:
        while True:
            with _long_cells:
                cells = next(filter(None, rows), None)  # without blank lines
            if cells is None:
                return
            yield cells
    except csv.Error as error:
        raise ValueError(f"{uri} is not a valid CSV file: {error}") from None


def _find_columns(source: Source, uri: str, header: list[str]) -> Columns:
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
