"""Pieces of SQL queries over the tables of a workspace."""

import atexit
import glob
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, NamedTuple

from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import SHARD_INDEXES, SHARD_LIST_FILE
from nextscale.infra.tables.records import TableRecord

KEEP_TRY = {"disabled_optimizers": "common_subexpressions"}
"""DuckDB 2.0 would move repeated subexpressions out of a TRY, which then misses their errors."""
NO_HIVE = "hive_partitioning = false"
"""Without this option, DuckDB turns a folder such as ``source=laion`` in a path into a column."""


class View(NamedTuple):
    """The name and the query of a view."""

    name: str
    sql: str

    @property
    def statement(self) -> str:
        return f"CREATE OR REPLACE VIEW {quote(self.name)} AS\n{self.sql};\n"


def connect_in_memory() -> Any:
    """Return a DuckDB connection that cannot read files, with its own tables and settings."""
    return _database().cursor()


@lru_cache(maxsize=1)
def _database() -> Any:
    """Return the in-memory database that all connections share, as opening one takes 25 ms."""
    import duckdb

    # Ray keeps the module of a remote function alive until the process ends. That is too late for
    # DuckDB to free its objects, and it would print them.
    atexit.register(_database.cache_clear)
    return duckdb.connect(config={"threads": 1, "enable_external_access": False, **KEEP_TRY})


def describe_error(error: Exception) -> str:
    """Return DuckDB's message in one line, without its copy of the query."""
    return " ".join(str(error).partition("\nLINE")[0].split())[:300]


def scan(storage: Storage, record: TableRecord) -> str:
    """Return the ``read_parquet(...)`` expression for all files of a table."""
    paths = []
    for number in range(len(record.parts)):
        path = record.path(number)
        folder, _, name = path.rpartition("/")
        if name == SHARD_LIST_FILE:  # A large pack index has one file of rows per shard.
            paths.append(f"{folder}/{SHARD_INDEXES}/*.parquet")
        else:
            paths.append(path)
    return scan_files(storage, paths)


def scan_without_media(storage: Storage, record: TableRecord) -> str:
    """Like `scan`, but read the small copies of the parts that omit the media columns."""
    paths = [without_media(record.path(number)) for number in range(len(record.parts))]
    return scan_files(storage, paths)


def scan_files(storage: Storage, paths: Iterable[str], by_name: bool = False) -> str:
    """Return the ``read_parquet(...)`` expression for some Parquet files.

    Args:
        storage: The workspace.
        paths: At least one path, relative to the workspace.
        by_name: Whether to match columns by name, so that the files may have different columns.
    """
    files = ", ".join(literal(file_pattern(storage, path)) for path in paths)
    options = ", union_by_name = true" if by_name else ""
    return f"read_parquet([{files}], {NO_HIVE}{options})"


def file_pattern(storage: Storage, path: str = "") -> str:
    """Return the glob with which DuckDB finds ``path``, which may have wildcards, in a workspace.

    DuckDB takes every path for a glob, so it would read the workspace ``run1`` for ``run[1]``.
    """
    return f"{glob.escape(storage.path())}/{path}"


def quote(name: str) -> str:
    """Quote a name as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    """Quote a text as an SQL string literal."""
    return "'" + text.replace("'", "''") + "'"
