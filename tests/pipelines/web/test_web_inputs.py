"""The files that web documents name: existing files are read, and unsafe names are rejected."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.web.score import WebInput

Put = Callable[[dict[str, bytes]], str]


def load(root: str, workspace: Path, max_images: int = 100) -> list[dict[str, Any]]:
    source = Source(name="web", kind="jsonl", media="web", path=root)
    storage = Storage(str(workspace))
    record = materialize(storage, index_phase(storage, source, list_source(source)))
    pages = WebInput(source, record, max_images=max_images)
    rows = pages.load(storage, pages.rows(storage, 0))
    assert set(pages.columns) == set(rows.column_names)
    result: list[dict[str, Any]] = rows.to_pylist()
    return result


def line(*images: str | None, texts: list[str | None] | None = None) -> bytes:
    return json.dumps({"texts": texts or [None] * len(images), "images": images}).encode() + b"\n"


def files(row: dict[str, Any]) -> list[bytes | str]:
    """Return the bytes of each image, or the type of its error."""
    return [p["error"]["type"] if p["error"] else p["data"] for p in row["page_images"]]


def test_images_are_read_relative_to_the_source(put: Put, tmp_path: Path) -> None:
    # Each line is a page that lists its image names. The second line is not valid JSON.
    pages = line("a.png", None, "deep/b c.png", "gone.png", "a.png") + b"{broken\n" + line("a.png")
    root = put({"pages.jsonl": pages, "a.png": b"A", "deep/b c.png": b"BC"})
    first, broken, last = load(root, tmp_path / "ws")

    # The second mention of a.png is not read again, and position 1 is not an image.
    assert files(first) == [b"A", b"BC", "missing"]
    assert [image["place"] for image in first["page_images"]] == [0, 2, 3]
    assert (broken["error"]["type"], broken["page_images"]) == ("bad_json", [])
    assert files(last) == [b"A"]

    # With a limit of two images per page, only the first page loses one.
    limited_rows = load(root, tmp_path / "ws", max_images=2)
    assert [len(row["page_images"]) for row in limited_rows] == [2, 0, 1]


def test_names_outside_the_source_are_rejected(put: Put, tmp_path: Path) -> None:
    unsafe_names = [
        "../outside.png",
        "deep/../../outside.png",
        "a\0.png",
        "https://example.com/a.png",
        "x" * 1_000_000,
        "y/" * 5_000 + "a.png",
    ]
    root = put(
        {"pages.jsonl": line(*unsafe_names, "a.png"), "a.png": b"A", "../outside.png": b"secret"}
    )
    [row] = load(root, tmp_path / "ws")
    assert row["error"] is None
    # The first two names leave the source's folder, and the other four are not valid paths.
    assert files(row) == ["outside_source"] * 2 + ["bad_uri"] * 4 + [b"A"]
    # Each message is one short line, even for a name of a million characters.
    for image in row["page_images"][:-1]:
        assert "\n" not in image["error"]["message"]
        assert len(image["error"]["message"]) < 300


def test_only_regular_files_are_opened(tmp_path: Path) -> None:
    root = tmp_path / "source"
    (root / "folder").mkdir(parents=True)
    os.mkfifo(root / "pipe.png")  # Reading it would never end.
    (root / "real.png").write_bytes(b"A")
    (root / "link.png").symlink_to(root / "real.png")
    names = ["folder", "pipe.png", "/dev/zero", str(root / "real.png"), "link.png", "real.png/x"]
    (root / "pages.jsonl").write_bytes(line(*names))
    [row] = load(str(root), tmp_path / "ws")
    # The results have the order of `names`. Each is an error type, or the file's content.
    assert files(row) == ["bad_uri", "bad_uri", "outside_source", b"A", b"A", "missing"]


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
def test_an_image_without_read_permission_fails_as_forbidden(tmp_path: Path) -> None:
    (tmp_path / "a.png").write_bytes(b"A")
    (tmp_path / "a.png").chmod(0)
    (tmp_path / "pages.jsonl").write_bytes(line("a.png"))
    [row] = load(str(tmp_path), tmp_path / "ws")
    assert files(row) == ["forbidden"]


def test_an_empty_batch_has_all_columns(tmp_path: Path) -> None:
    (tmp_path / "pages.jsonl").write_bytes(line("a.png"))
    source = Source(name="web", kind="jsonl", media="web", path=str(tmp_path))
    storage = Storage(str(tmp_path / "ws"))
    record = materialize(storage, index_phase(storage, source, list_source(source)))
    pages = WebInput(source, record, max_images=5)
    # The slice has no rows.
    rows = pages.load(storage, pages.rows(storage, 0).slice(0, 0))
    assert set(pages.columns) == set(rows.column_names)
    assert isinstance(rows, pa.Table)
