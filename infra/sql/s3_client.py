"""The S3 client of DuckDB, with few requests."""

import asyncio
import os
import threading
from collections import deque
from concurrent.futures import Future
from typing import Any, NamedTuple

from nextscale.infra.store.s3 import S3Client

SMALL_BYTES = 256 << 10  # take about as long to transfer as a request
MAX_SHARED_BYTES = 2 << 20  # DuckDB 2.0 reads files up to this size as a whole, in each thread


class RequestedRange(NamedTuple):
    """A range of a file that was requested."""

    path: str
    start: int
    end: int
    content: Future[bytes]


class ListedS3(S3Client):
    """Lists the folder of a file once, because DuckDB requests its size and date up to ten times.

    Small files are read as a whole. In others, each request reads ``ahead_bytes`` more than DuckDB
    has requested. Files must not change while an instance exists.
    """

    cachable = False

    def __init__(self, ahead_bytes: int = 0) -> None:
        super().__init__(use_listings_cache=True)
        self.ahead_bytes = ahead_bytes
        self.files: dict[str, dict[str, Any]] = {}
        self.blocks: deque[RequestedRange] = deque(maxlen=64)
        self.lock = threading.Lock()

    def list_below(self, root: str) -> None:
        """List all folders of a small store at once, instead of each when it is needed."""
        bucket, folder, _ = self.split_path(root)
        prefix = f"{folder}/" if folder else ""
        if not self.call_s3("list_objects_v2", Bucket=bucket, Prefix=prefix)["IsTruncated"]:
            self.find(root)

    async def _info(self, path: str, *args: Any, **kwargs: Any) -> dict[str, Any]:
        path = self._strip_protocol(path)
        if path not in self.files:
            entries = await self._lsdir(path.rpartition("/")[0])
            self.files |= {entry["name"]: entry for entry in entries if entry["type"] == "file"}
        return self.files.get(path) or await super()._info(path, refresh=True)

    def _open(self, path: str, *_: Any, **__: Any) -> "SharedFile":
        return SharedFile(self, path, self.info(path)["size"])

    def read_range(self, path: str, size: int, start: int, end: int) -> bytes:
        """Return a range of a file with ``size`` bytes, if possible from earlier requests."""
        with self.lock:  # other threads wait for the request of the first
            known = (b for b in self.blocks if b.path == path and b.start <= start and end <= b.end)
            block = next(known, None)
            if block is None:
                is_small = size <= SMALL_BYTES
                first, last = (0, size) if is_small else (start, min(end + self.ahead_bytes, size))
                request = self._cat_file(path, start=first, end=last)
                content = asyncio.run_coroutine_threadsafe(request, self.loop)
                block = RequestedRange(path, first, last, content)
                if last - first <= MAX_SHARED_BYTES:
                    self.blocks.append(block)
        return block.content.result()[start - block.start : end - block.start]


class SharedFile(threading.local):
    """A file for reading, whose position is separate in each thread, because DuckDB shares it.

    Python forgets the attributes in DuckDB's threads after each call.
    """

    def __init__(self, client: ListedS3, path: str, size: int) -> None:  # runs in each thread
        self.client, self.path, self.size, self.position = client, path, size, 0

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self.position = offset + (0, self.position, self.size)[whence]
        return self.position

    def tell(self) -> int:
        return self.position

    def read(self, length: int = -1) -> bytes:
        start = self.position
        self.position = min(start + length, self.size) if length >= 0 else self.size
        if start >= self.position:
            return b""
        return self.client.read_range(self.path, self.size, start, self.position)

    def seekable(self) -> bool:
        return True

    def close(self) -> None:
        pass
