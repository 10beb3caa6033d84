"""The records of pairs in Parquet, JSON, JSON Lines, CSV and WebDataset tars."""

import itertools
import json
import posixpath
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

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
    """Where an image is: the fields of `schema.PAIR_FILE`."""

    uri: str
    offset: int | None = None
    length: int | None = None
    column: str | None = None


Record = Mapping[str, Any]
Records = Iterator[tuple[int | str, Record | TextError]]


def read_records(source: Source, storage: Storage, entry: Mapping[str, Any]) -> Records:
    """Yield the records of a table, each with the place that identifies it, or their errors.

    An image that the table contains is a `PairImage`. Paths of images remain texts.
    """
    uri = entry["uri"]
    suffix = split_name(uri)[1]
    if suffix == "tar":
        yield from _tar_records(storage, uri)
    elif suffix == "parquet":
        yield from _parquet_records(source, storage, uri)
    elif suffix == "jsonl":
        for offset, line in lines_of(storage, uri, entry["start"], entry["size_bytes"]):
            if line is None or line.strip():
                yield offset, _parse(line)
    elif suffix in ("csv", "tsv"):
        yield from _csv_records(storage, uri)
    else:
        yield from enumerate(_array_records(storage.read(uri).decode("utf-8-sig")))


def _parquet_records(source: Source, storage: Storage, uri: str) -> Records:
    with storage.open(uri) as file:
        table = pq.ParquetFile(file)
        columns = source.modality.find_columns(source, uri, table.schema_arrow)
        others = [name for name in table.schema_arrow.names if name not in columns.metadata]
        for row, values in enumerate(iterate_rows(table, columns.metadata)):
            images = {name: PairImage(uri, row, None, name) for name in others}
            yield row, TextError("bad_utf8", "not UTF-8") if values is None else values | images


def _csv_records(storage: Storage, uri: str) -> Records:
    with storage.open(uri, AHEAD_BYTES) as file:
        rows = read_cells(file, uri)
        header = next(rows, [])
        for row, cells in enumerate(rows):
            if len(cells) == len(header):
                yield row, {n: cell or None for n, cell in zip(header, cells, strict=True)}
            else:
                message = f"the row has {len(cells)} cells, the header has {len(header)}"
                yield row, TextError("ragged_row", message)


def _array_records(text: str) -> Iterator[Record | TextError]:
    """Yield the items of a JSON array. Parsing it at once would need ten times the memory."""
    start = re.match(r"\s*\[", text)
    if start is None:
        raise ValueError("the file is not a JSON array")
    decoder, at = json.JSONDecoder(), start.end()
    while True:
        separator = _SEPARATOR.match(text, at)
        at = separator.end() if separator else at
        if text[at : at + 1] == "]":
            return
        record, at = decoder.raw_decode(text, at)
        yield record if isinstance(record, dict) else TextError("bad_json", "not an object")


def _parse(line: bytes | None) -> Record | TextError:
    if line is None:
        return TextError("too_long", f"the line is longer than {MAX_LINE_BYTES:,} bytes")
    try:
        return parse_object(line)
    except TextError as error:
        return error


def _tar_records(storage: Storage, uri: str) -> Records:
    """Yield the members whose names are equal up to the first dot, as in WebDataset."""
    with storage.open(uri) as file:
        members = (
            (f"{start or ''}{posixpath.dirname(member.name)}/{name}", field, tar, member)
            for start, tar, member in iterate_members(header_file(storage, file))
            for name, _, field in [posixpath.basename(member.name).partition(".")]
            if member.isfile() and name
        )
        for key, group in itertools.groupby(members, key=lambda item: item[0]):
            record: dict[str, Any] = {}
            for _, field, tar, member in group:
                name, _, suffix = field.lstrip(".").rpartition(".")  # some have two dots
                content = tar.extractfile(member) if member.size <= MAX_SIDECAR_BYTES else None
                if suffix in IMAGES:
                    record[name or suffix] = PairImage(uri, member.offset_data, member.size)
                elif suffix == "json" and content:
                    record[name or suffix] = _parse(content.read())
                elif suffix == "txt" and content:
                    record[name or suffix] = content.read().decode(errors="replace")
            yield key.lstrip("/"), record
