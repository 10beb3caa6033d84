"""A listed image is never requested, stored or shown. A photograph of a cat stands in for it."""

import base64
import hashlib
import io
import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.part_files import PARQUET_SUFFIXES
from nextscale.infra.tables.records import runs_of
from nextscale.operators.web import http_images
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import check, run
from nextscale.tools.export.export import export_dataset
from nextscale.tools.forget.forget import Request, forget_samples
from nextscale.tools.reports.contact_sheets import Choice, previews
from nextscale.tools.reports.report import write_report
from nextscale.tools.workspace.retry import retry_failed
from tests.misbehaving_server import Server, misbehaving_server
from tests.pipelines.conftest import this_process
from tests.sample_images import pdq_of

CAT = "chelsea.png"
CUP = "coffee.png"
ROCKET = "rocket.jpg"
TEXT = "The lava lamp stands in the living room, and the bottle contains coloured wax."
SCORES = [{"name": "heuristics", "operators": ["clarity"]}]


@pytest.fixture(autouse=True)
def without_ray(list_cache: Path) -> Iterator[None]:
    with this_process():
        yield


@pytest.fixture
def server(photos: Path) -> Iterator[Server]:
    http_images._ROBOTS.clear()
    files = {f"/{name}": (photos / name).read_bytes() for name in (CAT, CUP, ROCKET)}
    with misbehaving_server(files) as server:
        yield server


def recipe_of(folder: Path, tree: dict[str, Any], **lists: str) -> Any:
    """Return a recipe with these lists, whose files are in the workspace."""
    (folder / "workspace").mkdir(exist_ok=True)
    paths = {kind: folder / "workspace" / f"{kind}.txt" for kind in lists}
    for kind, path in paths.items():
        if not path.exists() or path.read_text() != lists[kind]:
            path.write_text(lists[kind])
    blocklist = {kind: str(path) for kind, path in paths.items()} or None
    names = {"dataset": "d", "workspace": str(folder / "workspace"), "blocklist": blocklist}
    return build_recipe(tree | names)


def source_of(folder: Path, layout: str, photos: Path, url: str | None) -> dict[str, Any]:
    """Return a recipe with two samples. The first contains the cat, but not as its first image."""
    path = folder / "source"
    path.mkdir()
    for name in (CAT, CUP, ROCKET):
        (path / name).write_bytes((photos / name).read_bytes())
    cat, cup, rocket = (f"{url}/{name}" if url else name for name in (CAT, CUP, ROCKET))
    source: dict[str, Any] = {"name": "mine", "kind": "parquet", "path": str(path)}
    tree: dict[str, Any] = {"media": layout, "sources": [source], "scores": SCORES}
    rows: list[dict[str, Any]] = [{"image": name, "caption": TEXT} for name in (cat, cup)]
    if layout == "image":
        tree["documents"] = {"store_pixels": True}
    elif layout == "pair":
        rows = [{"a": cup, "b": name, "c": rocket, "text": TEXT} for name in (cat, cup)]
        source |= {"kind": "pairs", "columns": {"images": ["a", "b", "c"], "instruction": "text"}}
    elif layout == "web":
        rows = [{"texts": [TEXT, None, None], "images": [None, cup, n]} for n in (cat, rocket)]
    elif layout == "conversation":
        messages = [("user", "<image><image>What is this?"), ("assistant", TEXT)]
        chat = [{"role": role, "content": content} for role, content in messages]
        rows = [{"messages": chat, "images": [cup, name]} for name in (cat, rocket)]
    if layout in ("web", "conversation"):
        tree["scores"] = [{"name": "pages", "operators": ["web_images"]}]
    pq.write_table(pa.Table.from_pylist(rows), path / "rows.parquet")
    return tree | ({"downloads": {"operator": {"allow_private": True}}} if url else {})


def reasons(recipe: Any) -> list[str | None]:
    with catalog.connect(recipe.storage) as con:
        rows = con.execute("SELECT reason FROM results ORDER BY table_row, key").fetchall()
    return [reason for (reason,) in rows]


def thumbnails(recipe: Any) -> bytes:
    """Return what reports, `explore` and notebooks show of all samples."""
    with catalog.connect(recipe.storage, dataset="d") as con:
        choices = [Choice(id_) for (id_,) in con.sql("SELECT sample_id FROM samples").fetchall()]
        return repr(previews(con, recipe.sources, "d", choices, recipe.blocklist)).encode()


def shows(content: bytes, photo: Path) -> bool:
    """Return whether any bytes contain a file, or a JPEG that looks like it, also as base64."""

    def small(image: Image.Image) -> Any:
        return np.asarray(image.convert("RGB").resize((8, 8), Image.Resampling.BOX), float)

    content += b"".join(map(base64.b64decode, re.findall(rb"base64,([\w+/=]+)", content)))
    if photo.read_bytes()[-2000:-1000] in content:
        return True
    if b"\xff\xd8\xff" not in content:
        return False
    original = Image.open(io.BytesIO(photo.read_bytes()))
    expected = small(original)
    for start in re.finditer(rb"\xff\xd8\xff[\xe0\xdb]", content):
        try:
            image = Image.open(io.BytesIO(content[start.start() :]))
            # The images of a sample may be side by side.
            width = min(image.width, round(image.height * original.width / original.height))
            boxes = [(x, 0, x + width, image.height) for x in range(0, image.width - width + 1, 4)]
            if any(abs(small(image.crop(box)) - expected).mean() < 12 for box in boxes):
                return True
        except OSError:
            continue
    return False


def files_with(workspace: str, photo: Path) -> list[str]:
    """Return the files of a workspace that show a photograph, also in compressed tables."""

    def leaves(value: Any) -> Iterator[bytes]:
        if isinstance(value, dict | list):
            for item in value.values() if isinstance(value, dict) else value:
                yield from leaves(item)
        elif isinstance(value, bytes):
            yield value

    def content(path: Path) -> bytes:
        is_table = path.suffix in PARQUET_SUFFIXES
        return b"".join(leaves(pq.read_table(path).to_pylist())) if is_table else path.read_bytes()

    files = (path for path in Path(workspace).rglob("*") if path.is_file())
    return [str(path.relative_to(workspace)) for path in files if shows(content(path), photo)]


def md5_of(photo: Path) -> str:
    return hashlib.md5(photo.read_bytes()).hexdigest()


def follow_advice(recipe: Any) -> None:
    """Run the command that the error of a run names, and then the run again."""
    # The second run also fails, although all tables are up to date by then.
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"^1 samples .* blocklist") as error:
            run(recipe, name="my recipe.yaml")
    *command, where = shlex.split(str(error.value).split("`")[1])
    assert command == ["nextscale", "forget", "my recipe.yaml", "--where"]
    assert forget_samples(recipe, Request(where=where, keep_copies=True, verify=True))
    run(recipe)


LAYOUTS = pytest.mark.parametrize("layout", ["image", "pair", "web", "conversation"])
PLACES = pytest.mark.parametrize("has_urls", [False, True])


@pytest.mark.integration
@LAYOUTS
@PLACES
def test_a_listed_image_is_never_stored_or_shown(layout, has_urls, server, photos, tmp_path):
    tree = source_of(tmp_path, layout, photos, server.url if has_urls else None)

    # The list has the PDQ hash of the cat, which only the first of two samples contains.
    recipe = recipe_of(tmp_path, tree, pdq=pdq_of(Image.open(photos / CAT)))
    run(recipe)
    assert reasons(recipe) == ["blocklist:pdq", None]

    # The search finds the allowed cup, so it would also find the cat.
    assert files_with(recipe.workspace, photos / CUP)
    assert not files_with(recipe.workspace, photos / CAT)
    assert not shows(thumbnails(recipe), photos / CAT)
    assert not check(recipe).outdated


@pytest.mark.nightly
@LAYOUTS
@PLACES
@pytest.mark.usefixtures("without_summaries")
def test_a_list_that_grows_removes_stored_copies(layout, has_urls, server, photos, tmp_path):
    tree = source_of(tmp_path, layout, photos, server.url if has_urls else None)
    # At first, there is no list, or a list with a hash that matches no file.
    recipe = recipe_of(tmp_path, tree, **({"md5": "0" * 32} if has_urls else {}))
    run(recipe)
    assert files_with(recipe.workspace, photos / CAT)

    # The cat is added to the list.
    requests = server.requests.copy()
    recipe = recipe_of(tmp_path, tree, md5=md5_of(photos / CAT))
    # The thumbnail is hidden even before a run has applied the list.
    assert not shows(thumbnails(recipe), photos / CAT)
    # The run fails and names a `forget` command. The helper executes it, and runs again.
    follow_advice(recipe)
    assert sorted(reasons(recipe), key=str) == [None, "forgotten"]
    assert not files_with(recipe.workspace, photos / CAT)

    # Nothing was downloaded again, and each of the two samples was computed only once.
    assert server.requests == requests
    for table in (f"scores/mine/{recipe.scores[0].name}", "documents/d"):
        assert sum(r["rows_computed"] for _, r in runs_of(recipe.storage, table)) == 2


@pytest.mark.integration
@pytest.mark.usefixtures("without_summaries")
def test_exports_reports_and_packs_lose_a_newly_listed_image(photos, tmp_path) -> None:
    tree = source_of(tmp_path, "image", photos, None) | {"tokenize": {}, "pack": {}}
    tree["sources"] = [{"name": "mine", "kind": "folder", "path": str(tmp_path / "source")}]
    tree["documents"] |= {"allow_no_text": True}
    recipe = recipe_of(tmp_path, tree)
    run(recipe)
    export_dataset(recipe)
    write_report(recipe)
    # Before it is listed, the cat is visible in these parts of the workspace.
    kinds = {path.split("/")[0] for path in files_with(recipe.workspace, photos / CAT)}
    assert kinds == {"documents", "exports", f"report-{recipe.dataset}.html"}

    # The cat is added to the list, so only the cup and the rocket remain.
    sha256 = hashlib.sha256((photos / CAT).read_bytes()).hexdigest()
    recipe = recipe_of(tmp_path, tree, sha256=sha256)
    with pytest.raises(ConfigError, match="`nextscale curate"):
        export_dataset(recipe)
    # The run fails and names a `forget` command. The helper executes it, and runs again.
    follow_advice(recipe)
    assert export_dataset(recipe).num_examples == 2
    write_report(recipe)
    assert not files_with(recipe.workspace, photos / CAT)
    with catalog.connect(recipe.storage) as con:
        # The tokens and the pack plan each have only the two remaining images.
        counts = "SELECT (SELECT count(*) FROM tokens), count(*) FROM pack_plan"
        assert con.execute(counts).fetchall() == [(2, 2)]


@pytest.mark.parametrize("layout", ["image", "web"])
def test_listed_domains_and_urls_are_not_requested(layout, server: Server, tmp_path) -> None:
    localhost_url = server.url.replace("127.0.0.1", "localhost")
    server.redirects = {"/to-domain": f"{localhost_url}/{CAT}", "/to-url": f"/{CAT}"}
    # The URLs are a listed domain, a listed URL, a redirect to each, and an allowed image.
    urls = [
        f"{localhost_url}/{ROCKET}",
        *(f"{server.url}/{p}" for p in (CAT, "to-domain", "to-url", CUP)),
    ]
    images = {"image": urls, "caption": [TEXT] * 5}
    pages = {"texts": [[TEXT, None]] * 5, "images": [[None, url] for url in urls]}
    pq.write_table(pa.table(images if layout == "image" else pages), tmp_path / "rows.parquet")
    tree = {
        "media": layout,
        "sources": [{"name": "mine", "kind": "parquet", "path": str(tmp_path / "rows.parquet")}],
        "downloads": {"operator": {"allow_private": True}},
        "scores": SCORES if layout == "image" else [{"name": "pages", "operators": ["web_images"]}],
    }
    recipe = recipe_of(tmp_path, tree, domains="localhost", urls=urls[1])
    run(recipe)
    assert reasons(recipe) == ["blocklist:domains", "blocklist:urls"] * 2 + [None]
    # The redirects were requested once each, but the listed cat and rocket never were.
    assert server.requests == dict.fromkeys(["/robots.txt", "/to-domain", "/to-url", f"/{CUP}"], 1)

    # After the URL is removed from the list, a retry downloads it.
    recipe = recipe_of(tmp_path, tree, domains="localhost", urls="#")
    run(recipe)
    retry_failed(recipe, Retry("blocklist"))
    assert reasons(recipe) == ["blocklist:domains", None] * 2 + [None]


@pytest.mark.parametrize("kind", ["urls", "md5"])
@pytest.mark.usefixtures("without_summaries")
def test_listed_downloads_of_failed_samples_are_also_removed(
    kind, server: Server, photos, tmp_path
) -> None:
    tree = source_of(tmp_path, "pair", photos, server.url)
    # Both pairs fail, because their output image is missing.
    del server.images[f"/{ROCKET}"]
    run(recipe_of(tmp_path, tree))

    # The cat was downloaded anyway, and is now listed by its URL or its hash.
    entry = f"{server.url}/{CAT}" if kind == "urls" else md5_of(photos / CAT)
    recipe = recipe_of(tmp_path, tree, **{kind: entry})
    assert files_with(recipe.workspace, photos / CAT)
    # The run fails and names a `forget` command. The helper executes it, and runs again.
    follow_advice(recipe)
    assert not files_with(recipe.workspace, photos / CAT)


def test_new_samples_on_the_list_need_no_removal(photos: Path, tmp_path: Path) -> None:
    """The first group has a gate, and img2dataset's metadata name the origin of a file."""
    folder = tmp_path / "source"
    folder.mkdir()
    source = {"name": "mine", "kind": "folder", "path": str(folder)}
    tree = {"sources": [source], "scores": [SCORES[0] | {"gate": "key = 'none'"}]}
    recipe = recipe_of(tmp_path, tree, domains="example.com")
    # The cat arrives in the second run, from a subdomain of the listed domain.
    for name, host in ((CUP, "example.org"), (CAT, "img.example.com")):
        (folder / name).write_bytes((photos / name).read_bytes())
        metadata = {"caption": TEXT, "url": f"https://{host}/a.jpg"}
        (folder / name).with_suffix(".json").write_text(json.dumps(metadata))
        run(recipe)
    # The results are sorted by key, so the cat comes before the cup.
    assert reasons(recipe) == ["blocklist:domains", None]
    assert not files_with(recipe.workspace, photos / CAT)
    assert not shows(thumbnails(recipe), photos / CAT)
    assert shows(thumbnails(recipe), photos / CUP)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"blocklist": {"md5": "missing.txt"}}, r"blocklist\.md5: missing\.txt is not a file"),
        ({"scores": [SCORES[0] | {"name": "blocklist"}]}, "rename it"),
        ({"scores": [{"name": "a", "operators": [{"use": "blocklist", "md5": "a"}]}]}, "move it"),
        ({"blocklist": {}}, "has no list"),
        ({"media": "video"}, "`blocklist` needs a recipe of images"),
    ],
)
def test_an_invalid_blocklist_configuration_is_reported(
    changes: dict[str, Any], message: str, photos: Path, tmp_path: Path
) -> None:
    source = {"name": "mine", "kind": "folder", "path": str(photos)}
    tree = {"dataset": "d", "workspace": str(tmp_path), "sources": [source], "scores": SCORES}
    recipe: Any = build_recipe(tree | {"blocklist": {"md5": __file__}} | changes)
    with pytest.raises(ConfigError, match=message):
        check(recipe)
