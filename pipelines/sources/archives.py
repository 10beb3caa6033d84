"""Images in tars and ZIP archives, to which the tables of a dataset refer by path.

A large tar is often published in pieces of equal size: ``a.tar.split.000``, ``a.tar.split.001``, …
They are read as one file. An image that continues in the next piece has the position of its start.
"""

import bisect
import io
import itertools
import posixpath
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.sources.compressed import (
    ArchiveError,
    RefusedError,
    SourceStorage,
    check_member,
    compression_of,
)
from nextscale.pipelines.sources.formats.file_types import split_name, table_suffix
from nextscale.pipelines.sources.formats.folder import IMAGES
from nextscale.pipelines.sources.formats.tar_members import DAMAGED, header_file, iterate_members
from nextscale.pipelines.sources.media_files import PIECE, explain_missing
from nextscale.pipelines.sources.source import File, Source, SourceEntry, failure, sample_row


def is_archive(uri: str) -> bool:
    return table_suffix(uri) in ("tar", "zip") or bool(PIECE.fullmatch(uri))


def split_archives(
    source: Source, entries: Sequence[SourceEntry]
) -> tuple[list[SourceEntry], list[SourceEntry]]:
    """Return the files with samples, and the archives with images to which they refer."""
    tables = [entry for entry in entries if not contains_images(source, entry.uri)]
    return tables, [entry for entry in entries if contains_images(source, entry.uri)]


def contains_images(source: Source, uri: str) -> bool:
    """Return whether a listed file is an archive with images, and not a table of samples."""
    if source.kind == "pairs":
        return not source.pair_columns.is_table(uri)
    return source.names_images and is_archive(uri)


def list_archives(files: Sequence[File]) -> list[SourceEntry]:
    """Return the archives, with the later pieces of each tar as its sidecars."""
    pieces: dict[str, list[File]] = {}
    for file in sorted(files):
        match = PIECE.fullmatch(file.uri)
        if is_archive(file.uri):
            pieces.setdefault(match["archive"] if match else file.uri, []).append(file)
    return [
        SourceEntry(
            first.uri,
            tuple(file.uri for file in others),
            sum(file.size_bytes for file in (first, *others)),
            digest(*(f"{file.size_bytes}|{file.version}" for file in (first, *others))),
        )
        for first, *others in pieces.values()
    ]


class JoinedFile(io.RawIOBase):
    """Several files as one, of which any range can be read."""

    def __init__(self, storage: Storage, uris: Sequence[str]) -> None:
        self.files = [storage.open(uri) for uri in uris]
        sizes = (file.seek(0, io.SEEK_END) for file in self.files)
        self.starts = [0, *itertools.accumulate(sizes)]  # and the end of the last file
        self.position = 0

    def seek(self, position: int, whence: int = io.SEEK_SET) -> int:
        self.position = position + (self.starts[-1] if whence == io.SEEK_END else 0)
        return self.position

    def tell(self) -> int:
        return self.position

    def read(self, size: int = -1) -> bytes:
        end = self.starts[-1] if size < 0 else min(self.position + size, self.starts[-1])
        parts = []
        while self.position < end:
            number, offset = self.find(self.position)
            self.files[number].seek(offset)
            parts.append(self.files[number].read(end - self.position))
            if not parts[-1]:
                break
            self.position += len(parts[-1])
        return b"".join(parts)

    def find(self, position: int) -> tuple[int, int]:
        """Return the number of the file that contains a position, and the offset in it."""
        number = bisect.bisect_right(self.starts, position, hi=len(self.files)) - 1
        return number, position - self.starts[number]

    def close(self) -> None:
        for file in self.files:
            file.close()
        super().close()


def index_images(source: Source, uris: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield a row of `samples` for each image in an archive.

    Its key is the path after unpacking. Of equal paths, the last one is used, as by ``tar -x``.
    """
    folder = posixpath.dirname(uris[0])
    images: dict[str, tuple[str, int, int]] = {}
    problem = None
    try:
        for name, *place in list_members(source.storage, uris):
            if split_name(name)[1] in IMAGES:
                images[posixpath.normpath(posixpath.join(folder, name))] = tuple(place)
    except RefusedError as error:
        images, problem = {}, explain_missing(uris[0], error, "index")
    except (FileNotFoundError, *DAMAGED) as error:
        type_ = "bad_archive" if isinstance(error, ArchiveError) else "broken_tar"
        problem = failure("index", type_, f"{uris[0]}: {error}")
    for key, (uri, offset, length) in images.items():
        yield sample_row(source, key, uri, offset=offset, length=length)
    if problem:
        yield sample_row(source, f"{uris[0]}#broken", uris[0], error=problem)


def list_members(storage: SourceStorage, uris: Sequence[str]) -> Iterator[tuple[Any, ...]]:
    """Yield the name, the uri, the offset and the length of each member of an archive."""
    if table_suffix(uris[0]) == "zip":
        for uri, size, _ in storage.members(uris[0]):
            yield uri.removeprefix(f"{uris[0]}/"), uri, 0, size
        return
    reader: Any = JoinedFile(storage, uris)
    with reader as file:
        is_stream = bool(compression_of(uris[0]))
        for _, _, member in iterate_members(file if is_stream else header_file(storage, file)):
            check_member(member.name)
            number, offset = file.find(member.offset_data)
            yield member.name, uris[number], offset, member.size


def find_members(
    storage: Storage, archives: TableRecord | None, paths: set[str]
) -> dict[str, dict[str, Any]]:
    """Return the places of those images that are in archives, by their path after unpacking."""
    if archives is None or not archives.parts:
        return {}
    members = _read_members(storage, tuple(map(archives.path, range(len(archives.parts)))))
    is_wanted = pc.is_in(members["key"], pa.array(sorted(paths), pa.string()))
    return {row.pop("key"): row for row in members.filter(is_wanted).to_pylist()}


@lru_cache(maxsize=1)
def _read_members(storage: Storage, files: tuple[str, ...]) -> pa.Table:
    """Return the images in archives. The next rows of the same source use them again."""
    columns = ["key", "uri", "offset", "length"]
    return pa.concat_tables(storage.read_table(file, columns) for file in files)
