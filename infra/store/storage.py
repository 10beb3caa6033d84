"""Read and write files in local folders and object stores. Writes are atomic.

All access uses the same fsspec client, also from pyarrow and DuckDB. Its endpoint and credentials
come from environment variables. Before a file changes, `fence` checks that the run still holds
its lease. Tables are written with `Storage.write_part`, which makes their bytes reproducible.
"""

import errno
import glob
import hashlib
import importlib
import io
import json
import os
import re
import tempfile
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, lru_cache
from http import HTTPStatus
from pathlib import Path
from stat import S_ISREG
from typing import Any, BinaryIO, NamedTuple, cast

import fsspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError, LeaseLostError, StoreUnavailableError
from nextscale.infra.installation import install_command
from nextscale.infra.store.fence import check_fences
from nextscale.infra.store.outages import read_wait_s
from nextscale.infra.store.part_files import encode, has_media, to_stored_form, without_media
from nextscale.infra.store.providers import S3, provider_of
from nextscale.infra.store.row_digest import digest_rows

# Each request to an object store is slow, so ranges with small gaps are fetched together.
MAX_GAP_BYTES = 1 << 20  # S3 sends this much in about the time that it needs to answer a request.
MAX_FETCH_BYTES = 16 << 20
MAX_JSON_BYTES = 1 << 40
TEMPORARY = re.compile(r"\.tmp-[0-9a-f]{32}$")  # The suffix of a file that is being written.
_ESCAPED_BYTE = re.compile(rb"\\x([89a-f][0-9a-f])")  # `find` escapes non-UTF-8 bytes like this.
# Errors that concern one file. All others are faults of the store.
FILE_ERRORS = (FileNotFoundError, IsADirectoryError, NotADirectoryError, PermissionError)
# The clients of S3, Google, Azure, Hugging Face and others report a file's version under these
# keys.
_VERSION_KEYS = ("ETag", "etag", "blob_id", "mtime", "last_modified", "created")


@dataclass(frozen=True)
class Storage:
    """A folder or bucket. The paths of its files are relative to ``root``."""

    root: str  # A local path, or an fsspec URL such as s3://bucket/prefix.
    # The version of a workspace's tables that is read: a tag, a Unix time, or None for today's.
    as_of: str | float | None = None

    def __post_init__(self) -> None:
        # Workers may have another current folder.
        root = os.path.abspath(self.root) if self.is_local else self.root.rstrip("/")
        object.__setattr__(self, "root", root)

    @cached_property
    def fs(self) -> Any:
        """The fsspec filesystem. Raises ConfigError if its scheme is unknown or not installed."""
        scheme = self.root.partition("://")[0] if "://" in self.root else "file"
        if "://" in self.root and scheme in ("file", "local"):
            raise ConfigError(f"`{self.root}`: write local paths without `{scheme}://`")

        provider = provider_of(self.root)
        if provider and self.root.startswith(f"{scheme}:///"):
            raise ConfigError(f"`{self.root}` has no bucket: write {scheme}://BUCKET/FOLDER")
        if provider:
            read_wait_s()  # A mistake must not only show at the first outage.
        try:
            if provider:
                return importlib.import_module(provider.module).connect(scheme)
            client = fsspec.get_filesystem_class(scheme)
            if self.is_local:
                return client()
            # The URL may contain options, such as the host in sftp://host/folder.
            return client(**client._get_kwargs_from_urls(self.root))
        except ImportError as error:
            advice = install_command(provider.extra) if provider else " ".join(str(error).split())
            raise ConfigError(f"`{self.root}` needs the {scheme} client: {advice}") from None
        except ValueError as error:
            raise ConfigError(f"`{self.root}`: {error}") from None

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the client, so that each worker creates its own."""
        return {"root": self.root, "as_of": self.as_of}

    def with_client(self, client: Any) -> "Storage":
        """Return a copy of this storage that uses the given fsspec client."""
        storage = Storage(self.root, self.as_of)
        vars(storage)["fs"] = client  # This sets the cached property.
        return storage

    def require_current(self) -> None:
        """Raise ConfigError if this is an earlier version, which must not be changed."""
        if self.as_of is not None:
            raise ConfigError(f"the tag {self.as_of} is frozen: name the recipe without @")

    @property
    def is_local(self) -> bool:
        return "://" not in self.root

    def path(self, relative: str = "") -> str:
        """Return the full path or URI of ``relative``, for the client and DuckDB."""
        path = f"{self.root}/{relative}" if relative else self.root
        if "\\x" in relative and self.is_local and not os.path.lexists(path):
            # Restore the bytes that `find` has escaped because they are not UTF-8.
            escaped = os.fsencode(path)
            original = _ESCAPED_BYTE.sub(lambda match: bytes.fromhex(match[1].decode()), escaped)
            path = os.fsdecode(original)
        return path

    def _fenced_path(self, relative: str) -> str:
        """Return the full path of a file to change. Raises LeaseLostError if the lease is lost."""
        if not self.is_local and has_wildcards(self.root):
            # fsspec expands them when it removes files, so it would remove those of a neighbour.
            raise ConfigError(f"`{self.root}` would be read as a glob: use a name without [ * or ?")
        path = self.path(relative)
        check_fences(path)
        return path

    def check(self, writable: bool = False) -> None:
        """Raise ConfigError if the store cannot be read, or optionally written."""
        try:
            # Ask for a file, because s3fs reports the root of an unreachable bucket as missing.
            self.exists("_")
            if writable:
                self.write(".writable", b"")
                self.remove(".writable")
        except StoreUnavailableError as error:
            raise ConfigError(f"cannot access `{self.root}`, because {error}") from None
        except client_errors(self.root) as error:
            reason = " ".join(str(error).split())
            provider = provider_of(self.root)
            if provider and isinstance(error, FileNotFoundError):
                raise ConfigError(
                    f"cannot access `{self.root}`, because its bucket does not exist: correct the "
                    "name, or create the bucket"
                ) from None
            access = (
                f"permissions and {provider.credentials}" if provider else "and its permissions"
            )
            raise ConfigError(
                f"cannot access `{self.root}` ({type(error).__name__}: {reason}): check the path, "
                f"{access}"
            ) from None

    def exists(self, relative: str = "") -> bool:
        return bool(self.fs.exists(self.path(relative)))

    def is_file(self, relative: str = "") -> bool:
        return bool(self.fs.isfile(self.path(relative)))

    def open(self, relative: str, ahead_bytes: int = 0) -> BinaryIO:
        """Open a file for reading. Raises FileNotFoundError.

        In an object store, each request reads ``ahead_bytes`` more than needed, for later reads.
        """
        # Only our own clients can seek with a block size of 0.
        block_size = ahead_bytes if provider_of(self.root) else max(ahead_bytes, 1 << 10)
        options = {} if self.is_local else {"block_size": block_size, "cache_type": "readahead"}
        return self.fs.open(self.path(relative), "rb", **options)

    def read(
        self, relative: str, offset: int = 0, length: int = 0, timeout_s: float | None = None
    ) -> bytes:
        """Read a file, or a byte range of it.

        Args:
            relative: The path of the file below the root.
            offset: The first byte to read.
            length: The number of bytes. 0 reads to the end.
            timeout_s: The time limit for an object store. None waits for all retries.

        Raises:
            FileNotFoundError: The file does not exist.
            TimeoutError: The store has not answered within ``timeout_s``.
        """
        end = offset + length if length else None
        limit = {"timeout": timeout_s} if self.fs.async_impl and timeout_s else {}
        return self.fs.cat_file(self.path(relative), start=offset or None, end=end, **limit)

    def read_ranges(
        self, paths: Sequence[str], starts: Sequence[int], ends: Sequence[int]
    ) -> list[bytes | BaseException]:
        """Read many byte ranges with few requests, which object stores answer concurrently.

        Args:
            paths: The full path of each range's file (see `path`).
            starts: The first byte of each range.
            ends: The exclusive end of each range. A range is cut off at the end of its file.

        Returns:
            For each range, its bytes, or the exception if its file cannot be read. A failure of a
            whole object store is raised instead.
        """
        requests, request_indices = _merge_ranges(paths, starts, ends)
        if not requests:
            return []
        request_paths, request_starts, request_ends = zip(*requests, strict=True)
        responses = self.fs.cat_ranges(
            list(request_paths), list(request_starts), list(request_ends)
        )

        contents: list[bytes | BaseException] = []
        for index, start, end in zip(request_indices, starts, ends, strict=True):
            content = responses[index]
            request_start = request_starts[index]
            if isinstance(content, OSError) and content.errno == errno.EINVAL:
                content = b""  # S3 returns this error for ranges past the end, as in empty files.
            if isinstance(content, bytes):
                content = content[start - request_start : end - request_start]
            elif not self.is_local and not isinstance(content, FILE_ERRORS):
                raise content
            contents.append(content)
        return contents

    def write(self, relative: str, data: bytes) -> None:
        """Write a whole file atomically."""
        if not self.is_local:
            self.fs.pipe_file(self._fenced_path(relative), data)
            return
        with self.writing(relative) as file:
            file.write(data)

    def copy(self, relative: str, target: str) -> None:
        """Copy a file atomically. On a disk, both share their bytes, which never change."""
        path = self._fenced_path(target)
        if not self.is_local:
            self.fs.cp_file(self.path(relative), path)
            return
        os.makedirs(os.path.dirname(path), exist_ok=True)
        temporary = f"{path}.tmp-{uuid.uuid4().hex}"
        try:
            os.link(self.path(relative), temporary)
        except OSError:  # Mounted buckets have no hard links.
            self.fs.cp_file(self.path(relative), temporary)
        os.replace(temporary, path)
        Path(temporary).unlink(missing_ok=True)  # It remains if both were links to one file.

    @contextmanager
    def writing(self, relative: str) -> Iterator[BinaryIO]:
        """Open a file for writing. It appears at the end, and only if there was no exception."""
        target = self.path(relative)
        if not self.is_local:
            # Buffer on disk. After an exception, the client's own stream would commit a partial
            # file.
            with tempfile.NamedTemporaryFile() as local:
                yield cast(BinaryIO, local)
                local.flush()
                self.fs.put_file(local.name, self._fenced_path(relative))
            return

        os.makedirs(os.path.dirname(target), exist_ok=True)
        temporary = f"{target}.tmp-{uuid.uuid4().hex}"
        try:
            with open(temporary, "wb") as file:
                yield file
                file.flush()
                os.fsync(file.fileno())
            os.replace(temporary, self._fenced_path(relative))
        except LeaseLostError:  # `_fenced_path` raises this OSError, which must keep its type.
            raise
        except OSError as error:  # For example, the disk is full.
            # The path goes into the message, because Ray 2.60 overwrites `filename` in workers.
            raise OSError(error.errno, f"{error.strerror}: {target}") from None
        finally:
            Path(temporary).unlink(missing_ok=True)

    def write_quickly(self, relative: str, data: bytes) -> None:
        """Write one of many small files. A local write skips fsync, and is not atomic."""
        if not self.is_local:
            self.write(relative, data)
            return
        try:
            with open(self._fenced_path(relative), "wb") as file:
                file.write(data)
        except FileNotFoundError:  # The folder does not exist yet, and `write` creates it.
            self.write(relative, data)

    def create(self, relative: str, data: bytes) -> None:
        """Create a small file, or raise FileExistsError if it exists.

        If several processes try this at once, only one succeeds. A local file is empty for a
        moment. An S3 store must support conditional writes (``If-None-Match``).
        """
        target = self._fenced_path(relative)
        if self.is_local:
            os.makedirs(os.path.dirname(target), exist_ok=True)
            with open(target, "xb") as file:
                file.write(data)
            return

        try:
            self.fs.pipe_file(target, data, mode="create")
        except OSError as error:
            if _is_failed_condition(error):
                raise FileExistsError(target) from None
            raise

    def rewrite(self, relative: str, data: bytes, confirm: Callable[[], None]) -> None:
        """Replace a small file after calling ``confirm``, which may raise to prevent the write.

        A request to an object store may be retried for minutes after the confirmation. The write is
        therefore conditional, and raises OSError if the file has changed meanwhile. A local folder
        does not detect such a change.
        """
        if not provider_of(self.root):
            confirm()
            self.write(relative, data)
            return

        info = self.fs.info(self.path(relative))
        confirm()
        self.fs.replace_if_unchanged(self._fenced_path(relative), data, info)

    def read_json(self, relative: str) -> Any:
        # With a length, S3's client does not request the size of the file first.
        return json.loads(self.read(relative, length=0 if self.is_local else MAX_JSON_BYTES))

    def write_json(self, relative: str, value: Any) -> None:
        self.write(relative, json.dumps(value, indent=1, sort_keys=True).encode() + b"\n")

    def names(self, relative: str = "") -> list[str]:
        """Return the sorted names in a folder, without temporary files, or [] if it is missing."""
        path = self.path(relative)
        try:
            entries = os.listdir(path) if self.is_local else self.fs.ls(path, detail=False)
        except FileNotFoundError, NotADirectoryError:
            return []
        names = {entry.rstrip("/").rsplit("/", 1)[-1] for entry in entries}
        return sorted(name for name in names if ".tmp-" not in name)

    def find(self, relative: str = "", is_deep: bool = True) -> list[tuple[str, int, str]]:
        """List the files below the folder ``relative``, with its subfolders if ``is_deep``.

        Links to folders are followed, except to a folder that contains the link. A local name that
        is not UTF-8 gets ``\\x`` escapes, which `path` reverses.

        Returns:
            Sorted tuples (path relative to the root, size in bytes, version). The version is the
            ETag or the modification time, and changes with the content.
        """
        files = self._scan(relative, is_deep)
        return sorted((path, size, version) for path, size, version, _ in files)

    def ages(self, relative: str = "") -> list[tuple[str, int, float]]:
        """List files like `find`, but with their Unix modification time instead of the version."""
        return sorted((path, size, _unix_s(time)) for path, size, _, time in self._scan(relative))

    def _scan(self, relative: str, is_deep: bool = True) -> Iterator[tuple[str, int, str, Any]]:
        """Yield path, size, version and modification time of all files below ``relative``.

        The version is the ETag or the modification time. ``is_deep`` includes subfolders.
        """
        if self.is_local:
            prefix_length = len(self.root.rstrip("/")) + 1
            for path, size, modified in _scan_folder(self.path(relative), is_deep):
                name = os.fsencode(path[prefix_length:]).decode(errors="backslashreplace")
                yield name, size, str(modified), modified
            return

        root = self.fs._strip_protocol(self.path()).rstrip("/") + "/"
        folder = self.fs._strip_protocol(self.path(relative)).rstrip("/") + "/"
        max_depth = None if is_deep else 1
        for path, info in self.fs.find(folder, max_depth, detail=True).items():
            if info["type"] == "directory":  # SeaweedFS keeps a folder whose files were removed.
                continue
            modified = info.get("mtime") or info.get("LastModified")
            yield path[len(root) :], int(info.get("size") or 0), version_of(info), modified

    def remove(self, relative: str) -> None:
        """Remove a file or a folder with its contents, if it exists."""
        if not self.exists(relative):
            return
        try:
            self.fs.rm(self._fenced_path(relative), recursive=True)
        except FileNotFoundError:  # Another run may have removed it first.
            if self.exists(relative):
                raise

    def remove_if(self, relative: str, condition: Callable[[bytes], bool]) -> None:
        """Remove a small file if it exists, and ``condition`` is true for its content.

        An object store gets the request again if its answer is lost, and another process may have
        created the file again by then. The deletion is therefore conditional, as in `rewrite`.
        """
        try:
            if provider_of(self.root):
                info = self.fs.info(self.path(relative))
                if condition(self.read(relative)):
                    self.fs.remove_if_unchanged(self._fenced_path(relative), info)
            elif condition(self.read(relative)):
                self.remove(relative)
        except OSError as error:
            if not isinstance(error, FileNotFoundError) and not _is_failed_condition(error):
                raise

    def remove_unfinished(self, relative: str) -> None:
        """Remove the temporary files of killed writers from a folder."""
        folder = Path(self.path(relative))
        if self.is_local and folder.is_dir():
            for name in filter(TEMPORARY.search, os.listdir(folder)):
                (folder / name).unlink(missing_ok=True)

    def read_table(self, relative: str, columns: list[str] | None = None) -> pa.Table:
        """Read a Parquet file. Raises FileNotFoundError."""
        if columns is None and not self.is_local:
            return pq.ParquetFile(io.BytesIO(self.read(relative))).read()
        # With a path instead of a file, pyarrow would infer Hive partitions from folder names.
        with pa.OSFile(self.path(relative)) if self.is_local else self.open(relative) as file:
            parquet = pq.ParquetFile(file, pre_buffer=not self.is_local)
            # For small files, starting threads takes longer than reading.
            is_large = parquet.metadata.num_rows > 1024
            return parquet.read(columns=columns, use_threads=is_large)

    def read_rows(
        self,
        relative: str,
        rows: Sequence[int],
        columns: list[str] | None = None,
        version: str = "",
    ) -> pa.Table:
        """Read the rows at these indices of a Parquet file, in the given order.

        Only the row groups that contain them are read. With the ``version`` of the file's content,
        its footer is only parsed once, which takes far longer than reading a few rows.
        """
        indices = np.asarray(rows, np.int64)
        wanted, order = np.unique(indices, return_inverse=True)
        with self.open(relative) as file:
            footer = _cached_footer(self, relative, version) if version else _read_footer(file)
            parquet = pq.ParquetFile(file, metadata=footer.metadata, pre_buffer=not self.is_local)
            tables = [footer.no_rows.select(columns or footer.no_rows.column_names)]
            groups = np.searchsorted(footer.starts, wanted, side="right") - 1
            for group in np.unique(groups).tolist():
                in_group = wanted[groups == group] - footer.starts[group]
                tables.append(_take(parquet.read_row_group(group, columns), in_group))
        return _take(pa.concat_tables(tables), order)

    def write_rows(self, relative: str, table: pa.Table) -> None:
        """Write a table as a Parquet file, without sorting or casting it."""
        self.write(relative, encode(table))

    def write_part(
        self, relative: str, table: pa.Table, schema: pa.Schema, key: str, *, is_unique: bool = True
    ) -> str:
        """Write a part of a table with reproducible bytes, and return the digest of its rows.

        If the part has media, a second file gets only the other columns (see `part_files`).

        Args:
            relative: The path of the Parquet file below the root.
            table: The rows, in any order.
            schema: The columns to write, with their order and types.
            key: The column by which the rows are sorted.
            is_unique: Whether to raise AssertionError if two rows have the same key.
        """
        rows = to_stored_form(table, schema, key, relative, is_unique=is_unique)
        if has_media(schema):
            others = [field.name for field in schema if not has_media(pa.schema([field]))]
            self.write_rows(without_media(relative), rows.select(others))
        self.write_rows(relative, rows)
        return digest_rows(rows)


def version_of(info: dict[str, Any]) -> str:
    """Return a file's version, such as its ETag, from fsspec's ``info``, or "" if it has none."""
    for key in _VERSION_KEYS:
        if info.get(key):
            return str(info[key]).strip('"')
    return ""


def content_digest(data: bytes) -> str:
    """Return the digest of a file's content, as 32 hex characters."""
    return hashlib.blake2b(data, digest_size=16).hexdigest()


def _unix_s(modified: Any) -> float:
    """Convert a modification time, which is a number or a datetime, to Unix seconds."""
    return float(modified if isinstance(modified, (int, float)) else modified.timestamp())


def http_status(error: OSError) -> int | None:
    """Return the HTTP status of the S3 response that caused an error, if there is one."""
    answer = getattr(error.__cause__, "response", {}).get("ResponseMetadata", {})
    return answer.get("HTTPStatusCode")


def client_errors(root: str) -> tuple[type[Exception], ...]:
    """Return the exception types by which the client for ``root`` reports I/O failures."""
    if provider_of(root) is not S3:
        return (OSError,)
    try:
        from aiohttp import ClientError
        from botocore.exceptions import BotoCoreError
    except ImportError:
        return (OSError,)
    return (OSError, BotoCoreError, ClientError, TimeoutError)


def _merge_ranges(
    paths: Sequence[str], starts: Sequence[int], ends: Sequence[int]
) -> tuple[list[tuple[str, int, int]], list[int]]:
    """Merge nearby byte ranges of the same file, so that fewer requests read them.

    Returns the requests (path, start, end), and for each range the index of its request.
    """
    requests: list[tuple[str, int, int]] = []
    request_indices = [0] * len(paths)
    for i in sorted(range(len(paths)), key=lambda i: (paths[i], starts[i])):
        path, start, end = requests[-1] if requests else ("", 0, 0)
        new_end = max(end, ends[i])
        is_near = path == paths[i] and starts[i] - end <= MAX_GAP_BYTES
        if is_near and new_end - start <= MAX_FETCH_BYTES:
            requests[-1] = (path, start, new_end)
        else:
            requests.append((paths[i], starts[i], ends[i]))
        request_indices[i] = len(requests) - 1
    return requests, request_indices


def _scan_folder(root: str, is_deep: bool) -> Iterator[tuple[str, int, float]]:
    """Yield path, size and modification time of all files below a local folder."""
    # Each pending folder carries the (device, inode) of its parents, to detect cycles of links.
    folders: list[tuple[str, tuple[tuple[int, int], ...]]] = [(root, ())]
    while folders:
        folder, parents = folders.pop()
        try:
            status = os.stat(folder)
            entries = list(os.scandir(folder))
        except FileNotFoundError, NotADirectoryError:
            continue
        except PermissionError:
            yield folder, 0, 0.0  # Report it as a file, so that it is not silently ignored.
            continue

        identity = (status.st_dev, status.st_ino)
        if identity in parents:
            continue
        for entry in entries:
            if entry.is_dir(follow_symlinks=False) or (
                entry.is_symlink() and os.path.isdir(entry.path)
            ):
                if is_deep:
                    folders.append((entry.path, (*parents, identity)))
                continue
            try:
                status = entry.stat()
                if S_ISREG(status.st_mode):  # Opening a pipe would block.
                    yield entry.path, status.st_size, status.st_mtime
            except OSError:  # The target of a link does not exist.
                yield entry.path, 0, 0.0


class _Footer(NamedTuple):
    """What is needed to find a row in a Parquet file."""

    metadata: pq.FileMetaData
    no_rows: pa.Table
    starts: NDArray[np.int64]  # The number of the first row in each row group.


def _read_footer(file: BinaryIO) -> _Footer:
    parquet = pq.ParquetFile(file)
    sizes = [parquet.metadata.row_group(group).num_rows for group in range(parquet.num_row_groups)]
    return _Footer(parquet.metadata, parquet.schema_arrow.empty_table(), np.cumsum([0, *sizes]))


@lru_cache(maxsize=4)
def _cached_footer(storage: Storage, relative: str, version: str) -> _Footer:
    with storage.open(relative) as file:
        return _read_footer(file)


def _take(table: pa.Table, rows: np.ndarray) -> pa.Table:
    """Select rows by index. If all rows are selected in order, the table is not copied."""
    return table if np.array_equal(rows, np.arange(len(table))) else table.take(pa.array(rows))


def _is_failed_condition(error: OSError) -> bool:
    """Return whether an object store has refused a request, because another version exists."""
    # s3fs 2026.9 only raises FileExistsError for the 412 of a creation on AWS.
    statuses = (HTTPStatus.CONFLICT, HTTPStatus.PRECONDITION_FAILED)
    return isinstance(error, FileExistsError) or http_status(error) in statuses


def has_wildcards(path: str) -> bool:
    """Return whether a path means something else to libraries that take it for a glob."""
    return glob.escape(path) != path
