"""Access a video in a store: a whole file, or a range of bytes such as a member of a tar."""

import io
import os
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, BinaryIO, cast

from nextscale.infra.store.storage import Storage, version_of

# Read this far ahead. Decoders read small pieces in order, but also skip to other key frames.
AHEAD_BYTES = 2 << 20


@dataclass(frozen=True)
class VideoFile:
    """A video in the bytes [offset, offset + length) of a file."""

    root: str  # The folder or bucket that contains the file.
    uri: str  # The path of the file, relative to the root.
    offset: int | None = 0
    length: int | None = None  # None extends to the end of the file.
    # The index among the video streams. 0 selects the default or largest stream.
    stream: int | None = 0

    @classmethod
    def from_location(cls, location: Mapping[str, Any]) -> "VideoFile":
        """Return the video that a value of `schema.FILE_TYPE` refers to, without its span."""
        return cls(**{field.name: location[field.name] for field in fields(cls)})

    @property
    def _is_whole(self) -> bool:
        return not self.offset and self.length is None

    def local_path(self) -> str | None:
        """Return the path of a whole local file, which libraries can open; otherwise None."""
        storage = Storage(self.root)
        return storage.path(self.uri) if self._is_whole and storage.is_local else None

    def open(self) -> BinaryIO:
        """Open these bytes as a seekable file. Raises FileNotFoundError."""
        opened = Storage(self.root).open(self.uri, AHEAD_BYTES)
        if self._is_whole:
            return opened
        return cast(BinaryIO, _Window(opened, self.offset or 0, self.length))

    def num_bytes(self) -> int:
        """Return the size in bytes."""
        if self.length is not None:
            return self.length
        storage = Storage(self.root)
        return int(storage.fs.size(storage.path(self.uri))) - (self.offset or 0)

    def version(self) -> str:
        """Return a text that changes when the file is rewritten. Raises FileNotFoundError."""
        storage = Storage(self.root)
        info = storage.fs.info(storage.path(self.uri))
        # Copying may preserve the modification time of a local file, but not `created` (ctime).
        return f"{info['size']} {version_of(info)} {info.get('created')}"


class _Window(io.RawIOBase):
    """Presents a byte range of an open file as a file of its own."""

    def __init__(self, whole: BinaryIO, offset: int, length: int | None) -> None:
        self._whole = whole
        self._offset = offset
        size = whole.seek(0, os.SEEK_END) - offset
        self._length = max(0, size if length is None else min(length, size))
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._length}[whence]
        self._position = max(0, base + offset)
        return self._position

    def readinto(self, buffer: Any) -> int:
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def read(self, size: int | None = -1) -> bytes:
        remaining = max(0, self._length - self._position)
        size = remaining if size is None or size < 0 else min(size, remaining)
        self._whole.seek(self._offset + self._position)
        data = self._whole.read(size)
        self._position += len(data)
        return data

    def close(self) -> None:
        if not self.closed:
            self._whole.close()
        super().close()
