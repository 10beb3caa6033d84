"""The queries of docs/reference/tables.md run, and views have the columns that it lists."""

import re
import shutil
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import duckdb
import pandas as pd
import pyarrow as pa
import pytest

from docs.tools.tables_doc import OPERATORS, QUERIES, TABLES, describe_views, document, view_fields
from nextscale.infra.schema import AMENDMENTS, FEATURES
from nextscale.infra.sql import catalog
from nextscale.infra.sql.catalog_file import DESCRIPTIONS, write_catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import DECISIONS, DROPPED, HELD_OUT
from nextscale.infra.tables.model_schemas import COMPARISONS, EVALUATIONS, TRAININGS
from nextscale.infra.tables.records import Part, TableRecord, hide_table, load_record, save_record
from nextscale.operators.video.shots import Shots
from nextscale.operators.video.video_duration import VideoDuration
from nextscale.operators.web.download_images import DOWNLOAD
from nextscale.pipelines.decisions.columns import score_schema
from nextscale.pipelines.decisions.duplicates.find import Duplicates
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.recipes.images import Captions
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.stages.split_into_clips.shots import CUTS
from nextscale.tools.api import Dataset
from tests.infra.shared_columns import assert_shared_columns_are_documented


@pytest.fixture(scope="module")
def curated(
    curated_once: Recipe,
    write_tokens: Callable[[Recipe], None],
    write_frames: Callable[[Recipe, Sequence[str]], TableRecord],
    tmp_path_factory: pytest.TempPathFactory,
) -> Recipe:
    """A recipe whose workspace has all kinds of tables. Do not change them."""
    curated = replace(curated_once, workspace=str(tmp_path_factory.mktemp("all") / "workspace"))
    shutil.copytree(curated_once.workspace, curated.workspace)
    dataset = Dataset(curated)
    dataset.keep(*dataset.df("status = 'kept'", limit=1).key)
    judged = Captions(rules=(Rule(name="written", keep="len(text) > 0"),))
    curate(replace(curated, duplicates=Duplicates(), captions=judged))
    curate(replace(curated, dataset="all", decide=Decide()))
    write_tokens(curated)
    tokens = load_record(curated.storage, "tokens/mixed-256")
    assert tokens is not None
    for number in range(len(tokens.parts)):
        part = curated.storage.read(tokens.path(number))
        curated.storage.write(f"tokens/mixed-256-r1/{tokens.parts[number].file}", part)
    save_record(curated.storage, replace(tokens, table="tokens/mixed-256-r1"))
    write_frames(curated, ["object", "camera"])
    samples = load_record(curated.storage, "samples/some")
    assert samples is not None
    for number in range(len(samples.parts)):
        part = curated.storage.read(samples.path(number))
        for kind in ("videos", "links", "archives", "unjoined"):
            curated.storage.write(f"{kind}/some/{samples.parts[number].file}", part)
    for kind in ("videos", "links", "archives", "unjoined"):
        save_record(curated.storage, replace(samples, table=f"{kind}/some"))
    write_downloads(curated.storage, samples)
    write_small_tables(curated.storage)
    return curated


@pytest.fixture
def con(curated: Recipe) -> duckdb.DuckDBPyConnection:
    return catalog.connect(curated.storage)


def write_downloads(storage: Storage, samples: TableRecord) -> None:
    """Write a second source, whose images were downloaded."""
    rows = storage.read_table(samples.path(0))
    values = dict.fromkeys(DOWNLOAD.names) | {"url": "http://a.b/c.jpg", "status": "http_404"}
    type_ = pa.list_(DOWNLOAD)
    rows = rows.append_column("downloads", pa.array([[values]] * len(rows), type_))
    file = samples.parts[0].file
    storage.write_part(f"samples/web/{file}", rows, rows.schema, "sample_id")
    save_record(
        storage,
        replace(
            samples, table="samples/web", parts=samples.parts[:1], metadata={"downloads": True}
        ),
    )


def write_small_tables(storage: Storage) -> None:
    spans = [{"start_s": 0.0, "end_s": 4.5}, {"start_s": 4.5, "end_s": 9.0}]
    row = {"sample_id": "a", "spans": spans, "num_shots": 2}
    schemas = {
        "durations/some": score_schema((VideoDuration(),)),
        "cuts/some": CUTS,
        "features/mixed-256": FEATURES,
        "shots/some": score_schema((Shots(),)),
        "dropped/mixed": DROPPED,
        "held_out/mixed": HELD_OUT,
        "held_out/mixture-all": HELD_OUT,
        "component_decisions/all-photos": DECISIONS,
        "evaluations/tiny": EVALUATIONS,
        "trainings/trial": TRAININGS,
        "comparisons/trial": COMPARISONS,
    }
    file = "v-1/part-00000.parquet"
    for table, schema in schemas.items():
        key = schema.names[0]
        storage.write_part(
            f"{table}/{file}", pa.Table.from_pylist([row | {key: "a"}], schema), schema, key
        )
        save_record(storage, TableRecord(table, "f", "s", key, (Part(file, 1),)))


def test_all_operators_are_listed() -> None:
    text = document()
    # This bound ensures that the next check does not pass on an empty list.
    assert len(OPERATORS.names()) > 20
    assert all(f"\n| {name} | " in text for name in OPERATORS.names())


def test_every_documented_query_returns_rows(con: duckdb.DuckDBPyConnection) -> None:
    # This bound ensures that the next check does not pass on an empty list.
    assert len(QUERIES) > 10
    assert [question for question, sql in QUERIES if not con.sql(sql).fetchall()] == []


def test_views_have_the_columns_that_the_document_names(con: duckdb.DuckDBPyConnection) -> None:
    # These columns come from the name of a table, and are not part of its schema.
    table_names = {"dataset", "level", "mixture", "pack_set", "component", "model", "experiment"}
    for name, _, _, schema in TABLES:
        if name.startswith("training_"):
            continue  # They need a training, and are tested in test_trace.py.
        # Documented names have placeholders, which are replaced to match the fixture's tables.
        view = name.replace("<kind>", "exact").replace("<name>", "good")
        documented_columns = {field.name for field in view_fields(name, schema)}
        if name == "samples":
            documented_columns -= set(AMENDMENTS.names)  # The fixture has no overrides.
        assert set(con.sql(f"FROM {view}").columns) - table_names == documented_columns

    # These two views have their own Markdown sections, which must list all their columns.
    for view in ("results", "runs"):
        text = document().partition(f"\n## {view}\n")[2].partition("\n## ")[0]
        # The first cell of each table row has column names. The first match is the header.
        columns = re.findall(r"^\| ([\w, ]+) \|", text, re.MULTILINE)[1:]
        listed_columns = [name for cell in columns for name in cell.split(", ")]
        listed_columns += (
            [*con.sql("FROM scores").columns, "score_topic"] if view == "results" else []
        )
        assert set(con.sql(f"SELECT * FROM {view}").columns) <= set(listed_columns)


def test_a_column_name_has_one_meaning_and_type(con: duckdb.DuckDBPyConnection) -> None:
    assert_shared_columns_are_documented(con)


def test_views_join_by_their_shared_columns(con: duckdb.DuckDBPyConnection) -> None:
    # In every view, the column `dataset` names one of the fixture's two datasets, or is empty.
    views = con.sql("SELECT table_name FROM duckdb_columns() WHERE column_name = 'dataset'")
    for (view,) in views.fetchall():
        unknown_datasets_sql = (
            f"SELECT dataset FROM {view} WHERE dataset NOT IN ('mixed', 'all', '')"
        )
        assert con.sql(unknown_datasets_sql).fetchall() == [], view

    # Each row of the first views has exactly one partner in the second view.
    joins = [
        ("tokens token_noise_variants", "documents", "dataset, doc_id"),
        ("token_noise_variants", "tokens", "dataset, level, doc_id"),
        ("decisions captions caption_decisions labels", "results", "dataset, sample_id"),
        ("duplicates_exact frames candidates", "results", "dataset, sample_id"),
        ("candidates", "frames", "dataset, level, sample_id"),
        ("results", "scores_heuristics", "source, sample_id"),
        ("pack_plan", "results", "doc_id"),
        ("pack_plan", "packs", "pack_set, pack"),
    ]
    for names, partner_view, columns in joins:
        for view in names.split():
            joined = con.sql(f"FROM {view} JOIN {partner_view} USING ({columns})")
            assert len(joined) == len(con.sql(f"FROM {view}")) > 0, (view, partner_view)


def test_catalog_sql_describes_every_view_and_column(curated: Recipe) -> None:
    assert DESCRIPTIONS.read_text() == describe_views(), "run `python -m docs.tools.reference_docs`"
    with duckdb.connect() as con:
        con.execute(Path(write_catalog(curated.storage)).read_text())
        undescribed = "WHERE NOT internal AND comment IS NULL"
        assert con.sql(f"SELECT view_name FROM duckdb_views() {undescribed}").fetchall() == []
        columns = con.sql(f"SELECT table_name, column_name FROM duckdb_columns() {undescribed}")
        assert columns.fetchall() == []

        query = "SELECT comment FROM duckdb_columns() WHERE table_name = ? AND column_name = ?"
        assert con.execute(query, ["results", "status"]).fetchall() == [
            ("kept, rejected or failed, after all phases so far",)
        ]
        [(width,)] = con.execute(query, ["results", "width"]).fetchall()
        assert width.endswith("[pixels]")


def test_duckdb_and_pandas_find_each_row_once_in_the_folder_of_any_table(
    curated: Recipe, tmp_path: Path
) -> None:
    # Only one of the two datasets has overrides, so together they have no single version to show.
    shutil.copytree(curated.workspace, tmp_path / "workspace")
    curated = replace(curated, workspace=str(tmp_path / "workspace"))
    hide_table(curated.storage, "decisions/all")
    write_catalog(curated.storage)
    # The tables that this file writes by hand have other paths.
    tables = [t for t in catalog.records(curated.storage) if t.parts[0].file.startswith("_parts/")]
    assert {"samples", "scores", "duplicates", "decisions"} <= {
        t.table.split("/")[0] for t in tables
    }
    for table in tables:
        folder = curated.storage.path(table.table)
        assert len(duckdb.read_parquet(folder)) == table.num_rows, table.table
        assert len(pd.read_parquet(folder)) == table.num_rows, table.table
