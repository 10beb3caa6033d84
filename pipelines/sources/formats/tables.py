"""Index tables of any container for any modality.

A `Container` splits a file into records and knows nothing about their meaning. The source's
modality maps each record to samples and knows nothing about files. This module connects the two.
"""

from collections.abc import Iterator, Mapping
from dataclasses import fields
from functools import partial
from typing import Any, Protocol

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.infra.text import decode_text
from nextscale.pipelines.sources.fields import find_value
from nextscale.pipelines.sources.file_paths import FileFinder, path_key
from nextscale.pipelines.sources.formats import csv, jsonl, parquet, tar_records
from nextscale.pipelines.sources.formats.file_types import is_table, table_kind
from nextscale.pipelines.sources.formats.numpy_arrays import arrays_version, with_vectors
from nextscale.pipelines.sources.formats.parquet_schema import all_columns, source_columns
from nextscale.pipelines.sources.keys import identify_by_content, table_sample
from nextscale.pipelines.sources.media_files import MISSING
from nextscale.pipelines.sources.records import ColumnFinder, File, Record, Row, SourceEntry
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.table_options import TableOptions


class Container(Protocol):
    """The functions that the module of each file format for tables defines."""

    def list_entries(
        self, source: Source, files: list[File], find_columns: ColumnFinder, /
    ) -> list[SourceEntry]:
        """Divide tables into pieces. Raises ValueError if the first has the wrong layout."""

    def read_records(
        self, source: Source, entry: SourceEntry, find_columns: ColumnFinder, /
    ) -> Iterator[Record]:
        """Yield the records in one piece. Bad data give records with an error."""


CONTAINERS: Mapping[str | None, Container] = {
    "parquet": parquet,
    "jsonl": jsonl,
    "csv": csv,
    "list": csv,
    "webdataset": tar_records,
}


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """List the pieces of a source's tables. Raises ValueError if none has a readable layout."""
    folders = _read_table_list(source)
    tables_by_kind: dict[str | None, list[File]] = {}
    for file in files:
        if is_table(source, file.uri) and (not folders or file.uri in folders):
            # A table is indexed again if its version changes, which therefore includes its folder.
            version = file.version + folders.get(file.uri, "") + arrays_version(source, file.uri)
            version += reader_version(source, file.uri)
            table = file._replace(version=version)
            tables_by_kind.setdefault(table_kind(file.uri), []).append(table)

    entries = []
    problems = []
    for kind, tables in tables_by_kind.items():
        try:
            entries += CONTAINERS[kind].list_entries(
                source, tables, partial(source_columns, source)
            )
        except ValueError as error:
            problems.append(error)
            # Beside other tables, JSON objects describe the dataset. Other files fail as rows.
            if kind != "jsonl":
                entries += [SourceEntry(uri, (), size, version) for uri, size, version in tables]
    if problems and len(problems) == len(tables_by_kind):
        raise problems[0]
    return entries


def reader_version(options: TableOptions, uri: str) -> str:
    """Return a text for a table's version, so that it is read again if its reader has changed."""
    if table_kind(uri) != "csv":
        return ""
    # Other quotes may change a row's text, so they extend the file's date (see `with_versions`).
    quotes = "" if options.quotes == TableOptions.quotes else options.quotes
    return f"{quotes}{csv.VERSION}|{options.header_line}"


def _read_table_list(source: Source) -> dict[str, str]:
    """Map each table to its image folder, if the dataset has a `FileLayout.table_list`.

    Raises ValueError if the list is malformed.
    """
    uri = source.file_layout.table_list
    if not uri or not source.storage.exists(uri):
        return {}
    folder_by_table = {}
    for line in filter(str.strip, decode_text(source.storage.read(uri)).splitlines()):
        cells = [cell.strip() for cell in line.split(",")]
        if len(cells) < 2:
            raise ValueError(f"{uri} has a line without a table: write FOLDER,TABLE.json")
        folder, table = cells[:2]
        folder_by_table[table] = folder
    return folder_by_table


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[Row]:
    """Yield the rows of `samples` for pieces of tables. Unreadable data become failed rows."""
    folders = _read_table_list(source)
    finder = FileFinder(source)
    for piece in entries.select(["uri", "sidecars", "size_bytes", "version", "start"]).to_pylist():
        entry = SourceEntry(**piece)
        for record in _read_records(source, entry, partial(source_columns, source)):
            if folders and not record.error:
                record = record._replace(folder=folders[record.table])
            yield from _to_samples(source, record, finder)


def _to_samples(source: Source, record: Record, finder: FileFinder) -> Iterator[Row]:
    """Yield the samples that a record describes, with the paths of their files."""
    if record.error:
        offset = record.position if isinstance(record.position, int) else None
        yield table_sample(source, record.table, record.position, offset=offset, error=record.error)
        return
    for row in source.modality.index_record(source, record):
        if row["uri"] != record.table:
            _locate_file(finder, record.table, row)
        yield row


def _locate_file(finder: FileFinder, table: str, row: Row) -> None:
    """Resolve the name that a table gives for a sample's file, and derive the key, in place."""
    source = finder.source
    row["uri"] = finder.find(table, row["uri"])
    if not row.get("error"):
        key = source.modality.sample_key(source, path_key(source, row["uri"]), row)
        identify_by_content(source, row, key)


def find_file(source: Source, uri: str) -> File | None:
    """Return the size and version of a file of a source, or None if it is missing."""
    try:
        version = source.storage.version(uri) + reader_version(source, uri)
        return File(uri, source.storage.stored_size(uri), version)
    except MISSING:
        return None


def table_reader(source: Source, options: TableOptions, **settings: Any) -> Source:
    """Return a source with which `read_table` reads other tables in the folder of ``source``."""
    settings |= {field.name: getattr(options, field.name) for field in fields(TableOptions)}
    settings.setdefault("path", source.storage.root)
    return Source(
        name=source.name,
        kind="parquet",  # `read_table` chooses the container by the table's extension.
        max_expansion=source.max_expansion,
        **settings,
    )


def read_table(source: Source, file: File) -> Iterator[Record]:
    """Yield all records of a table, whatever its columns are.

    Raises ValueError if the table's layout contradicts the `TableOptions` of the source.
    """
    for entry in CONTAINERS[table_kind(file.uri)].list_entries(source, [file], all_columns):
        yield from _read_records(source, entry, all_columns)


def _read_records(
    source: Source, entry: SourceEntry, find_columns: ColumnFinder
) -> Iterator[Record]:
    """Yield the records of a piece, with a further column for each of the source's expressions."""
    container = CONTAINERS[table_kind(entry.uri)]
    records = container.read_records(source, entry, find_columns)
    if source.vector_columns:
        records = with_vectors(source, entry.uri, records)
    for record in records:
        if source.expressions:
            selected = {name: find_value(record.values, name)[1] for name in source.expressions}
            record = record._replace(values={**selected, **record.values})
        yield record
