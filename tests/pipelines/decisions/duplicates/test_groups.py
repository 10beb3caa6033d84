"""Groups: a comparison with a simple loop over all rows, chains, and large groups."""

import random
import time
from collections.abc import Iterable
from pathlib import Path

import duckdb
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra.schema import DUPLICATES
from nextscale.infra.store.storage import Storage
from nextscale.operators.image.perceptual_hash import miniature
from nextscale.pipelines.decisions.duplicates import groups as groups_module
from nextscale.pipelines.decisions.duplicates.groups import (
    confirm,
    create_copies,
    create_details,
    create_members,
    create_sizes,
    group_metadata,
    group_part,
    link,
    link_candidates,
    open_database,
)

Row = tuple[str, int, float | None]  # sample_id, key, preference


def group_in_a_loop(rows: Iterable[Row], near: set[tuple[int, int]]) -> dict[str, str]:
    """Return the group of each row. Rows are compared with the representatives so far."""
    groups: dict[str, str] = {}
    kept: list[Row] = []
    for row in sorted(rows, key=lambda r: (r[2] is None, -(r[2] or 0), r[0])):
        better = [k for k in kept if k[1] == row[1] or {(k[1], row[1]), (row[1], k[1])} & near]
        groups[row[0]] = better[0][0] if better else row[0]
        if not better:
            kept.append(row)
    return groups


def select(rows: list[Row]) -> str:
    values = ", ".join(
        f"('{id_}', {key}, {'NULL' if p is None else p}::DOUBLE)" for id_, key, p in rows
    )
    bare = "SELECT '' AS sample_id, 0 AS key, 0.0::DOUBLE AS p0 WHERE false"
    return f"FROM (VALUES {values}) AS t(sample_id, key, p0)" if rows else bare


def grouped(parts: list[list[Row]], near: set[tuple[int, int]]) -> list[pa.Table]:
    con = duckdb.connect()
    selects = [select(part) for part in parts]
    create_members(con, selects, 1)
    con.execute("CREATE TABLE pairs (a INTEGER, b INTEGER)")
    ranks = dict(con.execute("SELECT key, rank FROM nodes").fetchall())
    for pair in sorted(near):
        if ranks.keys() >= {*pair}:
            con.execute("INSERT INTO pairs VALUES (?, ?)", sorted(ranks[key] for key in pair))
    link(con)
    return finish(con, selects)


def finish(con: duckdb.DuckDBPyConnection, selects: list[str]) -> list[pa.Table]:
    create_copies(con)
    create_details(
        con, [f"SELECT *, key AS caption, NULL AS miniature FROM ({s})" for s in selects]
    )
    create_sizes(con)
    return [group_part(con, number, sql) for number, sql in enumerate(selects)]


@pytest.mark.integration
@given(
    st.integers(0, 60),
    st.integers(1, 30),
    st.integers(0, 90),
    st.integers(0, 10**6),
    st.sampled_from([1, 2, 5, 1000]),
)
@settings(max_examples=40, deadline=None)
def test_groups_equal_those_of_a_loop(
    count: int, keys: int, pairs: int, seed: int, batch: int
) -> None:
    draw = random.Random(seed)
    rows = [(f"s{i:03d}", draw.randrange(keys), draw.choice([None, 1, 2, 3])) for i in range(count)]
    near = {(draw.randrange(keys), draw.randrange(keys)) for _ in range(pairs)}
    near = {(a, b) for a, b in near if a != b}
    near |= {(b, a) for a, b in near if draw.random() < 0.3}  # pairs can repeat
    expected = group_in_a_loop(rows, near)
    draw.shuffle(rows)
    parts = [rows[: count // 3], rows[count // 3 :], []]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(groups_module, "BATCH_PAIRS", batch)
        tables = grouped(parts, near)
    for part, table in zip(parts, tables, strict=True):
        assert table.column_names == DUPLICATES.names
        written = {row["sample_id"]: row for row in table.to_pylist()}
        assert written.keys() == {id_ for id_, *_ in part}
        for id_, row in written.items():
            assert row["group"] == expected[id_]
            assert row["representative"] == (expected[id_] == id_)


def test_a_chain_is_not_one_group() -> None:
    """Every second row of a chain is a representative."""
    rows: list[Row] = [(f"s{i}", i, 10.0 - i) for i in range(6)]
    [table] = grouped([rows], {(i, i + 1) for i in range(5)})
    groups = {row["sample_id"]: row["group"] for row in table.to_pylist()}
    assert groups == {"s0": "s0", "s1": "s0", "s2": "s2", "s3": "s2", "s4": "s4", "s5": "s4"}


def test_long_chains_and_large_groups_are_linear() -> None:
    """An algorithm with quadratic cost would take hours for these rows."""
    count = 300_000
    con = duckdb.connect()
    chain = f"SELECT 'c' || i AS sample_id, i AS key, -i::DOUBLE AS p0 FROM range({count}) t(i)"
    equal = f"SELECT 'e' || i AS sample_id, -1 AS key, i::DOUBLE AS p0 FROM range({count}) t(i)"
    started = time.process_time()
    create_members(con, [chain, equal], 1)
    con.execute(
        "CREATE TABLE pairs AS SELECT a.rank AS a, b.rank AS b "
        "FROM nodes AS a JOIN nodes AS b ON b.key = a.key + 1 WHERE a.key >= 0"
    )
    link(con)
    first, second = finish(con, [chain, equal])
    assert time.process_time() - started < 120
    assert sum(first["representative"].to_pylist()) == count // 2
    assert set(second["group"].to_pylist()) == {f"e{count - 1}"}
    assert {*first["group_size"].to_pylist()} == {*first["group_captions"].to_pylist()} == {2}
    assert {*second["group_size"].to_pylist(), *second["group_captions"].to_pylist()} == {count, 1}


@pytest.mark.integration
def test_the_database_is_on_disk_and_reads_only_the_workspace(tmp_path: Path) -> None:
    outside = tmp_path / "outside.csv"
    outside.write_text("secret\n1\n")
    folder = tmp_path / "temporary"
    folder.mkdir()
    con = open_database(Storage(str(tmp_path / "ws")), str(folder), 96 << 20)
    # 90 MB of rows, and the same to sort them, with a limit of 96 MB.
    con.execute(
        "CREATE TABLE t AS SELECT md5(i::VARCHAR) AS id, hash(i) AS h FROM range(2250000) t(i) "
        "ORDER BY h"
    )
    assert con.execute("SELECT count(DISTINCT h) FROM t").fetchall() == [(2_250_000,)]
    assert (folder / "groups.duckdb").stat().st_size > 0
    for sql in (
        f"SELECT * FROM read_csv('{outside}')",
        "SET memory_limit = '1TB'",
        f"COPY (SELECT 1) TO '{outside}.copy'",
    ):
        with pytest.raises(duckdb.Error):
            con.execute(sql).fetchall()
    con.close()


def test_metadata(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    groups = ["a", "a", "a", "d", "d", "f"]
    rows = pa.table(
        {
            "sample_id": list("abcdef"),
            "group": groups,
            "representative": [i == g for i, g in zip("abcdef", groups, strict=True)],
            "group_size": [*map(groups.count, groups)],
            "group_captions": [1] * 6,
        }
    )
    for number in range(2):
        part = rows.slice(number * 3, 3)
        storage.write_part(f"t/part-{number}.parquet", part, DUPLICATES, "sample_id")
    metadata = group_metadata(storage, ["t/part-0.parquet", "t/part-1.parquet"])
    assert metadata == {"groups": 2, "copies": 3, "largest": [["a", 3], ["d", 2]]}


def test_a_copy_finds_its_original_although_its_hash_is_also_near_another_image() -> None:
    con, rng = duckdb.connect(), np.random.default_rng(0)
    first, second = (miniature(rng.integers(0, 256, (32, 32, 3), np.uint8)) for _ in range(2))
    rows = {"sample_id": ["a", "b", "b2"], "key": [1, 2, 3], "miniature": [first, second, second]}
    con.register("images", pa.table(rows | {"caption": ["", "", ""], "p0": [3, 2, 1]}))
    create_members(con, ["FROM images"], 1)
    con.execute("CREATE TABLE pairs AS FROM (VALUES (1, 3), (2, 3)) AS t(a, b)")
    link_candidates(con)
    create_copies(con)
    create_details(con, ["FROM images"])
    confirm(con, 14)
    assert con.sql('SELECT sample_id, "group" FROM copies').fetchall() == [("b2", "b")]
