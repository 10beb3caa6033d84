"""`init` reads datasets as other tools lay them out. Each media file contains its own path."""

import base64
import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.sources.formats.metadata import texts_of
from nextscale.pipelines.sources.index import IndexInput
from nextscale.pipelines.sources.join import annotate_tables
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.named_images import read_page_images
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.samples import files_table
from nextscale.pipelines.web.page_images import wanted_names
from nextscale.tools.init.init import create_recipe
from tests.pipelines.sources.source_files import tar

CAT = "A cat, on a mat."
DOG = "A dog in the fog."
MORE = "The same cat sleeps."
CHAT = [{"from": "human", "value": "<image>\nWhat is in it?"}, {"from": "gpt", "value": CAT}]
PARTS = [{"type": "image", "image": "a.jpg"}, {"type": "text", "text": "<IMG_CONTEXT>\nWhat?"}]
COCO_IMAGES = [{"id": 7, "file_name": "007.jpg"}, {"id": 8, "file_name": "008.jpg"}]
COCO_CAPTIONS = [
    {"id": 7, "image_id": 8, "caption": DOG},
    {"id": 8, "image_id": 7, "caption": CAT},
    {"id": 9, "image_id": 7, "caption": MORE},
]
GIF = "GIF89a" + "x" * 90
TWO = {"img/a.jpg": CAT, "img/b.jpg": DOG}

# Each case has the modality, the files that are not samples, and the text for each sample's files.
CASES = {
    "paths from the owner's project": (
        "images",
        {"splits/0.jsonl": [{"image_path": "data/toy/img/a.jpg", "text": "", "long_caption": CAT}]},
        {"img/a.jpg": CAT},
    ),
    "paths of Windows, and masks with the same names": (
        "images",
        {"t.csv": f"filepath\ttitle\nC:\\me\\b.jpg\t{DOG}\n", "masks/b.jpg": ""},
        {"photos/b.jpg": DOG},
    ),
    "COCO": (
        "images",
        {
            "notes/captions_train.json": {"annotations": COCO_CAPTIONS, "images": COCO_IMAGES},
            "notes/boxes_train.json": {"images": COCO_IMAGES, "annotations": [{"image_id": 7}]},
            "val/007.jpg": "",
        },
        {"train/007.jpg": f"{CAT} {MORE}", "train/008.jpg": DOG},
    ),
    "nested captions": (
        "images",
        {"k.json": {"images": [{"filename": "a.jpg", "sentences": [{"raw": CAT}, {"raw": MORE}]}]}},
        {"img/a.jpg": f"{CAT} {MORE}"},
    ),
    "nested Parquet": (
        "images",
        {"t.parquet": [{"files": ["a.jpg"], "about": {"caption": CAT}}]},
        {"img/a.jpg": CAT},
    ),
    "a mapping of names": ("images", {"c.json": {"a.jpg": CAT, "b.jpg": [DOG]}}, TWO),
    "a mapping of ids": ("images", {"c.json": {"a": {"cap": CAT}, "b": {"cap": DOG}}}, TWO),
    "alternative tables": (
        "images",
        {"all.json": {"a.jpg": CAT, "b.jpg": DOG}, "wrong.json": {"a.jpg": MORE}},
        TWO,
    ),
    "a folder for each clip": (
        "videos",
        {"1/prompt.txt": CAT, "2/prompt.txt": DOG},
        {"1/clip.mp4": CAT, "2/clip.mp4": DOG},
    ),
    "a folder of captions in each subset": (
        "images",
        {"x/captions/1.txt": CAT, "y/captions/1.txt": DOG},
        {"x/images/1.jpg": CAT, "y/images/1.jpg": DOG, "z/images/1.jpg": ""},
    ),
    "stray tables beside caption files": (
        "images",
        {"img/a.txt": CAT, "img/b.txt": DOG, "failed.txt": "b.jpg could not be resized"},
        TWO,
    ),
    "splits in one object": (
        "images",
        {
            "t.json": {
                "val": [{"image": "b.jpg", "text": DOG}],
                "train": [{"image": "a.jpg", "text": CAT}],
            },
            "b.jpg": "",
        },
        {"a.jpg": CAT},
    ),
    "more tables than are examined": (
        "images",
        {f"{'t' * n}.jsonl": [{"image": f"{n}.jpg", "text": CAT}] for n in range(1, 45)}
        | {"info.json": {"about": DOG * 9}},
        {f"{n}.jpg": CAT for n in range(1, 45)},
    ),
    "an image, a reference and a category": (
        "pairs",
        {"t.csv": f"ref,image,edited,edit_category,prompt\nr.png,a.png,b.png,add,{DOG}"},
        {"a.png r.png b.png": DOG},
    ),
    "Flickr8k": ("images", {"f.token.txt": f"a.jpg#0\t{CAT}\nb.jpg#0\t{DOG}\n"}, TWO),
    "a list with commas": ("images", {"l.txt": f"a.jpg,{CAT}\r\nb.jpg,{DOG}"}, TWO),
    "a list with a header": (
        "images",
        {"l.txt": f'image,caption\na.jpg,"{CAT}"\nb.jpg,{DOG}'},
        TWO,
    ),
    "a folder of captions": ("images", {"captions/a.txt": CAT, "captions/b.txt": DOG}, TWO),
    "further files about each image": (
        "images",
        {"01.txt": CAT, "01_model.json": {"01": {"caption": MORE}}},
        {"01.jpg": CAT},
    ),
    "sidecars and masks": ("images", {"img/a.txt": CAT, "img/b.txt": DOG, "masks/a.png": ""}, TWO),
    "bare names in several folders": (
        "images",
        {"t.json": [{"name": "a.jpg", "description": CAT}, {"name": "b.jpg", "description": DOG}]},
        {"cats/a.jpg": CAT, "dogs/b.jpg": DOG},
    ),
    "a table in each folder": (
        "images",
        {
            "x/t.jsonl": [{"image": "0.jpg", "text": CAT}],
            "y/t.jsonl": [{"image": "0.jpg", "text": DOG}],
        },
        {"x/0.jpg": CAT, "y/0.jpg": DOG},
    ),
    "base64": (
        "images",
        {"t.tsv": f"image\ttext\n{base64.b64encode(GIF.encode()).decode()}\t{CAT}\n"},
        {GIF: CAT},
    ),
    "parallel lists with a blank caption": (
        "videos",
        {"videos.txt": "v/b.mp4\nv/c.mp4\nv/a.mp4\n", "prompts.txt": f"{DOG}\n\n{CAT}\n\n"},
        {"v/a.mp4": CAT, "v/b.mp4": DOG, "v/c.mp4": ""},
    ),
    "no header": ("videos", {"t.csv": f'/mnt/v/a.mp4,"{CAT}",81\n'}, {"v/a.mp4": CAT}),
    "WebVid": ("videos", {"t.csv": f"videoid,name,duration\n12,{DOG},3\n"}, {"v/12.mp4": DOG}),
    "lists of one": ("videos", {"t.json": [{"path": ["a.mp4"], "cap": [CAT]}]}, {"v/a.mp4": CAT}),
    "yt-dlp": ("videos", {"a1.5.info.json": {"caption": CAT}}, {"a1.5.mp4": CAT}),
    "control folders": (
        "pairs",
        {"target/a.txt": CAT, "target/b.txt": DOG},
        {"control_1/a.png control_2/a.png target/a.jpg": CAT, "control_1/b.png target/b.jpg": DOG},
    ),
    "numbered inputs": (
        "pairs",
        {"img/a.txt": CAT},
        {"control/a_2.png control/a_10.png img/a.jpg": CAT},
    ),
    "subsets with equal names": (
        "pairs",
        {"add/prompts/1.txt": CAT, "swap/prompts/1.txt": DOG},
        {"add/input/1.png add/gt/1.png": CAT, "swap/input/1.png swap/gt/1.png": DOG},
    ),
    "a long delimiter": ("images", {"t.csv": f"a.jpg#;#{CAT}#;#1\nb.jpg#;#{DOG}#;#2"}, TWO),
    "InstructPix2Pix": (
        "pairs",
        {"0/prompt.json": {"input": DOG, "edit": CAT, "caption": MORE}},
        {"0/77_0.jpg 0/77_1.jpg": CAT, "0/78_0.jpg 0/78_1.jpg": CAT},
    ),
    "roles after the name": ("pairs", {"1.txt": CAT}, {"1_start.jpg 1_end.jpg": CAT}),
    "a folder for each edit": (
        "pairs",
        {"1/config.json": {"prompt": CAT}, "1/mask.png": "", "2/config.json": {"instruction": DOG}},
        {"1/source.png 1/edited.png": CAT, "2/source.png 2/edited.png": DOG},
    ),
    "folders with a table of instructions": (
        "pairs",
        {"train_prompts.json": {"1.png": CAT}, "test_A/1.png": "", "test_B/1.png": ""},
        {"train_A/1.png train_B/1.png": CAT},
    ),
    "an unknown table of edits": (
        "pairs",
        {"t.csv": f"tgt,caption,edit,src\nb.png,{MORE},{DOG},a.png\n"},
        {"img/a.png img/b.png": DOG},
    ),
    "an unusual first row": (
        "pairs",
        {
            "t.jsonl": [
                {"instruction": DOG, "input_images": [], "output_image": "c.png"},
                {"instruction": CAT, "input_images": ["a.png"], "output_image": "b.png"},
            ]
        },
        {"img/a.png img/b.png": CAT},
    ),
    "chats in an object": (
        "conversations",
        {"t.json": {"type": "chat", "data": [{"picture": "x/a.jpg", "conversations": CHAT}]}},
        {"img/a.jpg": CAT},
    ),
    "other names for question and answer": (
        "conversations",
        {"t.json": [{"input": "What?", "output": CAT, "image": "a.jpg"}]},
        {"a.jpg": CAT},
    ),
    "an image part and its placeholder": (
        "conversations",
        {"t.json": [{"messages": [{"role": "user", "content": PARTS}, CHAT[1]]}]},
        {"a.jpg": CAT},
    ),
    "chats in CSV": (
        "conversations",
        {"t.csv": f'image,question,answer\na.jpg,What?,"{CAT}"\nb.jpg,Who?,{DOG}\n'},
        TWO,
    ),
    "texts in CSV": ("texts", {"t.csv": f'n,review\n1,"{CAT}\n{DOG}"\n'}, {"": f"{CAT}\n{DOG}"}),
    "a folder of texts": ("texts", {"books/a.txt": f"{CAT}\n{DOG}"}, {"": f"{CAT}\n{DOG}"}),
}


def write_files(root, files):
    for name, content in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, str):
            path.write_text(content or name, newline="")
        elif path.suffix == ".parquet":
            pq.write_table(pa.Table.from_pylist(content), path)
        elif path.suffix == ".jsonl":
            path.write_text("\n".join(map(json.dumps, content)))
        else:
            path.write_text(json.dumps(content, indent=1))


def init(root, media, files, path="data"):
    write_files(root / "data", files)
    recipe = create_recipe(media, str(root / path), root / "r.yaml", offline=True)
    return recipe.path, "\n".join(recipe.notes)


def read_samples(recipe):
    """Return the contents of the files and the text for each readable sample."""
    [source] = load_recipe(str(recipe)).sources
    rows = IndexInput(source).load(Storage(str(recipe.parent)), files_table(list_source(source)))
    [rows] = annotate_tables(source, list_source(source), [rows])
    assert len(set(rows["sample_id"].to_pylist())) == len(rows)
    samples = []
    for row in read_media(source, rows).to_pylist():
        if row["error"]:
            continue
        captions = [text for text in texts_of(row) if text["weight"]]
        text = " ".join(caption["text"] for caption in captions)
        if source.media == "video":
            files = [Path(row["file"]["root"], row["file"]["uri"]).read_bytes()]
        elif source.media == "conversation":
            table = pa.table({"uri": [row["uri"]]})
            [images] = read_page_images(source, table, [wanted_names(row["bytes"], 9)]).to_pylist()
            files = [image["data"] for image in images]
            text = json.loads(row["bytes"])["texts"][-1]
        elif source.media == "text":
            files = []
            text = json.loads(row["bytes"])["text"]
        else:
            files = [*row.get("input_bytes", ()), row["bytes"]]
        samples.append((b" ".join(files).decode(), text))
    return sorted(samples)


@pytest.mark.parametrize("name", CASES)
def test_each_sample_gets_its_files_and_its_text(tmp_path, name):
    # `expected` maps the space-separated media paths of each sample to its text. Each media file is
    # written with its own path as its content.
    media, files, expected = CASES[name]
    media_files = {path: "" for paths in expected for path in paths.split() if "." in path}
    recipe, notes = init(tmp_path, media, files | media_files)

    # `init` neither asks for an edit of the recipe, nor warns about placeholders in the texts.
    assert "First, change" not in notes
    assert "a model would learn" not in notes
    assert read_samples(recipe) == sorted(expected.items()), recipe.read_text()[:900]
    [example] = [note for note in notes.splitlines() if note.startswith("example: ")]
    assert CAT in example or DOG in example


def test_each_tar_has_its_own_table(tmp_path):
    # Both tars contain a file `a.jpg`, whose content is the number of the tar.
    for number, caption in enumerate((CAT, DOG)):
        write_files(tmp_path / "data", {f"{number}.csv": f'name,caption\na.jpg,"{caption}"'})
        (tmp_path / f"data/{number}.tar").write_bytes(tar({"a.jpg": str(number).encode()}))
    recipe, _ = init(tmp_path, "images", {})
    assert read_samples(recipe) == [("0", CAT), ("1", DOG)]


def test_the_user_is_asked_which_columns_are_input_and_output(tmp_path):
    table = [{"left": "a.png", "right": "b.png", "todo": CAT}]
    recipe, notes = init(tmp_path, "pairs", {"t.jsonl": table, "a.png": "", "b.png": ""})
    assert "t.jsonl has the fields left ('a.png'), right ('b.png'), todo" in notes
    template_line = "columns: {images: [INPUT, OUTPUT], instruction: TEXT}"
    assert f"uncomment `{template_line}`" in notes

    # The user chooses `right` as the input. A sample lists its input before its output.
    completed_line = "columns: {images: [right, left], instruction: todo}"
    recipe.write_text(recipe.read_text().replace(f"# {template_line}", completed_line))
    assert read_samples(recipe) == [("b.png a.png", CAT)]


def test_lists_of_different_lengths_are_not_joined(tmp_path):
    # There are two videos, but three prompts.
    lists = {"videos.txt": "a.mp4\nb.mp4\n", "prompts.txt": f"{CAT}\n{MORE}\n{DOG}\n"}
    recipe, notes = init(tmp_path, "videos", lists | {"a.mp4": "", "b.mp4": ""})
    assert "prompts.txt has 3 lines, but videos.txt has 2" in notes
    with pytest.raises(ConfigError, match="give each sample one line in both"):
        read_samples(recipe)


def test_a_table_with_a_row_for_each_caption_is_joined_and_one_match_is_shown(tmp_path):
    captions = [("a.jpg", CAT), ("a.jpg", MORE), ("b.jpg", DOG)]
    table = [{"image": name, "caption": caption} for name, caption in captions]
    images = dict.fromkeys(("all/a.jpg", "all/b.jpg", "all/unlisted.jpg"), "")
    recipe, notes = init(tmp_path, "images", images | {"t.jsonl": table})
    assert read_samples(recipe) == [("all/a.jpg", f"{CAT} {MORE}"), ("all/b.jpg", DOG)]
    assert f"joined: t.jsonl row 1 belongs to all/a.jpg by its name 'a.jpg': {CAT!r}" in notes


@pytest.mark.parametrize(("folder", "is_found"), [("images", True), ("private", False)])
def test_only_a_media_folder_beside_the_tables_is_allowed(tmp_path, folder, is_found):
    # The source is `data/tables/t.jsonl`, and its image is in a sibling folder of `tables`.
    table = [{"image": str(tmp_path / "data" / folder / "a.jpg"), "text": CAT}]
    files = {"tables/t.jsonl": table, f"{folder}/a.jpg": ""}
    recipe, notes = init(tmp_path, "images", files, "data/tables/t.jsonl")
    # The list of samples is empty if the folder is not allowed.
    assert read_samples(recipe) == [("images/a.jpg", CAT)] * is_found
    assert ("allows ../images" if is_found else "leads outside the source") in notes
