"""Read the records of image-editing datasets from Parquet, JSON, JSONL, CSV and WebDataset tars."""

import itertools
import json
import posixpath
import re
import tarfile
from collections.abc import Iterator, Mapping
from typing import Any, BinaryIO, NamedTuple

import pyarrow.parquet as pq

from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.csv import AHEAD_BYTES, read_cells
from nextscale.pipelines.sources.formats.file_types import split_name
from nextscale.pipelines.sources.formats.folder import IMAGES
from nextscale.pipelines.sources.formats.jsonl import MAX_LINE_BYTES, lines_of, parse_object
from nextscale.pipelines.sources.formats.metadata import MAX_SIDECAR_BYTES
from nextscale.pipelines.sources.formats.parquet_rows import iterate_rows
from nextscale.pipelines.sources.formats.tar_members import header_file, iterate_members
from nextscale.pipelines.sources.source import Source

_SEPARATOR = re.compile(r"[\s,]*")


class PairImage(NamedTuple):
    """The location of an image, with the fields of `schema.PAIR_FILE`."""

    uri: str
    offset: int | None = None  # The byte offset in a tar, or the row number in a Parquet file.
    length: int | None = None  # The size of a tar member in bytes.
    column: str | None = None  # The Parquet column that contains the image.


Record = Mapping[str, Any]
Records = Iterator[tuple[int | str, Record | TextError]]


def read_records(source: Source, storage: Storage, entry: Mapping[str, Any]) -> Records:
    """Yield (position, record) for each record in a file. A malformed record is a TextError.

    The position is a row number, a byte offset, or the key of a tar's members. In a record, an
    embedded image is replaced by its location (`PairImage`), while image paths remain strings.
    ``entry`` has the file's ``uri`` and ``size_bytes``. For JSONL, its ``start`` is the offset of
    the byte range to read.
    """
    uri = entry["uri"]
    suffix = split_name(uri)[1]
    if suffix == "tar":
        yield from _tar_records(storage, uri)
    elif suffix == "parquet":
        yield from _parquet_records(source, storage, uri)
    elif suffix == "jsonl":
        for offset, line in lines_of(storage, uri, entry["start"], entry["size_bytes"]):
            if line is None or line.strip():  # None is an overlong line, which becomes an error.
                yield offset, _parse_record(line)
    elif suffix in ("csv", "tsv"):
        yield from _csv_records(storage, uri)
    else:
        yield from enumerate(_array_records(storage.read(uri).decode("utf-8-sig")))


def _parquet_records(source: Source, storage: Storage, uri: str) -> Records:
    """Yield (row number, record) for a Parquet file. Binary cells are located, but not read."""
    with storage.open(uri) as file:
        table = pq.ParquetFile(file)
        columns = source.modality.find_columns(source, uri, table.schema_arrow)
        binary_columns = [name for name in table.schema_arrow.names if name not in columns.metadata]
        for row, values in enumerate(iterate_rows(table, columns.metadata)):
            if values is None:
                yield row, TextError("bad_utf8", "not UTF-8")
            else:
                images = {name: PairImage(uri, offset=row, column=name) for name in binary_columns}
                yield row, values | images


def _csv_records(storage: Storage, uri: str) -> Records:
    """Yield (row number, record) for a CSV file. A row of the wrong length is a TextError."""
    with storage.open(uri, AHEAD_BYTES) as file:
        rows = read_cells(file, uri)
        header = next(rows, [])
        for row, cells in enumerate(rows):
            if len(cells) == len(header):
                yield row, {name: cell or None for name, cell in zip(header, cells, strict=True)}
            else:
                message = f"the row has {len(cells)} cells, the header has {len(header)}"
                yield row, TextError("ragged_row", message)


def _array_records(text: str) -> Iterator[Record | TextError]:
    """Yield the items of a JSON array. Parsing it at once would need ten times the memory."""
    start = re.match(r"\s*\[", text)
    if start is None:
        raise ValueError("the file is not a JSON array")

    decoder = json.JSONDecoder()
    position = start.end()
    while True:
        separator = _SEPARATOR.match(text, position)
        if separator:
            position = separator.end()
        if text.startswith("]", position):
            return
        record, position = decoder.raw_decode(text, position)
        yield record if isinstance(record, dict) else TextError("bad_json", "not an object")


def _parse_record(line: bytes | None) -> Record | TextError:
    """Parse a JSON object, and return any error instead of raising it. None is an overlong line."""
    if line is None:
        return TextError("too_long", f"the line is longer than {MAX_LINE_BYTES:,} bytes")
    try:
        return parse_object(line)
    except TextError as error:
        return error


def _keyed_members(file: BinaryIO) -> Iterator[tuple[str, str, tarfile.TarFile, tarfile.TarInfo]]:
    """Yield (key, field, archive, member) for each file in a tar, named ``key.field``."""
    for archive_start, tar, member in iterate_members(file):
        folder, file_name = posixpath.split(member.name)
        stem, _, field = file_name.partition(".")
        if member.isfile() and stem:
            # Concatenated archives may use the same names, so the key includes their offset.
            yield f"{archive_start or ''}{folder}/{stem}", field, tar, member


def _tar_records(storage: Storage, uri: str) -> Records:
    """Yield (key, record) for a WebDataset tar, grouping consecutive members by their key.

    JSON and text members are read, while images are only located.
    """
    with storage.open(uri) as file:
        members = _keyed_members(header_file(storage, file))
        for key, group in itertools.groupby(members, key=lambda item: item[0]):
            record: dict[str, Any] = {}
            for _, field, tar, member in group:
                # `1.left.jpg` is stored as "left". `1.jpg` and `1..jpg` are stored as "jpg".
                name, _, suffix = field.lstrip(".").rpartition(".")
                content = tar.extractfile(member) if member.size <= MAX_SIDECAR_BYTES else None
                if suffix in IMAGES:
                    record[name or suffix] = PairImage(uri, member.offset_data, member.size)
                elif suffix == "json" and content:
                    record[name or suffix] = _parse_record(content.read())
                elif suffix == "txt" and content:
                    record[name or suffix] = content.read().decode(errors="replace")
            yield key.lstrip("/"), record
