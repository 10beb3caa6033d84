"""``nextscale train`` from an exported model to an exported model, and its page."""

import json
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import yaml

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.sequence.segments import stored_input_codes
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import HELD_OUT
from nextscale.infra.tables.records import Part, TableRecord, save_record
from nextscale.infra.training.log import read_log
from nextscale.lab.reinforce.prompts import Prompts
from nextscale.lab.reinforce.reinforce import EncodedPrompts
from nextscale.lab.sampling.trained_model import PromptEncoder
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.tools.commands.cli import main
from nextscale.trainer.export import read_model_metadata
from tests.event_files import curve, image_steps, read_curves, read_images


@pytest.fixture
def recipe(exported_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    module = ModuleType("my_rewards")
    code = "def red(images, prompts):\n    return {'red': [i[..., 0].mean() for i in images]}\n"
    exec(code, module.__dict__)
    monkeypatch.setitem(sys.modules, "my_rewards", module)
    (tmp_path / "prompts.txt").write_text("A <b>fox</b>\n\nA cat\n")
    settings = {
        "kind": "reinforce",
        "model": str(exported_model),
        "prompts": str(tmp_path / "prompts.txt"),
        "rewards": [{"function": "my_rewards:red", "weights": {"red": 0.1}}],
        "output": str(tmp_path / "run"),
        "steps": 2,
        "level": 64,
        "trained_scales": 2,
        "group_size": 2,
        "micro_batches": 1,
        "zero_stage": 0,
        "num_threads": 1,
    }
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump(settings))
    return tmp_path / "recipe.yaml"


def test_a_run_exports_a_model_and_logs_rewards_and_images(
    recipe: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["train", str(recipe)]) == 0
    run = recipe.parent / "run"
    printed = capsys.readouterr().err
    assert f"{run}/model-00000002" in printed
    assert f"tensorboard --logdir {run}" in printed
    assert read_model_metadata(run / "model-00000002").step == 2

    # Both prompts are sampled before the first step and after the last.
    assert image_steps(run) == {"samples/01_A_b_fox_b": [0, 2], "samples/02_A_cat": [0, 2]}
    # A sample is a grid of 2 x 4 images at level 64.
    assert read_images(run)["samples/02_A_cat"][0][1].shape == (2 * 64, 4 * 64, 3)

    # The TensorBoard curves match the log file.
    log = read_log(f"{run}/log.jsonl")
    curves = read_curves(run)
    assert curves["reward/weighted_sum"] == curve((e["step"], e["reward"]) for e in log)
    assert curves["reward_by_name/red"] == curve((e["step"], e["rewards"]["red"]) for e in log)
    assert curves["policy/kl_divergence"] == curve((e["step"], e["divergence"]) for e in log)


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("prompts=missing.txt", "prompts missing.txt is neither a text file nor a table"),
        ("rewards=[]", "rewards is empty"),
        ("rewards=[{function: 'my_rewards:blue', weights: {b: 1}}]", "does not define `blue`"),
        ("rewards=[{base_url: 'http://127.0.0.1:9', weights: {b: 1}}]", "cannot connect"),
        ("aspect=wide", "aspect is 'wide'"),
        ("level=300", "level is 300: choose 64, 128"),
        ("trained_scales=5", "trained_scales is 5: the images have 1 to 4 scales"),
        ("model=missing", "missing/config.json is not readable"),
    ],
)
def test_mistakes_are_reported_before_the_first_step(
    recipe: Path, capsys: pytest.CaptureFixture[str], override: str, message: str
) -> None:
    assert main(["train", str(recipe), override]) == 2
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 1
    assert not (recipe.parent / "run").exists()


def save_table(storage: Storage, table: str, rows: list[dict[str, Any]], schema: pa.Schema) -> str:
    key = schema.names[0]
    metadata = {"level": 64}
    storage.write_part(f"{table}/0.parquet", pa.Table.from_pylist(rows, schema), schema, key)
    save_record(storage, TableRecord(table, "", "", key, (Part("0.parquet", len(rows)),), metadata))
    return storage.path(table)


def test_a_prompt_is_the_part_of_a_training_document_before_its_first_target(
    tmp_path: Path,
) -> None:
    def text(value: str) -> dict[str, object]:
        return {"kind": "text", "text": value}

    target = {"kind": "image", "role": "target", "image": b"out", "height": 32, "width": 64}
    condition = target | {"role": "condition", "image": b"in"}
    documents = [
        [text("A fox."), target],
        [condition, text("What is it?")],
        [text("One"), text(" cat."), target, text("More")],
        [condition, condition, text("Merge."), target, condition, text("Again."), target],
        [text("Held out."), target],
        [target],
        None,
    ]
    rows = [
        {"doc_id": str(i), "sample_ids": ["x", f"s{i}"], "segments": segments}
        for i, segments in enumerate(documents)
    ]
    storage = Storage(str(tmp_path))
    table = save_table(storage, "documents/demo", rows, DOCUMENTS)
    save_table(storage, "held_out/demo", [{"sample_id": "s4", "role": "validation"}], HELD_OUT)
    (tmp_path / "lines.txt").write_text("a\nb\n")
    prompts = Prompts([table, f"{tmp_path}/lines.txt"], 64)
    # The two sources alternate, and the shorter one repeats.
    assert [prompts[i].text for i in range(1, len(prompts), 2)] == ["a", "b", "a"]
    # Only documents 0, 2 and 3 are prompts. An edit also gets the size of its target.
    assert sorted((prompts[i] for i in range(0, len(prompts), 2)), key=lambda p: p.text) == [
        (["A fox."], None),
        ([b"in", b"in", "Merge."], (32, 64)),
        (["One", " cat."], None),
    ]
    with pytest.raises(ConfigError, match="has inputs of resolution 64, but level is 128"):
        Prompts([table], 128)
    with pytest.raises(ConfigError, match="has no training document with a text"):
        Prompts([save_table(storage, "documents/captions", rows[1:2], DOCUMENTS)], 64)


@pytest.mark.nightly
def test_edits_reach_the_model_and_the_rewards(
    recipe: Path, exported_model: Path, photos: Path, tmp_path: Path
) -> None:
    # Build a table with one editing document.
    for name, photo in (("in.png", "chelsea.png"), ("out.png", "coffee.png")):
        Storage(str(tmp_path)).write(f"pairs/{name}", (photos / photo).read_bytes())
    pair = {"a": "in.png", "b": "out.png", "instruction": "Add a cup."}
    (tmp_path / "pairs/t.jsonl").write_text(json.dumps(pair))
    source = {"name": "s", "kind": "pairs", "path": f"{tmp_path}/pairs"}
    tree = {"media": "pair", "dataset": "edits", "workspace": f"{tmp_path}/w"}
    tree |= {"sources": [source | {"columns": {"images": ["a", "b"]}}], "documents": {"level": 64}}
    edits = build_recipe(tree)
    documents = curate(edits)
    tables = (edits.storage.read_table(documents.path(n)) for n in range(len(documents.parts)))
    [[input_image, _, target]] = pa.concat_tables(tables)["segments"].to_pylist()

    # Train on text prompts and on this table, with a separate reward for each.
    calls = []

    def distance(images, prompts, inputs):
        calls.append((images[0].shape, prompts[0], inputs[0]))
        pairs = zip(images, inputs, strict=True)
        return {"distance": [np.abs(image / 255 - first / 255).mean() for image, [first] in pairs]}

    sys.modules["my_rewards"].distance = distance
    table = edits.storage.path("documents/edits")
    overrides = [
        f"prompts=[{tmp_path}/prompts.txt, {table}]",
        "rewards=[{function: 'my_rewards:red', weights: {red: 1}, applies_to: without_inputs}, "
        "{function: 'my_rewards:distance', weights: {distance: -1}, applies_to: with_inputs}]",
    ]
    assert main(["train", str(recipe), *overrides]) == 0

    # The edit's reward gets an image of the target's size, the instruction and the input image.
    [(shape, prompt, [first])] = calls
    assert (shape, prompt) == ((target["height"], target["width"], 3), "Add a cup.")
    assert shape[0] < shape[1]
    assert np.array_equal(first, decode(input_image["image"]).rgb)
    assert all(step["gradient_norm"] > 0 for step in read_log(f"{tmp_path}/run/log.jsonl"))
    assert "samples/02_Add_a_cup_input_1" in read_images(tmp_path / "run")

    # The prompt has the tokens with which the document is packed for training.
    tokenized = build_recipe(tree | {"tokenize": {"operator": {"level": 64}}})
    for phase in token_phases(tokenized, documents):
        materialize(edits.storage, phase)
    with catalog.connect(edits.storage) as con:
        [(stored,)] = con.execute("SELECT token_segments FROM tokens").fetchall()
    image, instruction, output, _ = stored  # the last one ends the document
    segments, schedule = EncodedPrompts(
        Prompts([table], 64), PromptEncoder(exported_model), 64, False
    )[0]
    assert segments[0].input_codes.tolist() == stored_input_codes(image).tolist()
    assert (segments[0].role, segments[1].ids.tolist()) == ("condition", instruction["text_ids"])
    assert str(schedule) == output["schedule"]
