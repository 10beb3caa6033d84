"""Index the images in tar and ZIP archives, so that a dataset's tables can refer to them by path.

The table ``archives/<source>`` maps the path that each image would have after unpacking to its
byte range. A large tar is often published in pieces of equal size, such as ``a.tar.split.000`` and
``a.tar.split.001``, which are read as one file. If an image spans two pieces, its row names the
piece in which it starts.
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
from nextscale.pipelines.sources.formats.file_types import (
    IMAGES,
    is_table,
    split_name,
    table_suffix,
)
from nextscale.pipelines.sources.formats.tar_members import DAMAGED, header_file, iterate_members
from nextscale.pipelines.sources.keys import sample_row
from nextscale.pipelines.sources.media_files import PIECE, explain_missing
from nextscale.pipelines.sources.records import File, SourceEntry, failure
from nextscale.pipelines.sources.source import Source


def is_archive(uri: str) -> bool:
    """Return whether a file name belongs to a tar, a ZIP archive, or a piece of a split tar."""
    return table_suffix(uri) in ("tar", "zip") or bool(PIECE.fullmatch(uri))


def split_archives(
    source: Source, entries: Sequence[SourceEntry]
) -> tuple[list[SourceEntry], list[SourceEntry]]:
    """Split a source's files into the files with samples and the image archives they refer to."""
    tables = [entry for entry in entries if not contains_images(source, entry.uri)]
    archives = [entry for entry in entries if contains_images(source, entry.uri)]
    return tables, archives


def contains_images(source: Source, uri: str) -> bool:
    """Return whether a listed file is an archive with images, and not a table of samples."""
    has_tables_of_names = source.names_images and not source.lists_media
    return has_tables_of_names and is_archive(uri) and not is_table(source, uri)


def list_archives(files: Sequence[File]) -> list[SourceEntry]:
    """Return one entry for each archive among the files.

    The entry of a split tar names its first piece, and lists the other pieces as ``sidecars``.
    """
    pieces_by_archive: dict[str, list[File]] = {}
    for file in sorted(files):
        if is_archive(file.uri):
            match = PIECE.fullmatch(file.uri)
            archive = match["archive"] if match else file.uri
            pieces_by_archive.setdefault(archive, []).append(file)

    entries = []
    for pieces in pieces_by_archive.values():
        versions = [f"{piece.size_bytes}|{piece.version}" for piece in pieces]
        entry = SourceEntry(
            uri=pieces[0].uri,
            sidecars=tuple(piece.uri for piece in pieces[1:]),
            size_bytes=sum(piece.size_bytes for piece in pieces),
            version=digest(*versions),
        )
        entries.append(entry)
    return entries


class JoinedFile(io.RawIOBase):
    """A seekable, read-only view of several files as if they were concatenated."""

    def __init__(self, storage: Storage, uris: Sequence[str]) -> None:
        self.files = [storage.open(uri) for uri in uris]
        sizes = (file.seek(0, io.SEEK_END) for file in self.files)
        # The position at which each file starts, followed by the total size.
        self.starts = [0, *itertools.accumulate(sizes)]
        self.position = 0

    def seek(self, position: int, whence: int = io.SEEK_SET) -> int:
        self.position = position + (self.starts[-1] if whence == io.SEEK_END else 0)
        return self.position

    def tell(self) -> int:
        return self.position

    def read(self, size: int = -1) -> bytes:
        """Read up to ``size`` bytes across file boundaries, or everything if it is negative."""
        total_size = self.starts[-1]
        end = total_size if size < 0 else min(self.position + size, total_size)
        chunks = []
        while self.position < end:
            number, offset = self.find(self.position)
            self.files[number].seek(offset)
            chunk = self.files[number].read(end - self.position)
            if not chunk:
                break
            chunks.append(chunk)
            self.position += len(chunk)
        return b"".join(chunks)

    def find(self, position: int) -> tuple[int, int]:
        """Convert a position in the concatenation to (file index, byte offset in that file)."""
        number = bisect.bisect_right(self.starts, position, hi=len(self.files)) - 1
        return number, position - self.starts[number]

    def close(self) -> None:
        for file in self.files:
            file.close()
        super().close()


def index_images(source: Source, uris: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield a row of `samples` for each image in an archive, and a failed row if it is damaged.

    An image's key is the path that it would have after unpacking. If a path appears twice, the
    last member wins, as with ``tar -x``.

    Args:
        source: The source that contains the archive.
        uris: The archive's file, or all pieces of a split tar in order.
    """
    folder = posixpath.dirname(uris[0])
    images: dict[str, tuple[str, int, int]] = {}
    problem = None
    try:
        for name, uri, offset, length in list_members(source.storage, uris):
            _, suffix = split_name(name)
            if suffix in IMAGES:
                unpacked_path = posixpath.normpath(posixpath.join(folder, name))
                images[unpacked_path] = (uri, offset, length)
    except RefusedError as error:
        # The archive is unsafe, such as a ZIP bomb, so the images found so far are dropped too.
        images = {}
        problem = explain_missing(uris[0], error, "index")
    except (FileNotFoundError, *DAMAGED) as error:
        type_ = "bad_archive" if isinstance(error, ArchiveError) else "broken_tar"
        problem = failure("index", type_, f"{uris[0]}: {error}")

    for key, (uri, offset, length) in images.items():
        yield sample_row(source, key, uri, offset=offset, length=length)
    if problem:
        yield sample_row(source, f"{uris[0]}#broken", uris[0], error=problem)


def list_members(storage: SourceStorage, uris: Sequence[str]) -> Iterator[tuple[Any, ...]]:
    """Yield (member name, file to read, byte offset, byte length) for each member of an archive.

    ``uris`` is the archive's file, or all pieces of a split tar in order.
    """
    if table_suffix(uris[0]) == "zip":
        for uri, size, _ in storage.members(uris[0]):
            yield uri.removeprefix(f"{uris[0]}/"), uri, 0, size
        return

    reader: Any = JoinedFile(storage, uris)
    with reader as file:
        # `header_file` avoids downloading the members' data, but only works without compression.
        tar_file = file if compression_of(uris[0]) else header_file(storage, file)
        for _, _, member in iterate_members(tar_file):
            check_member(member.name)
            file_index, offset = file.find(member.offset_data)
            yield member.name, uris[file_index], offset, member.size


def find_members(
    storage: Storage, archives: TableRecord | None, paths: set[str]
) -> dict[str, dict[str, Any]]:
    """Look up images in the index of a source's archives.

    Args:
        storage: The workspace.
        archives: The table ``archives/<source>``, or None if the source has no archives.
        paths: The paths that the images would have after unpacking.

    Returns:
        The ``uri``, ``offset`` and ``length`` for each path that is in an archive.
    """
    if archives is None or not archives.parts:
        return {}
    part_files = tuple(archives.path(number) for number in range(len(archives.parts)))
    members = _read_members(storage, part_files)
    is_wanted = pc.is_in(members["key"], pa.array(sorted(paths), pa.string()))
    return {row.pop("key"): row for row in members.filter(is_wanted).to_pylist()}


@lru_cache(maxsize=1)
def _read_members(storage: Storage, files: tuple[str, ...]) -> pa.Table:
    """Read the index of archived images. It is cached because every batch of a source needs it."""
    columns = ["key", "uri", "offset", "length"]
    return pa.concat_tables(storage.read_table(file, columns) for file in files)
