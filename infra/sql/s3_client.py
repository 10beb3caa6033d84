"""An S3 client for DuckDB that caches listings and byte ranges to save requests."""

import asyncio
import os
import threading
from collections import deque
from concurrent.futures import Future
from typing import Any, NamedTuple

from nextscale.infra.store.s3 import S3Client

SMALL_BYTES = 256 << 10  # Transferring this much takes about as long as one request.
# DuckDB 2.0 reads files up to this size as a whole in each thread, so such ranges are cached.
MAX_SHARED_BYTES = 2 << 20


class RequestedRange(NamedTuple):
    """A byte range of a file whose download has started."""

    path: str
    start: int
    end: int
    content: Future[bytes]


class ListedS3(S3Client):
    """Caches folder listings, because DuckDB asks for a file's size and date up to ten times.

    Small files are read as a whole. In larger files, each request reads ``ahead_bytes`` more than
    DuckDB has asked for. Files must not change while an instance exists.
    """

    cachable = False

    def __init__(self, ahead_bytes: int = 0) -> None:
        super().__init__(use_listings_cache=True)
        self.ahead_bytes = ahead_bytes
        self.files: dict[str, dict[str, Any]] = {}
        self.blocks: deque[RequestedRange] = deque(maxlen=64)
        self.lock = threading.Lock()

    def list_below(self, root: str) -> None:
        """Cache the listings of all folders below ``root``, if one response can hold them."""
        bucket, folder, _ = self.split_path(root)
        prefix = f"{folder}/" if folder else ""
        if not self.call_s3("list_objects_v2", Bucket=bucket, Prefix=prefix)["IsTruncated"]:
            self.find(root)  # This fills the listings cache as a side effect.

    async def _info(self, path: str, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Return a file's metadata from the listing of its folder, which is fetched once."""
        path = self._strip_protocol(path)
        if path not in self.files:
            entries = await self._lsdir(path.rpartition("/")[0])
            self.files |= {entry["name"]: entry for entry in entries if entry["type"] == "file"}
        return self.files.get(path) or await super()._info(path, refresh=True)

    def _open(self, path: str, *_: Any, **__: Any) -> "SharedFile":
        return SharedFile(self, path, self.info(path)["size"])

    def read_range(self, path: str, size: int, start: int, end: int) -> bytes:
        """Read a byte range, and reuse an earlier request if one covers it.

        Args:
            path: The file.
            size: The size of the whole file in bytes.
            start: The first byte to read.
            end: The exclusive end of the range.
        """
        with self.lock:  # Threads that need the same range share one request.
            block = self._find_or_request(path, size, start, end)
        return block.content.result()[start - block.start : end - block.start]

    def _find_or_request(self, path: str, size: int, start: int, end: int) -> RequestedRange:
        """Return a cached request that covers the range, or start a new one without waiting.

        ``size`` is the file's size in bytes. A small file is requested as a whole.
        """
        for block in self.blocks:
            if block.path == path and block.start <= start and end <= block.end:
                return block

        if size <= SMALL_BYTES:
            start = 0
            end = size
        else:
            end = min(end + self.ahead_bytes, size)
        request = self._cat_file(path, start=start, end=end)
        content = asyncio.run_coroutine_threadsafe(request, self.loop)
        block = RequestedRange(path, start, end, content)
        if end - start <= MAX_SHARED_BYTES:
            self.blocks.append(block)
        return block


class SharedFile(threading.local):
    """A read-only file with one position per thread, because DuckDB's threads share the object.

    In threads that DuckDB has created, Python resets thread-local attributes after each call.
    """

    def __init__(self, client: ListedS3, path: str, size: int) -> None:
        # `threading.local` calls this again in each thread.
        self.client = client
        self.path = path
        self.size = size
        self.position = 0

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self.position, os.SEEK_END: self.size}[whence]
        self.position = base + offset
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
