"""An existing export gets back its missing files, and loses nothing but forgotten samples."""

import itertools
import json
import shutil
import tarfile
import time
from contextlib import chdir
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

import nextscale
from nextscale.infra.errors import ConfirmationError, StorageError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.run import curate
from nextscale.pipelines.stages.hold_out import hold_out
from nextscale.pipelines.withdraw.export_files import edited_files
from nextscale.pipelines.withdraw.purge_exports import affected_exports, purge_exports
from nextscale.tools.commands.cli import main
from nextscale.tools.export.export import export_dataset
from nextscale.tools.export.formats import WRITERS
from tests.scenes import query

RECIPE = {
    "dataset": "d",
    "workspace": "workspace",
    "sources": [{"name": "s", "kind": "folder", "path": "photos", "part_rows": 3}],
    "scores": [{"name": "g", "operators": ["perceptual_hash"]}],
    "documents": {"level": 64},
}
OUT = Path("out")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """A folder with six images, their recipe and its workspace. Do not write here."""
    with chdir(tmp_path_factory.mktemp("project")):
        Path("photos").mkdir()
        for number in range(6):
            Image.new("RGB", (64, 64), (40 * number, 0, 0)).save(f"photos/{number}.png")
            Path(f"photos/{number}.txt").write_text(f"Red number {number}.")
        Path("d.yaml").write_text(json.dumps(RECIPE))
        curate(nextscale.load_recipe("d.yaml"))
        return Path.cwd()


@pytest.fixture
def recipe(project, tmp_path, monkeypatch):
    """Six curated images, in two shards."""
    shutil.copytree(project, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return nextscale.load_recipe("d.yaml")


def read_files():
    return {path: path.read_bytes() for path in OUT.rglob("*") if path.is_file()}


def read_items():
    """Return all tar members, rows, lines and files of the export's samples, as texts."""
    items = []
    for path, data in read_files().items():
        if path.suffix == ".tar":
            with tarfile.open(path) as tar:
                items += [(member.name, tar.extractfile(member).read()) for member in tar]
        elif path.suffix == ".parquet":
            items += pq.read_table(path).to_pylist()
        elif path.suffix == ".jsonl":
            items += data.splitlines()
        elif path.name not in ("_export.json", "sizes.json"):
            items.append((path, data))
    return sorted(map(repr, items))


def id_of(recipe, key):
    return query(recipe, f"SELECT sample_id FROM samples WHERE key = '{key}'")[0][0]


def purge(recipe, *sample_ids):
    ids = frozenset(sample_ids)
    purge_exports(list(affected_exports(recipe.storage, ids)), ids)


def interrupt_change(patch, number):
    """Raise KeyboardInterrupt instead of the change of a file with this number."""
    changes = itertools.count()
    fenced_path = Storage._fenced_path

    def count_change(storage, path):
        if next(changes) == number:
            raise KeyboardInterrupt
        return fenced_path(storage, path)

    patch.setattr(Storage, "_fenced_path", count_change)


@pytest.mark.parametrize("format_", WRITERS)
def test_a_missing_file_is_written_again(recipe, format_, capsys):
    export_dataset(recipe, format_, output=OUT)
    before = read_files()
    # Pick a file of the second shard. The format `folder` names its files after the images.
    missing = max(path for path in before if "000001" in str(path) or path.stem == "4")
    missing.unlink()
    export_dataset(recipe, format_, output=OUT)
    assert read_files() == before
    assert missing.name in capsys.readouterr().err


def test_holding_out_a_sample_rewrites_only_its_shard(recipe, monkeypatch):
    export_dataset(recipe, output=OUT)
    modified_ns = {path: path.stat().st_mtime_ns for path in OUT.glob("data/*.tar")}
    sample_id = id_of(recipe, "4.png")
    recipe = nextscale.load_recipe("d.yaml", {"hold_out": 0.1})
    # The patch holds out exactly this sample.
    samples = load_record(recipe.storage, "samples/s")
    ids = [recipe.storage.read_table(path)["sample_id"].to_pylist() for path in samples.paths()]
    [part] = [number for number, some in enumerate(ids) if sample_id in some]
    roles = pa.table({"part": [part], "sample_id": [sample_id], "role": ["validation"]})
    roles = roles.append_column("resembles", pa.nulls(1, pa.string()))
    monkeypatch.setattr(hold_out, "choose_roles", lambda *_: roles)

    # Five of the six images remain for training, and only one of the two shards is rewritten.
    assert export_dataset(recipe, output=OUT).num_examples == 5
    assert sum(path.stat().st_mtime_ns != old_ns for path, old_ns in modified_ns.items()) == 1


@pytest.mark.parametrize("format_", WRITERS)
def test_an_interrupted_purge_resumes_and_removes_only_its_sample(recipe, format_, monkeypatch):
    export_dataset(recipe, format_, output=OUT)
    sample_id = id_of(recipe, "1.png")
    # Only the sample's items may disappear. They contain its id or its file name.
    expected = [item for item in read_items() if sample_id not in item and "train/1." not in item]
    assert "Red number 1." not in str(expected)
    shutil.copytree(OUT, "backup")

    # Interrupt the purge at each file change in turn, until it finishes uninterrupted.
    for number in itertools.count():
        shutil.rmtree(OUT)
        shutil.copytree("backup", OUT)
        try:
            with monkeypatch.context() as patch:
                interrupt_change(patch, number)
                purge(recipe, sample_id)
            break
        except KeyboardInterrupt:
            purge(recipe, sample_id)
        assert read_items() == expected
    assert read_items() == expected
    assert edited_files(Storage("out")) == []

    # The stored counts show that one of the two shards of three images has lost an image.
    if format_ == "webdataset":
        assert sorted(json.loads((OUT / "data/sizes.json").read_text()).values()) == [2, 3]
    # The file name has the aspect ratio 1.000 and the five remaining rows.
    if format_ == "infinity":
        assert [path.name for path in OUT.glob("*.jsonl")] == ["1.000_000000005.jsonl"]


def test_original_names_stay_unless_they_are_taken(recipe, curate_here):
    def named_captions():
        export_dataset(recipe, "folder", output=OUT)
        return {
            # Names with 32 characters are sample ids.
            path.stem: path.read_text()
            for path in OUT.glob("train/*.txt")
            if len(path.stem) < 32
        }

    expected = {str(number): f"Red number {number}." for number in range(6)}
    assert named_captions() == expected

    # The name `1` becomes ambiguous, and `notes` collides with the user's file.
    (OUT / "train/Notes.txt").write_text("Mine.")
    Path("photos/more").mkdir()
    for number, name in enumerate(("1", "notes", "new v1.2")):
        Image.new("RGB", (64, 64), (0, 50 + 40 * number, 0)).save(f"photos/more/{name}.jpg")
        Path(f"photos/more/{name}.txt").write_text("Green.")
    curate_here(recipe)
    del expected["1"]
    assert named_captions() == expected | {"Notes": "Mine.", "new v1.2": "Green."}
    # Each of the nine samples has an image and a caption, and the user has one file.
    assert len(list(OUT.glob("train/*"))) == 2 * 9 + 1

    # Another format replaces the exported files, but keeps the user's files.
    (OUT / "train/0.json").write_text("{}")
    export_dataset(recipe, "parquet", output=OUT, yes=True)
    assert {path.name for path in OUT.glob("train/*")} == {"Notes.txt", "0.json"}


def test_purging_a_name_with_brackets_spares_the_name_that_it_would_match(recipe, curate_here):
    """Most file systems of fsspec 2026.9 take the path to remove for a glob."""
    Image.new("RGB", (64, 64), (0, 200, 0)).save("photos/[1].png")
    Path("photos/[1].txt").write_text("Green.")
    curate_here(recipe)
    export = Storage(export_dataset(recipe, "folder", output=OUT).path)
    names = export.names("train")
    assert {"[1].png", "[1].txt", "1.png", "1.txt"} <= set(names)

    purge(recipe, id_of(recipe, "[1].png"))
    assert export.names("train") == [name for name in names if not name.startswith("[1].")]


def test_purging_works_without_row_lists_and_reports_damaged_shards(recipe):
    export_dataset(recipe, output=OUT)
    # The folder `_shards` has the row lists. Without it, the purge still removes only image 1.
    shutil.rmtree(OUT / "_shards")
    purge(recipe, id_of(recipe, "1.png"))
    assert [n for n in range(6) if f"Red number {n}." not in str(read_items())] == [1]

    # Image 2 is in the first shard, which is now unreadable.
    (OUT / "data/000000.tar").write_bytes(b"damaged")
    with pytest.raises(StorageError, match=r"000000\.tar .*delete this file"):
        purge(recipe, id_of(recipe, "2.png"))


def test_edited_captions_survive_forget_and_stay_protected(recipe, curate_here):
    export_dataset(recipe, "folder", output=OUT)
    sample_id = id_of(recipe, "1.png")
    time.sleep(0.02)  # The clock of a file system is coarse.
    # The user edits all exported captions.
    for path in [*OUT.glob("train/*.txt"), OUT / "train.jsonl"]:
        path.write_text(path.read_text().replace("Red", "Crimson"))

    # `forget` removes image 1, and keeps the edits of the five other captions.
    assert main(["forget", "d.yaml", "--where", "key = '1.png'"]) == 0
    captions = sorted(path.read_text() for path in OUT.glob("train/*.txt"))
    assert captions == [f"Crimson number {number}." for number in (0, 2, 3, 4, 5)]
    assert (OUT / "train.jsonl").read_text().count("Crimson") == 5
    assert sample_id not in str(read_files())

    # The export would replace the two remaining captions of the purged shard, and train.jsonl.
    curate_here(recipe)
    with pytest.raises(ConfirmationError, match=r"\b3 files"):
        export_dataset(recipe, "folder", output=OUT)
    assert export_dataset(recipe, "folder", output=OUT, yes=True).num_examples == 5
    assert len(edited_files(Storage("out"))) == 3  # These are in the other shard.
