"""Read the reference texts and images for decontamination, such as the problems of a benchmark.

Unlike a source, a reference is only a path, without a kind or column settings. Each file's format
is therefore chosen by its extension, and all columns are searched.
"""

import itertools
import posixpath
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, BinaryIO, NamedTuple

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.text import decode_text, read_lines
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.archives import list_members
from nextscale.pipelines.sources.file_paths import candidate_paths
from nextscale.pipelines.sources.formats import csv, jsonl, parquet_rows
from nextscale.pipelines.sources.formats.file_types import (
    IMAGES,
    TABLES,
    describe_files,
    is_hidden,
    table_suffix,
)
from nextscale.pipelines.sources.formats.json_records import ARRAY, START_BYTES, iterate_records
from nextscale.pipelines.sources.formats.metadata import parse_json, sanitize_text
from nextscale.pipelines.sources.formats.parquet import BASE64, image_of
from nextscale.pipelines.sources.formats.tables import find_file
from nextscale.pipelines.sources.formats.tar_members import DAMAGED
from nextscale.pipelines.sources.formats.text_tables import (
    MAX_TITLE_LINES,
    TextRow,
    guess_header_line,
)
from nextscale.pipelines.sources.limits import MAX_ROW_BYTES
from nextscale.pipelines.sources.media_files import outside_error
from nextscale.pipelines.sources.modalities.images import Images
from nextscale.pipelines.sources.named_images import read_page_images
from nextscale.pipelines.sources.records import File
from nextscale.pipelines.sources.selection import select_files
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.table_options import TableOptions

_TABLES = frozenset(suffix for suffixes in TABLES.values() for suffix in suffixes)
TEXT_FILES = _TABLES | {"txt"}
IMAGE_FILES = _TABLES | IMAGES
_MAX_HEADER_WORDS = 4  # A CSV cell with more words is data, and not a column name.
# These files describe a benchmark, and contain none of its problems.
_DESCRIPTIONS = ("dataset_info.json", "dataset_infos.json", "state.json", "license.txt")


class ReferenceFile(NamedTuple):
    """A file of a benchmark."""

    source: Source
    uri: str


def list_references(path: str, suffixes: frozenset[str]) -> tuple[Source, list[File]]:
    """List the reference files under ``path`` that have one of the extensions, in all splits.

    Returns:
        A source through which the files can be read, and the files.

    Raises:
        ConfigError: If there is no such file.
    """
    source = Source(name="references", kind="jsonl", path=path, split="all")
    try:
        all_files = select_files(source).files
    except ConfigError as error:
        message = str(error).replace("source `references`", "references")
        raise ConfigError(message.replace("`path`", "`paths`")) from None

    wants_texts = "txt" in suffixes
    files = [file for file in all_files if _is_wanted(file.uri, suffixes)]
    if not files and wants_texts and source.places[0].is_file and len(all_files) == 1:
        files = all_files  # A file that is named directly is read as text, whatever its extension.
    if not files:
        raise ConfigError(
            f"references: no {'texts' if wants_texts else 'images'} found in {path} "
            f"({len(all_files)} other files{describe_files(all_files)}): check `paths`"
        )
    return source, files


def _is_wanted(uri: str, suffixes: frozenset[str]) -> bool:
    """Return whether a file has one of the extensions, and is neither hidden nor a description."""
    is_description = posixpath.basename(uri).lower() in _DESCRIPTIONS
    return table_suffix(uri) in suffixes and not is_description and not is_hidden(uri)


def read_texts(path: str, fields: Sequence[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield the name (``file:row``) and the texts of each reference row, without base64 images.

    Args:
        path: A file, folder or pattern.
        fields: The columns to read. If it is empty, all columns are read.

    Raises:
        ConfigError: If a file is unreadable, or if no row has one of the ``fields``.
    """
    missing = set(fields)
    columns: set[str] = set()
    with tempfile.TemporaryDirectory() as folder:
        for file in _unpack_tars(path, TEXT_FILES, folder):
            for name, row in _read_rows(file):
                if fields and isinstance(row, dict):
                    missing.difference_update(row)
                    columns.update(row)
                    row = [row.get(field) for field in fields]
                texts = (value for value in _leaves(row) if isinstance(value, str))
                yield name, [text for text in texts if not BASE64.match(text)]

    if missing and columns:
        raise ConfigError(
            f"references: {path} has no field `{min(missing)}`: set `fields` to some of "
            f"{', '.join(sorted(columns))[:300]}"
        )


def read_images(path: str) -> Iterator[tuple[str, bytes]]:
    """Yield a unique name and the encoded bytes of each reference image under ``path``.

    An image can be a file, or a table cell with bytes, base64 or a path.

    Raises:
        ConfigError: If a table, or an image that it refers to, is unreadable.
    """
    with tempfile.TemporaryDirectory() as folder:
        files = _unpack_tars(path, IMAGE_FILES, folder)
        has_image_files = any(table_suffix(file.uri) in IMAGES for file in files)
        for file in files:
            if table_suffix(file.uri) in IMAGES:
                yield file.uri, file.source.storage.read(file.uri)
                continue
            # Next to image files, a JSON file only holds an image's metadata.
            if has_image_files and table_suffix(file.uri) == "json":
                continue
            for row_name, row in _read_rows(file):
                images = _row_images(file, row_name, row, follow_paths=not has_image_files)
                for number, data in enumerate(images, start=1):
                    name = f"{row_name}#{number}" if number > 1 else row_name
                    yield name, data


def list_named_images(path: str) -> Iterator[File]:
    """Yield the current version of each image file that the tables under ``path`` name."""
    source, files = list_references(path, IMAGE_FILES)
    if any(table_suffix(file.uri) in IMAGES for file in files):
        return
    for table in (file.uri for file in files if table_suffix(file.uri) != "tar"):
        for _, row in _read_rows(ReferenceFile(source, table)):
            if _embedded_images(row):
                break  # The table's own version covers its images.
            for name in _image_names(row):
                paths = candidate_paths(source, posixpath.dirname(table), name)
                allowed = (path for path in paths if not outside_error(source, path))
                yield from filter(None, (find_file(source, path) for path in allowed))


def _image_names(row: Any) -> list[str]:
    texts = (value for value in _leaves(row) if isinstance(value, str))
    return [text for text in texts if table_suffix(text) in IMAGES and "\n" not in text]


def _embedded_images(row: Any) -> list[bytes]:
    images = []
    for value in _leaves(row):
        if isinstance(value, bytes) or (isinstance(value, str) and BASE64.match(value)):
            with suppress(TextError):  # Ordinary text may start like base64.
                images.append(image_of(value))
    return [data for data in images if isinstance(data, bytes) and Images.signature.match(data)]


def _row_images(file: ReferenceFile, name: str, row: Any, *, follow_paths: bool) -> list[bytes]:
    """Return the images that are embedded in a table row as bytes or base64.

    If there are none and ``follow_paths`` is set, read the image files that the row refers to.
    ``name`` identifies the row in the ConfigError for an unreadable file.
    """
    encoded = _embedded_images(row)
    paths = _image_names(row)
    if encoded or not follow_paths or not paths:
        return encoded

    document = pa.table({"uri": [file.uri]})
    [loaded] = read_page_images(file.source, document, [list(enumerate(paths))]).to_pylist()
    for image in loaded:
        error = image["error"]
        if error:
            raise ConfigError(
                f"reference {name}: {error['message']}: set `paths` to the folder with the images"
            )
    return [image["data"] for image in loaded]


def _unpack_tars(path: str, suffixes: frozenset[str], folder: str) -> list[ReferenceFile]:
    """List the reference files under ``path``, and extract tar members to the empty ``folder``."""
    source, files = list_references(path, suffixes)
    storage = source.storage
    unpacked_source = Source(name=source.name, kind=source.kind, path=folder)
    source_by_uri = {file.uri: source for file in files if table_suffix(file.uri) != "tar"}
    tars = [file.uri for file in files if table_suffix(file.uri) == "tar"]

    for tar in tars:
        try:
            for member, _, offset, length in list(list_members(storage, [tar])):
                if _is_wanted(member, suffixes - {"tar"}):
                    # Normalising an absolute path removes any `..` that would leave the folder.
                    uri = tar + posixpath.normpath("/" + member.lstrip("/"))
                    Storage(folder).write(uri, storage.read(tar, offset, length))
                    source_by_uri[uri] = unpacked_source
        except DAMAGED as error:
            raise ConfigError(f"reference {storage.path(tar)}: {error}: replace it") from None
    return [ReferenceFile(file_source, uri) for uri, file_source in source_by_uri.items()]


def _read_rows(file: ReferenceFile) -> Iterator[tuple[str, Any]]:
    """Yield ``file:number`` and the values of each row. Raises ConfigError for a damaged row."""
    number = 0
    try:
        with file.source.storage.open(file.uri) as stream:
            for number, row in enumerate(_parse_rows(stream, file.uri), 1):
                if row is None:
                    raise ValueError("it is not UTF-8, or too long")
                yield f"{file.uri}:{number}", row
    except (ValueError, TextError, *parquet_rows.UNREADABLE) as error:
        # Skipping a reference would silently leave its copies in the training data.
        raise ConfigError(
            f"reference {file.uri} cannot be read after {number:,} rows ({error}): replace it"
        ) from None


def _parse_rows(stream: BinaryIO, uri: str) -> Iterator[Any]:
    """Parse a file according to its extension, and yield its rows. An unreadable row is None."""
    suffix = table_suffix(uri)
    if suffix in TABLES["parquet"]:
        open_table = parquet_rows.ArrowGroups if suffix == "arrow" else parquet_rows.ParquetGroups
        table = open_table(stream)
        yield from parquet_rows.iterate_rows(table, table.schema.names)
    elif suffix in TABLES["csv"]:
        yield from _parse_csv_rows(stream, uri)
    elif suffix in TABLES["jsonl"]:
        yield from _parse_json_rows(stream, may_be_one_value=suffix == "json")
    else:
        for line in read_lines(stream):
            yield sanitize_text(line.rstrip("\r\n"))


def _parse_csv_rows(stream: BinaryIO, uri: str) -> Iterator[dict[str, str] | list[str]]:
    """Yield CSV rows as dicts, or as lists if the file has no header, as in MMLU."""
    # References have no settings. A wrong guess only skips a few lines, while a title that is taken
    # for the header would hide whole columns.
    head = list(itertools.islice(read_lines(stream), MAX_TITLE_LINES))
    options = TableOptions(header_line=guess_header_line(head))
    stream.seek(0)
    rows: Iterator[list[str]] = map(_require_cells, csv.read_cells(stream, uri, options))
    first_row = next(rows, [])
    is_unique = len(set(first_row)) == len(first_row)
    has_header = is_unique and all(len(cell.split()) <= _MAX_HEADER_WORDS for cell in first_row)
    if not has_header:
        rows = itertools.chain([first_row], rows)

    for cells in rows:
        yield dict(zip(first_row, cells, strict=False)) if has_header else cells


def _require_cells(row: TextRow) -> list[str]:
    """Return the cells of a row. Raises ValueError if it is unreadable."""
    if row.problem:
        raise ValueError(row.problem)
    return [sanitize_text(cell) or "" for cell in row.cells]


def _parse_json_rows(stream: BinaryIO, *, may_be_one_value: bool) -> Iterator[Any]:
    """Yield the rows of a JSON Lines file, or with ``may_be_one_value`` also of a JSON document.

    The rows of an array are its items. The rows of an object are the items of its longest list of
    objects, followed by one row with its remaining fields.
    """
    is_array = may_be_one_value and bool(ARRAY.match(stream.read(START_BYTES)))
    stream.seek(0)
    if may_be_one_value and not is_array:
        with suppress(TextError):  # If it is not one object, it is read as JSON Lines below.
            document = jsonl.parse_object(stream.read())
            lists = [value for value in document.values() if isinstance(value, list) and value]
            object_lists = [items for items in lists if isinstance(items[0], dict)]
            rows = max(object_lists, key=len, default=[])
            yield from rows
            yield {name: value for name, value in document.items() if value is not rows}
            return
        stream.seek(0)

    for line in _records(stream, is_array=is_array):
        # An overlong line is None, and is passed on so that the caller can report it.
        yield parse_json(decode_text(line).strip() or "{}") if line else line


def _records(stream: BinaryIO, *, is_array: bool) -> Iterator[bytes | None]:
    """Yield all lines of a file, or all items of a JSON array. An overlong record is None."""
    records = iterate_records(
        stream, is_array=is_array, start=0, stop=sys.maxsize, max_bytes=MAX_ROW_BYTES
    )
    return (record for _, record in records)


def _leaves(value: Any) -> Iterator[Any]:
    """Yield all scalar values in nested dicts, lists and tuples."""
    if isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value
        for item in items:
            yield from _leaves(item)
    else:
        yield value
