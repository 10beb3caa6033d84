"""Find the files that belong to the current version of a Delta or Lance table.

Such a table keeps the files of earlier versions in its folder, and only its log states which ones
count. The formats' own libraries read these logs. A folder with any other log is refused.
"""

import os
import posixpath
import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.user_errors import require_packages
from nextscale.pipelines.sources.formats.parquet_rows import whole_columns
from nextscale.pipelines.sources.source import File

# For each format, the folder of its log within the table's folder, and the names of its files.
_LOGS = {
    "Delta": ("_delta_log", r".+"),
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


def current_files(storage: Storage, files: list[File]) -> list[File]:
    """Replace the files in the folder of each table by the data files of its current version.

    Raises ConfigError if a table's log cannot be interpreted.
    """
    if not any(file.uri.endswith(_DATA_SUFFIXES) for file in files):
        return files
    formats = dict(filter(None, (_parse_log_path(file.uri) for file in files)))
    if "" not in formats:
        formats |= _find_unlisted_log(storage)

    for folder, name in formats.items():
        prefix = f"{folder}/" if folder else ""
        versions = _list_data_files(name, storage.path(folder))
        current = []
        for file in files:
            path = file.uri.removeprefix(prefix)
            if not file.uri.startswith(prefix) or not _belongs_to_table(path):
                current.append(file)
            elif path in versions:
                current.append(file._replace(version=file.version + versions[path]))
        files = current
    return files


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


def _list_data_files(name: str, folder: str) -> dict[str, str]:
    """Map the paths of a table's current files to a text that changes if their rows do."""
    if name == "Delta":
        return dict.fromkeys(_list_delta(folder), "")
    if name == "Lance":
        return dict(_list_lance(folder))
    raise ConfigError(
        f"{folder} has the log of {name}, so its files may have deleted rows: export the table to "
        "Parquet, Delta or Lance"
    )


def _list_delta(folder: str) -> list[str]:
    require_packages("deltalake")
    import deltalake

    try:
        table = deltalake.DeltaTable(folder, storage_options=_store_options(folder))
        paths = pa.table(table.get_add_actions())["path"].to_pylist()
    except (deltalake.exceptions.DeltaError, OSError) as error:
        raise _unreadable_log(folder, error) from None

    features = set(table.protocol().reader_features or ())
    if table.metadata().configuration.get("delta.columnMapping.mode", "none") != "none":
        features.add("columnMapping")
    for feature in sorted(features & _UNSUPPORTED_DELTA_FEATURES):
        raise ConfigError(f"{folder} uses Delta's {feature}: copy it to a table without them")
    if any("://" in path or path.startswith("/") for path in paths):
        raise ConfigError(f"{folder} has files outside its folder: make a deep clone of it")
    return [unquote(path) for path in paths]


def _list_lance(folder: str) -> Iterator[tuple[str, str]]:
    """Yield the first file of each fragment, with a hash of its other files and deletions."""
    dataset = _open_lance(folder)
    for fragment in dataset.get_fragments():
        files = [file.path for file in fragment.data_files()]
        yield f"data/{files[0]}", digest(*files, str(fragment.deletion_file()), str(dataset.schema))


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
        self.schema: pa.Schema = dataset.schema
        num_rows = self.fragment.count_rows()
        starts = range(0, num_rows, _GROUP_ROWS)
        self.sizes = [min(_GROUP_ROWS, num_rows - start) for start in starts]

    def read_group(self, group: int, columns: list[str]) -> Iterator[pa.RecordBatch]:
        start = group * _GROUP_ROWS
        names = whole_columns(columns)
        if not names:  # Lance refuses a scan without columns, but the rows must be counted.
            yield pa.record_batch({"row": pa.nulls(self.sizes[group])}).select([])
            return
        yield from self.fragment.to_batches(columns=names, offset=start, limit=self.sizes[group])
