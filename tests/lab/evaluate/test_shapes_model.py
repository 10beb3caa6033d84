"""From image files to a model that follows prompts: the shapes of `make demo-model` at level 64.

The model has the rotary base of Qwen2.5, with which contiguous sections of frequencies cannot
distinguish left from right.
"""

import json
import random
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from safetensors.torch import load_file, save_file

import nextscale
from nextscale.examples.demo import shapes
from nextscale.examples.demo.model import export_model
from nextscale.tools.commands.cli import main
from tests.event_files import image_steps

pytestmark = pytest.mark.nightly

SCENES = shapes.PLAIN


@pytest.fixture(scope="module")
def overrides(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shapes")
    shapes.write_shapes(folder / "images", 6)
    for file in sorted((folder / "images").iterdir())[:240]:  # a third has a copy
        shutil.copy(file, file.with_name(f"copy-{file.name}"))
    return [
        f"workspace={folder}/workspace",
        f"sources.shapes.path={folder}/images",
        "hold_out=0.1",
        "scores.files.pool.workers=1",
        "documents={level: 64, inversion: 0.25}",
        "tokenize={operator: {level: 64}}",
        "pack.packing.tokens_per_pack=500",
        "train.steps=400",
        "train.checkpoint_every=200",
        "train.model.num_layers=2",
        "train.model.rope_theta=1e6",
        "evaluate.num_images=20",
        "evaluate.num_training_images=64",
    ]


@pytest.fixture(scope="module")
def recipe(overrides):
    recipe = nextscale.load_recipe("demo_model", overrides)
    nextscale.run(recipe)
    return recipe


@pytest.fixture(scope="module")
def folder(recipe):
    return export_model(recipe)


@pytest.fixture(scope="module")
def model(folder):
    return nextscale.TrainedModel(folder)


def test_images_have_the_colour_and_the_position_of_their_prompt(model):
    # With one image per scene, the measured share would have an error of 7 points.
    scenes = [*SCENES] * 4
    prompts = [scene.caption for scene in scenes]
    is_correct = shapes.check(model.draw(prompts), prompts)
    assert np.mean(is_correct["colour"]) >= 0.85

    # Each axis is checked separately, so that one cannot hide a failure of the other.
    for axis in ("left", "right"), ("top", "bottom"):
        on_axis = [scene.position in axis for scene in scenes]
        assert np.mean(np.array(is_correct["position"])[on_axis]) >= 0.85


def test_captions_name_the_colour_and_the_position_of_new_images(model):
    images = [shapes.draw(scene, random.Random(-1)) for scene in SCENES]
    captions = [caption.split() for [caption] in model.generate(images, mode="text")]
    pairs = zip(SCENES, captions, strict=True)
    # At least 85% of the captions must contain both the colour and the position.
    assert np.mean([{s.colour, s.position} <= {*words} for s, words in pairs]) >= 0.85


@pytest.mark.parametrize("mode", ["reason", "interleaved"])
def test_the_model_completes_a_prompt_draws_it_and_ends(model, mode):
    for start, (rest, image) in zip(
        ["a red circle on", "a white"],
        model.generate(["a red circle on", "a white"], mode=mode),
        strict=True,
    ):
        assert start + rest in [scene.caption for scene in shapes.SCENES]
        assert image.shape == (64, 64, 3)


def test_the_command_samples_a_file_of_prompts_and_captions(folder, tmp_path, capsys):
    prompts = ["a white square on the left", "a black circle at the top"]
    (tmp_path / "prompts.txt").write_text("\n".join(prompts))
    options = ["--prompts", str(tmp_path / "prompts.txt"), "--guidance", "1,2", "--images", "2"]
    assert main(["model", "sample", str(folder), *options, "--output", str(tmp_path)]) == 0
    paths = capsys.readouterr().out.split()
    # `--images 2` writes two images per prompt, each with the prompt in its PNG metadata.
    for path, prompt in zip(paths, np.repeat(prompts, 2), strict=True):
        with Image.open(path) as image:
            assert image.text["prompt"] == prompt

    # The model captions the first image.
    assert main(["model", "sample", str(folder), "--image", paths[0]]) == 0
    assert capsys.readouterr().out.startswith("a white ")

    # A repeated command reuses the file name, and only a different image gets another name.
    first_image = Path(paths[0]).read_bytes()
    for extra_options in ([], ["--temperature", "5"]):
        assert (
            main(
                [
                    "model",
                    "sample",
                    str(folder),
                    *options,
                    "--output",
                    str(tmp_path),
                    *extra_options,
                ]
            )
            == 0
        )
        assert (capsys.readouterr().out.split()[0] == paths[0]) == (not extra_options)
    assert Path(paths[0]).read_bytes() == first_image


def test_held_out_samples_and_their_copies_are_not_in_the_training_packs(recipe, overrides, capsys):
    rows = nextscale.connect(recipe).sql("""
        SELECT pack_set, list(DISTINCT sha256) FROM pack_plan JOIN documents USING (doc_id)
        JOIN scores ON sample_id = sample_ids[1] GROUP BY ALL
    """)
    hashes_by_pack_set = {name: set(hashes) for name, hashes in rows.fetchall()}
    assert hashes_by_pack_set["shapes-64"].isdisjoint(hashes_by_pack_set["shapes-64-validation"])
    # The fixture draws 6 images of each of 60 scenes, and copies have the same hash.
    packed = hashes_by_pack_set["shapes-64"] | hashes_by_pack_set["shapes-64-validation"]
    copies = nextscale.connect(recipe).sql("""
        SELECT sha256 FROM held_out JOIN scores USING (sample_id)
        WHERE role IN ('related', 'uncertain_copy')
    """)
    copy_hashes = {sha256 for [sha256] in copies.fetchall()}
    assert copy_hashes.isdisjoint(hashes_by_pack_set["shapes-64"])
    assert len(packed | copy_hashes) == 360
    # `hold_out=0.1` selects at random, so the size of the validation set is only roughly known.
    assert 25 < len(hashes_by_pack_set["shapes-64-validation"]) < 75
    for name in hashes_by_pack_set:
        assert main(["packs", "verify", name, "-w", recipe.workspace]) == 0

    # Another share of held-out samples makes the table out of date.
    assert main(["status", "demo_model", *overrides, "hold_out=0.2"]) == 0
    assert "for held_out/shapes" in capsys.readouterr().out


def test_images_that_the_model_has_drawn_can_be_inputs(model):
    for aspect in ("7:5", "16:9", "1:3"):
        [image] = model.draw(["a red square on the left"], aspect=aspect)
        assert model.decode_image(model.encode_image(image)).shape == image.shape


def test_checkpoints_have_validation_losses_and_images(folder):
    steps = map(json.loads, (folder.parent / "log.jsonl").read_text().splitlines())
    # The training has 400 steps, with a checkpoint every 200.
    first_loss, second_loss = (step["validation"]["loss"] for step in steps if step["validation"])
    assert second_loss < first_loss
    # Each of the recipe's 3 prompts has an image at both checkpoints.
    assert [len(steps) for steps in image_steps(folder.parent).values()] == [2] * 3


def test_evaluate_writes_measures_with_intervals(recipe, overrides, folder):
    assert main(["model", "evaluate", str(folder), "demo_model", *overrides, "--name", "tiny"]) == 0
    query = "SELECT name, [low, value, high] FROM evaluations WHERE model = 'tiny'"
    results = dict(nextscale.connect(recipe).sql(query).fetchall())
    assert all(low <= value <= high for low, value, high in results.values())
    assert {"loss/task/i2t", "loss/source/shapes", "loss/scale/04"} <= results.keys()

    # Indices 0, 1 and 2 select the lower bound, the value and the upper bound of a measure.
    assert results["loss_rise_with_wrong_caption/all/"][0] > 0
    # Guessing one of the four positions would score 0.25.
    assert results["position/images/generated"][1] > 0.5

    # Real images are closer to the data than generated ones, and the intervals do not overlap.
    assert results["mmd/images/real"][2] < results["mmd/images/generated"][0]
    assert (
        results["nearest_training_cosine/images/real"][0]
        > results["nearest_training_cosine/images/generated"][2]
    )

    # The page has at least two images for each of the `evaluate.num_images` = 20 examples.
    assert recipe.storage.read("evaluation-tiny.html").count(b"<img") >= 2 * 20


def test_evaluate_asks_before_it_replaces_other_results(
    recipe, overrides, folder, tmp_path, capsys
):
    def evaluate(model, *options):
        sizes = [f"evaluate.num_{name}=4" for name in ("images", "documents", "training_images")]
        return main(["model", "evaluate", str(model), "demo_model", *overrides, *sizes, *options])

    original_model, changed_model = (
        shutil.copytree(folder, tmp_path / name / "model") for name in "ab"
    )
    weights = load_file(changed_model / "model.safetensors")
    save_file({name: 0.9 * w for name, w in weights.items()}, changed_model / "model.safetensors")

    # The same evaluation may be repeated.
    assert [evaluate(original_model), evaluate(original_model)] == [0, 0]
    page = recipe.storage.read("evaluation-model.html")

    # Other weights or another seed under the same name need --yes.
    assert [evaluate(changed_model), evaluate(original_model, "--seed", "1")] == [2, 2]
    errors = capsys.readouterr().err
    assert "--yes" in errors
    assert "--name" in errors
    assert recipe.storage.read("evaluation-model.html") == page
    assert evaluate(changed_model, "--yes") == 0
    assert recipe.storage.read("evaluation-model.html") != page


@pytest.mark.parametrize(
    ("benchmark", "file", "content", "expected", "side"),
    [
        ("geneval", "all.jsonl", '{"prompt": "a red square"}', "00000/samples/0003.png", 64),
        ("dpg", "posescript4.txt", "a red square\n", "posescript4.png", 128),
        ("wise", "time.json", '[{"Prompt": "a red square", "prompt_id": 401}]', "401.png", 64),
    ],
)
def test_images_are_written_in_the_folder_layout_of_each_benchmark(
    folder, tmp_path, benchmark, file, content, expected, side
):
    """`side` is the size of the written file, which is a 2 x 2 grid of images for DPG-Bench."""
    (tmp_path / file).write_text(content)
    command = [
        "model",
        "evaluate",
        str(folder),
        "--benchmark",
        benchmark,
        "--output",
        str(tmp_path / "out"),
    ]
    assert main([*command, "--prompts", str(tmp_path / "missing")]) == 2
    prompts = tmp_path / file if benchmark == "geneval" else tmp_path
    assert main([*command, "--prompts", str(prompts)]) == 0
    # The folder already contains images of another seed.
    assert main([*command, "--prompts", str(prompts), "--seed", "9"]) == 2
    with Image.open(tmp_path / "out" / expected) as image:
        assert image.size == (side, side)
