"""Read WebDataset tars as tables, for samples that consist of several images."""

import itertools
import posixpath
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, BinaryIO, NamedTuple

from nextscale.infra.text import decode_or_escape
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.file_types import IMAGES, find_tables
from nextscale.pipelines.sources.formats.jsonl import parse_object
from nextscale.pipelines.sources.formats.parquet import explain
from nextscale.pipelines.sources.formats.tar_members import DAMAGED, header_file, iterate_members
from nextscale.pipelines.sources.limits import MAX_ROW_BYTES
from nextscale.pipelines.sources.records import ColumnFinder, File, Record, SourceEntry
from nextscale.pipelines.sources.source import Source


class ImageLocation(NamedTuple):
    """The location of an image, with the fields of `schema.IMAGE_LOCATION`."""

    uri: str
    offset: int | None = None  # The byte offset in a tar, or the row number in a Parquet file.
    length: int | None = None  # The size of a tar member in bytes.
    column: str | None = None  # The Parquet column that contains the image.


def list_entries(
    source: Source, files: list[File], find_columns: ColumnFinder
) -> list[SourceEntry]:
    """Return an entry for each tar."""
    return find_tables(source, files, "tar")


def read_records(
    source: Source, entry: SourceEntry, find_columns: ColumnFinder
) -> Iterator[Record]:
    """Yield a record for each sample of a tar, and a failed record if it is damaged."""
    try:
        yield from _tar_records(source, entry.uri)
    except (OSError, *DAMAGED) as error:
        yield Record(entry.uri, "broken", error=explain(error, "index", entry.uri, "broken_tar"))


def keyed_members(file: BinaryIO) -> Iterator[tuple[str, str, tarfile.TarFile, tarfile.TarInfo]]:
    """Yield (key, field, archive, member) for each file in a tar, named ``key.field``."""
    for archive_start, tar, member in iterate_members(file):
        folder, file_name = posixpath.split(member.name)
        stem, _, field = file_name.partition(".")
        if member.isfile() and stem:
            # Concatenated archives may use the same names, so the key includes their offset.
            yield f"{archive_start or ''}{folder}/{stem}", field, tar, member


def _tar_records(source: Source, uri: str) -> Iterator[Record]:
    """Yield the records of a WebDataset tar, grouping consecutive members by their key.

    JSON and text members are read, while images are only located.
    """
    with source.storage.open(uri) as file:
        members = keyed_members(header_file(source.storage, file))
        for key, group in itertools.groupby(members, key=lambda item: item[0]):
            record: dict[str, Any] = {}
            for _, field, tar, member in group:
                # `1.left.jpg` is stored as "left". `1.jpg` and `1..jpg` are stored as "jpg".
                name, _, suffix = field.lstrip(".").rpartition(".")
                content = tar.extractfile(member) if member.size <= MAX_ROW_BYTES else None
                if suffix in IMAGES:
                    record[name or suffix] = ImageLocation(uri, member.offset_data, member.size)
                elif suffix == "json" and content:
                    with suppress(TextError):  # The sample fails if it needs this member.
                        record[name or suffix] = parse_object(content.read(), source.encoding)
                elif suffix == "txt" and content:
                    record[name or suffix] = decode_or_escape(content.read(), source.encoding)
            yield Record(uri, key.lstrip("/"), record)
