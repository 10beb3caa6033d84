"""Read and write files in local folders and ``s3://`` buckets. Writes are atomic.

All access, including that of pyarrow and DuckDB, uses the same fsspec client, with the endpoint and
the credentials of the ``AWS_*`` variables.
"""

import errno
import hashlib
import io
import json
import os
import re
import tempfile
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from stat import S_ISREG
from typing import Any, BinaryIO, cast

import fsspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.errors import ConfigError, LeaseLostError, StoreUnavailableError
from nextscale.infra.store.fence import check_fences
from nextscale.infra.store.part_files import encode, encode_part, has_media, without_media

# Object stores are slow per request, so that ranges with small gaps are fetched in one.
MAX_GAP_BYTES = 64 << 10
MAX_FETCH_BYTES = 16 << 20
MAX_JSON_BYTES = 1 << 40
TEMPORARY = re.compile(r"\.tmp-[0-9a-f]{32}$")  # ends the name of a file that is being written
_ESCAPED = re.compile(rb"\\x([89a-f][0-9a-f])")  # bytes that are not UTF-8
CLIENTS = {  # the packages of fsspec's schemes
    "s3": "'nextscale[s3]'",
    "hf": "huggingface_hub",
    **dict.fromkeys(("gs", "gcs"), "gcsfs"),
    **dict.fromkeys(("az", "abfs", "abfss"), "adlfs"),
}
# Errors that concern one file. All others are faults of the store.
FILE_ERRORS = (FileNotFoundError, IsADirectoryError, NotADirectoryError, PermissionError)
# What the clients of S3, Google, Azure, Hugging Face and others know about a file's version.
_VERSIONS = ("ETag", "etag", "blob_id", "mtime", "last_modified", "created")


@dataclass(frozen=True)
class Storage:
    """A folder or bucket. The paths of its files are relative to ``root``."""

    root: str  # a local path, or a URL of fsspec such as s3://bucket/prefix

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
        try:
            if scheme == "s3":
                from nextscale.infra.store.s3 import S3Client

                # Listings are not cached, because other workers write at the same time.
                return S3Client(use_listings_cache=False)
            client = fsspec.get_filesystem_class(scheme)
            # Options are in the URL, such as the host of sftp://host/folder.
            return client(**({} if self.is_local else client._get_kwargs_from_urls(self.root)))
        except ImportError as error:
            package = CLIENTS.get(scheme)
            advice = f"pip install {package}" if package else " ".join(str(error).split())
            raise ConfigError(f"`{self.root}` needs the {scheme} client: {advice}") from None
        except ValueError as error:
            raise ConfigError(f"`{self.root}`: {error}") from None

    def __getstate__(self) -> dict[str, Any]:
        return {"root": self.root}

    def with_client(self, client: Any) -> "Storage":
        """Return this storage with another client."""
        storage = Storage(self.root)
        vars(storage)["fs"] = client  # the value of the cached property
        return storage

    @property
    def is_local(self) -> bool:
        return "://" not in self.root

    def path(self, relative: str = "") -> str:
        """Return the full path or URI of ``relative``, for the client and DuckDB."""
        path = f"{self.root}/{relative}" if relative else self.root
        if "\\x" in relative and self.is_local and not os.path.lexists(path):  # see `find`
            encoded = os.fsencode(path)
            path = os.fsdecode(_ESCAPED.sub(lambda m: bytes.fromhex(m[1].decode()), encoded))
        return path

    def _fenced_path(self, relative: str) -> str:
        """Return the `path` of a file that is about to change. Raises LeaseLostError."""
        path = self.path(relative)
        check_fences(path)
        return path

    def check(self, writable: bool = False) -> None:
        """Raise ConfigError if the store cannot be read, or optionally written."""
        try:
            self.exists("_")  # not the root, because s3fs reports an unreachable bucket as missing
            if writable:
                self.write(".writable", b"")
                self.remove(".writable")
        except StoreUnavailableError as error:
            raise ConfigError(f"cannot access `{self.root}`, because {error}") from None
        except client_errors(self.root) as error:
            reason = " ".join(str(error).split())
            raise ConfigError(
                f"cannot access `{self.root}` ({type(error).__name__}: {reason}): check the path, "
                "permissions and, for S3, the AWS_* variables"
            ) from None

    def exists(self, relative: str = "") -> bool:
        return bool(self.fs.exists(self.path(relative)))

    def is_file(self, relative: str = "") -> bool:
        return bool(self.fs.isfile(self.path(relative)))

    def open(self, relative: str, ahead_bytes: int = 0) -> BinaryIO:
        """Open a file for reading. Raises FileNotFoundError.

        In an object store, each request reads ``ahead_bytes`` more than needed, for later reads.
        """
        # Other clients than that of S3 cannot seek with a block size of 0.
        block_size = ahead_bytes if self.root.startswith("s3://") else max(ahead_bytes, 1 << 10)
        options = {} if self.is_local else {"block_size": block_size, "cache_type": "readahead"}
        return self.fs.open(self.path(relative), "rb", **options)

    def read(
        self, relative: str, offset: int = 0, length: int = 0, timeout_s: float | None = None
    ) -> bytes:
        """Read ``length`` bytes from ``offset``, or to the end if ``length`` is 0.

        Raises FileNotFoundError, and for S3 TimeoutError after ``timeout_s`` (default: after all
        retries of the client).
        """
        end = offset + length if length else None
        limit = {"timeout": timeout_s} if self.fs.async_impl and timeout_s else {}
        return self.fs.cat_file(self.path(relative), start=offset or None, end=end, **limit)

    def read_ranges(
        self, paths: Sequence[str], starts: Sequence[int], ends: Sequence[int]
    ) -> list[bytes | BaseException]:
        """Return the bytes of each range, or the exception of its file. ``paths`` are full paths.

        A range past the end of its file is shorter. Neighbouring ranges are read together, and
        object stores answer several requests at once. Faults of an object store are raised.
        """
        merged: list[tuple[str, int, int]] = []
        block_of = [0] * len(paths)
        for i in sorted(range(len(paths)), key=lambda i: (paths[i], starts[i])):
            path, start, end = merged[-1] if merged else ("", 0, 0)
            new_end = max(end, ends[i])
            is_near = path == paths[i] and starts[i] - end <= MAX_GAP_BYTES
            if is_near and new_end - start <= MAX_FETCH_BYTES:
                merged[-1] = path, start, new_end
            else:
                merged.append((paths[i], starts[i], ends[i]))
            block_of[i] = len(merged) - 1
        blocks = self.fs.cat_ranges(*map(list, zip(*merged, strict=True))) if merged else []
        contents: list[bytes | BaseException] = []
        for block, start, end in zip(block_of, starts, ends, strict=True):
            content, first = blocks[block], merged[block][1]
            if isinstance(content, OSError) and content.errno == errno.EINVAL:
                content = b""  # S3 returns this error for ranges past the end, as in empty files
            if isinstance(content, bytes):
                content = content[start - first : end - first]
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

    @contextmanager
    def writing(self, relative: str) -> Iterator[BinaryIO]:
        """Open a file for writing. It appears at the end, and only if there was no exception."""
        target = self.path(relative)
        if not self.is_local:
            # A stream of the client would be completed with its first bytes after an exception.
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
        except LeaseLostError:
            raise
        except OSError as error:  # for example, the disk is full
            # Ray 2.60 replaces the attribute `filename` of errors in workers by its own message.
            raise OSError(error.errno, f"{error.strerror}: {target}") from None
        finally:
            Path(temporary).unlink(missing_ok=True)

    def write_quickly(self, relative: str, data: bytes) -> None:
        """Write one of many small files, without waiting for the disk. This is not atomic."""
        if not self.is_local:
            self.write(relative, data)
            return
        try:
            with open(self._fenced_path(relative), "wb") as file:
                file.write(data)
        except FileNotFoundError:  # the first file of its folder
            self.write(relative, data)

    def copy(self, source: str, target: str) -> None:
        """Copy a file atomically. An object store does this without a download."""
        if self.is_local:
            self.write(target, self.read(source))
        else:
            self.fs.cp_file(self.path(source), self._fenced_path(target))

    def create(self, relative: str, data: bytes) -> None:
        """Write a small file. Raises FileExistsError, so only one of several processes succeeds.

        A local file is empty for a moment. S3 needs conditional writes (``If-None-Match``).
        """
        target = self._fenced_path(relative)
        if self.is_local:
            os.makedirs(os.path.dirname(target), exist_ok=True)
            with open(target, "xb") as file:  # O_EXCL
                file.write(data)
            return
        try:
            self.fs.pipe_file(target, data, mode="create")
        except OSError as error:
            # s3fs 2026.9 only recognises the 412 of AWS, and not the 409 of concurrent requests.
            if http_status(error) in (409, 412):
                raise FileExistsError(target) from None
            raise

    def rewrite(self, relative: str, data: bytes, confirm: Callable[[], None]) -> None:
        """Replace a small file, unless ``confirm`` raises. Raises OSError if it changes meanwhile.

        Only S3 notices such a change (``If-Match``), where requests may be repeated for minutes.
        """
        if not self.root.startswith("s3://"):
            confirm()
            self.write(relative, data)
            return
        version = self.fs.info(self.path(relative))["ETag"]
        confirm()
        try:
            self.fs.pipe_file(self._fenced_path(relative), data, IfMatch=version)
        except OSError as error:
            if http_status(error) != 501:  # the store lacks this condition
                raise
            self.write(relative, data)

    def read_json(self, relative: str) -> Any:
        # With a length, S3's client does not request the size of the file first.
        return json.loads(self.read(relative, length=0 if self.is_local else MAX_JSON_BYTES))

    def write_json(self, relative: str, value: Any) -> None:
        self.write(relative, json.dumps(value, indent=1, sort_keys=True).encode() + b"\n")

    def names(self, relative: str = "") -> list[str]:
        """Return the sorted names in a folder; empty if it does not exist."""
        path = self.path(relative)
        try:
            entries = os.listdir(path) if self.is_local else self.fs.ls(path, detail=False)
        except (FileNotFoundError, NotADirectoryError):
            return []
        names = {entry.rstrip("/").rsplit("/", 1)[-1] for entry in entries}
        return sorted(name for name in names if ".tmp-" not in name)

    def find(self, relative: str = "", is_deep: bool = True) -> list[tuple[str, int, str]]:
        """Return all files below ``relative``, sorted: (path relative to the root, size, version).

        The version is the entity tag or the modification time, and changes with the content. A
        local name that is not UTF-8 has ``\\x`` escapes, which `path` replaces. Links to folders
        are followed, except to a folder that contains the link. Without ``is_deep``, subfolders are
        not searched.
        """
        found = self._scan(relative, is_deep)
        return sorted((path, size, version) for path, size, version, _ in found)

    def ages(self, relative: str = "") -> list[tuple[str, int, float]]:
        """Return all files below ``relative``: (path relative to the root, size, Unix time)."""
        return sorted((path, size, _unix_s(time)) for path, size, _, time in self._scan(relative))

    def _scan(self, relative: str, is_deep: bool = True) -> Iterator[tuple[str, int, str, Any]]:
        """Yield path, size, version and modification time of all files below ``relative``."""
        if self.is_local:
            base = len(self.root.rstrip("/")) + 1
            for path, size, modified in _scan_folder(self.path(relative), is_deep):
                name = os.fsencode(path[base:]).decode(errors="backslashreplace")
                yield name, size, str(modified), modified
            return
        root, folder = (
            self.fs._strip_protocol(self.path(path)).rstrip("/") + "/" for path in ("", relative)
        )
        for path, info in self.fs.find(folder, None if is_deep else 1, detail=True).items():
            if info["type"] == "directory":  # SeaweedFS keeps a folder whose files were removed
                continue
            modified = info.get("mtime") or info.get("LastModified")
            yield path[len(root) :], int(info.get("size") or 0), version_of(info), modified

    def remove(self, relative: str) -> None:
        """Remove a file or a folder with its contents, if it exists."""
        if not self.exists(relative):
            return
        try:
            self.fs.rm(self._fenced_path(relative), recursive=True)
        except FileNotFoundError:  # another run was faster
            if self.exists(relative):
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
            is_large = parquet.metadata.num_rows > 1024  # else, starting threads takes longer
            return parquet.read(columns=columns, use_threads=is_large)

    def read_rows(
        self, relative: str, rows: Sequence[int], columns: list[str] | None = None
    ) -> pa.Table:
        """Read the rows with these numbers, in this order. Other row groups are not read."""
        numbers = np.asarray(rows, np.int64)
        wanted, order = np.unique(numbers, return_inverse=True)
        with self.open(relative) as file:
            parquet = pq.ParquetFile(file, pre_buffer=not self.is_local)
            empty = parquet.schema_arrow.empty_table()
            tables, first = [empty.select(columns or empty.column_names)], 0
            for group in range(parquet.num_row_groups):
                count = parquet.metadata.row_group(group).num_rows
                in_group = wanted[(wanted >= first) & (wanted < first + count)] - first
                if len(in_group):
                    tables.append(_take(parquet.read_row_group(group, columns), in_group))
                first += count
        return _take(pa.concat_tables(tables), order)

    def write_rows(self, relative: str, table: pa.Table) -> None:
        """Write a table as it is."""
        self.write(relative, encode(table))

    def write_part(
        self, relative: str, table: pa.Table, schema: pa.Schema, key: str, *, is_unique: bool = True
    ) -> str:
        """Write a table in canonical form. Returns the digest of the file (see `encode_part`).

        If it has media, also write its other columns to a file of their own: in the first file, a
        request for each row group would be necessary to read them.
        """
        if has_media(schema):
            others = pa.schema([field for field in schema if not has_media(pa.schema([field]))])
            self.write(without_media(relative), encode_part(table, others, key, relative))
        data = encode_part(table, schema, key, relative, is_unique=is_unique)
        self.write(relative, data)
        return content_digest(data)


def version_of(info: dict[str, Any]) -> str:
    """Return a text that changes with a file, given what its client knows about it."""
    return str(next(filter(None, map(info.get, _VERSIONS)), "")).strip('"')


def content_digest(data: bytes) -> str:
    """Return the digest of a file's content, as 32 hex characters."""
    return hashlib.blake2b(data, digest_size=16).hexdigest()


def _unix_s(modified: Any) -> float:
    return float(modified if isinstance(modified, (int, float)) else modified.timestamp())


def http_status(error: OSError) -> int | None:
    """Return the status of the answer of S3 that has caused an error, if there is one."""
    answer = getattr(error.__cause__, "response", {}).get("ResponseMetadata", {})
    return answer.get("HTTPStatusCode")


def client_errors(root: str) -> tuple[type[Exception], ...]:
    """Return the exceptions that the client of a store raises for errors of the store."""
    if not root.startswith("s3://"):
        return (OSError,)
    try:
        from aiohttp import ClientError
        from botocore.exceptions import BotoCoreError
    except ImportError:
        return (OSError,)
    return (OSError, BotoCoreError, ClientError, TimeoutError)


def _scan_folder(root: str, is_deep: bool) -> Iterator[tuple[str, int, float]]:
    """Yield path, size and modification time of all files below a local folder."""
    folders: list[tuple[str, tuple[tuple[int, int], ...]]] = [(root, ())]  # and their parents
    while folders:
        folder, parents = folders.pop()
        try:
            status = os.stat(folder)
            entries = list(os.scandir(folder))
        except (FileNotFoundError, NotADirectoryError):
            continue
        except PermissionError:
            yield folder, 0, 0.0  # like a file, so that commands do not ignore it silently
            continue
        identity = (status.st_dev, status.st_ino)
        if identity in parents:
            continue
        for entry in entries:
            if entry.is_dir(follow_symlinks=False) or (
                entry.is_symlink() and os.path.isdir(entry.path)
            ):
                folders += [(entry.path, (*parents, identity))] if is_deep else []
                continue
            try:
                status = entry.stat()
                if S_ISREG(status.st_mode):  # opening a pipe would block
                    yield entry.path, status.st_size, status.st_mtime
            except OSError:  # the target of a link does not exist
                yield entry.path, 0, 0.0


def _take(table: pa.Table, rows: np.ndarray) -> pa.Table:
    """Return these rows, without a copy if they are all rows in their order."""
    return table if np.array_equal(rows, np.arange(len(table))) else table.take(pa.array(rows))
