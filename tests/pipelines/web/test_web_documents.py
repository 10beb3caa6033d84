"""Web documents in JSONL and Parquet files."""

import io
import json
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source


def parquet(rows):
    buffer = io.BytesIO()
    pq.write_table(pa.Table.from_pylist(rows), buffer)
    return buffer.getvalue()


DOCUMENT = {"texts": ["one", None, "\U0001f600"], "images": [None, "i/a.jpg", None]}


def test_only_well_formed_json_lines_become_web_documents(put, workspace, index):
    """The lists `texts` and `images` must both exist, be equally long, and hold strings or null."""
    rows = [
        DOCUMENT | {"url": "https://example.com", "id": 1},
        {"texts": ["a"], "images": []},
        {"texts": ["a"]},
        {"texts": "a", "images": [None]},
        {"texts": ["a"], "images": [3]},
        {"texts": [], "images": []},  # The operator reports the empty document later.
    ]
    data = b"\n".join(json.dumps(row).encode() for row in rows)
    source = Source(name="s", kind="jsonl", path=put({"d.jsonl": data}), media="web")
    pages = read_media(source, index(workspace, source)).to_pylist()
    assert [row["error"] and row["error"]["type"] for row in pages] == [
        None,
        "bad_document",
        "no_document",
        "bad_document",
        "bad_document",
        None,
    ]
    assert json.loads(pages[0]["bytes"]) == DOCUMENT
    assert json.loads(pages[0]["metadata"]) == {"url": "https://example.com", "id": 1}
    assert {row["media"] for row in pages} == {"web"}


def test_web_documents_are_read_from_parquet(put, workspace, index):
    rows: list[dict[str, Any]] = [
        DOCUMENT | {"url": "u"},
        {"texts": None, "images": ["a"], "url": None},
    ]
    source = Source(name="s", kind="parquet", path=put({"d.parquet": parquet(rows)}), media="web")
    pages = read_media(source, index(workspace, source)).to_pylist()
    assert json.loads(pages[0]["bytes"]) == DOCUMENT
    assert pages[0]["metadata"] == '{"url": "u"}'
    assert pages[1]["error"]["type"] == "no_document"


def test_the_web_documents_of_the_test_assets_are_readable(assets, workspace, index):
    source = Source(name="web", kind="jsonl", path=str(assets / "docs"), media="web")
    table = read_media(source, index(workspace, source))
    pages = [r for r in table.to_pylist() if r["uri"] == "interleaved.jsonl"]
    assert len(pages) >= 4
    for row in pages:
        document = json.loads(row["bytes"])
        assert len(document["texts"]) == len(document["images"]) > 0
        assert "url" in json.loads(row["metadata"])
