"""The fsspec client for Google's and Azure's stores, built from a few requests of their drivers.

The file systems of gcsfs and adlfs do not keep the contract of `providers`. For example, both
report a file as missing during an outage, and neither raises PermissionError for a forbidden file.
"""

import asyncio
import errno
import io
import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from http import HTTPStatus
from typing import Any, BinaryIO, Protocol

from fsspec.asyn import AsyncFileSystem, sync
from fsspec.spec import AbstractBufferedFile

from nextscale.infra.store.outages import OVERLOADED, Retries
from nextscale.infra.store.providers import Provider
from nextscale.infra.store.refusals import (
    credentials_error,
    recent_reads,
    require_readable_neighbour,
)

CHUNK_BYTES = 32 << 20  # Larger files are copied in chunks, so that a retry repeats only one.
PAGE_ENTRIES = 1000
CONCURRENT_DELETES = 64
MAX_REASON_CHARS = 200
ABSENT = "0"  # As the expected ETag of a write, this requires that the file does not exist.
NO_ANSWER = 0  # This replaces the HTTP status if the connection has failed.

Entry = dict[str, Any]
"""The ``key``, ``type`` and ``size`` of a file or folder. Files add ``etag`` and ``mtime``."""


class Bucket(Protocol):
    """The requests to one bucket. They are not retried, and raise the errors of the driver."""

    host: str

    def status_of(self, error: Exception) -> int | None:
        """Return the HTTP status for an error, `NO_ANSWER`, or None for a bug."""

    async def keeps_deleted_files(self, key: str) -> bool:
        """Return whether versioning or soft delete is on. ``key`` names any existing file."""

    async def stat(self, key: str) -> Entry:
        """Return the metadata of a file."""

    async def list_page(
        self, prefix: str, is_deep: bool, limit: int, token: str | None
    ) -> tuple[list[Entry], str | None]:
        """Return a page of the entries below ``prefix``, and the token of the next page."""

    async def read(self, key: str, start: int, end: int | None) -> bytes:
        """Return a byte range, whose end is exclusive."""

    async def write(self, key: str, data: bytes, expected_etag: str | None) -> None:
        """Write a file with one request. Without an expected ETag, the write is unconditional."""

    async def start_upload(self, key: str) -> str:
        """Return the id of a new upload in chunks."""

    async def write_chunk(self, key: str, upload: str, data: bytes, start: int, size: int) -> None:
        """Upload the next chunk of a file with ``size`` bytes. The last chunk creates the file."""

    async def copy(self, key: str, target_key: str) -> None:
        """Copy a file within the bucket."""

    async def delete(self, key: str, expected_etag: str | None = None) -> None:
        """Delete a file. Without an expected ETag, the deletion is unconditional."""


class CloudClient(AsyncFileSystem):
    """Retries requests during an outage, and reports all faults of the store as OSError."""

    def __init__(self, scheme: str, provider: Provider, open_bucket: Callable[[str], Bucket]):
        super().__init__(use_listings_cache=False)
        self.protocol = scheme  # DuckDB only allows paths with the same scheme as the workspace.
        self.provider = provider
        self._open_bucket = open_bucket
        self._buckets: dict[str, Bucket] = {}

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        scheme, separator, rest = path.partition("://")
        return (rest if separator and "/" not in scheme else path).rstrip("/")

    def _locate(self, path: str) -> tuple[Bucket, str]:
        """Return the bucket and the key of a path."""
        name, _, key = self._strip_protocol(path).partition("/")
        if name not in self._buckets:
            self._buckets[name] = self._open_bucket(name)
        return self._buckets[name], key

    async def _send[T](self, path: str, request: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """Call a method of the bucket of ``path`` until the store answers, or `Retries` ends."""
        bucket, _ = self._locate(path)
        retries = Retries(self.provider, bucket.host)
        while True:
            try:
                answer = await request(*arguments)
            except Exception as error:
                status = bucket.status_of(error)
                if status is None:
                    raise
                reason = type(error).__name__
                if status != NO_ANSWER:
                    reason = f"{status} {summarize_error(error)}"
                    retries.record_answer(is_overloaded=status in OVERLOADED)
                    if status not in OVERLOADED:
                        raise self._convert_status(status, reason, path) from None
                await asyncio.sleep(retries.next_delay_s(reason))
            else:
                retries.record_answer(is_overloaded=False)
                return answer

    def _convert_status(self, status: int, reason: str, path: str) -> OSError:
        """Return the error for a final answer of the store."""
        if status == HTTPStatus.UNAUTHORIZED:
            return credentials_error(self.provider, reason)
        if status == HTTPStatus.NOT_FOUND:
            return FileNotFoundError(path)
        if status == HTTPStatus.PRECONDITION_FAILED:
            return FileExistsError(path)
        if status == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
            return OSError(errno.EINVAL, f"the range is past the end of {path}")
        # This includes archived files and invalid names. `_send_read` tests other files.
        return PermissionError(f"{path}: {reason}")

    async def _send_read[T](
        self, path: str, request: Callable[..., Awaitable[T]], *arguments: Any
    ) -> T:
        """Call `_send`, but raise PermissionError only if other files are readable."""
        try:
            return await self._send(path, request, *arguments)
        except PermissionError as error:
            name, _, key = self._strip_protocol(path).partition("/")
            await require_readable_neighbour(self, name, key, error)
        return await self._send(path, request, *arguments)  # The refusal may have been temporary.

    async def list_first_keys(self, bucket: str, prefix: str, limit: int) -> list[str]:
        entries, _ = await self._send(
            bucket, self._buckets[bucket].list_page, prefix, False, limit, None
        )
        return [entry["key"] for entry in entries if entry["size"]]

    async def probe_file(self, bucket: str, key: str) -> None:
        await self._send(f"{bucket}/{key}", self._buckets[bucket].read, key, 0, 1)

    async def _list_entries(
        self, path: str, *, is_deep: bool, page_entries: int
    ) -> AsyncGenerator[Entry]:
        """Yield the entries below a folder, each with its path as ``name``."""
        bucket, key = self._locate(path)
        name = self._strip_protocol(path).partition("/")[0]
        prefix = f"{key}/" if key else ""
        token: str | None = None
        while True:
            entries, token = await self._send(
                path, bucket.list_page, prefix, is_deep, page_entries, token
            )
            for entry in entries:
                if entry["key"].endswith("/"):  # Web consoles create such objects for folders.
                    entry["type"] = "directory"
                yield entry | {"name": f"{name}/{entry['key']}".rstrip("/")}
            if not token:
                return

    async def _ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        listing = self._list_entries(path, is_deep=False, page_entries=PAGE_ENTRIES)
        entries = [entry async for entry in listing if entry["name"] != self._strip_protocol(path)]
        return entries if detail else [entry["name"] for entry in entries]

    async def _find(
        self, path: str, maxdepth: int | None = None, *, detail: bool = False, **_: Any
    ) -> dict[str, Entry] | list[str]:
        """List the files below a folder. Unlike in fsspec, folders are never included."""
        folder_depth = self._strip_protocol(path).count("/")
        listing = self._list_entries(path, is_deep=maxdepth != 1, page_entries=PAGE_ENTRIES)
        files = {}
        with suppress(FileNotFoundError):  # The bucket does not exist.
            async for entry in listing:
                depth = entry["name"].count("/") - folder_depth
                if entry["type"] == "file" and (maxdepth is None or depth <= maxdepth):
                    files[entry["name"]] = entry
        return files if detail else sorted(files)

    async def _info(self, path: str, **_: Any) -> Entry:
        bucket, key = self._locate(path)
        name = self._strip_protocol(path)
        if key:
            with suppress(FileNotFoundError):
                return await self._send_read(path, bucket.stat, key) | {"name": name}
        async with aclosing(self._list_entries(path, is_deep=True, page_entries=1)) as listing:
            first_entry = await anext(listing, None)
        if key and first_entry is None:
            raise FileNotFoundError(path)
        return {"name": name, "type": "directory", "size": 0}

    async def _isfile(self, path: str) -> bool:
        """Return whether a file exists. fsspec's version would return False during an outage."""
        try:
            return bool((await self._info(path))["type"] == "file")
        except FileNotFoundError:
            return False

    def modified(self, path: str) -> Any:
        return self.info(path)["mtime"]

    def _open(self, path: str, mode: str = "rb", **options: Any) -> Any:
        if mode != "rb":
            raise io.UnsupportedOperation(f"{path} can only be opened for reading")
        return AbstractBufferedFile(self, path, mode, **options)

    async def _cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **_: Any
    ) -> bytes:
        start = start or 0
        if end is not None and end <= start:
            return b""
        bucket, key = self._locate(path)
        try:
            data = await self._send_read(path, bucket.read, key, start, end)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return b""  # A local file also has no bytes past its end.
        if data:
            recent_reads.append((self._strip_protocol(path).partition("/")[0], key))
        return data

    async def _get_file(self, path: str, local_path: str, **_: Any) -> None:
        """Download a file in chunks, and start again if it was replaced between two of them."""
        while True:
            before = await self._info(path)
            with open(local_path, "wb") as file:
                for start in range(0, before["size"], CHUNK_BYTES):
                    file.write(await self._cat_file(path, start, start + CHUNK_BYTES))
            after = await self._info(path)
            if after["etag"] == before["etag"]:
                return

    async def _pipe_file(self, path: str, data: bytes, mode: str = "overwrite", **_: Any) -> None:
        if mode == "create":
            bucket, key = self._locate(path)
            await self._send(path, bucket.write, key, data, ABSENT)
        else:
            await self._write_stream(path, io.BytesIO(data))

    async def _put_file(self, local_path: str, path: str, **_: Any) -> None:
        with open(local_path, "rb") as file:
            await self._write_stream(path, file)

    async def _write_stream(self, path: str, file: BinaryIO) -> None:
        bucket, key = self._locate(path)
        size = file.seek(0, os.SEEK_END)
        file.seek(0)
        if size <= CHUNK_BYTES:
            await self._send(path, bucket.write, key, file.read(), None)
            return
        upload = await self._send(path, bucket.start_upload, key)
        for start in range(0, size, CHUNK_BYTES):
            chunk = file.read(CHUNK_BYTES)
            await self._send(path, bucket.write_chunk, key, upload, chunk, start, size)

    def keeps_deleted_files(self, path: str) -> bool:
        """Return whether the bucket of an existing file has versioning or soft delete."""
        bucket, key = self._locate(path)
        return bool(sync(self.loop, self._send, path, bucket.keeps_deleted_files, key))

    def replace_if_unchanged(self, path: str, data: bytes, info: Entry) -> None:
        """Replace a small file, or raise OSError if it has changed since ``info`` was requested."""
        bucket, key = self._locate(path)
        sync(self.loop, self._send, path, bucket.write, key, data, info["etag"])

    def remove_if_unchanged(self, path: str, info: Entry) -> None:
        """Remove a file, or raise OSError if it has changed since ``info`` was requested."""
        bucket, key = self._locate(path)
        sync(self.loop, self._send, path, bucket.delete, key, info["etag"])

    async def _cp_file(self, path: str, target: str, **_: Any) -> None:
        bucket, key = self._locate(path)
        target_bucket, target_key = self._locate(target)
        assert target_bucket is bucket
        await self._send(path, bucket.copy, key, target_key)

    async def _rm_file(self, path: str, **_: Any) -> None:
        await self._delete_key(path, self._locate(path)[1])

    async def _rm(self, path: str, recursive: bool = False, **_: Any) -> None:
        """Remove a file or a folder. Unlike in fsspec, ``path`` is not a pattern."""
        if recursive:
            listing = self._list_entries(path, is_deep=True, page_entries=PAGE_ENTRIES)
            entries = [entry async for entry in listing]
            keys = [entry["key"] for entry in entries if entry["type"] == "file"]
            for start in range(0, len(keys), CONCURRENT_DELETES):
                batch = keys[start : start + CONCURRENT_DELETES]
                await asyncio.gather(*(self._delete_key(path, key) for key in batch))
            # In a hierarchical namespace, a folder can only be deleted after its contents.
            for entry in reversed(entries):
                if entry["type"] == "directory":
                    await self._delete_key(path, entry["key"])
        await self._rm_file(path)

    async def _delete_key(self, path: str, key: str) -> None:
        """Delete an object in the bucket of ``path``, but never the bucket itself."""
        bucket, _ = self._locate(path)
        if key:
            with suppress(FileNotFoundError):  # The answer to an earlier attempt may be lost.
                await self._send(path, bucket.delete, key)


def summarize_error(error: Exception) -> str:
    """Return the start of a driver's message as one line. Azure appends ids and an XML document."""
    message = str(error).partition("RequestId:")[0]
    return " ".join(message.split())[:MAX_REASON_CHARS]
