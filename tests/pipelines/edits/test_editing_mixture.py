"""The recipe `edits`: four datasets in their published layouts become packs, and a model edits."""

import csv
import io
import json
import tarfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml
from PIL import Image, ImageDraw, ImageOps

from nextscale.infra.sql import catalog
from nextscale.infra.tables.records import load_record
from nextscale.operators.web import http_images
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import check, curate
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.tools.commands.cli import main
from tests.misbehaving_server import Server, misbehaving_server
from tests.pipelines.projects import stored_pack_table

Edit = Callable[[Image.Image], Image.Image]
SIZE = (512, 512)
SCORES = ("edit_followed", "edit_preserved", "edit_natural")


def add_ball(image: Image.Image) -> Image.Image:
    image = image.copy()
    ImageDraw.Draw(image).ellipse((160, 160, 352, 352), "red")
    return image


EDITS: Mapping[str, tuple[str, Edit]] = {
    "uniworld": ("Add a red ball.", add_ball),
    "realedit": ("Make it black and white.", lambda image: image.convert("L").convert("RGB")),
    "sharegpt4o": ("Invert the colours.", ImageOps.invert),
    "synthetic": (
        "Paint it in sepia.",
        lambda i: ImageOps.colorize(i.convert("L"), "#200", "#fec"),
    ),
}


def png(image: Image.Image) -> bytes:
    file = io.BytesIO()
    image.save(file, "PNG")
    return file.getvalue()


def write_datasets(root: Path, photos: list[Path], server: Server) -> None:
    """Write a dataset per edit, with a pair per photo. The server has the images of RealEdit."""
    pairs: dict[str, list[tuple[bytes, bytes]]] = {name: [] for name in EDITS}
    for path in photos:
        image = ImageOps.fit(Image.open(path).convert("RGB"), SIZE)
        for name, (_, edit) in EDITS.items():
            pairs[name].append((png(image), png(edit(image))))
    texts = {name: text for name, (text, _) in EDITS.items()}

    uniworld = root / "uniworld"
    (uniworld / "data/imgedit/add").mkdir(parents=True)
    (uniworld / "json").mkdir()
    (uniworld / "data.txt").write_text("data/imgedit/add,json/add.json,true\n")
    chats = []
    for number, images in enumerate(pairs["uniworld"]):
        names = [f"{number}_{side}.png" for side in ("input", "output")]
        for name, data in zip(names, images, strict=True):
            (uniworld / "data/imgedit/add" / name).write_bytes(data)
        question = {"from": "human", "value": f"<image>\n{texts['uniworld']}"}
        chats.append({"image": names, "conversations": [question, {"from": "gpt", "value": ""}]})
    (uniworld / "json/add.json").write_text(json.dumps(chats))

    (root / "realedit").mkdir()
    with (root / "realedit/RealEdit_train_split_urls.csv").open("w", newline="") as file:
        table = csv.writer(file)
        table.writerow(["input_image_name", "input_url", "instruction", "edited_image_1_url"])
        for number, images in enumerate(pairs["realedit"]):
            paths = [f"/{number}-{side}.png" for side in ("input", "output")]
            server.images |= dict(zip(paths, images, strict=True))
            urls = [f"{server.url}{path}" for path in paths]
            table.writerow([f"{number}.png", urls[0], texts["realedit"], urls[1]])

    (root / "sharegpt4o").mkdir()
    rows = []
    with tarfile.open(root / "sharegpt4o/text_and_image_to_image_part_0.tar", "w") as tar:
        for number, images in enumerate(pairs["sharegpt4o"]):
            names = [f"image/v2v_{number}_{side}.png" for side in (0, 1)]
            for name, data in zip(names, images, strict=True):
                member = tarfile.TarInfo(name)
                member.size = len(data)
                tar.addfile(member, io.BytesIO(data))
            row = {"input_image": names[:1], "output_image": names[1]}
            rows.append(row | {"input_prompt": texts["sharegpt4o"]})
    (root / "sharegpt4o/text_and_image_to_image.json").write_text(json.dumps(rows))

    (root / "synthetic").mkdir()
    with (root / "synthetic/edits.jsonl").open("w") as lines:
        for number, images in enumerate(pairs["synthetic"]):
            names = [f"{number}_{side}.png" for side in ("input", "output")]
            for name, data in zip(names, images, strict=True):
                (root / "synthetic" / name).write_bytes(data)
            row = {"input": names[0], "output": names[1], "instruction": texts["synthetic"]}
            lines.write(json.dumps(row | {"type": "style"}) + "\n")


def overrides(root: Path, workspace: Path, judge_url: str) -> list[str]:
    """Return what a user changes to run the recipe on these files and without a GPU."""
    return [
        f"workspace={workspace}",
        *(f"sources.{name}.path={root / name}" for name in EDITS),
        # These synthetic edits already have their outputs. test_generate_edits.py creates some.
        "sources.synthetic.columns={images: [input, output], instruction: instruction}",
        "generate=null",
        "downloads.operator={allow_private: true}",
        "scores.judge.operators=[{use: judge, prompt: judge_edit.txt, model: m, "
        f"images: [input_image, image], base_url: '{judge_url}'}}]",
        "decide.balance=null",
        "documents.level=256",
        "tokenizer=nextscale",
        "tokenize={operator: {level: 256}}",
        "pack.packing.tokens_per_pack=4096",
    ]


@pytest.fixture
def server() -> Iterator[Server]:
    http_images._ROBOTS.clear()
    with misbehaving_server({}) as server:
        yield server


@pytest.mark.nightly
def test_four_published_datasets_train_a_model_that_edits_an_image(
    photos: Path,
    server: Server,
    endpoint: tuple[str, list[Any]],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    # Curate one edit of each dataset, with a judge that gives the best scores.
    url, answers = endpoint
    answers.append(json.dumps({"reasons": "Good.", **dict.fromkeys(SCORES, 5)}))
    write_datasets(tmp_path, [photos / "coffee.png"], server)
    recipe: Any = load_recipe("edits", overrides(tmp_path, tmp_path / "workspace", url))
    check(recipe)
    documents = curate(recipe, materialize)
    with catalog.connect(recipe.storage) as con:
        rows = con.execute("SELECT source, status, reason FROM results ORDER BY source").fetchall()
        assert rows == [(name, "kept", None) for name in sorted(EDITS)]
        instructions = con.execute("SELECT segments[2].text FROM documents").fetchall()
        assert sorted(instructions) == sorted((text,) for text, _ in EDITS.values())

    # Tokenize and pack the documents.
    [phase] = token_phases(recipe, documents)
    materialize(recipe.storage, stored_pack_table(recipe, materialize(recipe.storage, phase)))
    packs = load_record(recipe.storage, f"packs/{recipe.tokens_name}")
    assert packs is not None

    # Train a tiny model for one step, and export it.
    model = {"hidden_size": 32, "intermediate_size": 32, "num_layers": 1, "num_heads": 2}
    train = {
        "kind": "decoder_training",
        "packs": recipe.storage.path(f"packs/{recipe.tokens_name}"),
        "output": str(tmp_path / "run"),
        "steps": 1,
        "restrict_text_vocabulary": True,
        "model": model | {"num_kv_heads": 1, "head_dim": 16},
    }
    (tmp_path / "train.yaml").write_text(yaml.safe_dump(train))
    assert main(["train", str(tmp_path / "train.yaml")]) == 0
    [checkpoint] = (tmp_path / "run/checkpoints").glob("step-*")
    assert main(["model", "export", str(checkpoint), str(tmp_path / "model")]) == 0
    capsys.readouterr()

    # Edit an image with the model.
    image = str(photos / "rocket.jpg")
    output = str(tmp_path / "edited")
    arguments = ["--image", image, "--output", output, "--device", "cpu", "--guidance", "3"]
    assert main(["model", "sample", str(tmp_path / "model"), "Add a red ball.", *arguments]) == 0
    with Image.open(capsys.readouterr().out.strip()) as edited:
        # The output is in landscape format, like the input.
        assert edited.width > edited.height >= 192
