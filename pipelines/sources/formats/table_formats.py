"""Read the current version of a Delta or Lance table.

Such a table keeps the files of earlier versions in its folder, and only its log states which ones
count, and which columns they have now. The formats' own libraries read these logs. A folder with
any other log is refused, and so is a version that lacks a file.
"""

import os
import posixpath
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, NamedTuple
from urllib.parse import unquote

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.user_errors import require_packages
from nextscale.pipelines.sources.formats.parquet_rows import ParquetGroups, whole_columns
from nextscale.pipelines.sources.records import File

_DELTA_LOG = "_delta_log"
# For each format, the folder of its log within the table's folder, and the names of its files.
_LOGS = {
    "Delta": (_DELTA_LOG, r".+"),
    "Lance": ("_versions", r".+\.manifest"),
    "Iceberg": ("metadata", r".+\.metadata\.json(\.gz)?"),
    "Hudi": (".hoodie", r"hoodie\.properties"),
    "Paimon": ("snapshot", r"snapshot-\d+"),
    "Spark streaming": ("_spark_metadata", r".+"),
}
_FORMAT_BY_FOLDER = {folder: name for name, (folder, _) in _LOGS.items()}
_DATA_SUFFIXES = (".parquet", ".lance")
_INNER_FOLDER = re.compile(r"(.*)/(data|bucket-\d+|[^/]+=[^/]*)")  # A table's subfolder.
# With these features, a Parquet file does not show the table's rows or column names.
_UNSUPPORTED_DELTA_FEATURES = {"deletionVectors", "columnMapping"}
_GROUP_ROWS = 256  # A Lance fragment is read in ranges of this many rows, which may be images.
_AS_BYTES = "all_binary"  # Lance would otherwise return the positions of blobs.


class _DataFile(NamedTuple):
    """What a table's log states about one of its current files."""

    size_bytes: int | None  # Older versions of Lance do not record it.
    # A text that changes with the file's rows, or None if its rows are read with another file.
    version: str | None


class DeltaVersion(NamedTuple):
    """The current version of a Delta table."""

    schema: pa.Schema
    # Its files by their paths, each with ``size_bytes`` and the values of its ``partition``.
    files: dict[str, dict[str, Any]]


def current_files(storage: Storage, files: list[File]) -> list[File]:
    """Replace the files in the folder of each table by the data files of its current version.

    Raises ConfigError if a table's log cannot be interpreted, or if one of its files is missing.
    """
    if not any(file.uri.endswith(_DATA_SUFFIXES) for file in files):
        return files
    formats = dict(filter(None, (_parse_log_path(file.uri) for file in files)))
    if "" not in formats:
        formats |= _find_unlisted_log(storage)

    for folder, name in formats.items():
        prefix = f"{folder}/" if folder else ""
        data_files = _list_data_files(name, storage, folder)
        _require_files(storage, prefix, data_files, files)
        current = []
        for file in files:
            path = file.uri.removeprefix(prefix)
            if not file.uri.startswith(prefix) or not _belongs_to_table(path):
                current.append(file)
            elif path in data_files and (version := data_files[path].version):
                current.append(file._replace(version=file.version + version))
        files = current
    return files


def _require_files(
    storage: Storage, prefix: str, data_files: dict[str, _DataFile], listed: list[File]
) -> None:
    """Raise ConfigError unless all current files of the table at ``prefix`` are complete."""
    sizes = {file.uri: file.size_bytes for file in listed}
    for path, (size_bytes, _) in data_files.items():
        uri = prefix + path
        if uri not in sizes and not storage.exists(uri):  # A pattern may list only some files.
            raise incomplete_table(storage.path(uri), "is missing")
        if size_bytes and sizes.get(uri, size_bytes) != size_bytes:
            problem = f"has {sizes[uri]:,} bytes instead of {size_bytes:,}"
            raise incomplete_table(storage.path(uri), problem)


def incomplete_table(path: str, problem: str) -> ConfigError:
    """Return the error for a file without which a table's version would have too few rows."""
    return ConfigError(
        f"{path} {problem}, but the table's log names it: copy the file again, or restore an "
        "earlier version of the table"
    )


def _belongs_to_table(path: str) -> bool:
    """Return whether a file in a table's folder is its data or log, and not a media file."""
    return path.endswith(_DATA_SUFFIXES) or path.startswith("_")


def _parse_log_path(uri: str) -> tuple[str, str] | None:
    """Return the table's folder and format if a file belongs to a log."""
    log_folder, _, file_name = uri.rpartition("/")
    table_folder, _, folder_name = log_folder.rpartition("/")
    name = _FORMAT_BY_FOLDER.get(folder_name)
    if name and re.fullmatch(_LOGS[name][1], file_name):
        return table_folder, name
    return None


def _find_unlisted_log(storage: Storage) -> dict[str, str]:
    """Look for a log that the listing lacks, because ``path`` only names a part of its table."""
    folder = storage.root
    while True:
        table = Storage(folder).with_client(storage.fs)
        for log_folder in _FORMAT_BY_FOLDER.keys() & set(table.names()):
            for file_name in table.names(log_folder):
                log = _parse_log_path(f"{log_folder}/{file_name}")
                if log and folder != storage.root:
                    raise ConfigError(
                        f"{storage.root} is inside a table of {log[1]}, and may have deleted rows: "
                        f"set `path` to {folder}"
                    )
                if log:
                    return dict([log])
        inner = _INNER_FOLDER.fullmatch(folder)
        if not inner or inner[1].endswith(":/"):
            return {}
        folder = inner[1] or "/"


def _list_data_files(name: str, storage: Storage, folder: str) -> dict[str, _DataFile]:
    """Return the current files of a table, by their paths in its folder."""
    if name == "Delta":
        schema, files = _open_delta(storage, folder)
        version = digest(str(schema))  # A new column changes no file.
        return {path: _DataFile(file["size_bytes"], version) for path, file in files.items()}
    if name == "Lance":
        return dict(_list_lance(storage.path(folder)))
    raise ConfigError(
        f"{storage.path(folder)} has the log of {name}, so its files may have deleted rows: "
        "export the table to Parquet, Delta or Lance"
    )


def _open_delta(storage: Storage, folder: str) -> DeltaVersion:
    """Return the current version. Raises ConfigError if its Parquet files do not show its rows."""
    log_files = sorted(storage.find(posixpath.join(folder, _DELTA_LOG)))
    return _read_delta_log(storage.path(folder), digest(*map(str, log_files)))


@lru_cache(maxsize=1)  # Each file needs the log, which lists all files.
def _read_delta_log(folder: str, _log_version: str) -> DeltaVersion:
    require_packages("deltalake")
    import deltalake

    try:
        table = deltalake.DeltaTable(folder, storage_options=_store_options(folder))
        actions = pa.table(table.get_add_actions())
    except (deltalake.exceptions.DeltaError, OSError) as error:
        raise _unreadable_log(folder, error) from None

    features = set(table.protocol().reader_features or ())
    if table.metadata().configuration.get("delta.columnMapping.mode", "none") != "none":
        features.add("columnMapping")
    for feature in sorted(features & _UNSUPPORTED_DELTA_FEATURES):
        raise ConfigError(f"{folder} uses Delta's {feature}: copy it to a table without them")

    names = [name for name in ("path", "size_bytes", "partition") if name in actions.column_names]
    files = actions.select(names).to_pylist()
    if any("://" in file["path"] or file["path"].startswith("/") for file in files):
        raise ConfigError(f"{folder} has files outside its folder: make a deep clone of it")
    schema = pa.schema(table.schema().to_arrow())
    return DeltaVersion(schema, {unquote(file["path"]): file for file in files})


def find_delta_table(storage: Storage, uri: str) -> str | None:
    """Return the folder of the Delta table that has a Parquet file, within the storage, or None."""
    folder = uri
    while folder:
        folder = posixpath.dirname(folder)
        if storage.exists(posixpath.join(folder, _DELTA_LOG)):
            return folder
    return None


class DeltaGroups:
    """The `RowGroups` of a Parquet file, with the columns of the Delta table in ``folder``.

    The file lacks the columns by which the table is partitioned, and those that were added later.
    """

    def __init__(self, file: ParquetGroups, storage: Storage, folder: str, uri: str) -> None:
        self.schema, files = _open_delta(storage, folder)
        path = posixpath.relpath(uri, folder or ".")
        if path not in files:
            raise FileNotFoundError(storage.path(uri))
        self.file = file
        self.sizes = file.sizes
        self.partition = files[path].get("partition") or {}

    def read_group(self, group: int, columns: list[str]) -> Iterator[pa.RecordBatch]:
        names = whole_columns(columns)
        stored = [name for name in names if name in self.file.schema.names]
        constants = [self.schema.field(name) for name in names if name not in stored]
        for batch in self.file.read_group(group, stored):
            for field in constants:
                value = pa.scalar(self.partition.get(field.name), field.type)
                batch = batch.append_column(field.name, pa.repeat(value, len(batch)))
            yield batch


def _list_lance(folder: str) -> Iterator[tuple[str, _DataFile]]:
    """Yield the files of each fragment. The first has a hash of the others, and of deletions."""
    dataset = _open_lance(folder)
    for fragment in dataset.get_fragments():
        files = fragment.data_files()
        paths = [file.path for file in files]
        version = digest(*paths, str(fragment.deletion_file()), str(dataset.schema))
        for number, file in enumerate(files):
            yield f"data/{file.path}", _DataFile(file.file_size_bytes, None if number else version)


def _open_lance(folder: str) -> Any:
    require_packages("lance")
    import lance

    try:
        return lance.dataset(folder, storage_options=_store_options(folder))
    except (ValueError, OSError) as error:
        raise _unreadable_log(folder, error) from None


def _unreadable_log(folder: str, error: Exception) -> ConfigError:
    reason = " ".join(str(error).split())[:300]
    return ConfigError(f"the log of the table {folder} cannot be read ({reason}): restore it")


def _store_options(folder: str) -> dict[str, str] | None:
    """Allow an S3 endpoint without TLS, which the libraries refuse although the user has set it."""
    is_plain_http = os.environ.get("AWS_ENDPOINT_URL", "").startswith("http://")
    return {"allow_http": "true"} if folder.startswith("s3://") and is_plain_http else None


def lance_version(path: str) -> str:
    """Return the current version of the Lance table that has a data file."""
    return str(_open_lance(_table_of(path)).version)


def _table_of(data_file: str) -> str:
    return posixpath.dirname(posixpath.dirname(data_file))


class LanceGroups:
    """The `RowGroups` of the Lance fragment whose first data file has the given path."""

    def __init__(self, path: str) -> None:
        dataset = _open_lance(_table_of(path))
        fragments = {part.data_files()[0].path: part for part in dataset.get_fragments()}
        if posixpath.basename(path) not in fragments:
            raise FileNotFoundError(path)
        self.fragment = fragments[posixpath.basename(path)]
        self.schema: pa.Schema = dataset.scanner(blob_handling=_AS_BYTES).projected_schema
        num_rows = self.fragment.count_rows()
        starts = range(0, num_rows, _GROUP_ROWS)
        self.sizes = [min(_GROUP_ROWS, num_rows - start) for start in starts]

    def read_group(self, group: int, columns: list[str]) -> Iterator[pa.RecordBatch]:
        start = group * _GROUP_ROWS
        names = whole_columns(columns)
        if not names:  # Lance refuses a scan without columns, but the rows must be counted.
            yield pa.record_batch({"row": pa.nulls(self.sizes[group])}).select([])
            return
        yield from self.fragment.to_batches(
            columns=names, offset=start, limit=self.sizes[group], blob_handling=_AS_BYTES
        )
