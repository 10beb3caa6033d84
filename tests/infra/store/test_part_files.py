"""Parts of tables are stored in canonical form."""

import random
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from nextscale.infra.schema import column
from nextscale.infra.store.part_files import ROW_GROUP_ROWS_WITH_MEDIA, without_media
from nextscale.infra.store.storage import Storage

SCHEMA = pa.schema(
    [
        column("id", pa.string(), "", "the id"),
        column("value", pa.float32(), "0..1", "a score"),
        column("tags", pa.list_(pa.string()), "", "a list"),
    ]
)
ROWS = [{"id": f"{i:04d}", "value": i / 7, "tags": [str(i)] * (i % 3)} for i in range(50)]


def table(rows: list[dict[str, object]]) -> pa.Table:
    return pa.Table.from_pylist(rows, schema=pa.schema([f.remove_metadata() for f in SCHEMA]))


@given(st.randoms(use_true_random=False), st.integers(1, 60))
@settings(
    max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
def test_equal_rows_give_equal_bytes(tmp_path: Path, shuffle: random.Random, chunk: int) -> None:
    storage = Storage(str(tmp_path))
    storage.write_part("a.parquet", table(ROWS), SCHEMA, "id")
    rows = list(ROWS)
    shuffle.shuffle(rows)
    # The second table has the same rows in another order and in chunks of a random size.
    other = pa.concat_tables(table(rows[i : i + chunk]) for i in range(0, len(rows), chunk))
    # Column order, extra columns, wider types and an engine's metadata must not matter either.
    other = other.select(["tags", "value", "id"]).append_column("x", pa.nulls(len(rows)))
    other = other.set_column(1, "value", other["value"].cast(pa.float64()))
    other = other.replace_schema_metadata({"pandas": "noise"})
    storage.write_part("b.parquet", other, SCHEMA, "id")
    assert storage.read("a.parquet") == storage.read("b.parquet")


def test_an_empty_part_keeps_its_columns(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    storage.write_part("a.parquet", table([]), SCHEMA, "id")
    assert storage.read_table("a.parquet").schema.names == SCHEMA.names
    assert len(storage.read_table("a.parquet")) == 0


def test_no_metadata_is_stored(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    storage.write_part("a.parquet", table(ROWS), SCHEMA, "id")
    schema = pq.read_schema(tmp_path / "a.parquet")
    assert schema.metadata is None
    assert all(not field.metadata for field in schema)


def test_duplicate_ids_are_rejected(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    with pytest.raises(AssertionError, match=r"a\.parquet: id is not unique"):
        storage.write_part("a.parquet", table([*ROWS, ROWS[3]]), SCHEMA, "id")
    assert storage.names() == []


def test_row_groups_with_media_are_small(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    schema = pa.schema([("id", pa.string()), ("image", pa.large_binary())])
    rows = pa.table({"id": [f"{i:03d}" for i in range(150)], "image": [b"x"] * 150}, schema=schema)
    storage.write_part("a.parquet", rows, schema, "id")
    file = pq.ParquetFile(tmp_path / "a.parquet")
    sizes = [file.metadata.row_group(i).num_rows for i in range(file.num_row_groups)]
    # Two full groups of 64 rows leave 22 of the 150 rows.
    assert sizes == [ROW_GROUP_ROWS_WITH_MEDIA, ROW_GROUP_ROWS_WITH_MEDIA, 22]


def test_columns_without_media_have_their_own_file(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    segment = pa.struct([("text", pa.string()), ("image", pa.large_binary())])
    schema = pa.schema([("id", pa.string()), ("n", pa.int64()), ("segments", pa.list_(segment))])
    rows = pa.table({"id": ["b", "a"], "n": [2, 1], "segments": [[], None]}, schema=schema)
    storage.write_part("t/a.parquet", rows, schema, "id")
    assert storage.read_table(without_media("t/a.parquet")).to_pydict() == {
        "id": ["a", "b"],
        "n": [1, 2],
    }
