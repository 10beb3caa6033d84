"""A dataset that grows only computes the rows that have changed, and equals a fresh one."""

import json
import re
import shutil
import tarfile
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from nextscale.examples.demo.clips import encode_clip
from nextscale.infra.sql import catalog
from nextscale.infra.store.part_files import PARQUET_SUFFIXES
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.sources import file_groups, index
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.tools.commands.cli import main
from nextscale.tools.workspace.status import status

WORDS = "These words describe a harbour in the early morning, before the first boats leave."

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture
def update():
    """Update all tables, and return the number of rows that each phase has computed."""

    def run(recipe):
        documents = curate(recipe)
        for phase in token_phases(recipe, documents) if recipe.tokenize else ():
            materialize(recipe.storage, phase)
        storage = recipe.storage
        records = [storage.read_json(f"runs/{name}") for name in storage.names("runs")]
        storage.remove("runs")
        counts = {r["table"].partition("/")[0]: 0 for r in records if "rows_computed" in r}
        for record in records:
            if "rows_computed" in record:
                counts[record["table"].partition("/")[0]] += record["rows_computed"]
        return {kind: count for kind, count in counts.items() if count and kind != "samples"}

    return run


@pytest.fixture
def equals_fresh(update, rows_of):
    """Return whether the tables have the rows of a dataset that is created at once."""

    def check(recipe_of, workspace):
        fresh = recipe_of(workspace.with_name("fresh"))
        update(fresh)
        grown_rows = rows_of(Storage(str(workspace)))
        fresh_rows = rows_of(fresh.storage)
        shutil.rmtree(fresh.workspace)
        return grown_rows.keys() == fresh_rows.keys() and all(
            grown_rows[t].equals(fresh_rows[t]) for t in grown_rows
        )

    return check


def write_samples(folder, media, numbers, size=280):
    """Write a file per sample. ``size`` is the side of its images, or the length of its text."""
    folder.mkdir(exist_ok=True)
    for number in numbers:
        pixels = np.random.default_rng(number).integers(0, 255, (8, 8, 3), np.uint8)
        image = Image.fromarray(pixels).resize((size, 256), Image.Resampling.NEAREST)
        text = f"{WORDS} {number} ".ljust(size, ".")
        if media == "image":
            image.save(folder / f"{number}.png")
            (folder / f"{number}.txt").write_text(text)
        elif media == "video":
            (folder / f"{number}.mp4").write_bytes(encode_clip(lambda _, image=image: image, 1))
            (folder / f"{number}.txt").write_text(text)
        elif media == "text":
            (folder / f"{number}.jsonl").write_text(json.dumps({"text": text}))
        else:
            image.save(folder / f"{number}.png")
            page = {"texts": [text, None], "images": [None, f"{number}.png"]}
            (folder / f"{number}.jsonl").write_text(json.dumps(page))


def test_the_status_of_a_source_gives_its_files_now_and_before(tmp_path, update):
    folder = tmp_path / "a"
    sources = [{"name": "a", "kind": "jsonl", "path": str(folder)}]
    tree = {"media": "text", "dataset": "grown", "workspace": str(tmp_path / "workspace")}
    recipe = build_recipe(tree | {"sources": sources})
    write_samples(folder, "text", range(2))
    update(recipe)

    # A difference of two would hide that three files are new.
    write_samples(folder, "text", range(2, 5))
    (folder / "0.jsonl").unlink()
    assert status(recipe)[0].reason.startswith("4 files (before: 2), ")


@pytest.mark.nightly
@pytest.mark.parametrize("media", ["image", "text", "video", "web"])
def test_each_change_only_computes_its_rows(media, tmp_path, update, equals_fresh):
    """`run(keep, names)` curates the sources "a" or "ba", and counts computed rows per phase."""
    length = "num_chars" if media in ("text", "web") else "width"
    small = {"documents": {"level": 64}}
    scored = small | {"scores": [{"name": "heuristics", "operators": ["clarity"]}]}
    frames = {"flow": {"method": "dis", "short_side": 128}}
    sections = {"image": scored, "video": scored | {"frames": frames}, "web": small}
    captioned = {"image": ["captions"], "video": ["frames", "captions"]}.get(media, [])

    num_groups = 2 if media == "web" else 1  # Pages also get `image_hashes`.

    def recipe(workspace, keep=250, names="ba"):
        kind = "folder" if captioned else "jsonl"
        sources = [{"name": n, "kind": kind, "path": str(tmp_path / n)} for n in names]
        tree = {"media": media, "dataset": "grown", "workspace": str(workspace)}
        rules = {"rules": [{"name": "size", "keep": f"{length} >= {keep}"}]}
        return build_recipe(tree | {"sources": sources, "decide": rules} | sections.get(media, {}))

    def run(keep, names="a"):
        return update(recipe(tmp_path / "workspace", keep, names))

    # This expects `count` rows in every phase, except in those that `but` names.
    def each(count, *but):
        counts = dict.fromkeys((*captioned, "documents"), count) | {"scores": num_groups * count}
        return {kind: count for kind, count in counts.items() if kind not in but}

    # All 14 samples are scored, but the rule rejects the two of size 260.
    write_samples(tmp_path / "a", media, range(12))
    write_samples(tmp_path / "a", media, range(12, 14), size=260)
    assert run(270) == each(12) | {"scores": num_groups * 14}

    # Each later change computes only the samples that it affects.
    write_samples(tmp_path / "a", media, range(20, 23))
    assert run(270) == each(3), "20% more files"
    write_samples(tmp_path / "b", media, range(2))
    assert run(270, "ba") == each(2), "a new source"
    # Replace the files of sample 3 with those of a new sample.
    write_samples(tmp_path / "c", media, [30])
    for file in (tmp_path / "c").iterdir():
        file.replace(tmp_path / "a" / file.name.replace("30", "3"))
    replaced = run(270, "ba")
    assert replaced.pop("scores") == num_groups
    assert set(replaced.values()) == {1}, "a replaced file"
    for number in range(10):
        for file in (tmp_path / "a").glob(f"{number}.*"):
            file.unlink()
    assert run(270, "ba") == {}, "ten deleted files"
    # The two samples of size 260 now pass, and they already have scores.
    assert run(250, "ba") == each(2, "scores"), "a looser rule"
    assert equals_fresh(recipe, tmp_path / "workspace")


@pytest.mark.integration
def test_a_changing_folder_of_images_computes_only_the_affected_rows(
    photos, tmp_path, update, equals_fresh
):
    """`update` returns the number of computed rows of each phase that had any work."""
    root = tmp_path / "images"
    workspace = tmp_path / "workspace"
    root.mkdir()
    names = sorted(path.name for path in photos.iterdir() if path.suffix in (".jpg", ".png"))

    def add(*file_names):
        for name in file_names:
            for file in photos.glob(f"{Path(name).stem}.*"):
                shutil.copy(file, root)

    def recipe(workspace_path, keep="width >= 100", **changes):
        sections = {
            "dataset": "photos",
            "workspace": str(workspace_path),
            "sources": [{"name": "a", "kind": "folder", "path": str(root), "part_rows": 4}],
            "scores": [{"name": "heuristics", "operators": ["clarity"]}],
            "decide": {"rules": [{"name": "small", "keep": keep}]},
            "documents": {"level": 64},
            "tokenize": {"operator": {"level": 64}},
        }
        return build_recipe(sections | changes)

    def each(count):
        return dict.fromkeys(("scores", "captions", "documents", "tokens"), count)

    add(*names[:5])
    assert update(recipe(workspace)) == each(5)
    assert update(recipe(workspace)) == {}
    add(*names[5:7])  # Two more files arrive in the same folder.
    assert update(recipe(workspace)) == each(2)

    # Touch, replace and delete a file.
    shutil.copy(root / names[0], root / "copy.tmp")
    (root / "copy.tmp").replace(root / names[0])  # The file is newer, but has the same content.
    assert update(recipe(workspace)) == {}
    shutil.copy(photos / names[7], root / names[1])  # Another image takes over the name.
    replaced_counts = update(recipe(workspace))
    # Its caption is unchanged.
    assert replaced_counts == {"scores": 1, "documents": 1, "tokens": 1}
    (root / names[2]).unlink()
    assert update(recipe(workspace)) == {}

    # Switching to a stricter rule and back computes nothing.
    stricter_counts = update(recipe(workspace, "width >= 600"))
    assert stricter_counts == {}
    assert update(recipe(workspace)) == {}  # The parts of the earlier version are still stored.
    assert update(recipe(workspace, "width >= 600")) == {}

    # A looser rule finds its further rows in the tables of the first rule.
    # It reads `width`, because a fresh run would otherwise not score the rejected image.
    keep = "key != 'china.jpg' OR width = 0"
    assert update(recipe(workspace, keep)) == {}
    assert equals_fresh(lambda workspace_path: recipe(workspace_path, keep), workspace)


def test_new_and_rewritten_tars_compute_only_their_new_images(
    photos, tmp_path, update, equals_fresh
):
    root = tmp_path / "tars"
    workspace = tmp_path / "workspace"
    root.mkdir()
    images = sorted(path for path in photos.iterdir() if path.suffix in (".jpg", ".png"))

    def write(name, members):
        with tarfile.open(root / name, "w") as tar:
            for image in members:
                tar.add(image, image.name)

    def recipe(workspace_path):
        source = {"name": "a", "kind": "webdataset", "path": str(root)}
        scores = [{"name": "heuristics", "operators": ["clarity"]}]
        tree = {"dataset": "photos", "workspace": str(workspace_path), "sources": [source]}
        return build_recipe(tree | {"scores": scores, "documents": {"level": 64}})

    def each(count):
        return dict.fromkeys(("scores", "captions", "documents"), count)

    write("0.tar", images[:3])
    assert update(recipe(workspace)) == each(3)
    write("1.tar", images[3:5])
    assert update(recipe(workspace)) == each(2)
    write("0.tar", images[:4])  # The tar is rewritten with one more image.
    assert update(recipe(workspace)) == each(1)
    records = catalog.records(Storage(str(workspace)))
    assert {len(record.parts) for record in records} == {1}, "small updates share a part"
    assert equals_fresh(recipe, workspace)


@pytest.mark.integration
def test_new_lines_rows_and_sources_compute_only_their_own_texts(tmp_path, update, equals_fresh):
    root = tmp_path / "texts"
    workspace = tmp_path / "workspace"
    for kind in ("lines", "tables", "more"):
        (root / kind).mkdir(parents=True)

    def write(file, numbers):
        texts = [f"{WORDS} This is text {number}." for number in numbers]
        if file.suffix in PARQUET_SUFFIXES:
            pq.write_table(pa.table({"text": texts}), file, row_group_size=3)
        else:
            file.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))

    def recipe(workspace_path, sources=("lines", "tables")):
        kinds = {"lines": "jsonl", "tables": "parquet", "more": "jsonl"}
        paths = [{"name": s, "kind": kinds[s], "path": str(root / s)} for s in sources]
        return build_recipe(
            {
                "media": "text",
                "dataset": "texts",
                "workspace": str(workspace_path),
                "sources": paths,
                "tokenize": {},
            }
        )

    write(root / "lines/a.jsonl", range(6))
    write(root / "tables/a.parquet", range(10, 14))
    first_counts = update(recipe(workspace))
    assert set(first_counts.values()) == {10}  # There are six lines and four rows.

    write(root / "lines/a.jsonl", range(8))  # This adds two lines.
    write(root / "tables/a.parquet", range(10, 17))  # This adds three rows.
    write(root / "tables/b.parquet", range(20, 24))  # This adds a file with four rows.
    assert update(recipe(workspace)) == dict.fromkeys(first_counts, 2 + 3 + 4)

    # A new source is inserted before the others.
    write(root / "more/a.jsonl", range(5))
    all_sources = ("more", "lines", "tables")
    assert update(recipe(workspace, all_sources)) == dict.fromkeys(first_counts, 5)
    assert equals_fresh(lambda workspace_path: recipe(workspace_path, all_sources), workspace)


def test_compacting_merges_small_parts_and_keeps_their_rows(
    tmp_path, update, rows_of, monkeypatch, capsys
):
    monkeypatch.setattr(index, "MANY_PARTS", 5)
    monkeypatch.setattr(file_groups, "MIN_PART_ROWS", 1)  # Each update forms its own part.
    root = tmp_path / "texts"
    workspace = tmp_path / "workspace"
    root.mkdir()
    tree = {
        "media": "text",
        "dataset": "texts",
        "workspace": str(workspace),
        "sources": [{"name": "a", "kind": "jsonl", "path": str(root)}],
    }
    (tmp_path / "texts.yaml").write_text(json.dumps(tree))
    # The warning first appears with the fifth part.
    for number in range(5):
        assert "nextscale workspace compact" not in capsys.readouterr().err
        (root / f"{number}.jsonl").write_text(json.dumps({"text": f"{WORDS} {number}"}))
        update(build_recipe(tree))
    assert re.search(r" 5 small .*nextscale workspace compact", capsys.readouterr().err)

    # Follow the advice of the warning.
    storage = Storage(str(workspace))
    before = rows_of(storage)
    assert {len(record.parts) for record in catalog.records(storage)} == {5}
    assert main(["workspace", "compact", str(tmp_path / "texts.yaml")]) == 0
    assert {len(record.parts) for record in catalog.records(storage)} == {1}
    after = rows_of(storage)
    assert all(after[table].equals(rows) for table, rows in before.items())
