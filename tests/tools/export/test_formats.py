"""Exports of each modality: their files, their splits, and the documents read back from them."""

import io
import json
import shutil
import tarfile
import time
import tracemalloc
from collections import Counter
from contextlib import chdir
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml
from PIL import Image

import nextscale
from nextscale.infra.errors import ConfigError, ConfirmationError, StorageError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.run import curate as curate_recipe
from nextscale.tools.commands.cli import main
from nextscale.tools.export.examples import read_examples
from nextscale.tools.export.export import export_dataset
from nextscale.tools.export.formats import FORMATS
from nextscale.tools.init.init import create_recipe
from tests.pipelines.projects import read_segments
from tests.scenes import query

pytestmark = pytest.mark.filterwarnings(  # `datasets` does not close all of its files.
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)
SCORES = [{"name": "files", "operators": ["clarity"]}]
CAPTIONS = {
    "one": "A first caption.",
    "paragraphs": "A first paragraph.\n\nAnd a second one.",
    "weighted": [{"text": "A short one.", "weight": 3}, {"text": "A longer one.", "weight": 1}],
    "none": None,
}
BOX = '{"bbox_2d": [20, 10, 1100, 70]}'


def curate_source(name, source, **sections):
    """Write ``<name>.yaml`` and curate it. The source is in the folder `data` by default."""
    sources = [{"name": "mine", "path": "data"} | source]
    tree = {"dataset": name, "workspace": f"{name}_workspace", "sources": sources}
    tree |= {"documents": {"level": 64}, "scores": SCORES} | sections
    Path(f"{name}.yaml").write_text(yaml.safe_dump(tree))
    recipe = nextscale.load_recipe(f"{name}.yaml")
    curate_recipe(recipe)
    return recipe


@pytest.fixture
def curate(data_folder):
    """Returns `curate_source`, in a working directory with the empty folder `data`."""
    return curate_source


def save(name, size=(120, 80)):
    cells = np.random.default_rng([*name.encode()]).integers(0, 255, (6, 6, 3), np.uint8)
    Image.fromarray(cells).resize(size, Image.Resampling.BICUBIC).save(f"data/{name}")
    return name


def write_lines(rows):
    Path("data/rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def read_lines(path):
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def documents(recipe):
    """Return what the documents contain, without their ids and the scale of the weights."""

    def content(segment):
        choices = segment["choices"] or []
        total = sum(choice["weight"] for choice in choices)
        shares = [(choice["text"], round(choice["weight"] / total, 6)) for choice in choices]
        return repr(segment | {"sample_id": None, "choices": shares})

    rows = read_segments(recipe.dataset, recipe.workspace)
    assert rows
    return sorted((task, [*map(content, segments)]) for task, segments in rows)


def as_init_reads(recipe, format_):
    """Export a dataset, and return the source that a plain `init` writes for the export."""
    export_dataset(recipe, format_, output=format_)
    written = create_recipe(recipe.modality.plural, format_, f"{format_}.yaml", offline=True)
    [source] = yaml.safe_load(written.path.read_text())["sources"]
    return source


def load(path, tmp_path):
    import datasets

    return datasets.load_dataset(str(path), cache_dir=tmp_path / "cache")


@pytest.fixture(scope="module")
def images_once(tmp_path_factory):
    """The folder of which `images` is a copy. Do not write here."""
    with chdir(tmp_path_factory.mktemp("images")):
        Path("data").mkdir()
        for name, caption in CAPTIONS.items():
            save(f"{name}.jpg")
            if caption:
                Path(f"data/{name}.json").write_text(json.dumps({"caption": caption}))
        curate_source("a", {"kind": "folder"}, documents={"level": 64, "allow_no_text": True})
        return Path.cwd()


@pytest.fixture
def images(images_once, data_folder):
    shutil.copytree(images_once, ".", dirs_exist_ok=True)
    return nextscale.load_recipe("a.yaml")


def texts_by_source(folder):
    """Return the text next to each image, by the name of the source's file with its bytes."""
    names = {path.read_bytes(): path.stem for path in Path("data").glob("*.jpg")}
    texts = {names[p.read_bytes()]: p.with_suffix(".txt") for p in Path(folder).glob("*.jpg")}
    return {name: path.read_text() if path.exists() else None for name, path in texts.items()}


def test_a_folder_export_writes_one_caption_per_line(images):
    export_dataset(images, "folder", output="out")
    assert texts_by_source("out/train") == {
        "one": "A first caption.",
        "paragraphs": "A first paragraph.  And a second one.",
        "weighted": "A short one.\nA longer one.",
        "none": None,
    }
    # Only the captions with line breaks or with weights also need a JSON file.
    assert len([*Path("out/train").glob("*.json")]) == 2
    assert all(Path("out", line["image_path"]).is_file() for line in read_lines("out/train.jsonl"))

    # With `one_caption`, only one of several captions is written.
    export_dataset(images, "folder", output="out", one_caption=True, yes=True)
    assert texts_by_source("out/train")["weighted"] in ("A short one.", "A longer one.")
    # The card counts three images with a caption and one without.
    card = Path("out/README.md").read_text()
    assert "| given by the source | 3 |\n| no caption | 1 |" in card


@pytest.mark.parametrize("format_", FORMATS["image"])
def test_reimporting_exported_images_gives_the_same_documents(images, curate, format_):
    # The helper exports the dataset, and returns the source that `init` writes for the export.
    source = as_init_reads(images, format_)
    reimported = curate("b", source, documents={"level": 64, "allow_no_text": True})
    assert documents(reimported) == documents(images)


def test_repeats_use_the_captions_in_turn(curate):
    for number in range(5):
        save(f"{number}.jpg")
        Path(f"data/{number}.txt").write_text("Another image.")
    Path(f"data/{save('rare.png')}").with_suffix(".json").write_text(
        json.dumps({"caption": CAPTIONS["weighted"]})
    )
    # The only PNG should be 80% of the dataset, so it gets the maximum of four repeats.
    balance = {"by": "format", "target": {"JPEG": 0.2, "PNG": 0.8}, "max_repeats": 4}
    recipe = curate("a", {"kind": "folder"}, decide={"balance": balance})
    assert query(recipe, "SELECT repeats FROM results WHERE key = 'rare.png'") == [(4,)]
    with tarfile.open(f"{export_dataset(recipe).path}/data/000000.tar") as tar:
        texts = Counter(tar.extractfile(m).read() for m in tar if m.name.endswith(".txt"))
    # The four repeats follow the captions' weights of 3 and 1.
    assert (texts[b"A short one."], texts[b"A longer one."]) == (3, 1)

    # A folder export writes one file per repeat.
    assert len([*Path(export_dataset(recipe, "folder").path).glob("train/*.png")]) == 4


@pytest.fixture(scope="module")
def edits_once(tmp_path_factory):
    """The folder of which `edits` is a copy. Do not write here."""
    with chdir(tmp_path_factory.mktemp("edits")):
        Path("data").mkdir()
        a, b, c, d = (save(f"{name}.png") for name in "abcd")
        write_lines(
            [
                {"inputs": [a], "after": b, "text": "First turn.", "session": "s", "step": 1},
                {"inputs": [b], "after": c, "text": "Second turn.", "session": "s", "step": 2},
                {"inputs": [c, a], "after": d, "text": "Combine them.", "session": "t", "step": 1},
            ]
        )
        columns = {"images": ["inputs", "after"], "instruction": "text"}
        columns |= {"group": "session", "turn": "step"}
        curate_source("a", {"kind": "pairs", "columns": columns}, media="pair")
        return Path.cwd()


@pytest.fixture
def edits(edits_once, data_folder):
    shutil.copytree(edits_once, ".", dirs_exist_ok=True)
    return nextscale.load_recipe("a.yaml")


def test_edits_have_their_inputs_in_order(edits, curate, tmp_path):
    names = {path.read_bytes(): path.stem for path in Path("data").glob("*.png")}
    # Each letter is an image: first the inputs, and then the output.
    expected = {"First turn.": "ab", "Second turn.": "bc", "Combine them.": "cad"}
    export_dataset(edits, output="out")

    # In the folders, an edit's instruction, inputs and output share one file name.
    in_folders = {
        text.read_text(): "".join(
            names[path.read_bytes()]
            for folder in ("train_control_1", "train_control_2", "train")
            for path in Path("out", folder).glob(f"{text.stem}.png")
        )
        for text in Path("out/train").glob("*.txt")
    }

    # In `train.jsonl`, each line has the paths of an edit's images.
    keys = ("control_path_0", "control_path_1", "image_path")
    in_lines = {
        line["caption"]: "".join(
            names[Path("out", line[k]).read_bytes()] for k in keys if k in line
        )
        for line in read_lines("out/train.jsonl")
    }
    assert in_folders == in_lines == expected

    # Reimporting any format gives the same documents.
    for format_ in FORMATS["edit"]:
        reimported = curate(f"from_{format_}", as_init_reads(edits, format_), media="pair")
        assert documents(reimported) == documents(edits)

    # Hugging Face `datasets` reads the images in the same order.
    for row in load(export_dataset(edits, "parquet").path, tmp_path)["train"]:
        for image, name in zip(
            [*row["inputs"], row["image"]], expected[row["caption"]], strict=True
        ):
            assert image.tobytes() == Image.open(f"data/{name}.png").tobytes()


@pytest.fixture
def chats(data_folder):
    """Writes one conversation, and returns its messages and the sections of a recipe for it."""
    turns = [
        ("system", "Be brief."),
        ("user", "<image>Compare it with this one:<image>Where is the spot?"),
        ("assistant", "On the left."),
        ("user", "Try again."),
        ("assistant", BOX),
    ]
    messages = [{"role": role, "content": text} for role, text in turns]
    write_lines(
        [{"messages": messages, "images": [save(n, (1200, 400)) for n in ("a.png", "b.png")]}]
    )
    scores = [{"name": "turns", "operators": ["web_images"]}]
    sections = {"media": "conversation", "scores": scores}
    return messages, sections


def test_conversations_keep_their_messages_and_coordinates(chats, curate, tmp_path):
    messages, sections = chats
    recipe = curate("a", {"kind": "jsonl"}, **sections)

    # A folder export keeps the messages and the image files, and can be imported again.
    export_dataset(recipe, output="out")
    [line] = read_lines("out/train.jsonl")
    assert [(m["role"], m["content"]) for m in line["messages"]] == [
        (m["role"], m["content"]) for m in messages
    ]
    files = [Path("out", path).read_bytes() for path in line["images"]]
    assert files == [Path(f"data/{name}.png").read_bytes() for name in "ab"]
    reimported = curate("b", as_init_reads(recipe, "folder"), **sections)
    assert documents(reimported) == documents(recipe)

    # A Parquet export with resized images splits each message into images and texts.
    [row] = load(export_dataset(recipe, "parquet", images="level").path, tmp_path)["train"]
    types = [part["type"] for part in row["messages"][1]["content"]]
    assert types == ["image", "text", "image", "text"]
    box = json.loads(row["messages"][-1]["content"][0]["text"])["bbox_2d"]
    # The box ends at 1,100 of 1,200 pixels, and is scaled with its image.
    assert 0.8 < box[2] / row["images"][1].width <= 1

    # A Parquet export can also be imported again.
    parquet_source = as_init_reads(recipe, "parquet")
    assert documents(curate("c", parquet_source, **sections)) == documents(recipe)


@pytest.mark.parametrize("options", [[], ["--format", "parquet", "--images", "level"]])
def test_a_conversation_with_an_answer_without_loss_is_left_out(options, chats, curate, capsys):
    messages, sections = chats
    [row] = read_lines("data/rows.jsonl")
    wrong = {"role": "assistant", "content": "A wrong answer.", "weight": 0}
    masked = row | {"messages": [*messages[:2], wrong, *messages[3:]]}
    # A question never has loss, so its weight changes nothing.
    row["messages"][3]["weight"] = 0

    for rows, num_exported in ([masked], 0), ([masked, row], 1):
        write_lines(rows)
        curate("a", {"kind": "jsonl"}, **sections)
        for _ in range(2):  # The second export writes no shard, and still has the count.
            assert main(["export", "a.yaml", "--output", "out", *options]) == 0
            printed = capsys.readouterr().out
            assert f"{num_exported} examples for training" in printed
            assert "1 more are left out" in printed

    [path] = [*Path("out").glob("train.jsonl"), *Path("out/data").glob("*.parquet")]
    exported = str(pq.read_table(path).to_pylist() if options else read_lines(path))
    assert "On the left." in exported
    assert "A wrong answer." not in exported


def test_images_load_after_many_conversations_without_any(chats, curate, tmp_path):
    """`datasets` infers types from the first 10 MB. A small chunk size simulates a large file."""
    import datasets

    turns = [("user", "Hello."), ("user", "Are you there?"), ("assistant", "Yes.")]
    texts = [
        {"messages": [{"role": role, "content": f"{text} ({n})"} for role, text in turns]}
        for n in range(20)
    ]
    # Twenty conversations without images come before the fixture's one, which has two.
    write_lines([*texts, *read_lines("data/rows.jsonl")])
    _, sections = chats
    recipe = curate("b", {"kind": "jsonl"}, **sections)
    export_dataset(recipe, output="out")
    options = {"data_files": "out/train.jsonl", "chunksize": 2_000, "cache_dir": tmp_path / "cache"}
    rows = datasets.load_dataset("json", split="train", **options)
    # This maps a number of images to the number of conversations that have it.
    assert Counter(len(row["images"]) for row in rows) == {0: 20, 2: 1}
    reimported = curate("c", {"kind": "jsonl", "path": "out/train.jsonl"}, **sections)
    assert documents(reimported) == documents(recipe)


def test_pages_become_alternating_messages(curate):
    texts = ["The <video> element.", None, "And then:", None]
    write_lines([{"texts": texts, "images": [None, save("a.png"), None, save("b.png")]}])
    sections = {"media": "web", "scores": [{"name": "pages", "operators": ["web_images"]}]}
    recipe = curate("a", {"kind": "jsonl"}, **sections)
    export_dataset(recipe, output="out")
    [line] = read_lines("out/train.jsonl")
    assert [message["role"] for message in line["messages"]] == ["user", "assistant"] * 3
    # Texts belong to the assistant, and images to the user. Empty messages fill both ends.
    contents = [message["content"] for message in line["messages"]]
    assert contents == ["", "The &lt;video&gt; element.", "<image>", "And then:", "<image>", ""]

    # Reimporting any format gives the same documents.
    for format_ in FORMATS["messages"]:
        reimported = curate(f"from_{format_}", as_init_reads(recipe, format_), **sections)
        assert documents(reimported) == documents(recipe)


@pytest.mark.parametrize("hold_out", [0, 0.3])
def test_datasets_loads_splits_with_nulls_and_empty_shards(curate, tmp_path, hold_out):
    """The first shard is rejected, and the second has neither metadata, captions nor scores."""
    for number in range(30):
        save(f"{number:02}.jpg")
        if number >= 20:
            values = {"caption": f"Image number {number}.", "license": "CC0"}
            Path(f"data/{number:02}.json").write_text(json.dumps(values))
    # The copy is the only image of a fourth shard, and has no caption either.
    shutil.copy("data/29.jpg", "data/30.jpg")
    recipe = curate(
        "a",
        {"kind": "folder", "part_rows": 10},
        scores=[*SCORES, {"name": "later", "gate": "key > '20'", "operators": ["borders"]}],
        decide={"rules": [{"name": "first", "keep": "key > '10'"}]},
        documents={"level": 64, "allow_no_text": True},
        hold_out=hold_out,
    )
    # The first export also chooses the held-out images.
    folders = {
        format_: export_dataset(recipe, format_, scores=["border_fraction"]).path
        for format_ in ("webdataset", "parquet", "imagefolder")
    }

    # The training split has all kept images that are not held out.
    kept = {key for (key,) in query(recipe, "SELECT key FROM results WHERE status = 'kept'")}
    roles = (
        query(recipe, "SELECT key, role FROM held_out JOIN samples USING (sample_id)")
        if hold_out
        else []
    )
    expected = {"train": kept - {key for key, _ in roles}}
    if hold_out:
        expected["validation"] = {key for key, role in roles if role == "validation"}

    for format_, folder in folders.items():
        splits = load(folder, tmp_path)
        assert splits.keys() == expected.keys(), format_
        for split, keys in expected.items():
            # WebDataset stores the columns in the field `json`.
            rows = [row.get("json", row) for row in splits[split]]
            assert sorted(row["key"] for row in rows) == sorted(keys), format_
            # The images have no border, and those that the gate skipped have no score.
            for row in rows:
                assert row["border_fraction"] == (0 if row["key"] > "20" else None), format_


def test_only_the_chosen_metadata_fields_are_exported(curate):
    exif = Image.Exif()
    exif[0x010F] = "Secret Camera"  # This tag is the camera's manufacturer.
    buffer = io.BytesIO()
    Image.new("RGB", (99, 99), "red").save(buffer, "JPEG", exif=exif)
    row = {"image": buffer.getvalue(), "caption": "A red square.", "gps": "Secret Place"}
    row |= {
        "author": "Jane Doe",
        "url": "https://me:Secret Key@www.Example.org/a.jpg?Signature=Secret Key",
    }
    pq.write_table(pa.Table.from_pylist([row]), "data/train.parquet")
    recipe = curate("a", {"kind": "parquet", "key_column": "url"})

    def words(format_, **options):
        """Export the dataset, and return the personal data that its files contain."""
        folder = Path(export_dataset(recipe, format_, yes=True, **options).path)
        content = "".join(
            str(pq.read_table(path).to_pylist() if path.suffix == ".parquet" else path.read_bytes())
            for path in folder.rglob("*.*")
        )
        # The card always counts the samples by the domain of their URL.
        assert "| example.org | 1 |" in content
        return {
            word
            for word in ("Secret Camera", "Secret Place", "Secret Key", "Jane Doe")
            if word in content
        }

    for format_ in "webdataset", "parquet", "imagefolder", "infinity", "folder":
        # By default, the author is exported, but not the GPS field or the URL's credentials.
        assert words(format_) == {"Jane Doe"}
        assert words(format_, fields=["GPS"]) == {"Secret Place"}
        # Even `all` does not export the EXIF data of the image file.
        assert words(format_, fields=["all"]) == {"Secret Place", "Secret Key", "Jane Doe"}
        assert words(format_, fields=[]) == set()
        with pytest.raises(ConfigError, match=r"`autor`.* all, author"):
            words(format_, fields=["autor"])


def test_forget_purges_exports_outside_the_workspace_and_reports_moved_ones(images, capsys):
    for name in "out", "moved":
        export_dataset(images, "folder", output=name)
    # The user moves one export away, and adds a file to the other one.
    Path("moved").rename("elsewhere")
    Path("out/train/notes.txt").write_text("mine")

    # `forget` purges the export that it finds, and reports the other one.
    assert main(["forget", "a.yaml", "--where", "key = 'one.jpg'", "--verify"]) == 1
    printed = capsys.readouterr().out
    assert f"{Path('out').absolute()} keeps" in printed
    assert f"{Path('moved').absolute()} cannot be found" in printed
    assert texts_by_source("out/train").keys() == CAPTIONS.keys() - {"one"}
    assert Path("out/train/notes.txt").exists()

    # The forgotten image does not return in the next export.
    assert main(["curate", "a.yaml"]) == 0
    export_dataset(images, "folder", output="out")
    assert texts_by_source("out/train").keys() == CAPTIONS.keys() - {"one"}


def test_an_export_that_has_lost_its_lease_writes_no_sample(images, monkeypatch):
    def remove_leases(*arguments):
        images.storage.remove("leases")
        return read_examples(*arguments)

    # Without a period of validity, the missing lease is noticed at the next write.
    monkeypatch.setattr("nextscale.infra.store.fence.VALID_S", 0.0)
    monkeypatch.setattr("nextscale.tools.export.shards.read_examples", remove_leases)
    with pytest.raises(StorageError, match="has lost its lease"):
        export_dataset(images, "folder", output="out")
    # Only the export's own bookkeeping files were written.
    assert {path.name for path in Path("out").rglob("*.*")} == {"_export.json", "_names.parquet"}


@pytest.mark.parametrize(
    ("output", "message"),
    [
        ("data", "contains other files"),  # This is the source's folder.
        ("data/new", "overlaps with source"),
        ("a.yaml/out", "cannot access"),  # The output is below a file.
    ],
)
def test_an_unsuitable_output_is_refused_with_its_reason(images, output, message):
    with pytest.raises(ConfigError, match=message):
        export_dataset(images, "folder", output=output)


def test_an_output_never_replaces_other_files(images, curate):
    # The output contains the export of another dataset, or of another recipe.
    export_dataset(images, "folder", output="out")
    with pytest.raises(ConfirmationError, match="dataset a"):
        export_dataset(curate("b", {"kind": "folder"}), "folder", output="out")
    same_name = curate("a", {"kind": "folder"}, workspace="other_workspace")
    with pytest.raises(ConfirmationError, match="another recipe"):
        export_dataset(same_name, "folder", output="out")

    # The output contains the source.
    export_reader = curate("c", {"kind": "folder", "path": "out/train"})
    with pytest.raises(ConfigError, match="overlaps"):
        export_dataset(export_reader, "folder", output="out", yes=True)

    # If the workspace is inside the source, only the default output is allowed there.
    nested_workspace = curate("d", {"kind": "folder"}, workspace="data/workspace")
    with pytest.raises(ConfigError, match="overlaps"):
        export_dataset(nested_workspace, "folder", output="data/new")
    # The fourth image has no caption, which this recipe does not allow.
    assert export_dataset(nested_workspace).num_examples == 3


def test_edited_files_are_only_replaced_after_confirmation(images, curate):
    # The user edits a caption of the export. Exporting the same dataset again keeps the edit.
    export_dataset(images, "folder", output="out")
    caption_file = next(Path("out/train").glob("*.txt"))
    time.sleep(0.02)  # The clock of a file system is coarse.
    caption_file.write_text("A correction.")
    export_dataset(images, "folder", output="out")
    assert caption_file.read_text() == "A correction."

    # A fifth image changes the shard, so the export would overwrite the correction.
    save("new.jpg")
    grown = curate("a", {"kind": "folder"}, documents={"level": 64, "allow_no_text": True})
    with pytest.raises(ConfirmationError, match=f"1 file of .* such as train/{caption_file.name}"):
        export_dataset(grown, "folder", output="out")
    assert export_dataset(grown, "folder", output="out", yes=True).num_examples == 5


def test_an_image_that_changed_after_its_scores_is_not_exported(edits):
    # This overwrites an input image that the fixture has already curated.
    Image.new("RGB", (120, 80), "red").save("data/a.png")
    with pytest.raises(ConfigError, match="not up to date"):
        export_dataset(edits)

    # After the source is curated again, the export succeeds.
    assert main(["curate", "a.yaml"]) == 0
    assert export_dataset(edits).num_examples == 3


def test_forgetting_a_turn_needs_an_option_if_other_edits_share_its_images(edits, capsys):
    export_dataset(edits, output="out")
    # The other two edits use the input and the output of the first turn, so `forget` refuses.
    command = ["forget", "a.yaml", "--where", "caption = 'First turn.'", "--verify"]
    assert main(command) == 2
    assert "--with-copies" in capsys.readouterr().err

    # With `--keep-copies`, only the first turn disappears.
    assert main([*command, "--keep-copies"]) == 0
    assert main(["curate", "a.yaml"]) == 0
    export_dataset(edits, output="out")
    captions = {line["caption"] for line in read_lines("out/train.jsonl")}
    assert captions == {"Second turn.", "Combine them."}


def test_licences_survive_a_second_export(curate):
    Path(f"data/{save('a.jpg')}").with_suffix(".json").write_text(
        json.dumps({"caption": "A first caption.", "LICENSE": "MIT"})
    )
    source = {"kind": "folder"}
    # Dataset `a` reads the folder, and dataset `b` reads the export of `a`.
    for name in "a", "b":
        folder = Path(export_dataset(curate(name, source), "parquet").path)
        assert "| mine | MIT | 1 |" in (folder / "README.md").read_text()
        assert pq.read_table(folder / "data")["metadata"].to_pylist() == ['{"LICENSE": "MIT"}']
        source = {"kind": "parquet", "path": str(folder / "data")}


def test_a_format_for_another_modality_is_refused(edits):
    with pytest.raises(ConfigError, match="infinity is not for pairs: use folder or parquet"):
        export_dataset(edits, "infinity")


@pytest.mark.integration
@pytest.mark.parametrize("format_", ["webdataset", "folder"])
def test_an_export_to_s3_has_the_files_of_a_local_one(images, s3, format_, monkeypatch):
    # Only local exports keep the original file names.
    monkeypatch.setattr("nextscale.tools.export.export.MAX_NAMED_IMAGES", 0)
    storages = [Storage(export_dataset(images, format_, output=o).path) for o in ("out", f"{s3}/x")]
    # Read all files of both exports, except for the internal lists in `_shards`.
    local, remote = (
        {
            path: storage.read(path)
            for path, _, _ in storage.find()
            if not path.startswith("_shards")
        }
        for storage in storages
    )
    assert local == remote


@pytest.mark.nightly
def test_a_shard_is_not_held_in_memory(curate):
    noise = np.random.default_rng(0).integers(0, 255, (180, 180, 3), np.uint8)
    Image.fromarray(noise).save("data/0.png")
    # Hard links create 1,000 images without using more disk space.
    for number in range(1000):
        if number:
            Path(f"data/{number}.png").hardlink_to("data/0.png")
        Path(f"data/{number}.txt").write_text("Some noise.")
    recipe = curate("a", {"kind": "folder"}, scores=[])

    for format_ in "webdataset", "folder":
        tracemalloc.start()
        try:
            assert export_dataset(recipe, format_).num_examples == 1000
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        # The peak is less than 40% of the size of all 1,000 images.
        assert peak_bytes < 0.4 * 1000 * Path("data/0.png").stat().st_size, format_
