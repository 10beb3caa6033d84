"""A source's other splits stay out, and the files that its tables name have versions."""

import json
import os
import tarfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.schema import hash_file
from nextscale.pipelines.sources import part_facts
from tests.answers import draw_png, write_tar
from tests.pipelines.projects import (
    command,
    conversation,
    save_image,
    save_recipe,
    save_rows,
    select,
)
from tests.upgrades.write_workspace import write_clip

KEPT = "SELECT key FROM results WHERE status = 'kept'"
NUM_SCORED = "SELECT sum(rows_computed) FROM runs WHERE \"table\" LIKE 'scores/%'"

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_table(path, splits, start=0):
    rows = [
        {"id": str(number), "image": draw_png(number), "caption": "Colours", "split": split}
        for number, split in enumerate(splits, start)
    ]
    Path(path).parent.mkdir(exist_ok=True)
    pq.write_table(pa.Table.from_pylist(rows), path)


@pytest.mark.promise
def test_a_column_keeps_its_other_splits_unread_unless_all_splits_are_wanted():
    save_table("pool/a.parquet", ["train", "TEST", "val", "restval", None, "test_2014", "contest"])
    recipe = save_recipe("pool", "parquet", {"key_column": "id"})
    command("curate", recipe)
    assert select(KEPT) == ["0", "3", "4", "6"]
    assert select("SELECT key FROM results WHERE reason = 'other_split'") == ["1", "2", "5"]
    assert select(NUM_SCORED) == [4]
    command("curate", recipe, "sources.pool.split=all")
    assert len(select(KEPT)) == 7
    command("curate", recipe)
    assert len(select(KEPT)) == 4


def test_a_source_with_only_a_test_split_is_read_until_it_gets_another():
    save_table("pool/a.parquet", ["test", "val"])
    recipe = save_recipe("pool", "parquet", {"key_column": "id", "part_files": 1})
    command("curate", recipe)
    assert select(KEPT) == ["0", "1"]
    save_table("pool/b.parquet", ["train"], start=2)
    command("curate", recipe)
    assert select(KEPT) == ["2"]


def test_a_joined_table_and_a_folder_define_splits_without_a_folder_for_training():
    for number, name in enumerate(["a.png", "b.png", "test/c.png"]):
        save_image(f"pool/{name}", number, caption="Colours")
    save_rows("splits.jsonl", [{"file_name": "b.png", "split": "validation"}])
    source = {"annotations": [{"path": "../splits.jsonl"}], "split": "train"}
    command("curate", save_recipe("pool", source=source))
    assert select(KEPT) == ["a.png"]
    assert select("SELECT key FROM results WHERE reason = 'other_split'") == ["b.png", "test/c.png"]


def test_a_table_of_another_split_has_one_result_until_it_is_read():
    for name in ("train", "unit_test_code"):
        save_rows(f"pool/{name}.jsonl", [{"text": f"Text {n} of {name}."} for n in range(3)])
    recipe = save_recipe("pool", "jsonl", media="text")
    assert "other_split" in command("curate", recipe)
    assert select("SELECT key, reason FROM results WHERE status <> 'kept'") == [
        ("unit_test_code.jsonl", "other_split")
    ]
    command("forget", recipe, "--where", f"key = '{select(KEPT)[0]}'", "--yes")
    command("curate", recipe, "sources.pool.split=all")
    assert len(select(KEPT)) == 5
    assert select("SELECT key FROM results WHERE reason = 'other_split'") == []


def test_a_folder_in_the_paths_of_a_table_is_no_split_without_a_training_split():
    names = ["Anna/0.png", "Val/1.png"]
    for number, name in enumerate(names):
        save_image(f"pool/{name}", number)
    save_rows("pool/rows.jsonl", [{"image": name, "caption": "Colours"} for name in names])
    recipe = save_recipe("pool", "jsonl", media="image")
    assert "`Val` is named like" in command("curate", recipe, status=2)
    command("curate", recipe, "sources.pool.split=all")
    assert select(KEPT) == names


@pytest.mark.parametrize("num_early", [0, 1])
def test_an_image_that_arrives_after_its_conversation_is_read(num_early):
    rows = [conversation([f"images/{number}.png"], f"Pattern {number}.") for number in range(2)]
    save_rows("pool/rows.jsonl", rows)
    for number in range(num_early):
        save_image(f"pool/images/{number}.png", number)
    rules = [{"name": "images", "keep": "num_images_kept = num_images"}]
    recipe = save_recipe("pool", "jsonl", media="conversation", decide={"rules": rules})
    command("curate", recipe, "--allow-empty")
    assert len(select(KEPT)) == num_early

    for number in range(num_early, 2):
        save_image(f"pool/images/{number}.png", number)
    assert "outdated" in command("status", recipe)
    command("curate", recipe)
    assert len(select(KEPT)) == 2
    assert "outdated" not in command("status", recipe)


@pytest.mark.parametrize(
    ("name", "lines", "left_out"),
    [
        ("Flickr_8k.testImages.txt", "1.png\r\n", ["images/pie/1.png"]),
        ("meta/test.txt", "pie/1\ncake/2\n", ["images/cake/2.png", "images/pie/1.png"]),
        ("val_list.txt", "./images/pie/0.png 17\n", ["images/pie/0.png"]),
        ("test.txt", "0.png\n", []),  # Two folders have this name.
        ("contest.txt", "1.png\n", []),
    ],
)
def test_a_list_leaves_out_the_files_that_it_names(name, lines, left_out):
    for number, path in enumerate(["pie/0", "pie/1", "cake/0", "cake/2"]):
        save_image(f"pool/images/{path}.png", number, caption="A dessert")
    recipe = save_recipe("pool")
    command("curate", recipe)
    Path("pool", name).parent.mkdir(exist_ok=True)
    Path("pool", name).write_text(lines)
    command("curate", recipe)
    assert select("SELECT key FROM results WHERE status <> 'kept'") == left_out


def test_the_caption_of_an_image_that_is_called_test_is_no_list():
    save_image("pool/test.png", 0, caption="cat")
    save_image("pool/cat.png", 1, caption="A cat")
    command("curate", save_recipe("pool"))
    assert select(KEPT) == ["cat.png", "test.png"]


@pytest.mark.promise
@pytest.mark.parametrize("place", ["beside", "subfolders", "elsewhere"])
def test_a_named_file_that_is_replaced_or_deleted_is_noticed_but_a_touched_one_is_not_scored(
    place, monkeypatch
):
    monkeypatch.setattr(part_facts, "MAX_FOLDERS", 2)
    folders = {"beside": "", "subfolders": "images/{}/", "elsewhere": f"{Path.cwd()}/other/"}
    names = [f"{folders[place].format(number)}{number}.png" for number in range(4)]
    for number, name in enumerate(names):
        save_image(Path("pool", name), number)
    save_rows("pool/rows.jsonl", [{"image": name, "caption": "Colours"} for name in names])
    source = {"path": "pool/rows.jsonl", "allowed_folders": ["other"] * (place == "elsewhere")}
    recipe = save_recipe("pool", "jsonl", source, media="image")
    command("curate", recipe)
    hashes = select("SELECT key, sha256 FROM results")
    assert "outdated" not in command("status", recipe)

    save_image(Path("pool", names[0]), 9)
    os.utime(Path("pool", names[1]), (1, 1))
    Path("pool", names[2]).unlink()
    assert "outdated" in command("status", recipe)
    command("curate", recipe)
    changed = set(select("SELECT key, sha256 FROM results")) - set(hashes)
    assert sorted((Path(key).name, value is None) for key, value in changed) == [
        ("0.png", False),
        ("2.png", True),
    ]
    assert select(NUM_SCORED) == [4 + 2]


def test_a_replaced_input_of_an_edit_is_noticed():
    for number, name in enumerate(["before", "after"]):
        save_image(f"pool/{name}.png", number)
    save_rows("pool/rows.jsonl", [{"a": "before.png", "b": "after.png", "text": "Change it."}])
    source = {"columns": {"images": ["a", "b"], "instruction": "text"}}
    recipe = save_recipe("pool", "pairs", source, media="pair")
    command("curate", recipe)
    before = select("SELECT input_sha256 FROM results")
    save_image("pool/before.png", 5)
    command("curate", recipe)
    assert select("SELECT input_sha256 FROM results") != before


@pytest.mark.parametrize("images", ["original", "level"])
def test_an_export_takes_no_pixels_that_were_not_scored(images):
    def draw(number):
        return draw_png(number).ljust(20_000, b"\0")

    write_tar("pool/0.tar", range(3), draw)
    recipe = save_recipe("pool", "webdataset")
    command("curate", recipe)
    status = os.stat("pool/0.tar")
    write_tar("pool/0.tar", range(3), lambda number: draw(2 - number))
    os.utime("pool/0.tar", ns=(status.st_atime_ns, status.st_mtime_ns))
    options = ("--format", "folder", "--images", images, "--output", "export")
    assert "has changed since it was scored" in command("export", recipe, *options, status=2)

    Path("pool/0.tar").touch()
    command("curate", recipe)
    command("export", recipe, *options)
    assert json.loads(Path("export/_export.json").read_text())["is_complete"]


@pytest.mark.parametrize("clips", [{}, {"shots": {}}], ids=["whole", "cut"])
def test_a_named_video_that_is_replaced_is_noticed_but_a_touched_one_is_not_scored(clips):
    for number in range(3):
        write_clip(f"clips/{number}.mp4", number)
    rows = ["0.mp4,A clip,train", "1.mp4,A clip,train", "2.mp4,A clip,test"]
    Path("clips/rows.csv").write_text("\n".join(["video,caption,split", *rows]))
    sections = {"scores": [{"name": "cheap", "operators": ["clarity"]}], "clips": clips}
    sections["frames"] = {"flow": {"method": "dis", "short_side": 128}}
    recipe = save_recipe("clips", "csv", media="video", **sections)
    command("curate", recipe)
    assert select("SELECT reason FROM results WHERE starts_with(key, '2')") == ["other_split"]
    before = set(select("SELECT key, clarity FROM results"))

    write_clip("clips/0.mp4", 7)
    os.utime("clips/1.mp4", (1, 1))
    command("curate", recipe)
    [(key, _)] = set(select("SELECT key, clarity FROM results")) - before
    assert key.startswith("0.mp4")
    assert select(NUM_SCORED) == [2 + 1]
    assert "outdated" not in command("status", recipe)


def test_a_folder_in_a_tar_or_in_the_paths_of_a_table_defines_a_split():
    names = ["train/0.png", "test/1.png", "val2014/2.png", "tests_of_ink/3.png"]
    for number, name in enumerate(names):
        save_image(f"pool/{name}", number, caption="Colours")
    rows = [{"image": name, "caption": "Colours"} for name in names]
    rows[2]["split"] = "restval"
    save_rows("pool/rows.jsonl", rows)
    command("curate", save_recipe("pool", "jsonl", media="image"))
    assert select("SELECT key FROM results WHERE status <> 'kept'") == ["test/1.png"]

    Path("tars").mkdir()
    with tarfile.open("tars/0.tar", "w") as tar:
        for name in ("train", "test"):
            tar.add(f"pool/{name}", name)
    command("curate", save_recipe("tars", "webdataset"))
    assert select(f"{KEPT} AND dataset = 'tars'") == ["0.tar/train/0"]


@pytest.mark.parametrize("media", ["web", "conversation"])
def test_an_image_of_a_page_that_is_replaced_is_noticed_but_a_touched_one_is_not_scored(media):
    def describe(name):
        if media == "web":
            return {"texts": ["A pattern of colours.", None], "images": [None, name]}
        turns = [("user", "<image>What is this?"), ("assistant", "A pattern.")]
        return {"messages": [{"role": r, "content": text} for r, text in turns], "images": [name]}

    for number in range(3):
        save_image(f"pool/images/{number}.png", number)
    save_rows("pool/rows.jsonl", [describe(f"images/{number}.png") for number in range(3)])
    recipe = save_recipe("pool", "jsonl", media=media)
    command("curate", recipe)
    hashes = "SELECT images[1].sha256 FROM results"
    before = set(select(hashes))
    [num_scored] = select(NUM_SCORED)

    save_image("pool/images/0.png", 9, 80)
    os.utime("pool/images/1.png", (1, 1))
    assert "outdated" in command("status", recipe)
    command("curate", recipe)
    assert set(select(hashes)) - before == {hash_file(Path("pool/images/0.png").read_bytes())}
    assert select(NUM_SCORED) == [num_scored * 4 // 3]
    assert "outdated" not in command("status", recipe)
