"""A borrowed database is reused, but its callers cannot notice each other."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import duckdb
import psutil
import pyarrow as pa
import pytest

from nextscale.infra.sql import databases
from nextscale.infra.sql.databases import borrow, open_database
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage

OBJECTS = """
    SELECT table_name FROM duckdb_tables()
    UNION ALL SELECT view_name FROM duckdb_views() WHERE NOT internal
    UNION ALL SELECT function_name FROM duckdb_functions() WHERE NOT internal
    UNION ALL SELECT name FROM duckdb_variables()
"""


@pytest.fixture
def storage(tmp_path: Path) -> Storage:
    storage = Storage(str(tmp_path / "ws"))
    storage.write_rows("rows.parquet", pa.table({"number": [1]}))
    return storage


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Counts the databases that are opened."""
    connect = Mock(wraps=duckdb.connect)
    monkeypatch.setattr(duckdb, "connect", connect)
    return connect


def read_rows(con: duckdb.DuckDBPyConnection, storage: Storage) -> list[tuple]:
    return con.sql(f"FROM {scan_files(storage, ['rows.parquet'])}").fetchall()


def test_a_reused_database_has_nothing_of_its_earlier_caller(
    storage: Storage, opened: Mock
) -> None:
    with borrow(storage, "100MiB", threads=1) as con:
        con.execute("CREATE TABLE a AS SELECT 1; CREATE TEMP TABLE b AS SELECT 1")
        con.execute("CREATE VIEW c AS SELECT 1; CREATE TEMP VIEW d AS SELECT 1")
        con.execute("CREATE MACRO e() AS 1; SET VARIABLE f = 1")
        con.register("g", pa.table({"number": [1]}))
        assert sorted(con.sql(OBJECTS).fetchall()) == [(name,) for name in "abcdefg"]

    with borrow(storage, "200MiB", threads=3) as con:
        assert con.sql(OBJECTS).fetchall() == []
        limits = "SELECT current_setting('memory_limit'), current_setting('threads')"
        assert con.sql(limits).fetchall() == [("200.0 MiB", 3)]
    assert opened.call_count == 1


def test_a_connection_cannot_be_used_after_its_block(storage: Storage) -> None:
    with borrow(storage) as con:
        pass
    with pytest.raises(duckdb.ConnectionException):
        con.execute("CREATE VIEW late AS SELECT 1")


def test_callers_at_the_same_time_have_their_own_databases(storage: Storage) -> None:
    def store_and_read(number: int) -> list[tuple]:
        with borrow(storage) as outer, borrow(storage) as inner:
            outer.execute(f"CREATE TABLE mine AS SELECT {number}")
            inner.execute("CREATE TABLE mine AS SELECT -1")
            return outer.sql("FROM mine").fetchall()

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(store_and_read, range(8))) == [[(number,)] for number in range(8)]


def test_a_block_that_fails_leaves_nothing_behind(storage: Storage) -> None:
    with pytest.raises(duckdb.CatalogException), borrow(storage) as con:
        con.execute("CREATE TABLE a AS SELECT 1; FROM missing")
    with borrow(storage) as con:
        assert con.sql(OBJECTS).fetchall() == []


@pytest.mark.parametrize(
    "sql",
    [
        "FROM '{neighbour}/rows.parquet'",
        "COPY (SELECT 1) TO '{neighbour}/copy.csv'",
        "ATTACH '{neighbour}/other.db'",
        "SET enable_external_access = true",
        "SET allowed_directories = ['/']",
        "SET allowed_configs = ['allowed_directories']",
        "SET lock_configuration = false",
    ],
)
def test_a_reused_database_cannot_access_another_workspace(storage: Storage, sql: str) -> None:
    neighbour = Storage(f"{storage.root}2")
    neighbour.write_rows("rows.parquet", pa.table({"number": [2]}))
    with borrow(storage) as con:
        assert read_rows(con, storage) == [(1,)]
    with borrow(neighbour) as con:
        assert read_rows(con, neighbour) == [(2,)]

    with borrow(storage) as con, pytest.raises(duckdb.Error, match=r"disabled|locked"):
        con.execute(sql.format(neighbour=neighbour.root)).fetchall()


def test_a_reused_database_reads_the_new_content_of_a_file(storage: Storage) -> None:
    path = storage.path("rows.parquet")
    with borrow(storage) as con:
        assert read_rows(con, storage) == [(1,)]

    status = os.stat(path)
    storage.write_rows("rows.parquet", pa.table({"number": [2]}))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    with borrow(storage) as con:
        assert read_rows(con, storage) == [(2,)]


def test_a_workspace_can_become_a_link_between_two_steps(storage: Storage, tmp_path: Path) -> None:
    with borrow(storage):
        pass
    Path(storage.root).rename(tmp_path / "larger-disk")
    Path(storage.root).symlink_to(tmp_path / "larger-disk")
    with borrow(storage) as con:
        assert read_rows(con, storage) == [(1,)]


@pytest.mark.integration
def test_an_idle_database_returns_the_memory_of_its_last_step(storage: Storage) -> None:
    process = psutil.Process()
    with borrow(storage) as con:
        con.execute("CREATE TEMP TABLE large AS SELECT hash(range) FROM range(50_000_000)")
        busy_bytes = process.memory_info().rss
    # The table has 400 MB.
    assert process.memory_info().rss < busy_bytes - 200e6


def test_a_database_whose_memory_is_still_in_use_is_not_reused(
    storage: Storage, opened: Mock
) -> None:
    with borrow(storage) as con:
        rows = con.cursor().sql("SELECT hash(range) AS value FROM range(5_000_000) ORDER BY value")
        reader = rows.to_arrow_reader(1000)
        reader.read_next_batch()
    with borrow(storage) as con:
        assert read_rows(con, storage) == [(1,)]
    assert opened.call_count == 2


def test_only_a_few_idle_databases_are_kept(tmp_path: Path) -> None:
    for number in range(6):
        with borrow(Storage(str(tmp_path / str(number)))):
            pass
    assert [Path(path).name for (path, _), _ in databases._idle] == ["2", "3", "4", "5"]


def test_a_forked_process_inherits_no_database(storage: Storage) -> None:
    with borrow(storage):
        pass
    process_id = os.fork()
    if not process_id:
        os._exit(len(databases._idle))
    assert os.waitpid(process_id, 0)[1] == 0


def test_each_database_spills_into_its_own_folder(storage: Storage) -> None:
    query = "SELECT current_setting('temp_directory')"
    with open_database(storage) as first, open_database(storage) as second:
        assert first.sql(query).fetchall() != second.sql(query).fetchall()
