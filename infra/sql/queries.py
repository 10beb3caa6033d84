"""Pieces of SQL queries over the tables of a workspace."""

import atexit
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, NamedTuple

from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import SHARD_INDEXES, SHARD_LIST_FILE
from nextscale.infra.tables.records import TableRecord

KEEP_TRY = {"disabled_optimizers": "common_subexpressions"}
"""Configuration of DuckDB 2.0: it would compute repeated parts of a TRY before it, and raise."""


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
    """Return the database of all connections in memory, because opening one takes 25 ms."""
    # Ray keeps the module of a remote function until the process has ended, which is too late for
    # DuckDB to free its objects: it would print them.
    import duckdb

    atexit.register(_database.cache_clear)
    return duckdb.connect(config={"threads": 1, "enable_external_access": False, **KEEP_TRY})


def scan(storage: Storage, record: TableRecord, absolute: bool = True) -> str:
    """Return the SQL that reads the files of a table."""
    paths = []
    for path in map(record.path, range(len(record.parts))):
        folder, _, name = path.rpartition("/")
        if name == SHARD_LIST_FILE:  # the rows of these packs are in a file per shard
            folder = f"{folder}/{SHARD_INDEXES}"
            # DuckDB would not search a relative pattern in the current folder.
            names = ["*.parquet"] if absolute else storage.names(folder)
            paths += [f"{folder}/{name}" for name in names]
        else:
            paths.append(path)
    return scan_files(storage, paths, absolute)


def scan_without_media(storage: Storage, record: TableRecord, absolute: bool = True) -> str:
    """Return the SQL that reads the columns without media of a table that has media."""
    paths = [without_media(record.path(number)) for number in range(len(record.parts))]
    return scan_files(storage, paths, absolute)


def scan_files(
    storage: Storage, paths: Iterable[str], absolute: bool = True, by_name: bool = False
) -> str:
    """Return the SQL that reads files of the workspace; ``paths`` must not be empty.

    With ``by_name``, their columns may differ.
    """
    files = ", ".join(literal(storage.path(p) if absolute else p) for p in paths)
    return f"read_parquet([{files}]{', union_by_name = true' if by_name else ''})"


def quote(name: str) -> str:
    """Return an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    """Return an SQL string."""
    return "'" + text.replace("'", "''") + "'"
