"""Files that describe all images or videos of a folder (`imagefolder` of `datasets`).

``metadata.jsonl``, ``.csv`` or ``.parquet`` has a row per file, named by ``file_name`` relative to
the folder of the metadata. An image with several captions may have several rows.
"""

import json
import posixpath
import unicodedata
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, BinaryIO

import pyarrow.parquet as pq

from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.csv import AHEAD_BYTES, parse_cell, read_cells
from nextscale.pipelines.sources.formats.jsonl import parse_object
from nextscale.pipelines.sources.formats.metadata import (
    Note,
    caption_column,
    given_choices,
    read_sidecar,
)
from nextscale.pipelines.sources.formats.parquet import explain
from nextscale.pipelines.sources.formats.parquet_rows import UNREADABLE, iterate_rows
from nextscale.pipelines.sources.media_files import MISSING
from nextscale.pipelines.sources.source import File, Source

NAMES = ("metadata.csv", "metadata.jsonl", "metadata.parquet")


def nearest(tables: Mapping[str, File], uri: str) -> list[File]:
    """Return the metadata file in the folder of ``uri``, or in the nearest folder above it."""
    folder = uri
    while folder:
        folder = folder.rpartition("/")[0]
        if folder in tables:
            return [tables[folder]]
    return []


def note_of(source: Source, storage: Storage, table: str, uri: str) -> Note:
    """Return the caption and the metadata of the file ``uri``."""
    try:
        rows = _read_rows(source, storage, table, source.storage.version(table))
    except MISSING as error:
        return Note(problem=f"{table}: {error}")
    own = rows.get(_normalize(posixpath.relpath(uri, posixpath.dirname(table) or ".")))
    if own is None:
        return Note(problem=rows.get("", [b""])[0].decode() or None)
    notes = [read_sidecar(source, f"{table} ({uri}).json", row) for row in own]
    if len(notes) == 1 or not source.modality.is_image:
        return notes[-1]
    several = given_choices(source, ((note.caption, note.metadata) for note in notes))
    return notes[-1]._replace(several=tuple(several))


@lru_cache(maxsize=2)
def _read_rows(
    source: Source, storage: Storage, table: str, version: str
) -> dict[str, list[bytes]]:
    """Return the rows of each file as JSON, and under "" why some rows have no file."""
    option = source.modality.file_option
    names = ("file_name", f"{source.media}_file_name", getattr(source, option))
    rows: dict[str, list[bytes]] = {}
    number = 0
    try:
        with storage.open(table, AHEAD_BYTES) as file:
            for number, row in enumerate(_iterate(source, file, table)):
                name = next((row.pop(name) for name in names if name in row), None) if row else None
                if isinstance(name, str):
                    encoded = json.dumps(row, default=str).encode()
                    rows.setdefault(_normalize(name), []).append(encoded)
                else:
                    fix = f"set `{option}` to one of {', '.join(row or ())}"
                    problem = f"has no valid `file_name`: {fix}" if row else "is damaged"
                    rows.setdefault("", [f"{table}: row {number} {problem}".encode()])
    except (ValueError, *UNREADABLE) as error:  # earlier rows are valid
        message = explain(error, "index", f"{table} after row {number}")["message"]
        rows.setdefault("", [message.encode()])
    return rows


def _normalize(path: str) -> str:
    """Return the path as on Linux. Windows writes backslashes, and macOS accents as letters."""
    return unicodedata.normalize("NFC", posixpath.normpath(path.replace("\\", "/")))


def _iterate(source: Source, file: BinaryIO, table: str) -> Iterator[dict[str, Any] | None]:
    if table.endswith(".parquet"):
        parquet = pq.ParquetFile(file)
        yield from iterate_rows(parquet, parquet.schema_arrow.names)
    elif table.endswith(".csv"):
        cells = read_cells(file, table)
        header = next(cells, [])
        caption = caption_column(source, header)
        for row in cells:
            values = dict(zip(header, row, strict=False))
            yield {k: v if k == caption else parse_cell(v) for k, v in values.items()}
    else:
        for line in filter(bytes.strip, file):
            try:
                yield parse_object(line)
            except TextError:
                yield None
