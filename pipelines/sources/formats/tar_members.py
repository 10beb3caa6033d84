"""List the members of a tar with the byte positions of their data, even if the tar is damaged.

`tarfile` parses the headers, but it ignores concatenated archives after the first one, and
allocates any amount of memory that a header requests. This module works around both problems.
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
from nextscale.pipelines.sources.limits import MAX_FILE_BYTES
from nextscale.pipelines.sources.media_files import MISSING, explain_missing
from nextscale.pipelines.sources.records import failure

# A small read, which covers the end of a sample and the start of the next, with their sidecars.
HEADER_BYTES = 8 << 10
SKIPPED_BYTES = 512 << 10  # Reading this much takes about as long as starting a new request.
BLOCK_BYTES = 16 << 20  # A large read, for tars with small members.
MAX_DAMAGES = 100  # After this many damaged positions, the rest of the file is skipped.
_MAX_REPORTED_DAMAGES = 3
_MAGIC_OFFSET = 257  # The position of the string "ustar" within a tar header.

# `tarfile` raises these errors for damaged headers.
DAMAGED = (tarfile.TarError, EOFError, ValueError, IndexError, OverflowError, RecursionError)


class HeaderFile:
    """A read buffer for scanning the headers of a tar in an object store.

    Large members are skipped, with one small request per header. Skipping a member smaller than
    `SKIPPED_BYTES` would not save time, so such tars are read in large blocks.
    """

    def __init__(self, file: BinaryIO) -> None:
        self.file = file
        self.size = file.seek(0, os.SEEK_END)
        self.position = 0
        self.block = b""  # The buffered bytes.
        self.start = 0  # The file offset of `block`.

    def tell(self) -> int:
        return self.position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self.position = offset + (self.size if whence == os.SEEK_END else 0)
        return self.position

    def read(self, size: int) -> bytes:
        """Read through the buffer. Refills are large after a short seek, and small otherwise."""
        block_end = self.start + len(self.block)
        is_buffered = self.start <= self.position <= self.position + size <= block_end
        if not is_buffered:
            is_near = bool(self.block) and 0 <= self.position - block_end < SKIPPED_BYTES
            self.start = self.file.seek(self.position)
            self.block = self.file.read(max(size, BLOCK_BYTES if is_near else HEADER_BYTES))

        offset = self.position - self.start
        data = self.block[offset : offset + size]
        self.position += len(data)
        return data


def header_file(storage: Storage, file: BinaryIO) -> BinaryIO:
    """Wrap a remote tar so that scanning its headers skips the data of large members.

    Local and compressed files are returned unchanged.
    """
    is_direct = storage.is_local or isinstance(file, Unpacked)
    return file if is_direct else cast(BinaryIO, HeaderFile(file))


class _LimitedReader:
    """A file wrapper that rejects the huge reads and invalid seeks that damaged headers cause."""

    def __init__(self, file: BinaryIO) -> None:
        self.file = file
        self.tell = file.tell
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
    """Yield (offset of the archive, open archive, member) for each file and link in a tar.

    Concatenated tars contain several archives. Links come after the files of their archive, and
    are resolved to their targets if possible. After a damaged header, reading resumes at the next
    valid one.

    Raises:
        tarfile.ReadError: After the last member, if the tar was damaged. It lists the positions.
    """
    size = file.seek(0, os.SEEK_END)
    position = 0
    next_archive_start = 0
    files: dict[str, tarfile.TarInfo] = {}
    damages = [] if size else ["the file is empty"]
    # Each iteration reads up to the end of an archive, or up to the next damaged header.
    while position < size and len(damages) < MAX_DAMAGES:
        archive_start = next_archive_start
        links = []
        try:
            tar = _open_archive(file, position)
            for member in tar:
                if member.size < 0 or member.offset < position:
                    raise tarfile.ReadError(f"{member.name} has an impossible size")
                # `tar.offset` is the next header's position, unless the member's size is wrong.
                is_inside = member.offset_data <= tar.offset <= size
                position = tar.offset if is_inside else member.offset_data
                if member.isfile():
                    files[posixpath.normpath(member.name)] = member
                    yield archive_start, tar, member
                elif member.issym() or member.islnk():
                    links.append(member)
            position = _find_next_archive(file, tar.offset)
            next_archive_start = position
        except DAMAGED as error:
            damages.append(f"damaged at byte {position:,} ({error})")
            position = _find_header(file, position + 1, size)

        for link in links:
            yield archive_start, tar, _resolve_link(link, files)
        if next_archive_start != archive_start:
            files = {}  # Links cannot refer to another archive.

    if damages:
        message = ", ".join(damages[:_MAX_REPORTED_DAMAGES])
        if len(damages) > _MAX_REPORTED_DAMAGES:
            message += ", …"
        raise tarfile.ReadError(message)


def _resolve_link(link: tarfile.TarInfo, files: dict[str, tarfile.TarInfo]) -> tarfile.TarInfo:
    """Return a link's target under the link's name. It remains a link if ``files`` lacks it."""
    # A symbolic link is relative to its own folder, and a hard link to the archive's root.
    folder = posixpath.dirname(link.name) if link.issym() else ""
    target = files.get(posixpath.normpath(posixpath.join(folder, link.linkname)))
    resolved = copy.copy(target or link)
    resolved.name = link.name
    return resolved


def _open_archive(file: BinaryIO, start: int) -> tarfile.TarFile:
    """Open an uncompressed tar at the header at byte ``start``, with limits on its reads."""
    reader: Any = _LimitedReader(file)
    reader.seek(start)
    return tarfile.open(fileobj=reader, mode="r:", errors="backslashreplace")


def _find_next_archive(file: BinaryIO, end: int) -> int:
    """Skip the zero blocks at ``end``, and return the next archive's offset or the file size.

    Raises ReadError if there is no zero block, because `tarfile` silently stops at damage.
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


def _find_header(file: BinaryIO, position: int, size: int) -> int:
    """Search a damaged tar from ``position`` for the next valid header, and return its offset.

    Returns the file ``size`` if there is none within `MAX_FILE_BYTES`, the largest allowed image.
    """
    overlap = tarfile.BLOCKSIZE - 1  # A header may span two reads.
    stop = min(position + MAX_FILE_BYTES, size)
    block = b""
    while position + len(block) < stop:
        file.seek(position + len(block))
        block += file.read(SKIPPED_BYTES)
        for magic in re.finditer(b"ustar", block):
            start = max(magic.start() - _MAGIC_OFFSET, 0)
            header = block[start : start + tarfile.BLOCKSIZE]
            with suppress(tarfile.HeaderError):  # A chance match fails the header's checksum.
                tarfile.TarInfo.frombuf(header, "utf-8", "replace")
                return position + start
        position += max(len(block) - overlap, 0)
        block = block[-overlap:]
    return size


def read_sparse(
    storage: Storage, uri: str, header: int
) -> tuple[bytes | None, dict[str, str] | None]:
    """Read a sparse tar member, whose content is not one contiguous byte range.

    Args:
        storage: The source's storage.
        uri: The tar's path.
        header: The byte offset of the member's header.

    Returns:
        Either (content, None), with zeros in the holes, or (None, row error).
    """
    try:
        with storage.open(uri) as file, _open_archive(file, header) as tar:
            member = tar.next()
            reader = None if member is None else tar.extractfile(member)
            return (reader.read() if reader else b""), None
    except MISSING as error:
        return None, explain_missing(uri, error)
    except DAMAGED as error:
        return None, failure("load", "truncated", f"{uri}: {error}")
