"""Files as people save or type them give the result of a clean file, or name their problem."""

import itertools
import json
import unicodedata
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm.prompt import fill, read_prompt
from nextscale.pipelines.sources.formats import parquet_rows
from nextscale.pipelines.sources.limits import MAX_FIELD_BYTES
from nextscale.pipelines.texts import modality as texts
from nextscale.tools.commands.cli import main
from nextscale.tools.forget.id_files import read_ids


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def curate(kind="folder", **settings):
    """Return the reason and the caption of each sample by its key."""
    source = {"name": "s", "kind": kind, "path": "data"}
    Path("r.yaml").write_text(
        json.dumps({"dataset": "d", "workspace": "w", "sources": [source]} | settings)
    )
    assert main(["curate", "r.yaml"]) == 0
    with nextscale.connect("w") as con:
        rows = con.sql("SELECT key, coalesce(reason, not_packed), caption FROM results").fetchall()
    return {key: (reason, caption) for key, reason, caption in rows}


def decompose(name):
    return unicodedata.normalize("NFD", name)


def test_typed_names_match_stored_ones_and_spreadsheets_can_save_overrides(jpegs):
    for name, jpeg in zip(("café.jpg", "über.jpg", "c.jpg"), jpegs, strict=False):
        Path("data", decompose(name)).write_bytes(jpeg)
    Path("data/café.txt").write_text("A table")
    Path("data/metadata.csv").write_text(
        "Photos;\nFILE_NAME;Caption\nüber.jpg;A bridge\nc.jpg;A cat"
    )
    lines = [
        "Decisions;;;",
        "Sample;Decision;Caption;",
        "über.jpg;KEEP;Two, not one;",
        "c.jpg;Drop;;",
    ]
    Path("overrides.csv").write_text("\r\n".join(lines), "utf-16")
    source = {"name": "s", "kind": "folder", "path": "data", "header_line": 2}
    results = curate(sources=[source], overrides="overrides.csv", documents={"level": 64})
    assert results[decompose("café.jpg")][1] == "A table"
    assert results[decompose("über.jpg")][1] == "Two, not one"
    assert results["c.jpg"] == ("override", "A cat")


def test_a_table_finds_files_in_the_other_spelling_and_shows_a_decimal_comma(jpegs, capsys):
    scores = {"café.jpg": "5", "b.jpg": "6", "c.jpg": "4,5"}
    for name, jpeg in zip(scores, jpegs, strict=False):
        Path("data", decompose(name)).write_bytes(jpeg)
    rows = "".join(f"{name};A barn;{score}\n" for name, score in scores.items())
    Path("data/t.csv").write_text(f"image;caption;score\n{rows}")
    rule = {"name": "good", "keep": "(metadata ->> 'score')::DOUBLE > 4 AND width > 0"}
    results = curate("csv", decide={"rules": [rule]}, documents={"level": 64})
    assert results["café.jpg"] == results["b.jpg"] == (None, "A barn")
    assert "because `score` is '4,5'" in capsys.readouterr().err


def test_nothing_takes_a_large_field_for_an_absent_one(jpegs):
    large = "x" * (MAX_FIELD_BYTES + 1)
    wide = {f"column{number}": number for number in range(10_000)}
    fields = {
        "plain": {"mask": large, "title": "A barn"},
        "wide": wide | {"rights": {"opt_out": "no training of any kind"}},
        "hidden": {"rights": {"opt_out": "yes", "terms": large}},
        "long": {"title": large},
    }
    for (name, values), jpeg in zip(fields.items(), itertools.cycle(jpegs)):
        Path(f"data/{name}.jpg").write_bytes(jpeg)
        Path(f"data/{name}.json").write_text(json.dumps(values | {"caption": "A photo"}))
    rule = {"name": "allowed", "keep": "(metadata ->> '$.rights.opt_out') IS NULL"}
    documents = {"level": 64, "text": ["{caption}", " {metadata.title}"]}
    results = curate(decide={"rules": [rule]}, documents=documents)
    assert {key: reason for key, (reason, _) in results.items()} == {
        "plain.jpg": None,
        "wide.jpg": "allowed",
        "hidden.jpg": "allowed:missing",
        "long.jpg": "documents:too_large",
    }
    assert fill("{metadata.title|none}", {"metadata": {"omitted": ["title"]}}, 99).missing


ALLOWED = "(metadata ->> 'opt_out') IS NULL"
LARGE = json.dumps({"opt_out": "noai " * MAX_FIELD_BYTES})


@pytest.mark.parametrize(
    ("files", "rule"),
    [
        ({"a.json": LARGE, "notes.jsonl": '{"file_name": "a.jpg", "x": 1}'}, {"keep": ALLOWED}),
        ({"a.json": LARGE, "metadata.csv": "file_name,omitted\na.jpg,no"}, {"keep": ALLOWED}),
        ({"a.json": LARGE}, {"keep": "metadata NOT LIKE '%noai%'"}),
        ({"a.json": LARGE}, {"top": 1.0, "by": "(metadata ->> 'x')::INT", "unless": ALLOWED}),
        ({"a.json": '{"opt_out": "yes",}'}, {"keep": ALLOWED}),
        ({"metadata.csv": "file_name,opt_out\na.jpg ,yes"}, {"keep": ALLOWED}),
        ({"metadata.csv": "file_name,OPT_OUT\na.jpg,yes"}, {"keep": ALLOWED}),
        ({"a.json": '{"X": 2}'}, {"keep": "coalesce(metadata ->> 'x', metadata ->> 'X') = '1'"}),
    ],
)
def test_an_opt_out_never_passes_as_an_absent_field(jpegs, files, rule):
    others = {"a.txt": "A cat", "b.txt": "A dog", "b.json": '{"x": 1}'}
    for name, content in (files | others).items():
        Path("data", name).write_text(content)
    for name, jpeg in zip(("a.jpg", "b.jpg"), jpegs, strict=False):
        Path("data", name).write_bytes(jpeg)
    source = {"name": "s", "kind": "folder", "path": "data"}
    if "notes.jsonl" in files:
        source["annotations"] = [{"path": "notes.jsonl"}]
    rules = [{"name": "allowed"} | rule]
    results = curate(sources=[source], decide={"rules": rules}, documents={"level": 64})
    assert results["a.jpg"][0].startswith("allowed")
    assert results["b.jpg"][0] is None


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("t.csv", b"", "it is empty"),
        ("t.csv", b"Photos, March\nimage,caption\na.jpg,A cat", "lines above the header"),
        ("t.csv", b"Photos\n\nimage,caption\na.jpg,A cat", "add `header_line: 3`"),
        ("t.tsv", b"A cat\thttp://127.0.0.1/a.jpg", "`column_names: [caption, url]`"),
        ("o.csv", b"file,decision\na.jpg,drop", "name the one with the keys `sample`"),
        ("o.csv", b"sample,decision\na.jpg,keep,A cat, asleep", "line 2 has 4 cells"),
        ("t.tsv", b"image;caption\na.jpg;A cat", "set `delimiter`"),
        ("t.csv", "image,caption\na.jpg,A cat".encode("utf-16-le"), "without a byte order mark"),
        ("o.csv", b'a.jpg,keep,"A cat\nb.jpg,drop\nc.jpg,keep,Of 12"', "close its quote"),
    ],
)
def test_a_table_that_cannot_be_read_names_the_cause(name, content, message, jpegs, capsys):
    Path("data/a.jpg").write_bytes(jpegs[0])
    Path("data/t.tsv" if name == "t.tsv" else "data/t.csv").write_text("image,caption\na.jpg,A cat")
    Path("data", name).write_bytes(content)
    source = {"name": "s", "kind": "csv", "path": "data/t.*"}
    recipe = {"dataset": "d", "workspace": "w", "sources": [source]}
    overrides = {"overrides": "data/o.csv"} if name == "o.csv" else {}
    Path("r.yaml").write_text(json.dumps(recipe | overrides))
    assert main(["curate", "r.yaml"]) != 0
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("kind", ["folder", "parquet"])
def test_a_long_text_fails_alone(kind, monkeypatch):
    monkeypatch.setattr(texts, "MAX_ROW_BYTES", 100)
    monkeypatch.setattr(texts.Texts, "max_file_bytes", 100)
    contents = ["A short text.", "word " * 30]
    if kind == "parquet":
        pq.write_table(pa.table({"text": contents}), "data/t.parquet")
    for number, content in enumerate(contents if kind == "folder" else ()):
        Path(f"data/{number}.txt").write_text(content)
    reasons = {reason for reason, _ in curate(kind, media="text").values()}
    assert reasons == {None, "index:too_large" if kind == "folder" else "load:too_long"}


def test_equal_values_of_parquet_are_read_in_batches_of_their_decoded_size(monkeypatch):
    monkeypatch.setattr(parquet_rows, "_CHUNK_BYTES", 200_000)
    pq.write_table(pa.table({"text": ["x" * 10_000] * 300}), "t.parquet")
    with open("t.parquet", "rb") as file:
        batches = list(parquet_rows.ParquetGroups(file).read_group(0, ["text"]))
    assert sum(map(len, batches)) == 300
    assert max(batch.nbytes for batch in batches) <= 200_000


@pytest.mark.parametrize("name", ["my prompts/long.md", "my prompts/long", "long"])
def test_a_prompt_is_a_file_if_it_exists(name):
    Path("my prompts").mkdir()
    Path(name).write_text("Describe the café.\r\n", "utf-8-sig")
    assert read_prompt(name) == "Describe the café."
    Path(name).write_text("Describe the café.", "cp1252")
    with pytest.raises(ConfigError, match=f"{name} is not UTF-8"):
        read_prompt(name)


@pytest.mark.parametrize("name", ["my prompts/a.j2", "my prompt.md", "prompts/long", "LONG.TXT"])
def test_a_missing_file_does_not_become_the_prompt(name):
    with pytest.raises(ConfigError, match="does not exist"):
        read_prompt(name)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("ids.txt", "a,b.jpg\r\n\r\nc.jpg"),
        ("ids.csv", 'key\n"a,b.jpg"\nc.jpg,\n'),
        ("ids.csv", '"a,b.jpg"\nc.jpg\n'),
        ("ids.csv", ',reason,Key\n0,"asked,\ntwice","a,b.jpg"\n1,,c.jpg\n'),
        ("ids.tsv", "Requests\nkey\tsample_id\nother.jpg\ta,b.jpg\nc.jpg\t\n"),
    ],
)
def test_a_list_of_ids_is_a_text_or_a_table(name, content):
    Path(name).write_text(content, "utf-16", newline="")
    assert read_ids(name) == ["a,b.jpg", "c.jpg"]
