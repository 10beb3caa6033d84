"""A query reshapes the rows of any table, loses no damaged line, and reads no other file."""

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.sources.index import list_source
from nextscale.pipelines.sources.source import Source
from tests.pipelines.sources.test_pair_formats import lines, parquet

ROWS = [
    {"title": "Cats", "body": "purr"},
    {"title": "Ads", "body": "buy"},
    {"title": "Dogs", "body": "bark"},
]
TABLES = {
    "parquet": parquet(*ROWS),
    "jsonl": lines(*ROWS),
    "csv": b"title,body\nCats,purr\nAds,buy\nDogs,bark",
}
QUERY = "SELECT title || ' ' || body AS text FROM rows WHERE title <> 'Ads'"


@pytest.mark.parametrize("kind", TABLES)
def test_the_samples_are_the_rows_of_the_result(put, workspace, index, samples_of, kind):
    root = put({f"t.{kind}": TABLES[kind]})
    source = Source(name="s", kind=kind, media="text", path=root, query=QUERY)
    texts = samples_of(source, index(workspace, source))
    assert list(texts.values()) == [{"text": "Cats purr"}, {"text": "Dogs bark"}]


def test_one_row_can_become_several_images(put, workspace, index, fetched):
    album = {"title": "Pets", "photos": [{"file": "a.jpg"}, {"file": "b.jpg"}]}
    root = put({"t.jsonl": lines(album), "a.jpg": b"a", "b.jpg": b"b"})
    query = "SELECT unnest(photos).file AS image, title AS caption FROM rows"
    source = Source(name="s", kind="jsonl", media="image", path=root, query=query)
    samples = index(workspace, source)
    assert samples["caption"].to_pylist() == ["Pets", "Pets"]
    assert list(fetched(source, samples).values()) == [b"a", b"b"]


def test_a_broken_line_is_one_failed_row_with_its_location(put, workspace, index):
    first = lines(ROWS[0]) + b"\n"
    root = put({"t.jsonl": first + b"{oops\n" + lines(ROWS[2])})
    rows = index(workspace, Source(name="s", kind="jsonl", path=root, query=QUERY)).to_pylist()
    assert len(rows) == 3
    assert [row["table_row"] for row in rows if row["error"]] == [f"t.jsonl#input{len(first)}"]


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("SELECT content AS text FROM read_text('{folder}/notes.md')", "disabled by configuration"),
        ("SELECT missing AS text FROM rows", "missing.*correct `query`"),
        ("SELECT 1; SELECT 2", "write one statement"),
        ("COPY rows TO '{folder}/copy.csv'", "write one statement"),
        ("SELECT *, 1 AS body FROM rows", "repeats a column"),
        ("SELEC text", "not valid SQL"),
    ],
)
def test_a_wrong_query_is_refused_before_the_run(tmp_path, query, message):
    (tmp_path / "t.jsonl").write_bytes(TABLES["jsonl"])
    (tmp_path / "notes.md").write_text("A note.")
    with pytest.raises(ConfigError, match=message):
        list_source(
            Source(name="s", kind="jsonl", path=tmp_path, query=query.format(folder=tmp_path))
        )


def test_a_query_sees_the_columns_in_folder_names(put, workspace, index, samples_of):
    folders = ("lang=en", "lang=de", "lang=__HIVE_DEFAULT_PARTITION__")
    root = put({f"{folder}/0.parquet": parquet({"body": "text"}) for folder in folders})
    query = "SELECT coalesce(lang, 'unknown') AS text FROM rows WHERE lang IS DISTINCT FROM 'de'"
    source = Source(name="s", kind="parquet", media="text", path=root, query=query)
    texts = samples_of(source, index(workspace, source)).values()
    assert sorted(row["text"] for row in texts) == ["en", "unknown"]
