"""Open DuckDB databases whose file access is limited to one workspace.

Opening a database takes 30 ms, and a small run needs one in more than a dozen steps. These steps
`borrow` a database, which is emptied and kept for the next step.
"""

import atexit
import os
import tempfile
import threading
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

import duckdb

from nextscale.infra.sql.queries import KEEP_TRY, file_pattern, literal
from nextscale.infra.store.storage import Storage

_MAX_IDLE_DATABASES = 4
# DuckDB cannot detach the database that is in use, so another one replaces it for a moment.
_DROP_ALL_OBJECTS = """
    ATTACH ':memory:' AS placeholder; USE placeholder; DETACH memory;
    ATTACH ':memory:' AS memory; USE memory; DETACH placeholder
"""
# DuckDB 2.0 keeps freed memory, up to the peak of its last query, until its limit is lowered.
_RELEASE_MEMORY = "SET memory_limit = '16MB'"

# Each entry has the `_location` of a workspace, and an empty database that may read it. The oldest
# entry comes first.
_idle: list[tuple[tuple[str, str], duckdb.DuckDBPyConnection]] = []
_idle_lock = threading.Lock()


def open_database(
    storage: Storage,
    memory_limit: str = "2GB",
    threads: int = 2,
    file: str = ":memory:",
    client: Any = None,
    statements: Sequence[str] = (),
) -> duckdb.DuckDBPyConnection:
    """Open a new database that can only access the workspace, and whose settings are locked.

    Args:
        storage: The workspace.
        memory_limit: Data above this size is spilled to temporary files.
        threads: The number of DuckDB threads.
        file: A database file, or ":memory:".
        client: The fsspec client for an object store. None selects the default one.
        statements: SQL that runs before the settings are locked.
    """
    folder = tempfile.gettempdir() if file == ":memory:" else os.path.dirname(file)
    # Two databases with one folder would overwrite each other's spilled data.
    spill_folder = f"{folder}/nextscale-{uuid.uuid4().hex}"
    limits: dict[str, Any] = {"memory_limit": memory_limit, "threads": threads}
    connection = duckdb.connect(file, config={**limits, "temp_directory": spill_folder, **KEEP_TRY})
    if not storage.is_local:
        connection.register_filesystem(client or _default_client(storage))

    # This fails in a notebook without ipywidgets, which shows no progress bar anyway.
    with suppress(duckdb.InvalidInputException):
        connection.execute("SET enable_progress_bar = false")
    for statement in statements:
        connection.execute(statement)

    # DuckDB checks both a pattern and the files that it matches.
    folders = [file_pattern(storage), storage.path() + "/"]
    connection.execute("SET allowed_directories = ?", [folders])
    connection.execute("SET enable_external_access = false")
    connection.execute("SET lock_configuration = true")
    return connection


def _default_client(storage: Storage) -> Any:
    """Return the fsspec client through which DuckDB reads a workspace in an object store."""
    if not storage.root.startswith("s3://"):
        return storage.fs

    from nextscale.infra.sql.s3_client import ListedS3

    return ListedS3(ahead_bytes=0)


@contextmanager
def borrow(
    storage: Storage, memory_limit: str = "2GB", threads: int = 2
) -> Iterator[duckdb.DuckDBPyConnection]:
    """Yield an empty database that can only access the workspace. See `open_database`.

    No other caller uses the database during the block, and its tables and views end with the block.
    Its limits are not locked and attached databases would stay, so a user's statements belong into
    `catalog.connect` instead.
    """
    if not storage.is_local:  # The client of a store remembers the sizes of files.
        with open_database(storage, memory_limit, threads) as connection:
            yield connection
        return

    location = _location(storage)
    database = _take_idle(location) or _open_reusable(storage)
    try:
        database.execute(f"SET threads = {threads}; SET memory_limit = {literal(memory_limit)}")
        with database.cursor() as connection:  # Temporary objects belong to the cursor.
            yield connection
        database.execute(_DROP_ALL_OBJECTS)
    except BaseException:
        database.close()  # After some errors, DuckDB refuses all further queries.
        raise

    try:
        database.execute(_RELEASE_MEMORY)
    except duckdb.OutOfMemoryException:  # The caller still has a cursor or result of this database.
        database.close()
        return
    with _idle_lock:
        _idle.append((location, database))
        del _idle[:-_MAX_IDLE_DATABASES]


def _location(storage: Storage) -> tuple[str, str]:
    """Return a workspace's path and its target, which DuckDB resolves once for its restrictions."""
    return storage.path(), os.path.realpath(storage.path())


def _take_idle(location: tuple[str, str]) -> duckdb.DuckDBPyConnection | None:
    """Remove an idle database of this workspace from the list and return it, if there is one."""
    with _idle_lock:
        for position, (idle_location, database) in enumerate(_idle):
            if idle_location == location:
                del _idle[position]
                return database
    return None


def _open_reusable(storage: Storage) -> duckdb.DuckDBPyConnection:
    """Open a database whose limits can change, and which keeps no copies of files."""
    statements = (
        "SET allowed_configs = ['threads', 'memory_limit']",
        # The cache would hold memory between steps, and the rows of files that were deleted.
        "SET enable_external_file_cache = false",
    )
    return open_database(storage, statements=statements)


@atexit.register  # At the very end of a process, DuckDB can no longer free its objects.
def _close_idle() -> None:
    with _idle_lock:
        _idle.clear()


# A forked process lacks the threads of its parent's databases, and would wait for them forever.
os.register_at_fork(before=_close_idle)


@cache  # Opening a database takes longer than many small steps.
def machine_limits() -> tuple[str, int]:
    """Return ``memory_limit`` and ``threads`` for a step that may use all cores."""
    with duckdb.connect() as connection:  # DuckDB's defaults respect a container's limits.
        [(memory, threads)] = connection.execute(
            "SELECT current_setting('memory_limit'), current_setting('threads')"
        ).fetchall()
    size, unit = memory.split()
    # Use a quarter of the default memory, because Ray's workers keep their models loaded.
    return f"{float(size) / 4} {unit}", int(threads)
