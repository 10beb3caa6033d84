"""Read compressed files and members of ZIP archives as if they were unpacked.

The positions in ``a.jsonl.gz`` are those of its content, and ``a.zip/b.jpg`` is a member of
``a.zip``. Nothing is written to disk. A compressed file can only be read from its start, so each
process keeps its last files open, and phases read the rows of a file in order.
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
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, BinaryIO, cast

from nextscale.infra.errors import StorageError
from nextscale.infra.store.storage import Storage, version_of

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

OPENERS: dict[str, Callable[[Any], Any]] = {
    "gz": gzip.open,
    "tgz": gzip.open,
    "zst": zstd.open,
    "zstd": zstd.open,
    "xz": lzma.open,
    "bz2": bz2.open,
}
MAX_EXPANSION = 200.0  # texts reach about 10
AHEAD_BYTES = 1 << 20  # of a request to an object store, and of a step of decompression

_FREE_BYTES = 64 << 10  # are added to the compressed size, so that small files may expand more
_KEPT_BYTES = 16 << 10  # before the position; `tarfile` goes back by a header
_MEMBER = re.compile(r"(.+?\.zip)/(.+)", re.IGNORECASE)
_DAMAGED = (OSError, EOFError, zlib.error, lzma.LZMAError, zstd.ZstdError, zipfile.BadZipFile)
_LOCK = threading.RLock()  # of the open files, which the threads of a worker share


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
    return bool(compression_of(uri) or _MEMBER.fullmatch(uri))


def check_member(name: str) -> None:
    """Raise RefusedError if unpacking would write this member outside the archive's folder."""
    if posixpath.normpath(name.replace("\\", "/")).partition("/")[0] in ("", ".."):
        raise RefusedError(f"the member {name[:200]!r} is outside the archive's folder")


def _check_expansion(size_bytes: int, stored_bytes: int, limit: float) -> None:
    if size_bytes > limit * (stored_bytes + _FREE_BYTES):
        raise RefusedError(
            f"it expands to more than {limit:g} times its size: if you trust it, raise "
            "`max_expansion` of the source"
        )


def _as_damage(error: Exception) -> ArchiveError:
    """Return the error of a library as ours. Raises faults of the store again."""
    if isinstance(error, ArchiveError):
        return error
    for cause in (error, error.__context__):  # zipfile replaces any OSError by BadZipFile
        if isinstance(cause, StorageError | PermissionError):
            raise cause from None
    if isinstance(error, ConnectionError | TimeoutError) or getattr(error, "errno", None):
        raise error
    # A checksum covers a whole file, and is only known at its end.
    is_altered = re.search("crc|checksum", str(error), re.IGNORECASE)
    note = ", so that what was read from it may be altered" if is_altered else ""
    return ArchiveError(f"it is damaged ({error}){note}: download it again")


class Unpacked(io.RawIOBase):
    """The content of a compressed ``file``. Going back far means decompressing it again.

    `read` returns all data before a damage, and then raises ArchiveError.
    """

    def __init__(self, file: Any, opener: Callable[[Any], Any], max_expansion: float) -> None:
        self.file, self.opener, self.max_expansion = file, opener, max_expansion
        self.position = 0
        self._restart()

    def _restart(self) -> None:
        self.file.seek(0)
        self.stream = self.opener(self.file)
        self.start, self.block = 0, b""  # the latest data, and their position
        self.damage: ArchiveError | None = None

    def _advance(self) -> bool:
        """Decompress the next block. Returns False at the end and at a damage."""
        try:
            more = b"" if self.damage else self.stream.read1(AHEAD_BYTES)
            end = self.start + len(self.block) + len(more)
            _check_expansion(end, self.file.tell(), self.max_expansion)
        except _DAMAGED as error:
            self.damage = _as_damage(error)
            return False
        self.block = self.block[-_KEPT_BYTES:] + more
        self.start = end - len(self.block)
        return bool(more)

    def read(self, size: int = -1) -> bytes:
        if self.position < self.start:
            self._restart()
        stop = sys.maxsize if size < 0 else self.position + size
        parts = []
        while self.position < stop:
            if self.position < self.start + len(self.block):
                parts.append(self.block[self.position - self.start : stop - self.start])
                self.position += len(parts[-1])
            elif not self._advance():
                break
        if self.damage and size and not parts:
            raise self.damage.with_traceback(None)
        return b"".join(parts)

    def readinto(self, buffer: Any) -> int:
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move the position. The end is that of the readable data. Raises RefusedError."""
        if whence == io.SEEK_END:
            while self._advance():
                pass
            if isinstance(self.damage, RefusedError):
                raise self.damage
        self.position = (0, self.position, self.start + len(self.block))[whence] + offset
        return self.position

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def close(self) -> None:
        self.file.close()
        super().close()


def stored_position(file: Any) -> int:
    """Return how many bytes of a file, as the storage lists it, have been read."""
    return int((file.file if isinstance(file, Unpacked) else file).tell())


@dataclass(frozen=True)
class SourceStorage(Storage):
    """The folder of a source. Reading a damaged or refused file gives ArchiveError."""

    max_expansion: float = MAX_EXPANSION

    def __getstate__(self) -> dict[str, Any]:
        return {"root": self.root, "max_expansion": self.max_expansion}

    def members(self, uri: str) -> list[tuple[str, int, str]]:
        """Return the files in a ZIP archive as `find` does. Their version is their checksum."""
        archive = _open_zip(self, uri, self.version(uri))
        files = {f"{uri}/{name}": member for name, member in archive.files.items()}
        return sorted((name, member.file_size, str(member.CRC)) for name, member in files.items())

    def version(self, uri: str) -> str:
        """Return a text that changes with a file, so that no outdated content is used."""
        return self._locate(uri)[2]

    def _locate(self, uri: str) -> tuple[str, str, str]:
        """Return the stored file, the name of the member in it or "", and the file's version."""
        match = _MEMBER.fullmatch(uri)
        info = self.fs.info(self.path(match[1])) if match else None
        if info is None or info["type"] != "file":  # a folder may be called a.zip
            match, info = None, self.fs.info(self.path(uri))
        version = f"{info['size']}|{version_of(info)}"
        return (match[1], match[2], version) if match else (uri, "", version)

    def open(self, relative: str, ahead_bytes: int = 0) -> BinaryIO:
        if not is_packed(relative):
            return super().open(relative, ahead_bytes)
        return cast(BinaryIO, self._unpack(*self._locate(relative)))

    def _unpack(self, uri: str, member: str, version: str) -> Any:
        file: Any
        if member:
            file = Unpacked(_open_zip(self, uri, version).open(member), lambda same: same, 1)
        else:
            file = super().open(uri, AHEAD_BYTES)
        suffix = compression_of(member or uri)
        return Unpacked(file, OPENERS[suffix], self.max_expansion) if suffix else file

    def read(
        self, relative: str, offset: int = 0, length: int = 0, timeout_s: float | None = None
    ) -> bytes:
        if not is_packed(relative):
            return super().read(relative, offset, length, timeout_s)
        with self.open(relative) as file:
            return _read_range(file, offset, length or sys.maxsize)

    def read_ranges(
        self, paths: Sequence[str], starts: Sequence[int], ends: Sequence[int]
    ) -> list[bytes | BaseException]:
        prefix = f"{self.root.rstrip('/')}/"
        uris = {path: path.removeprefix(prefix) for path in {*paths} if path.startswith(prefix)}
        uris = {path: uri for path, uri in uris.items() if is_packed(uri)}
        if not uris:
            return super().read_ranges(paths, starts, ends)
        ranges = list(zip(paths, starts, ends, strict=True))
        plain = [range_ for range_ in ranges if range_[0] not in uris]
        found = super().read_ranges(*zip(*plain, strict=True)) if plain else []
        contents = dict(zip(plain, found, strict=True))
        versions: dict[str, tuple[str, str, str]] = {}  # by stored file: one request for each
        for path, start, end in sorted({*ranges} - {*plain}):
            try:
                match = _MEMBER.fullmatch(uris[path])
                stored = match[1] if match else uris[path]
                if stored not in versions or (match and not versions[stored][1]):
                    versions[stored] = self._locate(uris[path])
                uri, member, version = versions[stored]
                with _LOCK:
                    file = _open_stream(self, uri, match[2] if match and member else "", version)
                    contents[path, start, end] = _read_range(file, start, end - start)
            except OSError as error:
                contents[path, start, end] = error
        return [contents[range_] for range_ in ranges]


def _read_range(file: BinaryIO, start: int, length: int) -> bytes:
    file.seek(start)
    data = file.read(min(length, sys.maxsize - start))
    if len(data) < length:
        file.read(1)  # raises if the data end at a damage
    return data


@lru_cache(maxsize=4)
def _open_stream(storage: SourceStorage, uri: str, member: str, version: str) -> BinaryIO:
    return cast(BinaryIO, storage._unpack(uri, member, version))


class _Zip:
    """A ZIP archive that has passed the checks. Raises ArchiveError."""

    def __init__(self, file: BinaryIO, max_expansion: float) -> None:
        try:
            self.archive = zipfile.ZipFile(file)
        except (*_DAMAGED, ValueError, NotImplementedError) as error:
            raise _as_damage(error) from None
        members = [member for member in self.archive.infolist() if not member.is_dir()]
        for member in members:
            check_member(member.filename)
            is_encrypted = member.flag_bits & 1
            if is_encrypted or member.compress_type not in (
                zipfile.ZIP_STORED,
                zipfile.ZIP_DEFLATED,
            ):
                raise ArchiveError("it uses a password or another method than Deflate: unpack it")
        size_bytes = sum(member.file_size for member in members)
        _check_expansion(size_bytes, file.seek(0, io.SEEK_END), max_expansion)
        self.files = {posixpath.normpath(member.filename): member for member in members}

    def open(self, name: str) -> Any:
        if name not in self.files:
            raise FileNotFoundError(name)
        try:
            return self.archive.open(self.files[name])
        except (*_DAMAGED, ValueError, NotImplementedError) as error:
            raise _as_damage(error) from None


@lru_cache(maxsize=8)
def _open_zip(storage: SourceStorage, uri: str, version: str) -> _Zip:
    return _Zip(Storage.open(storage, uri, AHEAD_BYTES), storage.max_expansion)
