"""Other trainers' libraries read an export, and find each kept image as often as decided."""

import json
import re
import shutil
from collections import Counter
from contextlib import chdir
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from PIL import Image

import nextscale
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.run import curate as curate_recipe
from nextscale.pipelines.stages.hold_out.hold_out import held_out_table
from nextscale.tools.commands.cli import main

SIZES = [(120, 80), (80, 120), (90, 90)]
RECIPE = {
    "dataset": "photos",
    "workspace": "workspace",
    "sources": [{"name": "mine", "kind": "folder", "path": "images", "part_rows": 8}],
    "scores": [{"name": "files", "operators": ["clarity"]}],
    "duplicates": {"perceptual": None},
    "decide": {
        "rules": [{"name": "named", "keep": "NOT contains(caption, 'number 1')"}],
        "balance": {"by": "format", "target": {"JPEG": 0.5, "PNG": 0.5}, "max_repeats": 3},
    },
    "documents": {"level": 64, "inversion": 0.5, "prompts": ["What is this?"]},
}


def add_images(photos, numbers, **changes):
    """Add images, curate them, and return how often each caption should be exported."""
    Path("images").mkdir(exist_ok=True)
    Path("photos.yaml").write_text(yaml.safe_dump(RECIPE | changes))
    with Image.open(photos / "coffee.png") as photo:
        small_photo = photo.convert("RGB").reduce(3)
    for n in numbers:
        image = small_photo.rotate(n).resize(SIZES[n % 3])
        image.save(f"images/{n:02}.{'jpg' if n % 4 else 'png'}")
        values = {"caption": f"A cup, number {n}.", "license": "CC0"}
        Path(f"images/{n:02}.json").write_text(json.dumps(values))
    recipe = nextscale.load_recipe("photos.yaml")
    curate_recipe(recipe)
    if recipe.hold_out:
        materialize(recipe.storage, held_out_table(recipe))
    query = "SELECT caption, repeats FROM decisions JOIN samples USING (sample_id)"
    return +Counter(dict(nextscale.connect(recipe).sql(query).fetchall()))


@pytest.fixture
def curate(tmp_path, monkeypatch, photos):
    """Returns `add_images`, in a working directory without any images."""
    monkeypatch.chdir(tmp_path)
    Path("images").mkdir()
    return partial(add_images, photos)


@pytest.fixture(scope="module")
def project(photos, tmp_path_factory):
    """A folder with 24 curated images, and the result of `add_images`. Do not write here."""
    with chdir(tmp_path_factory.mktemp("project")):
        return Path.cwd(), add_images(photos, range(24))


@pytest.fixture
def expected(project, tmp_path, monkeypatch):
    """Enters a copy of `project`, and returns how often each caption should be exported."""
    folder, caption_counts = project
    shutil.copytree(folder, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return caption_counts


def export(format_, *options):
    assert main(["export", "photos.yaml", "--format", format_, *options]) == 0
    return Path(f"workspace/exports/photos-{format_}").absolute()


def load(folder, tmp_path):
    import datasets

    shutil.rmtree(tmp_path / "cache", ignore_errors=True)
    return datasets.load_dataset(str(folder), split="train", cache_dir=tmp_path / "cache")


def captions(folder):
    import webdataset

    tars = sorted(map(str, folder.rglob("*.tar")))
    return [s["txt"].decode() for s in webdataset.WebDataset(tars, shardshuffle=False)]


@pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)
class TestReaders:
    """The libraries do not close all of their files."""

    @pytest.mark.parametrize("format_", ["webdataset", "parquet", "imagefolder"])
    def test_hugging_face_datasets_reads_each_image_as_often_as_decided(
        self, expected, tmp_path, format_
    ):
        # Balancing repeats the rarer PNG images.
        assert max(expected.values()) > 1
        rows = list(load(export(format_, "--scores", "clarity"), tmp_path))
        # A WebDataset row has one field per file suffix, so it is flattened first.
        if format_ == "webdataset":
            rows = [row["json"] | {"image": row["jpg"], "caption": row["txt"]} for row in rows]
        assert Counter(row["caption"] for row in rows) == expected

        # Each row has the pixels and the size of its source file, and the requested score.
        for row in rows:
            with Image.open(f"images/{row['key']}") as original:
                assert row["image"].tobytes() == original.tobytes()
                assert (row["width"], row["height"]) == original.size
            assert 0 <= row["clarity"] <= 1

    def test_open_clip_reads_each_caption_as_often_as_decided(self, expected):
        from open_clip_train.data import get_wds_dataset

        folder = export("webdataset")
        # The 24 images are in three shards, because the recipe has 8 rows per part.
        shards = f"{folder}/data/{{000000..000002}}.tar"

        # These objects replace OpenCLIP's command-line arguments and its model.
        settings = SimpleNamespace(
            val_data=shards, val_num_samples=expected.total(), batch_size=4, workers=0, world_size=1
        )
        traits = SimpleNamespace(naflex_text_in_token_budget=False, variable_text=False)
        options = {"tokenizer": lambda text: [text], "model_traits": traits}
        # The test ignores the pixels, and `False` selects the loader for validation.
        batches = get_wds_dataset(settings, lambda image: 0, False, **options).dataloader
        assert Counter(text for batch in batches for text in batch["text"]) == expected

        # `sizes.json` lists the number of samples in each of the three shards.
        sizes = json.loads((folder / "data/sizes.json").read_text())
        assert (len(sizes), sum(sizes.values())) == (3, expected.total())

    @pytest.mark.integration
    def test_only_changed_shards_are_written_and_forget_reaches_them(self, curate, capsys):
        curate(range(24), decide={})
        folder = export("webdataset")
        modified_ns = {path: path.stat().st_mtime_ns for path in folder.rglob("*.tar")}

        # Image 23 is in the last of three shards, so only this shard is written again.
        Path("images/23.json").write_text('{"caption": "Another cup."}')
        expected = curate([], decide={})
        export("webdataset")
        changed = [
            path.name for path, time in modified_ns.items() if path.stat().st_mtime_ns != time
        ]
        assert changed == ["000002.tar"]

        # A dry run lists the export, but does not change it.
        forget = ["forget", "photos.yaml", "--where", "key = '03.jpg'"]
        assert main([*forget, "--dry-run"]) == 0
        lines = capsys.readouterr().out.splitlines()
        [line] = [line for line in lines if line.split()[0] == f"exports/{folder.name}"]
        assert line.endswith("0 files, and their rows in 1 shared file")
        assert "A cup, number 3." in captions(folder)

        # The real run removes only the forgotten image.
        assert main([*forget, "--verify"]) == 0
        assert f"{folder} keeps" in capsys.readouterr().out
        assert set(captions(folder)) == expected.keys() - {"A cup, number 3."}

        # The next export has six new images, lacks the forgotten one, and is shuffled.
        grown = curate(range(24, 30), decide={})
        assert Counter(captions(export("webdataset"))) == grown
        assert len(grown) == len(expected) + 5
        assert captions(folder) != sorted(captions(folder))


def test_infinity_has_exact_counts_and_no_held_out_images(curate):
    expected = curate(range(24), hold_out=0.3)
    query = "SELECT caption FROM held_out JOIN samples USING (sample_id)"
    held_out = {text for (text,) in nextscale.connect("workspace").sql(query).fetchall()}
    caption_counts = Counter()
    for path in export("infinity").glob("*.jsonl"):
        # Each file is named after its aspect ratio and its number of rows.
        ratio, count = path.stem.split("_")
        rows = [json.loads(line) for line in path.read_text().splitlines()]
        assert len(rows) == int(count)
        caption_counts.update(row["long_caption"] for row in rows)
        for row in rows:
            with Image.open(row["image_path"]) as image:
                # The file name contains only a rounded ratio.
                assert image.height / image.width == pytest.approx(float(ratio), abs=0.01)

    # The export has all repeats of the images that are not held out.
    assert held_out
    assert caption_counts == {
        text: count for text, count in expected.items() if text not in held_out
    }


def test_resized_images_are_grouped_by_size_and_described_in_the_card(expected):
    folder = export("imagefolder", "--images", "level", "--by-size")
    files = list(folder.rglob("*.jpg"))
    assert len(files) == len(expected)
    for path in files:
        with Image.open(path) as image:
            # The folder two levels above each file is named after the image's size.
            assert path.parts[-3] == f"{image.width}x{image.height}"

    # The card has the number of images, the source with its licence, and the rule `named`.
    card = (folder / "README.md").read_text()
    for text in f"{expected.total()} images", f"| mine | CC0 | {len(expected)} |", "| named | `NOT":
        assert text in card


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--scores", "clarty"], "choose from"),
        (["--by-size"], "add --images level"),
        (["documents.level=128"], "`nextscale curate photos.yaml documents.level=128`"),
    ],
)
@pytest.mark.usefixtures("expected")
def test_invalid_options_are_reported_before_anything_is_exported(capsys, arguments, message):
    # Exit status 2 reports a mistake of the user.
    assert main(["export", "photos.yaml", *arguments]) == 2
    assert message in capsys.readouterr().err.splitlines()[-1]
    assert not Path("workspace/exports").exists()


def test_user_files_survive_and_rows_have_the_size_of_their_image(curate, capsys):
    upright = Image.new("RGB", (300, 200), "red")
    exif = Image.Exif()
    # This EXIF orientation rotates the image by 90 degrees.
    exif[0x0112] = 6
    upright.save("images/turned.jpg", exif=exif)
    Path("images/turned.txt").write_text("Red.")
    curate(range(4))
    folder = export("infinity")

    # The user adds files inside the export, next to it, and next to an exported image.
    user_files = [folder / "LICENSE", folder.with_name("model") / "config.json"]
    user_files += [next(folder.glob("data/*/*.jpg")).with_suffix(".npz"), folder / "notes.tmp-1"]
    for path in user_files:
        path.parent.mkdir(exist_ok=True)
        path.write_text("mine")

    # Another seed needs confirmation. Without it, nothing changes.
    files = sorted(folder.rglob("*"))
    assert main(["export", "photos.yaml", "--format", "infinity", "--seed", "1"]) == 2
    assert re.search(r"--seed 0 .* 1\b.*--yes", capsys.readouterr().err)
    assert sorted(folder.rglob("*")) == files

    # After confirmation, each row has the size of its file, even for the rotated image.
    export("infinity", "--seed", "1", "--yes")
    lines = [line for file in folder.glob("*.jsonl") for line in file.read_text().splitlines()]
    rows = [json.loads(line) for line in lines]
    assert "Red." in {row["long_caption"] for row in rows}
    for row in rows:
        with Image.open(row["image_path"]) as image:
            assert image.size == (row["width"], row["height"])
        # Infinity's loader needs this field.
        assert row["text"] == ""

    # Neither the new export nor `forget` removes the user's files.
    assert main(["forget", "photos.yaml", "--where", "key = 'turned.jpg'", "--verify"]) == 0
    assert all(path.exists() for path in user_files)


def test_curation_does_not_need_the_weights_of_the_tokenizer(curate):
    tokenizer = {"use": "var", "weights": "missing.pth"}
    curate(range(3), tokenizer=tokenizer, tokenize={}, documents={"level": 256, "max_cropped": 1})
    assert main(["status", "photos.yaml"]) == 0
    assert main(["curate", "photos.yaml", "--allow-empty"]) == 0

    # Only tokenization fails, with exit status 2, because `missing.pth` does not exist.
    assert main(["run", "--until", "tokenize", "photos.yaml"]) == 2
