"""Read the rows and images of a benchmark with the readers of sources.

A reference is only a path, without a kind or columns. Each file is therefore read by its extension,
and all columns are used.
"""

import io
import itertools
import posixpath
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, BinaryIO, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.archives import list_members
from nextscale.pipelines.sources.formats import csv, jsonl, parquet_rows
from nextscale.pipelines.sources.formats.file_types import (
    TABLES,
    describe_files,
    is_hidden,
    table_suffix,
)
from nextscale.pipelines.sources.formats.folder import IMAGES
from nextscale.pipelines.sources.formats.json_records import ARRAY, START_BYTES, iterate_records
from nextscale.pipelines.sources.formats.metadata import parse_json
from nextscale.pipelines.sources.formats.parquet import BASE64, image_of
from nextscale.pipelines.sources.formats.tar_members import DAMAGED
from nextscale.pipelines.sources.modalities.images import Images
from nextscale.pipelines.sources.page_images import read_page_images
from nextscale.pipelines.sources.selection import select_files
from nextscale.pipelines.sources.source import File, Source

_TABLES = frozenset(suffix for suffixes in TABLES.values() for suffix in suffixes)
TEXT_FILES, IMAGE_FILES = _TABLES | {"txt"}, _TABLES | IMAGES
# They describe a dataset, and contain none of its problems.
_DESCRIPTIONS = ("dataset_info.json", "dataset_infos.json", "state.json", "license.txt")


class ReferenceFile(NamedTuple):
    """A file of a benchmark."""

    source: Source
    uri: str


def list_references(path: str, suffixes: frozenset[str]) -> tuple[Source, list[File]]:
    """Return a path as a source, and its files of all splits. Raises ConfigError without any."""
    source = Source(name="references", kind="jsonl", path=path, split="all")
    try:
        found = select_files(source).files
    except ConfigError as error:
        message = str(error).replace("source `references`", "references")
        raise ConfigError(message.replace("`path`", "`paths`")) from None
    files = [file for file in found if _is_wanted(file.uri, suffixes)]
    if not files and "txt" in suffixes and source.places[0].is_file and len(found) == 1:
        files = found  # plain text with any extension
    if not files:
        raise ConfigError(
            f"references: no {'texts' if 'txt' in suffixes else 'images'} found in {path} "
            f"({len(found)} other files{describe_files(found)}): check `paths`"
        )
    return source, files


def _is_wanted(uri: str, suffixes: frozenset[str]) -> bool:
    is_description = posixpath.basename(uri).lower() in _DESCRIPTIONS
    return table_suffix(uri) in suffixes and not is_description and not is_hidden(uri)


def read_texts(path: str, fields: Sequence[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield the name of each row, and its texts in ``fields`` or in all. Raises ConfigError."""
    missing, columns = set(fields), set[str]()
    with tempfile.TemporaryDirectory() as folder:
        files = _unpack_tars(path, TEXT_FILES, folder)
        for name, row in itertools.chain.from_iterable(map(_read_rows, files)):
            if fields and isinstance(row, dict):
                missing, columns = missing - row.keys(), columns | row.keys()
                row = [row.get(field) for field in fields]
            texts = (value for value in _leaves(row) if isinstance(value, str))
            yield name, [text for text in texts if not BASE64.match(text)]
    if missing and columns:
        raise ConfigError(
            f"references: {path} has no field `{min(missing)}`: set `fields` to some of "
            f"{', '.join(sorted(columns))[:300]}"
        )


def read_images(path: str) -> Iterator[tuple[str, bytes]]:
    """Yield a unique name and the file of each image. Raises ConfigError.

    Images are files, or are in the rows of tables as bytes, base64 or paths.
    """
    with tempfile.TemporaryDirectory() as folder:
        files = _unpack_tars(path, IMAGE_FILES, folder)
        has_files = any(table_suffix(file.uri) in IMAGES for file in files)
        for file in files:
            if table_suffix(file.uri) in IMAGES:
                yield file.uri, file.source.storage.read(file.uri)
            elif not has_files or table_suffix(file.uri) != "json":  # not the sidecar of an image
                for name, row in _read_rows(file):
                    for number, data in enumerate(_row_images(file, name, row, has_files), 1):
                        yield f"{name}#{number}" if number > 1 else name, data


def _row_images(file: ReferenceFile, name: str, row: Any, has_files: bool) -> list[bytes]:
    """Return the images in a row, or else those that it names, unless they are read as files."""
    images, paths = [], []
    for value in _leaves(row):
        if isinstance(value, str) and table_suffix(value) in IMAGES and "\n" not in value:
            paths.append(value)
        elif isinstance(value, str) and BASE64.match(value):
            with suppress(TextError):  # a text may start like base64
                images.append(image_of(value))
        elif isinstance(value, bytes):
            images.append(image_of(value))
    encoded = [data for data in images if isinstance(data, bytes) and Images.signature.match(data)]
    if encoded or has_files or not paths:
        return encoded
    place = pa.table({"uri": [file.uri]})
    [named] = read_page_images(file.source, place, [list(enumerate(paths))]).to_pylist()
    for error in filter(None, (image["error"] for image in named)):
        raise ConfigError(
            f"reference {name}: {error['message']}: set `paths` to the folder with the images"
        )
    return [image["data"] for image in named]


def _unpack_tars(path: str, suffixes: frozenset[str], folder: str) -> list[ReferenceFile]:
    """Return the files of a path. The members of tars are copied to an empty folder."""
    source, files = list_references(path, suffixes)
    storage, unpacked = source.storage, Source(name=source.name, kind=source.kind, path=folder)
    uris = {file.uri: source for file in files if table_suffix(file.uri) != "tar"}
    for tar in (file.uri for file in files if file.uri not in uris):
        try:
            for member, _, offset, length in list(list_members(storage, [tar])):
                if _is_wanted(member, suffixes - {"tar"}):
                    uri = tar + posixpath.normpath("/" + member.lstrip("/"))  # never outside
                    Storage(folder).write(uri, storage.read(tar, offset, length))
                    uris[uri] = unpacked
        except DAMAGED as error:
            raise ConfigError(f"reference {storage.path(tar)}: {error}: replace it") from None
    return [ReferenceFile(place, uri) for uri, place in uris.items()]


def _read_rows(file: ReferenceFile) -> Iterator[tuple[str, Any]]:
    """Yield the name and the values of each row or line. Raises ConfigError for a damaged one."""
    number = 0
    try:
        with file.source.storage.open(file.uri) as stream:
            for number, row in enumerate(_parse_rows(stream, file.uri), 1):
                if row is None:
                    raise ValueError("it is not UTF-8, or too long")
                yield f"{file.uri}:{number}", row
    except (ValueError, TextError, *parquet_rows.UNREADABLE) as error:
        # A row that is left out would stay in the dataset unnoticed.
        raise ConfigError(
            f"reference {file.uri} cannot be read after {number:,} rows ({error}): replace it"
        ) from None


def _parse_rows(stream: BinaryIO, uri: str) -> Iterator[Any]:
    suffix = table_suffix(uri)
    if suffix == "arrow":
        yield from parquet_rows.arrow_rows(stream, parquet_rows.open_arrow(stream).schema.names)
    elif suffix in TABLES["parquet"]:
        table = pq.ParquetFile(stream)
        yield from parquet_rows.iterate_rows(table, table.schema_arrow.names)
    elif suffix in TABLES["csv"]:
        rows = csv.read_cells(io.BytesIO(stream.read()), uri)
        header = next(rows, [])
        # The tables of MMLU have no header.
        has_header = len({*header}) == len(header) and all(len(n.split()) < 5 for n in header)
        for cells in rows if has_header else itertools.chain([header], rows):
            "".join(cells).encode()  # raises ValueError for other encodings
            yield dict(zip(header, cells, strict=False)) if has_header else cells
    elif suffix in TABLES["jsonl"]:
        yield from _parse_json_rows(stream, may_be_one_value=suffix == "json")
    else:
        yield from (line and line.decode("utf-8-sig") for line in _records(stream, False))


def _parse_json_rows(stream: BinaryIO, may_be_one_value: bool) -> Iterator[Any]:
    """Yield lines, the items of an array, or those of the longest list of objects in an object."""
    is_array = may_be_one_value and bool(ARRAY.match(stream.read(START_BYTES)))
    stream.seek(0)
    if may_be_one_value and not is_array:
        with suppress(TextError):  # then it has several lines
            row = jsonl.parse_object(stream.read())
            lists = [v for v in row.values() if isinstance(v, list) and v and type(v[0]) is dict]
            rows = max(lists, key=len, default=[])
            yield from (*rows, {name: value for name, value in row.items() if value is not rows})
            return
        stream.seek(0)
    for line in _records(stream, is_array):
        yield line and parse_json(line.decode("utf-8-sig").strip() or "{}")


def _records(stream: BinaryIO, is_array: bool) -> Iterator[bytes | None]:
    records = iterate_records(stream, is_array, 0, sys.maxsize, jsonl.MAX_LINE_BYTES)
    return (record for _, record in records)


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _leaves(item)
    else:
        yield value
