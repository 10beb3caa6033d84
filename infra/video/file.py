"""Access a video in a store: a whole file, or a range of bytes such as a member of a tar."""

import io
import os
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, BinaryIO, cast

from nextscale.infra.store.storage import Storage

AHEAD_BYTES = 2 << 20  # decoders read small pieces in order, and skip to other key frames


@dataclass(frozen=True)
class VideoFile:
    """A video in the bytes [offset, offset + length) of a file."""

    root: str  # of the store
    uri: str  # relative to the root
    offset: int | None = 0
    length: int | None = None  # None: to the end of the file
    stream: int | None = 0  # index among the video streams; 0: the default or largest one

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


class _Window(io.RawIOBase):
    """A range of bytes of an open file, as a file."""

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
        origin = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._length}[whence]
        self._position = max(0, origin + offset)
        return self._position

    def readinto(self, buffer: Any) -> int:
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def read(self, size: int | None = -1) -> bytes:
        left = max(0, self._length - self._position)
        size = left if size is None or size < 0 else min(size, left)
        self._whole.seek(self._offset + self._position)
        data = self._whole.read(size)
        self._position += len(data)
        return data

    def close(self) -> None:
        if not self.closed:
            self._whole.close()
        super().close()
