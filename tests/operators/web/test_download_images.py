"""Rows of downloaded images, documents and files that need no download."""

import json
from pathlib import Path

import pyarrow as pa
import pytest

from nextscale.infra.schema import ERROR_TYPE, IMAGE_LOCATION, WORKSPACE
from nextscale.infra.store.storage import Storage
from nextscale.operators.web import download_images, http_images
from nextscale.operators.web.download_images import DownloadImages
from tests.misbehaving_server import misbehaving_server

BAD = {"stage": "index", "type": "no_image", "message": "m"}


@pytest.mark.parametrize("file_bytes", [0, 128 << 20])
def test_each_url_is_downloaded_once_and_each_row_gets_its_own_status(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file_bytes: int
) -> None:
    # With a limit of 0 bytes, each image is written to a file of its own.
    monkeypatch.setattr(download_images, "FILE_BYTES", file_bytes)
    http_images._ROBOTS.clear()
    operator = DownloadImages(workspace=str(tmp_path), allow_private=True)
    with misbehaving_server({"/a.png": b"first image", "/b.png": b"second"}) as server:
        a, b, gone = (f"{server.url}/{name}" for name in ("a.png", "b.png", "gone"))

        # The page refers to a remote image, a local image, and a URL that does not exist.
        page = json.dumps({"texts": [None, "t", None, None], "images": [b, None, "c.png", gone]})
        rows = [
            {"uri": a},
            {"uri": a},
            {"uri": gone},
            {"uri": "local.png"},
            {"uri": "pages.jsonl", "offset": 7, "length": 9, "bytes": page.encode()},
            {"uri": "pages.jsonl", "bytes": b"not JSON"},
            {"uri": a, "error": BAD},
            {"uri": "pages.jsonl", "bytes": page.replace(b, gone).encode()},
        ]
        schema = pa.schema(
            [
                ("uri", pa.string()),
                ("offset", pa.int64()),
                ("length", pa.int64()),
                ("bytes", pa.large_binary()),
                ("files", pa.list_(IMAGE_LOCATION)),
                ("error", ERROR_TYPE),
            ]
        )
        results = operator(pa.Table.from_pylist(rows, schema)).to_pylist()
        assert server.requests == {"/robots.txt": 1, "/a.png": 1, "/b.png": 1, "/gone": 1}

    # The rows point to the downloaded bytes in the workspace.
    for row in (*results[:2], results[4]["downloads"][0]):
        content = Storage(str(tmp_path)).read(row["uri"].removeprefix(WORKSPACE))
        image = content[row["offset"] :][: row["length"]]

        # Only the page's download has the field "url", and it is b.png. The other two are a.png.
        assert image == (b"second" if "url" in row else b"first image")
    assert len(list((tmp_path / "media").iterdir())) == (1 if file_bytes else 2)

    # A page only fails if all of its downloads fail.
    errors = [row["error"] and row["error"]["type"] for row in results]
    assert errors == [None, None, "http_404", None, None, None, "no_image", "http_404"]

    # Rows that are not a downloaded image keep their location.
    for row, original in zip(results[2:], rows[2:], strict=True):
        assert row["uri"] == original["uri"]
        assert row["offset"] == original.get("offset")

    # Each row lists the status of each of its downloads.
    statuses = [[image["status"] for image in row["downloads"]] for row in results]
    assert statuses == [["ok"], ["ok"], ["http_404"], [], ["ok", "http_404"], [], [], ["http_404"]]

    # An empty batch is accepted.
    assert operator(pa.table({name: [] for name in schema.names}, schema=schema)).num_rows == 0
