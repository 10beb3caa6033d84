"""Find and read the tables of a source's ``annotations``, which `sources.join` adds to its samples.

Their rows become *notes*: a key, a caption and metadata, as a sidecar file would give them.
"""

import itertools
import json
import posixpath
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import pyarrow as pa

from nextscale.pipelines.sources.fields import find_value
from nextscale.pipelines.sources.file_paths import clean_name, file_name
from nextscale.pipelines.sources.formats import numpy_arrays
from nextscale.pipelines.sources.formats.file_types import split_name, table_kind, table_suffix
from nextscale.pipelines.sources.formats.metadata import (
    Note,
    caption_column,
    given_choices,
    split_caption,
    to_json,
)
from nextscale.pipelines.sources.formats.tables import find_file, read_table, table_reader
from nextscale.pipelines.sources.formats.text_encoding import AUTO
from nextscale.pipelines.sources.keys import parse_key
from nextscale.pipelines.sources.media_files import MISSING
from nextscale.pipelines.sources.selection import select_files, warn_once
from nextscale.pipelines.sources.source import (
    TABLE_KINDS,
    Annotations,
    File,
    Record,
    Source,
    SourceEntry,
)

CHECKED_ROWS = 100
PAIRED_FILES = 16  # A star stands for a tar or table if one of this many has its own file.
BATCH_ROWS = 16_384
NOTES = pa.schema(
    [
        ("key", pa.string()),  # It is null if the row is unreadable.
        ("line", pa.int64()),  # The 1-based number of the row in its table.
        ("caption", pa.large_string()),
        ("metadata", pa.large_string()),
        ("problem", pa.string()),
    ]
)


class AnnotationTable(NamedTuple):
    """One file of annotations."""

    reader: Source  # It has the folder and the options with which the file is read.
    uri: str
    file: File | None  # It is None if the file is missing.
    scope: str = ""  # The only tar or table to whose samples the rows may refer, if any.


def find_tables(
    source: Source, settings: Annotations, entries: Sequence[SourceEntry]
) -> tuple[AnnotationTable, ...]:
    """Return the files that ``settings.path`` names. Raises ValueError if there is none.

    ``entries`` are the source's own files, of which each may have its own table.
    """
    reader = _reader(source, settings, source.storage.root)
    is_folder = source.storage.fs.isdir(_absolute_path(source, settings.path))  # As in a.lance/.
    if "*" not in settings.path and _is_table(settings.path) and not is_folder:
        table = open_table(source, settings)
        if table.file:
            return (table,)

    if "*" in settings.path and source.kind != "folder":
        scopes = list(dict.fromkeys(entry.uri for entry in entries))
        uris = [settings.path.replace("*", posixpath.splitext(scope)[0]) for scope in scopes]
        if any(_is_table(uri) and find_file(reader, uri) for uri in uris[:PAIRED_FILES]):
            files = (find_file(reader, uri) for uri in uris)
            return tuple(map(AnnotationTable, itertools.repeat(reader), uris, files, scopes))

    reader = _reader(source, settings, _absolute_path(source, settings.path))
    if all(reader.storage.exists(place.folder) for place in reader.places):
        # Notes and statistics often lie beside the tables, so only the best format is read.
        listed, _ = select_files(reader)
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
        table = next(table for table in find_tables(source, settings, entries) if table.file)
        if settings.by == "line" and source.kind not in ("list", "csv", "parquet"):
            raise ValueError(f"kind `{source.kind}` has no numbered lines: join by name or id")
        has_several_tables = len({entry.uri for entry in entries}) > 1 and not table.scope
        if settings.by == "line" and has_several_tables:
            raise ValueError(
                f"the lines of {settings.path} only fit one table: set `tables` to that table, "
                "or join by name or id"
            )

        options = [] if settings.by == "line" else ["column"]
        if settings.caption_column:
            options.append("caption_column")
        records = list(itertools.islice(_read_records(settings, table), CHECKED_ROWS))
        for option in options if records else ():
            values = [find_value(record.values, getattr(settings, option))[1] for record in records]
            if all(value is None for value in values):
                raise ValueError(_explain(settings, records[0], 0, option))


def read_notes(source: Source, settings: Annotations, table: AnnotationTable) -> Iterator[pa.Table]:
    """Yield all rows of a table in batches of `NOTES`. Damage gives a row without a key."""
    notes = _parse_rows(source, settings, table)
    while batch := list(itertools.islice(notes, BATCH_ROWS)):
        yield pa.table(list(zip(*batch, strict=True)), NOTES)


def _parse_rows(
    source: Source, settings: Annotations, table: AnnotationTable
) -> Iterator[tuple[Any, ...]]:
    """Yield the values of `NOTES` for each row of a table."""
    line = 0
    try:
        for number, record in enumerate(_read_records(settings, table)):
            line = line_of(record, number)
            fields = dict(record.values)
            column, value = find_value(fields, settings.column)
            key = parse_key(line if settings.by == "line" else file_name(value))
            if record.error or key is None:
                yield None, line, None, None, _explain(settings, record, number)
                continue
            fields.pop(column, None)
            key = normalize_name(source, key) if settings.by == "name" else storable(key)
            yield key, line, *_parse_fields(table, key, fields)
    except (ValueError, *MISSING) as error:  # The earlier rows remain valid.
        yield None, line, None, None, storable(str(error))


def _parse_fields(
    table: AnnotationTable, key: str, fields: Mapping[str, Any]
) -> tuple[str | None, str | None, str | None]:
    """Return the caption, the metadata and the problem of a row."""
    try:
        caption, others = split_caption(caption_column(table.reader, fields), fields)
        return caption, to_json(others), None
    except ValueError as error:
        return None, None, storable(f"{table.uri} ({key}): {error}")


def _read_records(settings: Annotations, table: AnnotationTable) -> Iterator[Record]:
    """Yield the records of a table. Raises ValueError if it is missing or has another layout."""
    if table.file is None:
        raise ValueError(f"{table.uri} is missing")
    if table_suffix(table.uri) == "npy":
        return numpy_arrays.read_ids(table.reader, table.uri, settings.column)
    return read_table(table.reader, table.file)


def line_of(record: Record, number: int) -> int:
    """Return the 1-based line of a table's record ``number``. Only lists count blank lines."""
    is_numbered = isinstance(record.position, int) and table_kind(record.table) == "list"
    return 1 + (int(record.position) if is_numbered else number)


def normalize_name(source: Source, name: str) -> str:
    """Return the form in which names are compared. macOS, for example, decomposes accents."""
    name = clean_name(name).removeprefix(source.remove_prefix)
    if source.kind == "webdataset":  # The key of a sample in a tar has no extension.
        stem, suffix = split_name(name)
        name = stem if suffix in source.modality.suffixes else name
    return unicodedata.normalize("NFC", storable(posixpath.normpath(name)))


def storable(text: str) -> str:
    """Escape the unpaired surrogates of a text, which Arrow cannot store."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


def merge_rows(source: Source, settings: Annotations, notes: Sequence[Note]) -> Note:
    """Merge a sample's rows. Each field has its last value, but an image keeps all captions."""
    last = notes[-1]
    if len(notes) > 1:
        fields = {k: v for note in notes for k, v in json.loads(note.metadata or "{}").items()}
        caption = next((note.caption for note in reversed(notes) if note.caption), None)
        last = last._replace(caption=caption, metadata=to_json(fields))
    may_have_list = "[" in (last.metadata or "")
    if not source.modality.is_image or not (len(notes) > 1 or may_have_list):
        return last
    rows = ((note.caption, note.metadata) for note in notes)
    choices = given_choices(settings.caption_column, rows)
    return last._replace(several=tuple(choices)) if len(notes) > 1 or len(choices) > 1 else last


def path_endings(path: str) -> list[str]:
    """Return a path with fewer and fewer of its folders, such as a/b/c, b/c and c."""
    names = path.split("/")
    return ["/".join(names[start:]) for start in range(len(names))]


def _explain(settings: Annotations, record: Record, number: int, option: str = "column") -> str:
    """Return why a table's record ``number`` has no value for the column of an ``option``."""
    place = f"{record.table}: row {number}"
    if record.error:
        return f"{place} is damaged ({record.error['message']})"
    column, _, _ = getattr(settings, option).partition("|")
    names = storable(", ".join(record.values)[:200])
    return f"{place} has no valid `{column}`: set `{option}` in `annotations` to one of {names}"
