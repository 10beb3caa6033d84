"""`forget` follows a sample through our own exports, although these change its bytes."""

import json
import shutil
from pathlib import Path

import pytest
from PIL import Image

from tests.pipelines.projects import (
    command,
    delete_export,
    read_segments,
    save_recipe,
    save_rows,
    select,
)
from tests.pipelines.saved_projects import build_project, restore_project
from tests.tiers import nightly_except
from tests.upgrades.stand_in import StandIn, draw_pattern, read_number
from tests.upgrades.write_workspace import write_clip

REQUEST = ("--where", "source = 'photos' AND key = '1.jpg'")
SOURCES = {  # These sources read an export with the given options.
    "parquet": {"kind": "parquet", "path": "export/data", "key_column": "sample_id"},
    "parquet --images level": {"kind": "parquet", "path": "export/data"},
    "webdataset": {"kind": "webdataset", "path": "export/data"},
    "imagefolder --images level": {"kind": "folder", "path": "export/data"},
    "folder --images level": {"kind": "folder", "path": "export/train"},
}


@pytest.fixture(scope="module")
def curated_photos(tmp_path_factory):
    """Write and curate three photographs with EXIF data, which exports remove."""
    exif = Image.Exif()
    exif[271] = "Camera"
    with build_project(tmp_path_factory) as folder:
        Path("photos").mkdir()
        for number in range(3):
            draw_pattern(number, side=96).save(f"photos/{number}.jpg", exif=exif)
            Path(f"photos/{number}.txt").write_text(f"Add a square to pattern {number}.")
        command("curate", save_recipe("photos"))
    return folder


@pytest.fixture(autouse=True)
def project(curated_photos, monkeypatch):
    restore_project(curated_photos, monkeypatch)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    with StandIn().serving() as stand_in:
        yield stand_in


def generate_edits(server, path, image_column="image"):
    columns = {"images": [image_column], "instruction": "caption", "generated": True}
    generate = {"operator": {"base_url": server.url, "model": "editor"}}
    source = {"path": path, "columns": columns}
    command("curate", save_recipe("edits", "pairs", source, media="pair", generate=generate))


def patterns_in(dataset):
    """Return the pattern in the first image of each document."""
    rows = read_segments(dataset)
    images = (
        [segment["image"] for segment in segments if segment["image"]] for _, segments in rows
    )
    return sorted(read_number(files[0]) for files in images if files)


def count_generated_images():
    return sum(path.read_bytes().count(b"\x89PNG") for path in Path("workspace/media").glob("*"))


@pytest.mark.parametrize("options", nightly_except(SOURCES, "parquet", "folder --images level"))
def test_edits_behind_two_exports_are_removed_for_good(options, server):
    command("export", "photos.yaml", "--output", "export", "--format", *options.split())
    captions = {"operator": {"engine": "openai", "base_url": server.url, "model": "captioner"}}
    inputs = save_recipe("inputs", source=SOURCES[options], captions=captions)
    command("curate", inputs)
    command("export", inputs, "--format", "parquet")
    # A user's copy of the second export still has the photograph after the takedown.
    shutil.copytree("workspace/exports/inputs-parquet/data", "instructions")
    generate_edits(server, "instructions")
    assert count_generated_images() == 3

    refusal = command("forget", "photos.yaml", *REQUEST, status=2)
    assert "--yes" in refusal
    assert "--with-copies" in refusal
    command("forget", "photos.yaml", *REQUEST, "--yes", "--verify")
    assert patterns_in("inputs") == patterns_in("edits") == [0, 2]
    assert count_generated_images() == 2

    server.answered.clear()
    for dataset in ("photos", "inputs", "edits"):
        command("curate", f"{dataset}.yaml")
        assert patterns_in(dataset) == [0, 2]
    assert server.answered == []


@pytest.mark.parametrize("format", ["parquet", "webdataset", "folder"])
def test_a_renamed_file_of_an_export_is_found_by_its_hash(format):
    command("export", "photos.yaml", "--output", "export", "--format", format)
    command("export", "photos.yaml", "--output", "files", "--format", "imagefolder")
    Path("renamed").mkdir()
    for number, path in enumerate(Path("files").rglob("*.jpg")):
        shutil.copy(path, f"renamed/copy-{number}.jpg")
        Path(f"renamed/copy-{number}.txt").write_text("A copy.")
    delete_export("files")
    # Earlier versions have not stored any hashes.
    shutil.rmtree("workspace/exports/_hashes", ignore_errors=True)
    command("curate", save_recipe("renamed"))

    command("forget", "photos.yaml", *REQUEST, "--yes")
    assert patterns_in("renamed") == [0, 2]


def test_edits_are_removed_after_the_folder_with_their_inputs_was_deleted(server):
    command("export", "photos.yaml", "--output", "export", "--format", "folder")
    rows = [{"input": f"train/{n}.jpg", "caption": "Add a square."} for n in range(3)]
    save_rows("export/instructions.jsonl", rows)
    generate_edits(server, "export/instructions.jsonl", image_column="input")
    delete_export("export")

    command("forget", "photos.yaml", *REQUEST, "--yes", "--verify")
    assert patterns_in("edits") == [0, 2]
    assert count_generated_images() == 2


def test_edits_are_removed_after_their_photograph_has_left_all_else(server):
    command("export", "photos.yaml", "--output", "export", "--format", "parquet")
    generate_edits(server, "export/data")
    Path("photos/1.jpg").unlink()
    command("curate", "photos.yaml")
    command("export", "photos.yaml", "--output", "export", "--format", "parquet")
    command("workspace", "gc", "photos.yaml", "--days", "0")

    command("forget", "photos.yaml", *REQUEST, "--yes")
    assert patterns_in("edits") == [0, 2]


def test_the_origin_of_a_requested_edit_needs_a_decision(server):
    command("export", "photos.yaml", "--output", "export", "--format", "parquet")
    generate_edits(server, "export/data")
    request = ("--where", "source = 'edits' AND caption LIKE '%pattern 1.'")
    refusal = command("forget", "edits.yaml", *request, status=2)
    assert "(photos/1.jpg)" in refusal
    assert "--keep-copies" in refusal
    command("forget", "edits.yaml", *request, "--with-copies")
    assert patterns_in("photos") == patterns_in("edits") == [0, 2]


def test_a_sample_that_has_another_origin_by_now_returns():
    [first, second] = select("SELECT sample_id FROM samples WHERE key IN ('1.jpg', '2.jpg')")
    Path("derived").mkdir()
    for number, origin in enumerate((first, second)):
        draw_pattern(10 + number).save("derived/a.png")
        Path("derived/a.json").write_text(json.dumps({"sample_id": origin, "caption": "A crop."}))
        command("curate", save_recipe("derived"))

    command("forget", "photos.yaml", "--where", f"sample_id = '{first}'", "--yes", "--verify")
    command("curate", "derived.yaml")
    assert patterns_in("derived") == [11]


def test_a_clip_is_removed_from_a_source_that_reads_its_export():
    def curate_clips(name):
        scores = [{"name": "heuristics", "operators": ["clarity"]}]
        frames = {"flow": {"method": "dis", "short_side": 128}}
        sections = {"media": "video", "scores": scores, "frames": frames}
        command("curate", save_recipe(name, **sections))

    Path("videos").mkdir()
    for number in (48, 49):
        write_clip(f"videos/{number}.mp4", number)
        Path(f"videos/{number}.txt").write_text(f"Clip {number}")
    curate_clips("videos")
    command("export", "videos.yaml", "--output", "export")
    shutil.copytree("export/train", "copies")
    curate_clips("copies")

    command("forget", "videos.yaml", "--where", "key = '48.mp4'", "--yes")
    assert patterns_in("copies") == [49]
    curate_clips("copies")
    assert patterns_in("copies") == [49]
