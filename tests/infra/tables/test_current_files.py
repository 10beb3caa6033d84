"""Other programs find each row of a table once, and readers of an old version keep its files."""

import os
import shutil
import time
from dataclasses import replace
from pathlib import Path

import duckdb
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.sql.catalog_file import write_catalog
from nextscale.infra.store.part_files import part_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.current_files import NOTICE
from nextscale.infra.tables.records import Part, TableRecord, hide_table, save_record
from nextscale.infra.tables.versions import remove_unused


def write_version(storage: Storage, value: int, table: str = "labels/d") -> TableRecord:
    """Write two parts with a row each. Only the second depends on ``value``."""
    parts = []
    for number, cell in enumerate((0, value)):
        rows = pa.table({"sample_id": [f"s{number}"], "value": [cell]})
        file = part_file(f"a/{number:05d}", f"{cell:012x}")
        version = storage.write_part(f"{table}/{file}", rows, rows.schema, "sample_id")
        parts.append(Part(file, 1, version=version))
    record = TableRecord(table, str(value), "", "sample_id", tuple(parts))
    save_record(storage, record)
    return record


def shown(storage: Storage, table: str = "labels/d") -> list[int]:
    """Return the values that another program finds in the Parquet files of a table's folder."""
    files = (f"{table}/{name}" for name in storage.names(table) if name.endswith(".parquet"))
    return [value for file in files for value in storage.read_table(file)["value"].to_pylist()]


@pytest.mark.parametrize("store", ["local", "without links", "s3"])
def test_the_folder_of_a_table_shows_only_its_current_version(
    store: str, tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(f"{request.getfixturevalue('s3')}/ws" if store == "s3" else str(tmp_path))
    if store == "without links":
        # Creating a link raises an OSError, as on a file system without links.
        monkeypatch.setattr(os, "symlink", lambda *_: os.mkdir(tmp_path / "no/folder"))

    # `write_version(storage, n)` writes the values [0, n]. `shown` reads the folder's files.
    first_version = write_version(storage, 1)
    write_version(storage, 1, "tokens/d-256-r1")
    write_catalog(storage)
    if store != "local":
        # Without links, a reader gets an error that names the way on, and nothing is stored twice.
        for table in ("labels/d", "tokens/d-256-r1"):
            with pytest.raises(pa.ArrowInvalid, match=NOTICE):
                pq.read_table(storage.path(table).removeprefix("s3://"), filesystem=storage.fs)
            assert [name for name in storage.names(table) if ".parquet" in name] == [NOTICE]
        return
    assert shown(storage, "tokens/d-256-r1") == [0, 1]

    # A new version appears only with the catalog, which a killed run would not have written.
    write_version(storage, 2)
    assert shown(storage) == [0, 1]
    write_catalog(storage)
    assert shown(storage) == [0, 2]

    # The old version's file stays until it has been unused for 7 days.
    assert storage.exists(first_version.path(1))
    remove_unused(storage, "labels/d", 7, time.time() + 1e6)
    assert not storage.exists(first_version.path(1))
    assert shown(storage) == [0, 2]

    # A hidden table shows no rows, and cannot be taken for an empty one.
    for table in ("labels/d", "tokens/d-256-r1"):
        hide_table(storage, table)
        write_catalog(storage)
        assert [name for name in storage.names(table) if name.endswith(".parquet")] == [NOTICE]


def test_duckdb_and_pandas_read_a_moved_workspace(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path / "ws"))
    # The table first contains the values [0, 1], and then [0, 2].
    for value in 1, 2:
        write_version(storage, value)
        write_catalog(storage)
    table = f"{shutil.move(storage.root, tmp_path / 'moved')}/labels/d"
    assert duckdb.sql(f"SELECT value FROM '{table}/*.parquet'").fetchall() == [(0,), (2,)]
    assert duckdb.sql(f"SELECT value FROM read_parquet('{table}')").fetchall() == [(0,), (2,)]
    assert pd.read_parquet(table)["value"].tolist() == [0, 2]


def test_a_table_that_datasets_use_in_different_versions_cannot_be_read(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))

    def run(dataset: str, value: int) -> None:
        """Write the shared table with the setting ``value``, and decisions that have read it."""
        shared = replace(write_version(storage, value), row_spec=str(value))
        save_record(storage, shared)
        inputs = {shared.table: shared.settings}
        save_record(storage, TableRecord(f"decisions/{dataset}", "", "", "", (), inputs=inputs))
        write_catalog(storage)

    def count_in_catalog() -> int:
        with duckdb.connect() as con:
            con.execute(storage.read("catalog.sql").decode())
            return con.sql("SELECT count(*) FROM labels").fetchall()[0][0]

    # Neither a changed setting nor a second dataset with the same setting is a conflict.
    for dataset, value in ("a", 1), ("a", 2), ("b", 2):
        run(dataset, value)
        assert shown(storage) == [0, value]

    run("b", 3)
    with pytest.raises(pa.ArrowInvalid, match=NOTICE):
        pd.read_parquet(storage.path("labels/d"))
    with pytest.raises(duckdb.Error, match="different settings share labels/d: use the view"):
        count_in_catalog()

    run("a", 3)
    assert shown(storage) == [0, 3]
    assert count_in_catalog() == 2


def test_documents_with_several_levels_cannot_be_read(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    documents = write_version(storage, 1, "documents/d")
    for level in 128, 256:
        tokens = write_version(storage, 1, f"tokens/d-{level}")
        save_record(storage, replace(tokens, inputs={documents.table: documents.settings}))
    # Both levels use the same documents.
    save_record(storage, replace(documents, metadata={"level": 256}))
    write_catalog(storage)
    assert shown(storage, "documents/d") == [0, 1]

    save_record(storage, replace(documents, row_spec="512", metadata={"level": 512}))
    write_catalog(storage)
    with pytest.raises(pa.ArrowInvalid, match=NOTICE):
        pd.read_parquet(storage.path("documents/d"))
    assert shown(storage, "tokens/d-256") == [0, 1]
