"""Images in tars, to which the tables of a dataset refer by path.

A large tar is often published in pieces of equal size: ``a.tar.split.000``, ``a.tar.split.001``, …
They are read as one file. An image that continues in the next piece has the position of its start.
"""

import bisect
import io
import itertools
import posixpath
from collections.abc import Iterator, Sequence
from typing import Any

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.formats.file_types import split_name
from nextscale.pipelines.sources.formats.folder import IMAGES
from nextscale.pipelines.sources.formats.tar_members import DAMAGED, header_file, iterate_members
from nextscale.pipelines.sources.media import PIECE
from nextscale.pipelines.sources.source import Entry, File, Source, failure, sample_row


def list_archives(files: Sequence[File]) -> list[Entry]:
    """Return the tars, with the later pieces of each as its sidecars."""
    pieces: dict[str, list[File]] = {}
    for file in sorted(files):
        match = PIECE.fullmatch(file.uri)
        if match or file.uri.endswith(".tar"):
            pieces.setdefault(match["archive"] if match else file.uri, []).append(file)
    return [
        Entry(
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
        sizes = (storage.fs.size(storage.path(uri)) for uri in uris)
        self.starts = [0, *itertools.accumulate(sizes)]  # and the end of the last file
        self.files = [storage.open(uri) for uri in uris]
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


def index_images(source: Source, storage: Storage, uris: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield a row of `samples` for each image in a tar. Its key is the path after unpacking."""
    folder = posixpath.dirname(uris[0])
    images: dict[str, tuple[str, int, int]] = {}
    problem = None
    try:
        reader: Any = JoinedFile(storage, uris)
        with reader as file:
            for _, _, member in iterate_members(header_file(storage, file)):
                key = posixpath.normpath(posixpath.join(folder, member.name))
                if split_name(key)[1] in IMAGES:
                    number, offset = file.find(member.offset_data)
                    images[key] = uris[number], offset, member.size  # the last one, as in `tar -x`
    except (FileNotFoundError, *DAMAGED) as error:
        problem = failure("index", "broken_tar", f"{uris[0]}: {error}")
    for key, (uri, offset, length) in images.items():
        yield sample_row(source, key, uri, offset=offset, length=length)
    if problem:
        yield sample_row(source, f"{uris[0]}#broken", uris[0], error=problem)
