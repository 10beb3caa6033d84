"""Files as pandas, R, DuckDB, `zip` and Git save them give their rows, or name their problem."""

import csv
import io
import json
import random
import struct
import zipfile
from pathlib import Path

import duckdb
import pandas as pd
import pyarrow as pa
import pytest
import yaml

from nextscale.infra.errors import ConfigError
from nextscale.infra.tables.names import FACTS
from nextscale.pipelines.sources import part_facts
from nextscale.pipelines.sources.formats import metadata
from nextscale.pipelines.sources.formats.metadata import read_sidecar
from nextscale.pipelines.sources.formats.small_tables import read_user_table
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.selection import warn_once
from nextscale.pipelines.sources.source import Source
from nextscale.tools.forget.id_files import read_ids
from nextscale.tools.init.init import create_recipe
from tests.pipelines.projects import command, save_image, save_recipe, select
from tests.pipelines.sources.source_files import IMAGE_A

pytestmark = pytest.mark.usefixtures("without_summaries")

CAPTIONS = "SELECT key, caption FROM results WHERE status = 'kept'"
POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 12345\n"
WORDS = ["red", "barn", "café", "猫", "1.10", "NA", "C:\\", "a,", "b;", "c|", '"', '5"', "'", "#"]
WORDS += ["\t", "\n", "\n\t", '\\"']


def write_with_csv(delimiter):
    def write(frame, path):
        with open(path, "w", newline="", encoding="utf-8") as file:
            rows = [list(frame), *frame.itertuples(index=False)]
            csv.writer(file, delimiter=delimiter).writerows(rows)

    return write


def write_with_duckdb(frame, path):
    with duckdb.connect() as con:
        con.register("frame", pa.Table.from_pandas(frame, preserve_index=False))
        con.execute(f"COPY frame TO '{path}'")


def write_json(orient):
    return lambda frame, path: frame.to_json(path, orient=orient)


WRITERS = {
    "pandas.csv": pd.DataFrame.to_csv,
    "pandas.tsv": lambda frame, path: frame.to_csv(path, sep="\t"),
    "python.csv": write_with_csv(","),
    "python.tsv": write_with_csv("\t"),
    "duckdb.csv": write_with_duckdb,
    "duckdb.json": write_with_duckdb,
    **{f"{name}.json": write_json(name) for name in ("records", "index", "table")},
    **{f"{name}.json": write_json(name) for name in ("columns", "split", "values")},
}
REFUSED = ("columns.json", "split.json", "values.json")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    warn_once.cache_clear()


def init(media="images"):
    """Return the source that `init` writes for the folder ``data``, and its notes."""
    recipe = create_recipe(media, "data", "starter.yaml", offline=True)
    [source] = yaml.safe_load(recipe.path.read_text(encoding="utf-8"))["sources"]
    return source | {"name": "data"}, "\n".join(recipe.notes)


def curate(source=None, *, status=0, **sections):
    if sections.get("media") != "text":
        sections |= {"media": "image", "documents": {"level": 64, "allow_no_text": True}}
    return command("curate", save_recipe("data", source=source, **sections), status=status)


def draw_frame(rng, media):
    """Return a table with columns and row numbers in any order, and the expected rows."""
    size = rng.randint(2, 6)
    texts = [
        f"The table row {number} has {' '.join(rng.choices(WORDS, k=rng.randint(0, 5)))} thing"
        for number in range(size)
    ]
    columns = {rng.choice(["text", "body"] if media == "texts" else ["caption", "text"]): texts}
    expected = sorted(texts)
    if media == "images":
        numbers = rng.sample(range(size), size)
        for number in numbers:
            save_image(f"data/{number}.png", number)
        names = [f"{number}.png" for number in numbers]
        columns |= rng.choice([{"image": names}, {"file_name": names}, {"image_id": numbers}])
        expected = sorted(zip(names, texts, strict=True))
    others = {"id": range(size), "score": [rng.choice([0.5, None]) for _ in texts]}
    columns |= dict(rng.sample(list(others.items()), rng.randint(0, 2)))
    frame = pd.DataFrame(dict(rng.sample(list(columns.items()), len(columns))))
    return frame.sample(frac=1, random_state=0) if rng.random() < 0.5 else frame, expected


@pytest.mark.parametrize(
    ("media", "seed"),
    [
        pytest.param(media, seed, marks=[pytest.mark.nightly] * ((media, seed) != ("images", 0)))
        for media in ("images", "texts")
        for seed in range(5)
    ],
)
@pytest.mark.parametrize("name", WRITERS)
def test_a_random_table_gives_its_rows_or_a_message_with_the_cause(name, media, seed):
    frame, expected = draw_frame(random.Random(f"{name} {media} {seed}"), media)
    WRITERS[name](frame, f"data/{name}")
    is_one_member = name == "columns.json" and len(frame.columns) == 1
    if name in REFUSED and not is_one_member:
        with pytest.raises(ConfigError, match=f'`orient="{Path(name).stem}"`.*`orient="records"`'):
            init(media)
    elif media == "images":
        curate(init(media)[0])
        assert select(CAPTIONS) == expected
    else:
        curate(init(media)[0], media="text")
        assert select("SELECT segments[1].text FROM documents") == expected


def test_an_unreadable_table_without_texts_only_gets_a_note():
    save_image("data/a.png", 0)
    Path("data/boxes.json").write_text('[["a.png", 1, 2, 3, 4]]')
    source, notes = init()
    assert source["kind"] == "folder"
    assert "boxes.json cannot be read" in notes


def test_a_row_with_a_key_column_keeps_its_url(workspace, index):
    url = "http://127.0.0.1/a.jpg"
    Path("data/t.csv").write_text(f"id,url\n7,{url}\n")
    source = Source(name="s", kind="csv", media="image", path="data", key_column="id")
    [row] = index(workspace, source).to_pylist()
    assert (row["key"], json.loads(row["metadata"])) == ("7", {"id": "7", "download_url": url})


def test_init_asks_if_two_columns_give_the_rows_different_files():
    for number in range(3):
        save_image(f"data/{number}.png", number)
    Path("data/t.csv").write_text("id,name,caption\n2,1,A barn\n0,2,A cat\n1,0,A boat\n")
    source, notes = init()
    assert "both `id` and `name`" in notes
    assert "complete and uncomment `image_column:" in notes
    curate(source | {"image_column": "name"})
    assert select(CAPTIONS) == [("0.png", "A boat"), ("1.png", "A barn"), ("2.png", "A cat")]


@pytest.mark.parametrize(
    ("content", "settings"),
    [
        (",url\n0,http://127.0.0.1/a.jpg\n1,http://127.0.0.1/b.jpg\n", {"image_column": "url"}),
        ("0,http://127.0.0.1/a.jpg\n", {"column_names": ["column_1", "image"]}),
        ("Cat,http://127.0.0.1/a\n", {"column_names": ["caption", "image"]}),
    ],
)
def test_row_numbers_beside_urls_are_no_captions(content, settings):
    Path("data/urls.csv").write_text(content)
    assert init()[0] == {"name": "data", "kind": "csv", "path": "data"} | settings


@pytest.mark.parametrize("name", ["metadata.csv", "photos.csv"])
def test_init_writes_the_line_of_a_header_that_a_run_asks_for(name):
    save_image("data/a.png", 0)
    Path("data", name).write_text("My photos;\n\nfile_name;caption\na.png;A barn\n")
    source, _ = init()
    assert source.pop("header_line") == 3
    assert "add `header_line: 3`" in curate(source, status=2)
    curate(source | {"header_line": 3})
    assert select(CAPTIONS) == [("a.png", "A barn")]


def test_a_mark_for_a_missing_value_is_no_caption_but_similar_words_are():
    marks = ["NA", "NULL", "\\N", "#N/A", "nan", "<NA>"]
    words = ["None", "Nan", "Null Island", "ohwx"]
    cells = [*marks, *words, ["NA", "A barn"]]
    rows = [{"file_name": f"{number:02d}.png", "text": cell} for number, cell in enumerate(cells)]
    for number, row in enumerate(rows):
        save_image(f"data/{row['file_name']}", number)
    Path("data/metadata.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert "5 of 11 images have a caption" in init()[1]
    curate()
    assert [caption for _, caption in select(CAPTIONS)] == [None] * 6 + words + ["A barn"]


def test_only_the_recipe_decides_whether_sentences_in_lines_are_one_caption():
    description = "A woman stands on a beach.\nSmall waves roll in."
    save_image("data/a.png", 0, caption=description)
    source, notes = init()
    assert "complete and uncomment `caption_lines: together" in notes
    assert "1 of 1 images have a caption" in notes
    assert "a.txt has several lines: add `caption_lines: together`" in curate(source, status=2)
    curate(source | {"caption_lines": "together"})
    assert select(CAPTIONS) == [("a.png", description)]


def test_init_separates_a_line_of_tags_from_a_sentence_and_asks_for_the_split():
    save_image("data/Anna/a.png", 0, caption="cat, tabby, green eyes\nA tabby cat.")
    save_image("data/Val/b.png", 1, caption="A barn")
    source, notes = init()
    assert source["caption_lines"] == "separate"
    assert "complete and uncomment `split: all" in notes


def test_init_does_not_separate_lines_if_another_file_has_paragraphs():
    save_image("data/a.png", 0, caption="cat, tabby, green eyes\nA tabby cat.")
    save_image("data/b.png", 1, caption="A barn stands in a field.\n\nThe sky is grey.")
    source, notes = init()
    assert "caption_lines" not in source
    assert "complete and uncomment `caption_lines" in notes


@pytest.mark.parametrize(
    ("name", "codec", "settings"),
    [
        ("café 猫.png", "utf-8", {}),
        ("小猫.png", "gbk", {"encoding": "gbk"}),
        ("café.png", "cp437", {}),
    ],
)
def test_names_without_the_flag_for_utf8_are_decoded(name, codec, settings, workspace, index):
    stand_in = "x" * len(name.encode(codec))
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr(stand_in, IMAGE_A)
        archive.writestr("metadata.csv", f"file_name,text\n{name},A barn".encode("utf-8-sig"))
        for member in archive.infolist():
            member.create_system = 3 if codec == "utf-8" else 0  # Unix or Windows.
    Path("data/a.zip").write_bytes(file.getvalue().replace(stand_in.encode(), name.encode(codec)))
    source = Source(name="s", kind="folder", path="data", **settings)
    [row] = index(workspace, source).to_pylist()
    assert (row["key"], row["caption"]) == (f"a.zip/{name}", "A barn")
    assert source.storage.read(row["uri"]) == IMAGE_A


def write_zip_with_gbk_name(table):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("xxxx.png", IMAGE_A)
        archive.writestr("metadata.csv", table)
    Path("data/a.zip").write_bytes(file.getvalue().replace(b"xxxx", "照片".encode("gbk")))


@pytest.mark.parametrize("settings", [{}, {"encoding": "gbk"}])
def test_a_name_in_another_code_page_than_its_row_does_not_lose_its_caption_in_silence(settings):
    write_zip_with_gbk_name("file_name,text\n照片.png,A ginger cat")
    assert "another code page than the table: unpack" in curate(settings, status=2)


def test_a_name_in_a_code_page_needs_no_row():
    write_zip_with_gbk_name("file_name,text\nother.png,A ginger cat")
    curate({"encoding": "gbk"})
    assert select("SELECT count(*) FROM results WHERE status = 'kept'") == [1]


def test_a_delimiter_at_the_end_of_rows_is_not_blamed_on_r():
    save_image("data/a.png", 0)
    Path("data/t.csv").write_text("id,image,caption\n1,a.png,A big red barn stands here.,\n")
    assert "line 2 has 4 cells, but the header has 3" in curate({"kind": "csv"}, status=2)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("t.txt", '"file_name" "text"\n"1" "a.png" "A big red barn stands here."\n'),
        ("t.csv", '"file_name" "text"\n"a.png" "A big red barn stands here."\n'),
        ("t.tsv", "file_name\ttext\n1\ta.png\tA big red barn stands here.\n"),
        ("metadata.csv", '"file_name","text"\n"1","a.png","A big red barn stands here."\n'),
    ],
)
def test_the_layouts_of_write_table_are_named(name, content):
    save_image("data/a.png", 0)
    Path("data", name).write_text(content)
    advice = "R's `write.table`: save it with `write.csv`"
    with pytest.raises(ConfigError, match=advice):
        init()
    if name != "t.txt":
        assert advice in curate({"kind": "folder" if "metadata" in name else "csv"}, status=2)


def test_marks_leave_an_older_index_although_no_file_has_changed(monkeypatch):
    cells = ["NA", "A boat", ["NULL", "A barn"], ["A cat", "nan", "A kitten"]]
    rows = [{"image": f"{number}.png", "text": cell} for number, cell in enumerate(cells)]
    for number, row in enumerate(rows):
        save_image(f"data/{row['image']}", number)
    Path("data/t.jsonl").write_text("\n".join(map(json.dumps, rows)))
    with monkeypatch.context() as older:
        older.setattr(metadata, "MISSING_MARKS", frozenset())
        older.setattr(part_facts, "find_marked", lambda _: [])
        curate({"kind": "jsonl"})
    assert ("0.png", "NA") in select(CAPTIONS)
    Path("workspace/samples/data", FACTS, "parts.json").unlink()  # Older facts have other keys.
    computed = "SELECT count(*) FROM runs WHERE rows_computed > 0 AND \"table\" SIMILAR TO 's.*'"
    num_indexed_or_scored = select(computed)

    curate({"kind": "jsonl"})
    assert [caption for _, caption in select(CAPTIONS)] == [None, "A boat", "A barn", "A cat"]
    assert select("SELECT text FROM texts") == ["A barn", "A boat", "A cat", "A kitten"]
    assert select(computed) == num_indexed_or_scored


def test_the_volumes_of_an_archive_are_named():
    Path("data/a.zip.001").write_bytes(b"PK\x03\x04")
    assert "join the volumes" in curate(status=2)
    Path("data/a.zip.001").rename("data/a.z01")
    # This is the end of an archive, in its second volume.
    Path("data/a.zip").write_bytes(struct.pack("<4s4H2IH", b"PK\x05\x06", 1, 1, 0, 0, 0, 0, 0))
    assert "last of several volumes: join them" in curate(status=2)


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("a.parquet", "parquet"),
        ("a.jsonl.gz", "jsonl"),
        ("a.tar", "webdataset"),
        ("a.zip", "folder"),
    ],
)
def test_a_table_that_is_a_pointer_of_git_lfs_is_named(name, kind):
    Path("data", name).write_text(POINTER)
    with pytest.raises(ConfigError, match=f"{name} is only a pointer of Git LFS"):
        list_source(Source(name="s", kind=kind, path="data"))
    with pytest.raises(ConfigError, match="git lfs pull"):
        init()


def test_an_image_that_is_a_pointer_of_git_lfs_fails_alone():
    save_image("data/a.png", 0)
    Path("data/b.png").write_text(POINTER)
    curate()
    assert select("SELECT key, reason FROM results WHERE status <> 'kept'") == [
        ("b.png", "load:lfs_pointer")
    ]


def test_a_later_caption_file_that_is_a_pointer_of_git_lfs_is_no_caption():
    source = Source(name="data", kind="folder", path=".", caption_lines="together")
    note = read_sidecar(source, "b.txt", b"version https://git-lfs.github.com/spec/v1\nsize 9\n")
    assert note.caption is None
    assert "git lfs pull" in note.problem


def test_stray_quotes_in_a_table_of_ids_do_not_swallow_a_row():
    Path("t.tsv").write_text('note\tkey\n"urgent\t0.jpg\nscreen 55"\t2.jpg\n')
    with pytest.raises(ConfigError, match=r"lines 2 to 3 are one row .* save it as CSV"):
        read_ids("t.tsv")


def test_the_advice_for_a_corpus_in_one_file_works():
    Path("data/corpus.txt").write_text("".join(f"This is text {n}.\n" for n in range(20)))
    assert "set `kind: list` and `column_names: [text]`" in curate(media="text")
    curate({"name": "lines", "kind": "list", "column_names": ["text"]}, media="text", dataset="d")
    assert select("SELECT count(*) FROM documents WHERE dataset = 'd'") == [20]


def test_the_columns_of_overrides_are_found_by_name():
    for number, name in enumerate("abc"):
        save_image(f"data/{name}.png", number, caption="Colours")
    rows = ["remarks,Caption,decision,key", '"blurred, dark",,drop,a.png', ",A boat,keep,b.png"]
    Path("overrides.csv").write_text("\n".join([*rows, '"",NA,"keep","c.png"']))
    curate(overrides="overrides.csv")
    assert select(CAPTIONS) == [("b.png", "A boat"), ("c.png", "Colours")]


def test_a_table_for_a_query_has_types_and_no_guessed_rows():
    Path("t.csv").write_text("id;n;x;ok;day;text\n007;1;0.5;true;2026-01-31;Paris, France\n8;;2\n")
    table = read_user_table("t.csv")
    assert list(map(str, table.schema.types[:4])) == ["string", "int64", "double", "bool"]
    assert pa.types.is_date(table["day"].type)
    assert table["text"].to_pylist() == ["Paris, France", None]
    Path("t.csv").write_text("concept\nbarn\nParis, France\n")
    with pytest.raises(ConfigError, match="line 3 has 2 cells"):
        read_user_table("t.csv")


@pytest.mark.parametrize("name", ["t.csv", "t.json", "t.parquet"])
def test_ids_are_found_in_any_table_of_a_query(name):
    write_with_duckdb(pd.DataFrame({"caption": ["A, b", "C"], "key": ["a.png", "b.png"]}), name)
    assert read_ids(name) == ["a.png", "b.png"]
    write_with_duckdb(pd.DataFrame({"caption": ["A"], "file": ["a.png"]}), name)
    with pytest.raises(ConfigError, match="`sample_id` or `key`"):
        read_ids(name)
