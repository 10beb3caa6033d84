"""Conversations with images, from their published layouts to a model that answers questions."""

import io
import json
import random
import tarfile
import zipfile

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

import nextscale
from nextscale.examples.demo import shapes
from nextscale.examples.demo.model import export_model
from nextscale.infra import config
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.summary.rejections import loss_lines
from nextscale.tokenize_offline import text
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tools.commands.cli import main
from nextscale.tools.reports.contact_sheets import Choice, previews
from tests.pipelines.as_large import check_as_large


def conversation(images, *texts):
    roles = ("human", "gpt") * len(texts)
    messages = [{"from": role, "value": value} for role, value in zip(roles, texts, strict=False)]
    return {"image": images, "conversations": messages}


ROWS = [
    conversation("china.jpg", "<image>\nWhat is this?", "A temple.", "Where?", "In China."),
    conversation("flower.jpg", "<image>\nWhat is this?", "A temple.", "Where?", "In China."),
    conversation(["china.jpg", "flower.jpg", "china.jpg"], "<image>Again:\n<image>", "<image>"),
    conversation(["flower.jpg"], "Draw a flower.", "Here:\n<image>"),
]
RENDERED = [
    "<|im_start|>user\n(condition)What is this?<|im_end|>\n<|im_start|>assistant\n"
    "[A temple.<|im_end|>]\n<|im_start|>user\nWhere?<|im_end|>\n<|im_start|>assistant\n"
    "[In China.<|im_end|>]\n<|endoftext|>",
] * 2 + [
    "<|im_start|>user\n(condition)Again:(condition)<|im_end|>\n<|im_start|>assistant\n"
    "[(target)][<|im_end|>]\n<|endoftext|>",
    "<|im_start|>user\nDraw a flower.<|im_end|>\n<|im_start|>assistant\n"
    "[Here:][(target)][<|im_end|>]\n<|endoftext|>",
]


@pytest.fixture
def files(photos):
    return {name: (photos / name).read_bytes() for name in ("china.jpg", "flower.jpg")}


def write_layout(folder, layout, files):
    folder.mkdir(parents=True)
    if layout == "parquet":
        names = [np.atleast_1d(row["image"]) for row in ROWS]
        images = [[{"bytes": files[name], "path": None} for name in row] for row in names]
        table = {"images": images, "conversations": [row["conversations"] for row in ROWS]}
        return pq.write_table(pa.table(table), folder / "train.parquet")
    (folder / "chats.json").write_text(json.dumps(ROWS, indent=2))
    if layout == "zip":
        with zipfile.ZipFile(folder / "images.zip", "w") as archive:
            for name, data in files.items():
                archive.writestr(name, data)
    elif layout == "tar.gz":
        with tarfile.open(folder / "images.tar.gz", "w:gz") as tar:
            for name, data in files.items():
                member = tarfile.TarInfo(name)
                member.size = len(data)
                tar.addfile(member, io.BytesIO(data))
    else:
        (folder / layout).mkdir(exist_ok=True)
        for name, data in files.items():
            (folder / layout / name).write_bytes(data)
    return None


def init(media, *overrides):
    assert main(["init", media, "data", "--offline", "--output", "chats.yaml"]) == 0
    return nextscale.load_recipe("chats.yaml", overrides)


def test_boxes_as_a_corner_and_a_size_are_refused(files, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write_layout(tmp_path / "data", ".", files)
    init("conversations")
    boxes = ([10, 20, 90, 80], [300, 40, 50, 60], [200, 150, 30, 40], [90, 250, 120, 70])
    rows = [conversation("china.jpg", "<image>Where?", f'{{"bbox": {box}}}') for box in boxes]
    (tmp_path / "data/chats.json").write_text(json.dumps(rows))
    assert main(["curate", "chats.yaml"]) == 2
    assert "[300, 40, 50, 60] look like [x, y, width, height]" in capsys.readouterr().err


def render(recipe, record):
    """Return the tokens of each document as text, with brackets around those that have loss."""
    tables = [recipe.storage.read_table(record.path(part)) for part in range(len(record.parts))]
    rendered = []
    tokenizer = text.load("")
    for segments in ExtractCodes(level=64)(pa.concat_tables(tables))["segments"].to_pylist():
        parts = [
            f"({s['role']})" if s["role"] else tokenizer.decode(s["text_ids"]) for s in segments
        ]
        pairs = zip(parts, segments, strict=True)
        rendered.append("".join(f"[{part}]" if s["loss"] else part for part, s in pairs))
    return sorted(rendered)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("layout", "media"),
    [(".", "images"), ("zip", "conversations"), ("tar.gz", "texts"), ("parquet", "images")],
)
def test_init_recognises_the_layout_and_only_answers_have_loss(
    tmp_path, monkeypatch, files, curate_here, layout, media
):
    monkeypatch.chdir(tmp_path)
    write_layout(tmp_path / "data/subset", layout, files)
    # An image next to the table has priority over this file with the same name.
    (tmp_path / "data/china.jpg").write_bytes(
        b"of another subset" if layout == "." else files["china.jpg"]
    )
    recipe = init(media, "duplicates.near_text={}")
    # In `RENDERED`, square brackets enclose the tokens that have loss.
    assert render(recipe, curate_here(recipe)) == sorted(RENDERED)
    con = nextscale.connect(recipe)
    # Two conversations have the same text, but their images differ, so they are not duplicates.
    assert con.sql("SELECT max(group_size) FROM duplicates_near_text").fetchall() == [(1,)]

    # Each preview has an image and starts with the user's message.
    choices = [Choice(id_) for (id_,) in con.sql("SELECT sample_id FROM samples").fetchall()]
    for preview in previews(con, recipe.sources, recipe.dataset, choices):
        assert preview.uri
        assert preview.caption.startswith("user: ")
    if layout == "zip":
        # Reports must show the same when they read only a subset.
        check_as_large(recipe)


@pytest.mark.integration
def test_the_advice_for_images_in_another_folder_works(tmp_path, monkeypatch, files, curate_here):
    monkeypatch.chdir(tmp_path)
    # The images are in the subfolder `pictures`, which `init` finds.
    write_layout(tmp_path / "data", "pictures", files)
    assert init("conversations").sources[0].image_folder == "pictures"

    # Without the setting, there are no documents, and the summary names the setting.
    recipe = nextscale.load_recipe("chats.yaml", ["sources.chats.image_folder=''"])
    assert curate_here(recipe).num_rows == 0
    assert "`image_folder`" in "".join(loss_lines(recipe))

    # With the setting, all conversations become documents.
    recipe = nextscale.load_recipe("chats.yaml", ["sources.chats.image_folder=./pictures"])
    assert render(recipe, curate_here(recipe)) == sorted(RENDERED)


def test_a_damaged_archive_is_named(tmp_path, monkeypatch, files, curate_here):
    monkeypatch.chdir(tmp_path)
    write_layout(tmp_path / "data", "zip", files)
    # Only the first two bytes of the ZIP file remain.
    (tmp_path / "data/images.zip").write_bytes(b"PK")
    recipe = init("conversations")
    curate_here(recipe)
    assert "images.zip: it is damaged" in "".join(loss_lines(recipe))


@pytest.mark.integration
def test_a_damaged_image_fails_its_conversations_and_forget_removes_one_document(
    tmp_path, monkeypatch, files, curate_here, rows_of
):
    monkeypatch.chdir(tmp_path)
    write_layout(tmp_path / "data", ".", files | {"china.jpg": b"damaged"})
    recipe = init("conversations", "decide.rules=[]")
    curate_here(recipe)
    documents = rows_of(recipe.storage)["documents/chats"].to_pylist()
    errors = sorted(str(row["error"] and row["error"]["type"]) for row in documents)
    # Two of the four conversations contain the damaged china.jpg.
    assert errors == ["None", "None", "rejected_image", "rejected_image"]

    # Forgetting one valid conversation leaves three of the four rows.
    [sample_id] = next(row["sample_ids"] for row in documents if not row["error"])
    options = ["--where", f"sample_id = '{sample_id}'", "--keep-copies", "--verify"]
    assert main(["forget", "chats.yaml", *options]) == 0
    assert len(rows_of(recipe.storage)["documents/chats"]) == 3


QUESTIONS = {"colour": "Which colour is it?", "position": "Where is it?"}


@pytest.mark.nightly
def test_a_model_answers_questions_about_new_images(tmp_path):
    rows = []
    rng = random.Random(0)
    # Draw each scene eight times, and ask both questions in a random order.
    for number, scene in enumerate(shapes.PLAIN * 8):
        Image.fromarray(shapes.draw(scene, rng)).save(tmp_path / f"{number}.png")
        turns = [(QUESTIONS[name], getattr(scene, name)) for name in rng.sample([*QUESTIONS], 2)]
        rows.append(conversation(f"{number}.png", *turns[0], *turns[1]))
    (tmp_path / "questions.json").write_text(json.dumps(rows))

    # Train a small model on these conversations.
    train = config.read(recipe_path("demo_model"), ["train.model.num_layers=2"])["train"]
    recipe = build_recipe(
        {
            "media": "conversation",
            "dataset": "questions",
            "workspace": f"{tmp_path}/workspace",
            "sources": [{"name": "s", "kind": "jsonl", "path": f"{tmp_path}/questions.json"}],
            "scores": [{"name": "images", "operators": ["web_images"], "pool": {"workers": 1}}],
            "documents": {"level": 64},
            "tokenize": {"operator": {"level": 64}, "pool": {"workers": 1}},
            "pack": {"packing": {"tokens_per_pack": 900}},
            "train": train | {"steps": 200, "prompts": []},
        }
    )
    nextscale.run(recipe)
    model = nextscale.TrainedModel(export_model(recipe))

    # The model answers at least 90% of the questions about newly drawn images correctly.
    for name, question in QUESTIONS.items():
        prompts = [[shapes.draw(scene, rng), question] for scene in shapes.PLAIN]
        answers = model.generate(prompts, mode="text", chat=True)
        is_correct = [a == [getattr(s, name)] for a, s in zip(answers, shapes.PLAIN, strict=True)]
        assert np.mean(is_correct) >= 0.9
