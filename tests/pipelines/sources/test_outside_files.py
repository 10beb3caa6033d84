"""Tables and pages cannot name files outside their source, in any modality or format."""

import json
from pathlib import Path

import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.edits.columns import PairColumns
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.media_files import outside_error
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.web.score import WebInput

PAIRS = {"kind": "pairs", "columns": PairColumns(images=("a", "b"), instruction="text")}
CHAT = [{"role": "user", "content": "<image>What?"}, {"role": "assistant", "content": "That."}]
LAYOUTS = {  # Each has a file suffix, source options, and a row that names a file.
    "image paths": ("parquet", {"kind": "parquet"}, lambda n: {"image": n}),
    "image cells": ("parquet", {"kind": "parquet"}, lambda n: {"image": cell(n)}),
    "image csv": ("csv", {"kind": "csv", "media": "image"}, lambda n: {"image": n}),
    "video csv": ("csv", {"kind": "csv"}, lambda n: {"video": n}),
    "video jsonl": ("jsonl", {"kind": "jsonl", "media": "video"}, lambda n: {"video": n}),
    "pair paths": ("jsonl", PAIRS, lambda n: {"a": n, "b": "in.mp4", "text": "Go."}),
    "pair cells": ("parquet", PAIRS, lambda n: {"a": cell(n), "b": cell("in.mp4"), "text": "Go."}),
    "web": ("jsonl", {"kind": "jsonl", "media": "web"}, lambda n: {"texts": [None], "images": [n]}),
    "conversation": (
        "jsonl",
        {"kind": "jsonl", "media": "conversation"},
        lambda n: {"messages": CHAT, "images": [n]},
    ),
}
CELL = pa.struct([("bytes", pa.binary()), ("path", pa.string())])


def cell(name: str) -> dict[str, str | None]:
    return {"bytes": None, "path": name}


def write_table(path: Path, rows: list[dict]) -> None:
    if path.suffix == ".jsonl":
        path.write_text("\n".join(map(json.dumps, rows)))
        return
    schema = pa.schema(
        {k: CELL if isinstance(v, dict) else pa.string() for k, v in rows[0].items()}
    )
    write = pq.write_table if path.suffix == ".parquet" else pyarrow.csv.write_csv
    write(pa.Table.from_pylist(rows, schema), path)


def read_errors(source: Source, workspace: Path) -> list[dict[str, str] | None]:
    """Return the error of each row, or of its only image, in the order of the table."""
    storage = Storage(str(workspace))
    record = materialize(storage, index_phase(storage, source, list_source(source)))
    if source.media in ("web", "conversation"):
        pages = WebInput(source, record, max_images=1)
        rows = pages.load(storage, pages.rows(storage, 0)).to_pylist()
        rows = [row | {"error": row["page_images"][0]["error"]} for row in rows]
    else:
        rows = read_media(source, storage.read_table(record.path(0))).to_pylist()
    return [
        row["error"] for row in sorted(rows, key=lambda r: int(r["table_row"].partition("#")[2]))
    ]


@pytest.fixture
def folders(tmp_path: Path) -> tuple[Path, Path]:
    """A source with links, and a private folder whose name starts with that of the source."""
    root = tmp_path / "data"
    private = tmp_path / "data-private"
    (root / "sub").mkdir(parents=True)
    (private / "deep").mkdir(parents=True)
    (root / "in.mp4").write_bytes(b"public")
    (private / "secret.mp4").write_bytes(b"secret")
    (root / "link.mp4").symlink_to(private / "secret.mp4")
    (root / "linked").symlink_to(private / "deep")
    return root, private


@pytest.mark.parametrize("layout", LAYOUTS)
def test_files_outside_the_source_need_allowed_folders(layout, folders, workspace):
    root, private = folders
    suffix, options, make_row = LAYOUTS[layout]
    inside = ["in.mp4", str(root / "in.mp4"), "sub/../in.mp4"]
    outside = [str(private / "secret.mp4"), "../data-private/secret.mp4", "link.mp4"]
    outside += ["sub/../../data-private/secret.mp4"]
    always_refused = [
        f"file://{private}/secret.mp4",
        f"workspace:../{private.parent.name}/data/in.mp4",
    ]
    write_table(
        root / f"t.{suffix}", [make_row(name) for name in inside + outside + always_refused]
    )
    options = options | {"name": "s", "path": str(root), "workspace": str(workspace)}

    # The table has three names inside the source, four outside, and two that are always refused.
    errors = read_errors(Source(**options), workspace)
    assert errors[:3] == [None] * 3
    assert [error["type"] for error in errors[3:7]] == ["outside_source"] * 4
    assert all("`allowed_folders`" in error["message"] for error in errors[3:7])
    assert all(errors[7:])

    # Allowing the private folder makes the four outside names readable, but not the last two.
    errors = read_errors(Source(**options, allowed_folders=(str(private),)), workspace)
    assert [error is None for error in errors] == [True] * 7 + [False] * 2


def test_links_cannot_escape_the_source_through_dots_or_video_ids(folders, workspace):
    """The names "link" and "in" are video ids, which resolve to link.mp4 and in.mp4."""
    root, _ = folders
    write_table(
        root / "t.csv", [{"video": name} for name in ("linked/../secret.mp4", "link", "in")]
    )
    errors = read_errors(Source(name="s", kind="csv", path=str(root)), workspace)
    assert [error and error["type"] for error in errors] == ["outside_source"] * 2 + [None]


def test_a_linked_folder_of_a_preset_does_not_make_its_target_readable(folders):
    root, private = folders
    # The preset reads from Singleturn and Multiturn. Here, the first links to a private folder.
    (root / "Singleturn").symlink_to(private)
    source = Source(name="s", kind="pairs", path=str(root), format="imgedit")
    assert source.readable_folders == (f"{root}/", f"{root}/Multiturn/")
    assert outside_error(source, str(private / "secret.mp4"))


def test_the_boundary_fits_buckets_several_paths_and_hugging_face_caches(tmp_path):
    def is_allowed(name: str, **options) -> bool:
        return outside_error(Source(name="s", kind="parquet", **options), name) is None

    # Only the first name is inside the source's folder.
    names = ["s3://b/data/a.jpg", "s3://b/data2/a.jpg", "s3://other/data/a.jpg", "../x/a.jpg"]
    assert [is_allowed(name, path="s3://b/data") for name in names] == [True, False, False, False]
    assert is_allowed(names[2], path="s3://b/data", allowed_folders=("s3://other",))

    # A source with several paths does not allow their whole common parent folder.
    assert not is_allowed("/etc/a.jpg", path=(str(tmp_path), "/mnt/tables"))

    # The cache of Hugging Face links each file of a snapshot to a blob outside the snapshot.
    snapshot = tmp_path / "datasets--a--b/snapshots/1"
    snapshot.mkdir(parents=True)
    (snapshot / "a.jpg").symlink_to("../../blobs/123")
    assert is_allowed("a.jpg", path=str(snapshot))


@pytest.mark.parametrize("scores", [[], [{"name": "h", "operators": ["clarity"]}]])
def test_documents_are_updated_when_allowed_folders_changes(tmp_path, photos, workspace, scores):
    write_table(
        tmp_path / "t.parquet", [{"image": str(photos / "china.jpg"), "caption": "A roof."}]
    )
    for allowed in ([], [str(photos)], []):
        source = {"name": "s", "kind": "parquet", "path": str(tmp_path), "allowed_folders": allowed}
        tree = {"dataset": "d", "workspace": str(workspace), "sources": [source], "scores": scores}
        recipe = build_recipe(tree)
        curate(recipe)
        with catalog.connect(recipe.storage) as con:
            documents = con.execute("FROM documents WHERE error IS NULL").fetchall()
        # The only image becomes a document exactly when its folder is allowed.
        assert len(documents) == len(allowed)
