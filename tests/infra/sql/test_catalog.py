"""Views contain complete tables only, and the connection can only read the workspace."""

from pathlib import Path
from unittest.mock import Mock

import duckdb
import pyarrow as pa
import pytest

from nextscale.infra.schema import ERROR, FRAMES, SAMPLES, TOKENS
from nextscale.infra.sql import catalog, catalog_file
from nextscale.infra.sql.catalog_file import write_catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord, save_record
from tests.infra.example_tables import BAD, candidate, fill, put, rows


@pytest.fixture(params=["local", "s3"])
def storage(request: pytest.FixtureRequest, tmp_path: Path) -> Storage:
    if request.param == "local":
        return Storage(str(tmp_path / "my 'workspace'"))
    return Storage(request.getfixturevalue("s3") + "/ws")


@pytest.mark.promise
def test_views_contain_the_rows_of_complete_tables_only(storage: Storage) -> None:
    """`fill` writes the samples 0 to 5, and also leaves the files of a killed run."""
    fill(storage)
    con = catalog.connect(storage)
    assert rows(con, "SELECT source, count(*) FROM samples GROUP BY 1 ORDER BY 1") == [
        ("a", 4),
        ("it's b", 2),
    ]
    # The width of a sample is its number, and sample 1 has failed: 0 + 2 + 3 + 4 + 5 = 14.
    assert rows(con, "SELECT sum(width) FROM scores WHERE cheap_error IS NULL") == [(14,)]

    # Three samples have a document. The document of sample 3 has an error.
    assert rows(con, "SELECT dataset, count(*) FROM documents GROUP BY 1") == [("d", 3)]
    results = rows(
        con, "SELECT key, status, reason, failed_stage, failed_message FROM results ORDER BY key"
    )
    assert results == [
        ("k0", "kept", None, None, None),
        ("k1", "failed", "probe:cut", "probe", "it's cut"),
        ("k2", "rejected", "small", None, None),
        ("k3", "failed", "probe:cut", "probe", "it's cut"),
        ("k4", "kept", None, None, None),
        ("k5", "rejected", "small", None, None),
    ]
    # The killed run's tables `samples/half` and `decisions/e` are not listed.
    assert [record.table for record in catalog.records(storage)] == [
        "samples/a",
        "samples/it's b",
        "scores/a/cheap",
        "scores/it's b/cheap",
        "decisions/d",
        "documents/d",
    ]


def test_noise_variants_are_not_counted_twice(storage: Storage) -> None:
    fill(storage)
    documents = [
        {"doc_id": f"d{n}", "sample_ids": [f"s{n}"], "num_tokens": 900 + n} for n in (0, 4)
    ]
    sums_query = (
        "SELECT dataset, level, count(*), sum(num_tokens) FROM tokens GROUP BY ALL ORDER BY ALL"
    )
    results_query = "SELECT key, status, num_tokens FROM results ORDER BY ALL"
    # The dataset `d-2-r1` has a name that looks like a noise variant.
    for name in ("d-256", "d-2-r1-512"):
        put(storage, f"tokens/{name}", TOKENS, [documents], "doc_id")
    with catalog.connect(storage) as con:
        before = rows(con, sums_query), rows(con, results_query)
        with pytest.raises(duckdb.CatalogException):
            con.execute("SELECT * FROM token_noise_variants")
    # The two documents have 900 + 904 tokens.
    assert before[0] == [("d", 256, 2, 1_804), ("d-2-r1", 512, 2, 1_804)]

    # Real noise variants have their own view, and do not change the other views.
    for name in ("d-256-r1", "d-256-r12"):
        put(storage, f"tokens/{name}", TOKENS, [documents], "doc_id")
    with catalog.connect(storage) as con:
        assert (rows(con, sums_query), rows(con, results_query)) == before
        variant_rows = rows(
            con, "SELECT dataset, noise_variant, doc_id FROM token_noise_variants ORDER BY ALL"
        )

    # The suffixes -r1 and -r12 are the numbers of the variants.
    assert variant_rows == [
        ("d", noise_variant, doc) for noise_variant in (1, 12) for doc in ("d0", "d4")
    ]


def test_the_candidates_view_has_one_row_per_candidate_and_no_images(storage: Storage) -> None:
    # The arguments of `candidate` are its time, its class, and whether it is kept with an image.
    clips = [
        {"sample_id": "s0", "candidates": [candidate(0.0, "object", True), candidate(2, "static")]},
        {"sample_id": "s1", "candidates": []},
        {"sample_id": "s2", "error": BAD},
        {"sample_id": "s3", "candidates": [candidate(7.5, "cut")]},
    ]
    put(storage, "frames/d-256", FRAMES, [clips[:2], clips[2:]], "sample_id")
    con = catalog.connect(storage)
    candidate_rows = con.execute(
        "SELECT * FROM candidates ORDER BY sample_id, candidate"
    ).fetchall()
    names = [name for name, *_ in con.description or ()]
    assert names[:6] == ["dataset", "level", "sample_id", "candidate", "timestamp_s", "class"]
    assert "image" not in names
    assert [row[:6] for row in candidate_rows] == [
        ("d", 256, "s0", 0, 0.0, "object"),
        ("d", 256, "s0", 1, 2.0, "static"),
        ("d", 256, "s3", 0, 7.5, "cut"),
    ]
    # The view `frames` still has all 4 clips, of which one has failed.
    assert rows(con, "SELECT count(*), count(error) FROM frames") == [(4, 1)]


def test_frames_with_different_statistics_are_joined(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    for name, statistic in (("old-256", "shake"), ("new-256", "tilt")):
        fields = [("class", pa.string()), (statistic, pa.float32()), ("image", pa.large_binary())]
        schema = pa.schema(
            [("sample_id", pa.string()), ("candidates", pa.list_(pa.struct(fields)))]
        )
        clip = {"sample_id": name, "candidates": [{"class": "object", statistic: 0.5}]}
        put(storage, f"frames/{name}", schema, [[clip]], "sample_id")
    candidate_rows = rows(
        catalog.connect(storage),
        "SELECT dataset, class, shake, tilt FROM candidates ORDER BY dataset",
    )
    assert candidate_rows == [("new", "object", None, 0.5), ("old", "object", 0.5, None)]


def test_videos_and_shots_have_views(storage: Storage) -> None:
    fill(storage)
    videos = [{"sample_id": "v0", "source": "a", "key": "video.mp4", "media": "video"}]
    put(storage, "videos/a", SAMPLES, [videos], "sample_id")
    spans = pa.list_(pa.struct([("start_s", pa.float64()), ("end_s", pa.float64())]))
    shots = pa.schema([("sample_id", pa.string()), ("spans", spans), ERROR])
    shot_rows = [{"sample_id": "v0", "spans": [{"start_s": 0.0, "end_s": 2.5}]}]
    put(storage, "shots/a", shots, [shot_rows], "sample_id")
    con = catalog.connect(storage)
    joined_rows = rows(
        con,
        "SELECT v.source, v.key, s.source, len(s.spans), s.spans[1].end_s "
        "FROM videos AS v JOIN shots AS s USING (sample_id)",
    )
    assert joined_rows == [("a", "video.mp4", "a", 1, 2.5)]
    # The video is not counted among the 6 samples of `fill`.
    assert rows(con, "SELECT count(*) FROM samples") == [(6,)]
    assert rows(con, "SELECT count(*) FROM results") == [(6,)]


def test_a_connection_for_one_query_creates_only_the_views_that_it_needs(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    fill(storage)
    for number in range(80):
        run = {"table": "a", "started_unix_s": 1.5, "duration_s": 2.0, "added_later": number}
        storage.write_json(f"runs/{number}.json", run)

    # A connection without a query has all views, and gives the expected rows.
    with catalog.connect(storage) as con:
        names = [
            name
            for (name,) in con.execute(
                "SELECT view_name FROM duckdb_views() WHERE NOT internal"
            ).fetchall()
        ]
        expected = {name: rows(con, f"FROM {name} ORDER BY ALL") for name in names}
    assert {"samples", "scores", "scores_cheap", "decisions", "results", "runs"} <= {*names}

    # Each view has the same rows if the connection is opened only for its query.
    for name in names:
        query = f"FROM {name.upper()} ORDER BY ALL"
        with catalog.connect(storage, query=query) as con:
            assert rows(con, query) == expected[name]

    # A query of one view gets only this view, and SHOW TABLES gets all views.
    with catalog.connect(storage, query="SELECT count(*) FROM samples") as con:
        assert len(rows(con, "SHOW TABLES")) == 1
    with catalog.connect(storage, query="SHOW TABLES") as con:
        assert len(rows(con, "SHOW TABLES")) == len(names)


def test_an_empty_workspace_has_no_tables_but_can_be_queried(storage: Storage) -> None:
    assert catalog.records(storage) == []
    assert rows(catalog.connect(storage), "SELECT 1") == [(1,)]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM read_csv('{outside}')",
        "SELECT * FROM read_text('{outside}')",
        "SELECT * FROM '{outside}'",
        "SELECT * FROM glob('/etc/*')",
        "COPY (SELECT 1) TO '{outside}.copy'",
        "ATTACH '{outside}.db'",
        "EXPORT DATABASE '{outside}.export'",
        "INSTALL httpfs",
        "LOAD '{outside}'",
        "SET enable_external_access = true",
        "SET allowed_directories = ['/']",
        "SET lock_configuration = false",
        "SET memory_limit = '1TB'",
        "RESET memory_limit",
    ],
)
def test_the_connection_cannot_access_other_files(tmp_path: Path, sql: str) -> None:
    outside = tmp_path / "outside.csv"
    outside.write_text("secret\n1\n")
    storage = Storage(str(tmp_path / "ws"))
    fill(storage)
    con = catalog.connect(storage)
    with pytest.raises(duckdb.Error):
        con.execute(sql.format(outside=outside)).fetchall()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["outside.csv", "ws"]


def test_a_folder_whose_name_starts_like_the_workspace_cannot_be_read(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path / "ws"))
    neighbour = Storage(str(tmp_path / "ws2"))
    fill(storage)
    fill(neighbour)
    con = catalog.connect(storage)
    [record] = [r for r in catalog.records(neighbour) if r.table == "decisions/d"]
    # `scan` returns the SQL expression that reads the files of the neighbour's table.
    with pytest.raises(duckdb.Error):
        rows(con, f"SELECT * FROM {scan(neighbour, record)}")


def test_catalog_sql_works_from_any_folder(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path / "ws"))
    fill(storage)
    path = write_catalog(storage)
    assert path == str(tmp_path / "ws/catalog.sql")
    storage.write_json("runs/1.json", {"table": "a"})
    write_catalog(storage)
    with duckdb.connect() as con:
        con.execute(Path(path).read_text())
        # The cross join has the 6 samples of `fill` times the 1 run.
        assert rows(con, "SELECT count(*) FROM results, runs") == [(6,)]
    # The workspace may move, because only one line names its folder.
    (tmp_path / "ws").rename(tmp_path / "moved")
    script = (tmp_path / "moved/catalog.sql").read_text()
    with duckdb.connect() as con:
        con.execute(script.replace(f"{tmp_path}/ws", f"{tmp_path}/moved", 1))
        assert rows(con, "SELECT count(*) FROM results") == [(6,)]
        assert rows(con, "SELECT count(*) FROM runs") == [(1,)]


def test_saved_views_of_two_workspaces_work_side_by_side(tmp_path: Path) -> None:
    for name, folder in (("first", "a,b"), ("second", "owner's")):
        storage = Storage(str(tmp_path / folder))
        fill(storage)
        storage.write_json("runs/1.json", {"table": name})
        with duckdb.connect(tmp_path / f"{name}.duckdb") as con:
            con.execute(Path(write_catalog(storage)).read_text())

    with duckdb.connect() as con:
        for name in ("first", "second"):
            con.execute(f"ATTACH '{tmp_path}/{name}.duckdb' (READ_ONLY)")
        query = 'SELECT a."table", b."table" FROM first.runs AS a, second.runs AS b'
        assert rows(con, query) == [("first", "second")]
        joined = "first.results JOIN second.results USING (dataset, sample_id)"
        assert rows(con, f"SELECT count(*) FROM {joined}") == [(6,)]


@pytest.mark.parametrize(
    "content",
    [b"This is not a Parquet file.", b"PAR1" + bytes(16) + b"\x10\0\0\0PAR1"],
    ids=["text", "empty footer"],
)
def test_a_damaged_table_does_not_keep_the_catalog_from_being_written(
    tmp_path: Path, content: bytes
) -> None:
    storage = Storage(str(tmp_path))
    fill(storage)
    [decisions] = [record for record in catalog.records(storage) if record.table == "decisions/d"]
    storage.write(decisions.path(0), content)
    assert 'COMMENT ON VIEW "samples"' in Path(write_catalog(storage)).read_text()


def write_decisions(storage: Storage, file: str, columns: dict[str, list]) -> None:
    """Replace the table `decisions/d` by one file with these columns."""
    table = pa.table({"sample_id": ["a"], **columns})
    storage.write_rows(f"decisions/d/{file}", table)
    record = TableRecord("decisions/d", file, "spec", "sample_id", (Part(file, 1, version=file),))
    save_record(storage, record)


def test_comments_are_reused_until_a_column_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(str(tmp_path / "owner's"))
    list_columns = Mock(wraps=catalog_file._list_columns)
    monkeypatch.setattr(catalog_file, "_list_columns", list_columns)

    def commented_columns() -> list[str]:
        with duckdb.connect() as con:
            con.execute(Path(write_catalog(storage)).read_text())
            query = "FROM duckdb_columns() SELECT column_name WHERE comment IS NOT NULL"
            return sorted(name for (name,) in rows(con, query))

    write_decisions(storage, "first.pq", {"status": ["kept"]})
    assert commented_columns() == ["dataset", "sample_id", "status"]
    write_decisions(storage, "second.pq", {"status": ["rejected"]})
    assert commented_columns() == ["dataset", "sample_id", "status"]
    assert "second.pq" in storage.read("catalog.sql").decode()
    assert list_columns.call_count == 1

    # A comment on the column that has gone would be an error.
    write_decisions(storage, "third.pq", {"repeats": [1]})
    assert commented_columns() == ["dataset", "repeats", "sample_id"]
    assert list_columns.call_count == 2
