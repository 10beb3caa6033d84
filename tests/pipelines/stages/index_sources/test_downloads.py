"""Images and web documents whose images are URLs, from the published layouts to documents."""

import asyncio
import io
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.tables.versions import unused_media
from nextscale.operators.web import http_images
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import check, curate
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.tools.forget.forget import forget
from nextscale.tools.forget.removal import select_samples
from tests.misbehaving_server import Server, misbehaving_server
from tests.pipelines.projects import read_segments

DOWNLOADS = {"operator": {"allow_private": True, "retries": 0, "timeout_s": 30}}


@pytest.fixture
def server(photos: Path) -> Iterator[Server]:
    http_images._ROBOTS.clear()
    files = {f"/{name}": (photos / name).read_bytes() for name in ("coffee.png", "chelsea.png")}
    with misbehaving_server(files) as server:
        yield server


def table(folder: Path, **columns: list[Any]) -> str:
    folder.mkdir()
    pq.write_table(pa.table(columns), folder / "part-00000.parquet")
    return str(folder)


def test_images_of_a_url_table_are_downloaded_retried_and_forgotten(
    server: Server, photos: Path, tmp_path: Path
) -> None:
    """The table has LAION's columns URL and TEXT. A retry requests only the failed images."""
    # The server answers `unstable` with 503 at first, and `gone` always with 404.
    paths = ["coffee.png", "unstable", "gone", "chelsea.png"]
    source = {
        "name": "laion",
        "kind": "parquet",
        "path": table(
            tmp_path / "laion",
            URL=[f"{server.url}/{path}" for path in paths],
            TEXT=["A cup.", "A cup again.", "Nothing.", "A cat."],
        ),
    }
    tree = {
        "dataset": "laion",
        "workspace": str(tmp_path / "workspace"),
        "sources": [source],
        "scores": [{"name": "heuristics", "operators": ["clarity"]}],
    }

    # URLs need the section `downloads`.
    with pytest.raises(ConfigError, match=r"source `laion`: .* URLs.*downloads: \{\}"):
        check(build_recipe(tree))  # type: ignore[arg-type]

    # The first run keeps the cup and the cat, and records the status of all four downloads.
    recipe: Any = build_recipe(tree | {"downloads": DOWNLOADS})
    check(recipe)
    curate(recipe, materialize)
    with catalog.connect(recipe.storage) as con:
        rows = con.execute(
            "SELECT table_row, status, reason FROM results ORDER BY table_row"
        ).fetchall()
        assert [row[1:] for row in rows] == [
            ("kept", None),
            ("failed", "download:http_503"),
            ("failed", "download:http_404"),
            ("kept", None),
        ]
        assert con.execute(
            "SELECT http_status, length > 0, final_url = url FROM downloads ORDER BY url"
        ).fetchall() == [(200, True, True), (200, True, True), (404, None, None), (503, None, None)]
    documents = read_segments("laion", recipe.workspace)
    # Both documents exist, and their images can be opened.
    sizes = {Image.open(io.BytesIO(s["image"])).size for _, d in documents for s in d if s["image"]}
    assert len(documents) == 2
    assert sizes

    # A second run sends no requests.
    requests = server.requests.copy()
    curate(recipe, materialize)
    assert server.requests == requests

    def retry(storage: Storage, phase: Phase) -> TableRecord:
        return materialize(storage, phase, Retry("download"))

    # The unstable URL succeeds in the retry, so three images are kept.
    curate(recipe, retry)
    assert server.requests - requests == {"/unstable": 1, "/gone": 1}
    with catalog.connect(recipe.storage) as con:
        assert con.execute("SELECT count(*) FROM results WHERE status = 'kept'").fetchall() == [
            (3,)
        ]

    # Only the leftover file is unused, even while the table is unfinished.
    # The name of a media file has 32 hexadecimal digits.
    recipe.storage.write(f"media/{1:032x}.bin", b"of an earlier version")
    record = recipe.storage.read("samples/laion/_table.json")
    # Removing the record simulates an unfinished run.
    recipe.storage.remove("samples/laion/_table.json")
    unused = unused_media(recipe.storage, 0, time.time() + 1)
    assert [file.path for file in unused] == [f"media/{1:032x}.bin"]
    recipe.storage.write("samples/laion/_table.json", record)

    # A removed image is overwritten, although it shares a file with others, and so are copies.
    recipe.storage.write(f"media/{2:032x}.bin", (photos / "chelsea.png").read_bytes())
    forget(recipe, select_samples(recipe.storage, "caption = 'A cat.'", [], with_copies=False))
    media = b"".join(recipe.storage.read(f"media/{n}") for n in recipe.storage.names("media"))
    cup, cat = ((photos / name).read_bytes() for name in ("coffee.png", "chelsea.png"))
    assert cup in media
    assert cat[:1000] not in media


def test_pages_download_each_image_once_and_omit_opted_out_images(
    server: Server, tmp_path: Path
) -> None:
    """OBELICS and OmniCorpus have parallel lists of texts and URLs."""
    pytest.importorskip("py3langid")
    text = "The lava lamp stands in the living room, and the bottle contains coloured wax."
    # The server sends `reserved` with an opt-out header. The second page has the cat twice.
    urls = [f"{server.url}/{path}" for path in ("coffee.png", "reserved", "chelsea.png")]
    source = {
        "name": "pages",
        "kind": "parquet",
        "path": table(
            tmp_path / "pages",
            images=[[urls[0], None, urls[1], None], [None, urls[2], urls[2]]],
            texts=[[None, text, None, "More."], [text, None, None]],
        ),
    }
    tree = {
        "media": "web",
        "dataset": "pages",
        "workspace": str(tmp_path / "workspace"),
        "sources": [source],
    }

    # URLs need the section `downloads`.
    with pytest.raises(ConfigError, match="source `pages`: the images are URLs"):
        check(build_recipe(tree))  # type: ignore[arg-type]
    recipe: Any = build_recipe(tree | {"downloads": DOWNLOADS})
    check(recipe)
    curate(recipe, materialize)
    with catalog.connect(recipe.storage) as con:
        [(reasons_by_page,)] = con.execute(
            "SELECT list([x.reason for x in images]) FROM scores_pages"
        ).fetchall()
        # Each page keeps its first image (None), and loses its second one.
        assert sorted(reasons_by_page) == [[None, "opted_out"], [None, "repeated"]]
        documents = con.execute("SELECT segments FROM documents ORDER BY len(segments)").fetchall()
    kinds = [[segment["kind"] for segment in segments] for (segments,) in documents]
    assert sorted(kinds) == [["image", "text"], ["text", "image"]]
    assert server.requests["/chelsea.png"] == 1


@pytest.mark.parametrize(
    ("name", "lax", "strict", "path", "reason"),
    [
        ("opt_outs", False, True, "reserved", "download:opted_out"),
        ("robots", False, True, "coffee.png", "download:robots"),
        ("max_bytes", 10**7, 1000, "coffee.png", "download:too_large"),
        ("allow_private", True, False, "coffee.png", "download:private_address"),
    ],
)
def test_a_stricter_setting_applies_to_downloaded_images(
    server: Server, tmp_path: Path, name, lax, strict, path, reason
) -> None:
    urls = table(tmp_path / "laion", URL=[f"{server.url}/{path}"], TEXT=["A cup."])
    if name == "robots":
        server.robots = b"User-agent: *\nDisallow: /\n"
    # Both runs share a workspace, so the second one must reject the stored download.
    for value in (lax, strict):
        tree = {
            "dataset": "laion",
            "workspace": str(tmp_path / "workspace"),
            "sources": [{"name": "laion", "kind": "parquet", "path": urls}],
            "downloads": {"operator": DOWNLOADS["operator"] | {name: value}},
            "scores": [{"name": "heuristics", "operators": ["clarity"]}],
        }
        recipe: Any = build_recipe(tree)
        curate(recipe, materialize)
        with catalog.connect(recipe.storage) as con:
            reasons = con.execute("SELECT reason FROM results").fetchall()
        assert reasons == [(None if value == lax else reason,)]


def test_downloads_work_inside_a_running_event_loop(server: Server, tmp_path: Path):
    urls = table(tmp_path / "laion", URL=[f"{server.url}/coffee.png"], TEXT=["A cup."])
    tree = {"dataset": "d", "workspace": str(tmp_path / "workspace"), "downloads": DOWNLOADS}
    recipe: Any = build_recipe(tree | {"sources": [{"name": "a", "kind": "parquet", "path": urls}]})

    # This simulates a notebook cell, which runs inside an event loop.
    async def cell() -> tuple[TableRecord, ...]:
        return index_sources(Run(recipe))

    [samples] = asyncio.run(cell())
    assert (samples.num_rows, samples.num_failed) == (1, 0)
