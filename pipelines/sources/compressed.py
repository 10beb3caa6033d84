"""Read compressed files and members of ZIP archives as if they were unpacked.

Offsets in ``a.jsonl.gz`` refer to its decompressed content, and the path ``a.zip/b.jpg`` names a
member of ``a.zip``. Nothing is written to disk. A compressed file can only be read sequentially, so
each process keeps its most recent files open, and phases read a file's rows in order.
"""

import bz2
import gzip
import io
import lzma
import posixpath
import re
import sys
import threading
import zipfile
import zlib
from collections.abc import Callable, Sequence
from compression import zstd
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, BinaryIO, cast

from nextscale.infra.errors import StorageError, StoreUnavailableError
from nextscale.infra.store.storage import Storage, version_of
from nextscale.infra.text import AUTO

OPENERS: dict[str, Callable[[Any], Any]] = {
    "gz": gzip.open,
    "tgz": gzip.open,
    "zst": zstd.open,
    "zstd": zstd.open,
    "xz": lzma.open,
    "bz2": bz2.open,
}
MAX_EXPANSION = 200.0  # Ordinary text expands by a factor of about 10.
AHEAD_BYTES = 1 << 20  # The size of one object store request, and of one decompression step.
JOIN_VOLUMES = "join them with `zip -s 0 NAME.zip --out ../whole.zip`, or unpack them"

# This is added to the compressed size in the expansion check, so that small files may expand more.
_SIZE_ALLOWANCE_BYTES = 64 << 10
# This much earlier data stays buffered, because `tarfile` seeks backwards by one header.
_LOOKBACK_BYTES = 16 << 10
_ZIP_MEMBER = re.compile(r"(?P<archive>.+?\.zip)/(?P<member>.+)", re.IGNORECASE)
_UTF8_FLAG = 1 << 11
_WINDOWS = 0  # This value of `ZipInfo.create_system` also stands for MS-DOS.
_ZIP_END = b"PK\x05\x06"  # In the last record of an archive, the number of its volume follows.
_ZIP_END_BYTES = 22  # This is the size of that record, unless the archive has a comment.
_DAMAGED = (OSError, EOFError, zlib.error, lzma.LZMAError, zstd.ZstdError, zipfile.BadZipFile)
_OPEN_FILES_LOCK = threading.RLock()  # All threads of a worker share the cached open files.


class ArchiveError(OSError, ValueError):
    """A compressed file is damaged or refused."""


class RefusedError(ArchiveError):
    """A compressed file expands too much, or has members outside its folder."""


def compression_of(uri: str) -> str:
    """Return the extension of a compressed file, such as ``gz``, or "" for other files."""
    suffix = uri.rpartition(".")[2].lower()
    return suffix if suffix in OPENERS else ""


def is_packed(uri: str) -> bool:
    """Return whether a file is compressed, or in a ZIP archive."""
    return bool(compression_of(uri) or _ZIP_MEMBER.fullmatch(uri))


def check_member(name: str) -> None:
    """Raise RefusedError if unpacking would write this member outside the archive's folder."""
    normalized = posixpath.normpath(name.replace("\\", "/"))
    top_folder = normalized.partition("/")[0]  # This is empty for an absolute path.
    if top_folder in ("", ".."):
        raise RefusedError(f"the member {name[:200]!r} is outside the archive's folder")


def _check_expansion(size_bytes: int, stored_bytes: int, limit: float) -> None:
    """Raise RefusedError if a file unpacks to more than about ``limit`` times its stored size."""
    if size_bytes > limit * (stored_bytes + _SIZE_ALLOWANCE_BYTES):
        raise RefusedError(
            f"it expands to more than {limit:g} times its size: if you trust it, raise "
            "`max_expansion` of the source"
        )


def _to_archive_error(error: Exception) -> ArchiveError:
    """Convert a decompression error to ArchiveError.

    Storage and network errors are raised instead, because they do not mean that the file is bad.
    """
    if isinstance(error, ArchiveError):
        return error
    for cause in (error, error.__context__):  # `zipfile` replaces any OSError with BadZipFile.
        if isinstance(cause, StorageError | PermissionError):
            raise cause from None
    if isinstance(error, ConnectionError | TimeoutError) or getattr(error, "errno", None):
        raise error

    # A checksum is only verified at the end of the file, after earlier data have been used.
    is_altered = re.search("crc|checksum", str(error), re.IGNORECASE)
    note = ", so that what was read from it may be altered" if is_altered else ""
    return ArchiveError(f"it is damaged ({error}){note}: download it again")


class Unpacked(io.RawIOBase):
    """A seekable view of a compressed file's content.

    Seeking far backwards restarts the decompression. If the file is damaged, `read` first returns
    all intact data and then raises ArchiveError.

    Args:
        file: The compressed file, opened in binary mode.
        opener: A function such as `gzip.open`, which wraps the file in a decompressing stream.
        max_expansion: The highest allowed ratio of decompressed to compressed bytes.
    """

    def __init__(self, file: Any, opener: Callable[[Any], Any], max_expansion: float) -> None:
        self.file = file
        self.opener = opener
        self.max_expansion = max_expansion
        self.position = 0
        self._restart()

    def _restart(self) -> None:
        """Start decompressing from the beginning of the file."""
        self.file.seek(0)
        self.stream = self.opener(self.file)
        self.block = b""  # The most recently decompressed data.
        self.start = 0  # The offset of `block` in the decompressed content.
        self.damage: ArchiveError | None = None

    def _advance(self) -> bool:
        """Decompress the next block. Return False if the file has ended or is damaged."""
        try:
            new_data = b"" if self.damage else self.stream.read1(AHEAD_BYTES)
            end = self.start + len(self.block) + len(new_data)
            _check_expansion(end, self.file.tell(), self.max_expansion)
        except _DAMAGED as error:
            self.damage = _to_archive_error(error)
            return False
        # Keep the tail of the previous block, so that a short backward seek needs no restart.
        self.block = self.block[-_LOOKBACK_BYTES:] + new_data
        self.start = end - len(self.block)
        return bool(new_data)

    def read(self, size: int = -1) -> bytes:
        """Read up to ``size`` decompressed bytes. Raises ArchiveError if no intact data remain."""
        # `block` buffers the content from offset `start` on. Earlier data require a restart.
        if self.position < self.start:
            self._restart()

        stop = sys.maxsize if size < 0 else self.position + size
        chunks = []
        while self.position < stop:
            if self.position < self.start + len(self.block):
                chunks.append(self.block[self.position - self.start : stop - self.start])
                self.position += len(chunks[-1])
            elif not self._advance():
                break

        if self.damage and size and not chunks:
            raise self.damage.with_traceback(None)
        return b"".join(chunks)

    def readinto(self, buffer: Any) -> int:
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move to an offset in the decompressed content.

        Seeking from the end decompresses the whole file, and raises RefusedError if it expands
        too much. A damaged file ends after its last intact byte.
        """
        if whence == io.SEEK_END:
            while self._advance():
                pass
            if isinstance(self.damage, RefusedError):
                raise self.damage
            offset += self.start + len(self.block)
        elif whence == io.SEEK_CUR:
            offset += self.position
        self.position = offset
        return self.position

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def close(self) -> None:
        self.file.close()
        super().close()


def stored_position(file: Any) -> int:
    """Return the read position in the stored file. For a compressed file, it counts raw bytes."""
    stored_file = file.file if isinstance(file, Unpacked) else file
    return int(stored_file.tell())


@dataclass(frozen=True)
class SourceStorage(Storage):
    """A storage that transparently decompresses files and reads members of ZIP archives.

    Reading a damaged or refused file raises ArchiveError.
    """

    max_expansion: float = MAX_EXPANSION
    encoding: str = AUTO  # The code page of names in ZIP archives that are not UTF-8.

    def __getstate__(self) -> dict[str, Any]:
        return {"root": self.root, "max_expansion": self.max_expansion, "encoding": self.encoding}

    def members(self, uri: str) -> list[tuple[str, int, str]]:
        """Return the sorted (path, size in bytes, checksum) of the files in a ZIP archive."""
        archive = _open_zip(self, uri, self.version(uri))
        files = {f"{uri}/{name}": member for name, member in archive.files.items()}
        return sorted((name, member.file_size, str(member.CRC)) for name, member in files.items())

    def version(self, uri: str) -> str:
        """Return a string that changes whenever the file does, for use in cache keys."""
        _, _, version = self._locate(uri)
        return version

    def list_names_in_code_page(self, uri: str) -> list[str]:
        """Return all paths in the ZIP archive around a file, or none if its names are UTF-8."""
        if not _ZIP_MEMBER.fullmatch(uri):
            return []
        stored, member, version = self._locate(uri)
        if not member or _open_zip(self, stored, version).codec == "utf-8":
            return []
        return [path for path, _, _ in self.members(stored)]

    def stored_size(self, uri: str) -> int:
        """Return the size of a file or ZIP member in bytes, as a listing reports it."""
        stored, member, version = self._locate(uri)
        if member:
            return _open_zip(self, stored, version).find(member).file_size
        return int(self.fs.size(self.path(uri)))

    def _locate(self, uri: str) -> tuple[str, str, str]:
        """Resolve a path to (stored file, ZIP member name or "", version of the stored file)."""
        match = _ZIP_MEMBER.fullmatch(uri)
        info = self.fs.info(self.path(match["archive"])) if match else None
        if info is None or info["type"] != "file":  # An ordinary folder may be called a.zip.
            match = None
            info = self.fs.info(self.path(uri))

        version = f"{info['size']}|{version_of(info)}"
        if match:
            return match["archive"], match["member"], version
        return uri, "", version

    def open(self, relative: str, ahead_bytes: int = 0) -> BinaryIO:
        """Open a file for reading, and decompress it if it is compressed or in a ZIP archive."""
        if not is_packed(relative):
            return super().open(relative, ahead_bytes)
        uri, member, version = self._locate(relative)
        return cast(BinaryIO, self._unpack(uri, member, version))

    def _unpack(self, uri: str, member: str, version: str) -> Any:
        """Open the decompressed content of the file ``uri``, or of its ZIP ``member`` if given."""
        file: Any
        if member:
            # `zipfile` already decompresses. The wrapper only adds buffering and error handling.
            member_file = _open_zip(self, uri, version).open(member)
            file = Unpacked(member_file, opener=lambda stream: stream, max_expansion=1)
        else:
            file = super().open(uri, AHEAD_BYTES)
        suffix = compression_of(member or uri)
        return Unpacked(file, OPENERS[suffix], self.max_expansion) if suffix else file

    def read(
        self, relative: str, offset: int = 0, length: int = 0, timeout_s: float | None = None
    ) -> bytes:
        """Read ``length`` bytes of the decompressed content at ``offset``. 0 reads to the end."""
        if not is_packed(relative):
            return super().read(relative, offset, length, timeout_s)
        with self.open(relative) as file:
            return _read_range(file, offset, length or sys.maxsize)

    def read_ranges(
        self, paths: Sequence[str], starts: Sequence[int], ends: Sequence[int]
    ) -> list[bytes | BaseException]:
        """Return the decompressed bytes of each range, or the exception from reading it.

        Ranges in compressed files are read in ascending order, which needs only one pass per file.
        """
        # Packed files are compressed or in a ZIP archive. The base class reads all others.
        prefix = f"{self.root.rstrip('/')}/"
        uris = {path: path.removeprefix(prefix) for path in set(paths) if path.startswith(prefix)}
        packed_uris = {path: uri for path, uri in uris.items() if is_packed(uri)}
        if not packed_uris:
            return super().read_ranges(paths, starts, ends)

        ranges = list(zip(paths, starts, ends, strict=True))
        plain_ranges = [
            (path, start, end) for path, start, end in ranges if path not in packed_uris
        ]
        contents: dict[tuple[str, int, int], bytes | BaseException] = {}
        if plain_ranges:
            plain_paths, plain_starts, plain_ends = zip(*plain_ranges, strict=True)
            plain_contents = super().read_ranges(plain_paths, plain_starts, plain_ends)
            contents = dict(zip(plain_ranges, plain_contents, strict=True))

        # Locating a file costs a request, so it is done only once per stored file.
        versions: dict[str, str] = {}
        for path, start, end in sorted(set(ranges) - set(plain_ranges)):
            try:
                match = _ZIP_MEMBER.fullmatch(packed_uris[path])
                uri = match["archive"] if match else packed_uris[path]
                member = match["member"] if match else ""
                if uri not in versions:
                    uri, member, version = self._locate(packed_uris[path])
                    versions[uri] = version
                with _OPEN_FILES_LOCK:
                    file = _open_stream(self, uri, member, versions[uri])
                    contents[path, start, end] = _read_range(file, start, end - start)
            except StoreUnavailableError:  # Callers take a returned error for the fault of a file.
                raise
            except OSError as error:
                contents[path, start, end] = error
        return [contents[range_] for range_ in ranges]


def _read_range(file: BinaryIO, start: int, length: int) -> bytes:
    """Read a byte range of an unpacked file. Raises ArchiveError if damage cuts it short."""
    file.seek(start)
    data = file.read(min(length, sys.maxsize - start))
    if len(data) < length:
        file.read(1)  # This raises for a damaged file, but not at the regular end.
    return data


@lru_cache(maxsize=4)
def _open_stream(storage: SourceStorage, uri: str, member: str, version: str) -> BinaryIO:
    """Open a compressed file and keep it open, so that later reads resume the decompression."""
    return cast(BinaryIO, storage._unpack(uri, member, version))


class _Zip:
    """An open ZIP archive. The constructor raises ArchiveError if it is damaged or unsafe."""

    def __init__(self, file: BinaryIO, max_expansion: float, encoding: str) -> None:
        try:
            _refuse_volume(file)
            self.archive = zipfile.ZipFile(file)
        except (*_DAMAGED, ValueError, NotImplementedError) as error:
            raise _to_archive_error(error) from None

        members = [member for member in self.archive.infolist() if not member.is_dir()]
        self.codec, names = _decode_names(members, encoding)
        for name, member in zip(names, members, strict=True):
            check_member(name)
            is_encrypted = member.flag_bits & 1
            is_supported = member.compress_type in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)
            if is_encrypted or not is_supported:
                raise ArchiveError("it uses a password or another method than Deflate: unpack it")

        size_bytes = sum(member.file_size for member in members)
        _check_expansion(size_bytes, file.seek(0, io.SEEK_END), max_expansion)
        self.files = dict(zip(map(posixpath.normpath, names), members, strict=True))

    def find(self, name: str) -> zipfile.ZipInfo:
        """Return a member. Raises FileNotFoundError if it is missing."""
        try:
            # The samples of a tag may have been indexed with the names of code page 437.
            return self.files.get(name) or self.archive.getinfo(name)
        except KeyError:
            raise FileNotFoundError(name) from None

    def open(self, name: str) -> Any:
        """Open a member. Raises FileNotFoundError if it is missing, and ArchiveError if damaged."""
        member = self.find(name)
        try:
            return self.archive.open(member)
        except (*_DAMAGED, ValueError, NotImplementedError) as error:
            raise _to_archive_error(error) from None


def _refuse_volume(file: BinaryIO) -> None:
    """Raise ArchiveError if a ZIP archive is the last of several volumes."""
    file.seek(max(file.seek(0, io.SEEK_END) - _ZIP_END_BYTES, 0))
    end = file.read(_ZIP_END_BYTES)
    # ZIP64 may write the highest number here, and has the real one in another record.
    if end.startswith(_ZIP_END) and end[4:6] not in (b"\0\0", b"\xff\xff"):
        raise ArchiveError(f"it is the last of several volumes: {JOIN_VOLUMES}")


def _decode_names(members: Sequence[zipfile.ZipInfo], encoding: str) -> tuple[str, list[str]]:
    """Return the codec of the names, and the names: UTF-8, ``encoding``, or ZIP's code page 437.

    Info-ZIP and macOS write UTF-8 without its flag, and Windows writes its own code page.
    """

    def decode(member: zipfile.ZipInfo, codec: str) -> str:
        # `zipfile` replaces `filename` if an extra field has the name in Unicode.
        is_known = member.flag_bits & _UTF8_FLAG or member.filename != member.orig_filename
        return member.filename if is_known else member.filename.encode("cp437").decode(codec)

    codecs = ["utf-8"] if encoding == AUTO else ["utf-8", encoding]
    if all(member.create_system == _WINDOWS for member in members):
        codecs.reverse()  # A few short names in a code page such as GBK may also be valid UTF-8.
    for codec in codecs:
        with suppress(UnicodeError):
            return codec, [decode(member, codec) for member in members]
    return "cp437", [member.filename for member in members]


@lru_cache(maxsize=8)
def _open_zip(storage: SourceStorage, uri: str, version: str) -> _Zip:
    """Open and cache a ZIP archive. ``version`` invalidates the cache when the file changes."""
    return _Zip(Storage.open(storage, uri, AHEAD_BYTES), storage.max_expansion, storage.encoding)
