"""Members of tars, also of damaged ones, with the position of their data.

`tarfile` reads the headers. It does not report archives after the first one in a file, and
allocates any amount of memory that a header requests.
"""

import copy
import os
import posixpath
import re
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, BinaryIO, cast

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.compressed import Unpacked
from nextscale.pipelines.sources.media_files import MAX_FILE_BYTES, MISSING, explain_missing
from nextscale.pipelines.sources.source import failure

HEADER_BYTES = 8 << 10  # the end of a sample and the start of the next one, with their sidecars
SKIPPED_BYTES = 512 << 10
BLOCK_BYTES = 16 << 20
MAX_DAMAGES = 100  # in a file, before the rest is skipped

# `tarfile` raises them for damaged headers.
DAMAGED = (tarfile.TarError, EOFError, ValueError, IndexError, OverflowError, RecursionError)


class HeaderFile:
    """A tar in an object store, of which only the headers are read if its members are large.

    A request takes as long as reading `SKIPPED_BYTES`, so small members are read, too.
    """

    def __init__(self, file: BinaryIO) -> None:
        self.file = file
        self.size = file.seek(0, os.SEEK_END)
        self.position = self.start = 0
        self.block = b""  # the bytes from `start`

    def tell(self) -> int:
        return self.position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self.position = offset + (self.size if whence == os.SEEK_END else 0)
        return self.position

    def read(self, size: int) -> bytes:
        first, end = self.position, self.start + len(self.block)
        if not self.start <= first <= first + size <= end:
            is_near = self.block and 0 <= first - end < SKIPPED_BYTES
            self.start = self.file.seek(first)
            self.block = self.file.read(max(size, BLOCK_BYTES if is_near else HEADER_BYTES))
        offset = first - self.start
        data = self.block[offset : offset + size]
        self.position += len(data)
        return data


def header_file(storage: Storage, file: BinaryIO) -> BinaryIO:
    """Return a file for `iterate_members` that reads little from an object store."""
    is_direct = storage.is_local or isinstance(file, Unpacked)
    return file if is_direct else cast(BinaryIO, HeaderFile(file))


class _LimitedReader:
    """A file of which only `MAX_FILE_BYTES` can be read at once, and nothing past its end."""

    def __init__(self, file: BinaryIO) -> None:
        self.file, self.tell = file, file.tell
        self.size = file.seek(0, os.SEEK_END)

    def seek(self, position: int) -> int:
        if not 0 <= position <= self.size:
            raise tarfile.ReadError(f"a header refers to byte {position:,} of {self.size:,}")
        return self.file.seek(position)

    def read(self, size: int) -> bytes:
        if not 0 <= size <= MAX_FILE_BYTES:
            raise tarfile.ReadError(f"a header requests {size:,} bytes")
        return self.file.read(size)


def iterate_members(file: BinaryIO) -> Iterator[tuple[int, tarfile.TarFile, tarfile.TarInfo]]:
    """Yield the start of the archive, the archive and its member for all files in a tar.

    Concatenated tars contain several archives. A link has the position of the file that it refers
    to, or remains a link if the archive does not contain this file. After a damaged header, the
    next valid one is searched. Raises ReadError with the damaged positions after the last member.
    """
    size = file.seek(0, os.SEEK_END)
    start = position = 0
    files: dict[str, tarfile.TarInfo] = {}
    damages = [] if size else ["the file is empty"]
    while position < size and len(damages) < MAX_DAMAGES:
        archive, links = start, []
        try:
            tar = _open(file, position)
            for member in tar:
                if member.size < 0 or member.offset < position:
                    raise tarfile.ReadError(f"{member.name} has an impossible size")
                is_inside = member.offset_data <= tar.offset <= size
                position = tar.offset if is_inside else member.offset_data
                if member.isfile():
                    files[posixpath.normpath(member.name)] = member
                    yield archive, tar, member
                elif member.issym() or member.islnk():
                    links.append(member)
            start = position = _find_next_archive(file, tar.offset)
        except DAMAGED as error:
            damages.append(f"damaged at byte {position:,} ({error})")
            position = _find_header(file, position + 1, size)
        for link in links:
            folder = posixpath.dirname(link.name) if link.issym() else ""
            target = files.get(posixpath.normpath(posixpath.join(folder, link.linkname)))
            resolved = copy.copy(target or link)
            resolved.name = link.name
            yield archive, tar, resolved
        files = files if start == archive else {}
    if damages:
        raise tarfile.ReadError(", ".join(damages[:3]) + ", …" * (len(damages) > 3))


def _open(file: BinaryIO, start: int) -> tarfile.TarFile:
    reader: Any = _LimitedReader(file)
    reader.seek(start)
    return tarfile.open(fileobj=reader, mode="r:", errors="backslashreplace")


def _find_next_archive(file: BinaryIO, end: int) -> int:
    """Return the position of the archive after the one that ends at ``end``, or the file's size.

    Raises ReadError if there is no end mark, because `tarfile` stops at damage without an error.
    """
    file.seek(end)
    block = file.read(tarfile.BLOCKSIZE)
    if block != bytes(tarfile.BLOCKSIZE):
        raise tarfile.ReadError("no header or end mark")
    while block:
        if any(block):
            return end
        end += len(block)
        block = file.read(tarfile.BLOCKSIZE)
    return end


def _find_header(file: BinaryIO, first: int, size: int) -> int:
    """Return the position of the next valid header, or ``size`` if no image can be that long."""
    block = b""
    stop = min(first + MAX_FILE_BYTES, size)
    while first + len(block) < stop:
        file.seek(first + len(block))
        block += file.read(SKIPPED_BYTES)
        for magic in re.finditer(b"ustar", block):
            start = max(magic.start() - 257, 0)
            with suppress(tarfile.HeaderError):  # such as a wrong checksum
                tarfile.TarInfo.frombuf(block[start : start + 512], "utf-8", "replace")
                return first + start
        first += max(len(block) - 511, 0)
        block = block[-511:]
    return size


def read_sparse(
    storage: Storage, uri: str, header: int
) -> tuple[bytes | None, dict[str, str] | None]:
    """Return the content of the member with this header, with its holes, or an error."""
    try:
        with storage.open(uri) as file, _open(file, header) as tar:
            member = tar.next()
            reader = None if member is None else tar.extractfile(member)
            return (reader.read() if reader else b""), None
    except MISSING as error:
        return None, explain_missing(uri, error)
    except DAMAGED as error:
        return None, failure("load", "truncated", f"{uri}: {error}")
