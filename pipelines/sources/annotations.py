"""Find and read the tables of a source's ``annotations``, which `sources.join` adds to its samples.

Their rows become *notes*: a key, a caption and metadata, as a sidecar file would give them.
"""

import itertools
import posixpath
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, NamedTuple

import msgspec
import pyarrow as pa

from nextscale.infra.text import AUTO, compose
from nextscale.pipelines.sources.fields import find_value
from nextscale.pipelines.sources.file_paths import file_name, without_prefix
from nextscale.pipelines.sources.formats import numpy_arrays
from nextscale.pipelines.sources.formats.csv import advise_on_header, refuse_r_layout
from nextscale.pipelines.sources.formats.file_types import split_name, table_kind, table_suffix
from nextscale.pipelines.sources.formats.metadata import caption_column, split_caption, to_json
from nextscale.pipelines.sources.formats.tables import find_file, read_table, table_reader
from nextscale.pipelines.sources.keys import parse_key
from nextscale.pipelines.sources.media_files import MISSING
from nextscale.pipelines.sources.records import File, Record, Row, SourceEntry
from nextscale.pipelines.sources.registry import TABLE_KINDS
from nextscale.pipelines.sources.selection import select_files, warn_once
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.table_options import SHARD, Annotations

CHECKED_ROWS = 1_000
BATCH_ROWS = 16_384
NOTES = pa.schema(
    [
        ("key", pa.string()),  # It is null if the row has none, or is unreadable.
        ("line", pa.int64()),  # The 1-based number of the row in its table.
        ("caption", pa.large_string()),
        ("metadata", pa.large_string()),
        ("problem", pa.string()),
        ("is_damaged", pa.bool_()),  # Whether this stands for rows that cannot be read.
    ]
)
_TEXT_TYPES = (str, list, type(None))
_ARCHIVE = re.compile(r".*?\.(zip|tar|tgz|tar\.\w+)/", re.IGNORECASE)
_SUFFIX = re.compile(r"\.\w+(\.(gz|bz2|xz|zst))?$")


class AnnotationTable(NamedTuple):
    """One file of annotations."""

    reader: Source  # It has the folder and the options with which the file is read.
    uri: str
    file: File | None  # It is None if the file has vanished.
    scope: str = ""  # The only tar or table to whose samples the rows may refer, if any.


def find_tables(
    source: Source, settings: Annotations, entries: Sequence[SourceEntry]
) -> tuple[AnnotationTable, ...]:
    """Return the files that ``settings.path`` names. Raises ValueError if there is none.

    ``entries`` are the source's own files, of which each may have its own table.
    """
    reader = _reader(source, settings, source.storage.root)
    if settings.by == "line" and source.kind not in ("list", "csv", "parquet"):
        raise ValueError(f"kind `{source.kind}` has no numbered lines: join by path or id")
    if SHARD in settings.path or settings.by == "line":
        shards = list(dict.fromkeys(entry.uri for entry in entries))
        if SHARD not in settings.path and (len(shards) > 1 or not _is_table(settings.path)):
            raise ValueError(
                f"the lines of {settings.path} only fit one table: name one file here and in "
                f"`tables`, or write {SHARD} for the name of each table"
            )
        return _find_own_tables(source, settings, reader, shards)

    is_folder = source.storage.fs.isdir(_absolute_path(source, settings.path))  # As in a.lance/.
    if "*" not in settings.path and _is_table(settings.path) and not is_folder:
        table = open_table(source, settings)
        if table.file:
            return (table,)

    reader = _reader(source, settings, _absolute_path(source, settings.path))
    if all(reader.storage.exists(place.folder) for place in reader.places):
        # Notes and statistics often lie beside the tables, so only the best format is read.
        listed = select_files(reader).files
        for kind in TABLE_KINDS:
            tables = [file for file in listed if table_kind(file.uri) == kind]
            others = [file for file in listed if table_kind(file.uri) not in (kind, None)]
            if tables and others:
                warn_once(
                    f"  {settings.path}: only its {kind} files are joined, and not {others[0].uri}"
                )
            if tables:
                return tuple(AnnotationTable(reader, file.uri, file) for file in tables)
    raise ValueError(
        f"{settings.path} is not a table there: set `annotations.path` to a JSON, CSV, Parquet, "
        "NumPy or text file, or to a folder or pattern of tables, relative to this folder"
    )


def _find_own_tables(
    source: Source, settings: Annotations, reader: Source, shards: Sequence[str]
) -> tuple[AnnotationTable, ...]:
    """Return the table of each tar or table that has one. Raises ValueError if none has."""
    if source.kind == "folder" or not _is_table(settings.path):
        raise ValueError(f"{settings.path}: {SHARD} is for one table beside each tar or table")
    tables = []
    for shard in shards:
        uri = settings.path.replace(SHARD, _SUFFIX.sub("", shard))
        tables.append(AnnotationTable(reader, uri, find_file(reader, uri), scope=shard))

    if not any(table.file for table in tables):
        raise ValueError(f"{tables[0].uri} is not a table there: correct `annotations.path`")
    return tuple(table for table in tables if table.file)


def open_table(source: Source, settings: Annotations) -> AnnotationTable:
    """Return the current version of the single file that ``settings.path`` names."""
    reader = _reader(source, settings, source.storage.root)
    return AnnotationTable(reader, settings.path, find_file(reader, settings.path))


def _is_table(uri: str) -> bool:
    return table_kind(uri) is not None or table_suffix(uri) == "npy"


def _absolute_path(source: Source, path: str) -> str:
    """Resolve a path from the source's folder. Object stores do not know ``..``."""
    scheme, separator, root = source.storage.root.rpartition("://")
    return scheme + separator + posixpath.normpath(posixpath.join(root, path))


def _reader(source: Source, settings: Annotations, path: str) -> Source:
    """Return the source that reads tables of annotations below a path."""
    if settings.encoding == AUTO:
        settings = replace(settings, encoding=source.encoding)
    return table_reader(
        source,
        settings,
        path=path,
        split="all",
        caption_column=settings.caption_column or Source.caption_column,
        key_column=settings.column,
        vector_columns=source.vector_columns,
    )


def check_annotations(source: Source, entries: Sequence[SourceEntry]) -> None:
    """Raise ValueError if the first table of any of the ``annotations`` cannot be joined."""
    for settings in source.annotations:
        table = find_tables(source, settings, entries)[0]
        check_header(settings, table)
        options = [] if settings.by == "line" else ["column"]
        if settings.caption_column and not source.modality.has_captions:
            raise ValueError(
                f"a {source.media} has no caption: remove `annotations.caption_column`"
            )
        if settings.caption_column:
            options.append("caption_column")
        records = list(itertools.islice(_read_records(settings, table), CHECKED_ROWS))
        for option in options if records else ():
            values = [find_value(record.values, getattr(settings, option))[1] for record in records]
            if all(value is None for value in values):
                raise ValueError(_explain(settings, records[0], 1, option))


def check_header(settings: Annotations, table: AnnotationTable) -> None:
    """Raise ValueError with the line to add if a CSV file lacks its key column below a title."""
    if table_kind(table.uri) != "csv" or table.file is None:
        return
    with suppress(*MISSING):  # The run reports a damaged file.
        refuse_r_layout(table.reader, table.uri)
        advice = advise_on_header(table.reader, table.uri)
        records = itertools.islice(_read_records(settings, table), CHECKED_ROWS if advice else 0)
        if advice and all(find_value(row.values, settings.column)[1] is None for row in records):
            raise ValueError(advice)


def first_notes(source: Source, entries: Sequence[SourceEntry]) -> Iterator[Row]:
    """Yield the first rows of each of the ``annotations``, with the fields of `NOTES`."""
    for settings in source.annotations:
        rows = _parse_rows(source, settings, find_tables(source, settings, entries)[0])
        for row in itertools.islice(rows, CHECKED_ROWS):
            yield dict(zip(NOTES.names, row, strict=True))


def read_notes(source: Source, settings: Annotations, table: AnnotationTable) -> Iterator[pa.Table]:
    """Yield all rows of a table in batches of `NOTES`. Damage gives a row that says so."""
    notes = _parse_rows(source, settings, table)
    while batch := list(itertools.islice(notes, BATCH_ROWS)):
        yield pa.table(list(zip(*batch, strict=True)), NOTES)


def _parse_rows(
    source: Source, settings: Annotations, table: AnnotationTable
) -> Iterator[tuple[Any, ...]]:
    """Yield the values of `NOTES` for each row of a table."""
    line = 0
    # The rows of a table mostly have the same columns.
    find_caption = lru_cache(partial(caption_column, table.reader))
    try:
        for line, record in _number_lines(table.uri, _read_records(settings, table)):
            column, value = find_value(record.values, settings.column)
            key = _table_key(source, settings, line if settings.by == "line" else value)
            if record.error or key is None:
                problem = _explain(settings, record, line)
                yield None, line, None, None, problem, record.error is not None
                continue
            fields = dict(record.values)
            fields.pop(column, None)
            name = find_caption(tuple(fields)) if source.modality.has_captions else None
            if name and not settings.caption_column and not isinstance(fields[name], _TEXT_TYPES):
                name = None  # Only a column that the recipe names must be a caption.
            try:
                caption, others = split_caption(name, fields)
                yield key, line, caption, to_json(others), None, False
            except ValueError as error:
                yield key, line, None, None, storable(f"{table.uri} ({key}): {error}"), False
    except (ValueError, *MISSING) as error:  # The earlier rows remain valid.
        yield None, line, None, None, storable(str(error)), True


def _table_key(source: Source, settings: Annotations, value: Any) -> str | None:
    """Return the key in a table's cell, or None if it has none."""
    key = parse_key(file_name(value))
    if key is None or settings.by in ("key", "id", "line"):
        return key and storable(key)
    return normalize_name(source, key)


def sample_key(source: Source, settings: Annotations, sample: Row) -> str | None:
    """Return the one value by which a table refers to a row of `samples`, or None if it has none.

    The value never depends on other samples, so a row cannot move to another one.
    """
    if settings.by == "line":
        return str(int(sample["table_row"].rpartition("#")[2]) + 1)
    if settings.by == "key":
        return str(sample["key"])
    if settings.by == "id":
        _, value = find_value(msgspec.json.decode(sample["metadata"] or "{}"), settings.id_column)
        return _table_key(source, settings, value)

    by = settings.by
    main_file = source.modality.main_file(source, sample)
    path = sample["uri"] if main_file is None else main_file
    if main_file is None and source.kind == "webdataset":
        path = sample["key"]
        by = "name" if by == "stem" else by  # This path has no extension.
    return normalize_name(source, part_of_path(path, by))


def part_of_path(path: str, by: str) -> str:
    """Return the whole `path` of a file, or its `member`, `name` or `stem` (see `Annotations`)."""
    if by == "member":
        return _ARCHIVE.sub("", path, count=1)
    if by == "name":
        return posixpath.basename(path)
    return split_name(posixpath.basename(path))[0] if by == "stem" else path


def _read_records(settings: Annotations, table: AnnotationTable) -> Iterator[Record]:
    """Yield the records of a table. Raises ValueError if it is missing or has another layout."""
    if table.file is None:
        raise ValueError(f"{table.uri} is missing")
    if table_suffix(table.uri) == "npy":
        return numpy_arrays.read_ids(table.reader, table.uri, settings.column)
    return _in_case_of(settings.column, read_table(table.reader, table.file))


def _in_case_of(expression: str, records: Iterator[Record]) -> Iterator[Record]:
    """Rename a column of a table's header that only differs from a wanted one in its case."""
    first = next(records, None)
    if first is None:
        return
    wanted = {name.lower(): name for name in expression.split("|") if name not in first.values}
    names = {name: wanted[name.lower()] for name in first.values if name.lower() in wanted}
    records = itertools.chain([first], records)
    if not names:
        yield from records
        return
    for record in records:
        values = {names.get(name, name): value for name, value in record.values.items()}
        yield record._replace(values=values)


def count_lines(source: Source, uri: str) -> int:
    """Return the number of rows in one of a source's own tables, up to the last with content."""
    file = find_file(source, uri)
    rows = read_table(source, file) if file else ()
    return max((line for line, _ in _number_lines(uri, rows)), default=0)


def _number_lines(uri: str, records: Iterable[Record]) -> Iterator[tuple[int, Record]]:
    """Yield each record of a table with its 1-based line. Only lists count blank lines."""
    is_list = table_kind(uri) == "list"
    for number, record in enumerate(records):
        position = record.position if is_list and isinstance(record.position, int) else number
        yield position + 1, record


def normalize_name(source: Source, name: str) -> str:
    """Return the form in which names are compared. macOS, for example, decomposes accents."""
    name = without_prefix(source, name.strip())
    if source.kind == "webdataset":  # The key of a sample in a tar has no extension.
        stem, suffix = split_name(name)
        name = stem if suffix in source.modality.suffixes else name
    return compose(storable(posixpath.normpath(name)))


def storable(text: str) -> str:
    """Escape the unpaired surrogates of a text, which Arrow cannot store."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


def _explain(settings: Annotations, record: Record, line: int, option: str = "column") -> str:
    """Return why the record in a table's ``line`` has no value for the column of an ``option``."""
    place = f"{record.table}: row {line}"
    if record.error:
        return f"{place} is damaged ({record.error['message']})"
    column, _, _ = getattr(settings, option).partition("|")
    names = storable(", ".join(record.values)[:200])
    fix = f"set `{option}` in `annotations` to one of {names}"
    if "|" in getattr(settings, option):  # A folder's own table has no settings.
        fix = f"give this name to one of {names}"
    elif table_kind(record.table) in ("list", "csv") and not settings.column_names:
        fix += f", or set `column_names: [{column}]` if the table has no header"
    return f"{place} has no valid `{column}`: {fix}"
