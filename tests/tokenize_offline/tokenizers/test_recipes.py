"""From a folder to packs, a trained model and its samples, with other tokenizers than ours."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import nextscale
from nextscale.examples.demo import shapes
from nextscale.examples.demo.model import export_model
from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.segments import Image as Codes
from nextscale.lab.evaluate.compare_tokenizers import compare_tokenizers
from nextscale.pipelines.mixtures.recipe import Mixture, MixtureComponent
from nextscale.tokenize_offline.protocol import parse_tokenizer, tokenizer_id
from nextscale.tools.commands.cli import main
from tests.pipelines.conftest import stored_mixture

pytestmark = [pytest.mark.integration]

MOSAIC = "tests.tokenize_offline.tokenizers.mosaic:Mosaic"
MODEL = {"hidden_size": 16, "intermediate_size": 16, "num_layers": 1, "num_heads": 2}


def run_recipe(folder, photos, tokenizer, level, until="train", dataset="photos"):
    (folder / "images").mkdir(exist_ok=True)
    for name in ("chelsea", "coffee"):  # Both get the aspect ratio 3:2.
        Image.open(photos / f"{name}.png").resize((600, 400)).save(folder / f"images/{name}.png")
        (folder / f"images/{name}.txt").write_text(f"A photograph of {name}.")
    recipe = nextscale.ImageRecipe(
        dataset=dataset,
        workspace=folder / "workspace",
        sources=[{"name": "mine", "kind": "folder", "path": str(folder / "images")}],
        scores=(),
        captions={"operator": {"engine": "given"}},
        documents={"level": level, "max_cropped": 0.5},  # Some tokenizers only have squares.
        tokenizer=tokenizer,
        tokenize={"operator": {"level": level}, "pool": {"workers": 1}},
        pack={"packing": {"tokens_per_pack": 5000}},
        train={"steps": 1, "zero_stage": 0, "restrict_text_vocabulary": True, "model": MODEL},
    )
    return recipe, nextscale.run(recipe, until=until)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("name", "level", "size"),
    [
        ("var", 256, (256, 256)),
        ("infinity", 256, (224, 336)),
        ("tokenflow_siglip", 384, (384, 384)),
    ],
)
def test_a_recipe_packs_trains_and_samples_with_a_published_tokenizer(
    narrow, tmp_path, photos, name, level, size
):
    recipe, result = run_recipe(tmp_path, photos, narrow(name), level)
    packs = nextscale.open_packs(result.packs)
    schedule = recipe.tokenizer.schedules.nearest(2, 3, level)
    # Both photos have the tokenizer's schedule for their aspect ratio, and their inputs have noise.
    images = [s for d in packs[0].documents for s in d.segments if isinstance(s, Codes)]
    assert [image.schedule for image in images] == [schedule] * 2
    assert (images[0].input_codes != images[0].target_codes).any()

    # The packs alone give the features of the tokenizer.
    codes = torch.from_numpy(images[0].input_codes)[None]
    network = recipe.tokenizer.load("cpu")
    pack_features, tokenizer_features = (
        codebook.accumulate(codes, schedule.grids)[-1]
        for codebook in (nextscale.load_codebook(packs), network.codebook)
    )
    assert pack_features.equal(tokenizer_features)

    # The exported model samples images with this tokenizer, and rejects another tokenizer.
    folder = export_model(recipe)
    assert str(schedule) in json.loads((folder / "config.json").read_text())["schedules"]
    [image] = nextscale.TrainedModel(folder, recipe.tokenizer).draw(["A"], aspect="3:2", guidance=1)
    assert image.shape == (*size, 3)
    with pytest.raises(ConfigError, match=f"{tokenizer_id(recipe.tokenizer)}, not nextscale-"):
        nextscale.TrainedModel(folder, "nextscale")


def test_a_mixture_rejects_tokens_of_different_tokenizers(tmp_path, photos):
    # The datasets "a" and "b" are tokenized at level 64 in one workspace, with different
    # tokenizers.
    recipes = [
        run_recipe(tmp_path, photos, tokenizer, 64, "tokenize", name)[0]
        for name, tokenizer in (("a", "nextscale"), ("b", MOSAIC))
    ]
    components = tuple(MixtureComponent(name=n, tokens=f"{n}-64", share=1) for n in "ab")
    first_id, second_id = (tokenizer_id(recipe.tokenizer) for recipe in recipes)
    with pytest.raises(ConfigError, match=f"{second_id}, but tokens/a-64 has {first_id}"):
        stored_mixture(Mixture(name="both", workspace=recipes[0].workspace, components=components))


@pytest.mark.nightly
def test_a_model_learns_colours_and_positions_as_bits(tmp_path, capsys):
    shapes.write_shapes(tmp_path / "images", 4)
    overrides = [
        f"workspace={tmp_path}/workspace",
        f"sources.shapes.path={tmp_path}/images",
        f"tokenizer={MOSAIC}",
        "hold_out=0",
        "documents={level: 64}",
        "tokenize={operator: {level: 64}}",
        "pack.packing.tokens_per_pack=600",
        "train.steps=400",
        "train.prompts=[]",
        "train.model.num_layers=2",
    ]
    recipe = nextscale.load_recipe("demo_model", overrides)
    nextscale.run(recipe)
    model = nextscale.TrainedModel(export_model(recipe), MOSAIC)
    prompts = [scene.caption for scene in shapes.SEEN]
    # At least 85% of the drawn images have the colour and the position of their prompt.
    assert np.mean(shapes.check(model.draw(prompts), prompts)["colour_and_position"]) >= 0.85

    # The commands that read packs also work with this tokenizer.
    for command in (
        ["packs", "verify", "shapes-64", "--workspace", recipe.workspace],
        ["packs", "inspect", "shapes-64", "--workspace", recipe.workspace, "--tokenizer", MOSAIC],
        ["report", "demo_model", *overrides, "--images", "2"],
    ):
        assert main(command) == 0, capsys.readouterr().err


@pytest.mark.nightly
def test_the_comparison_reports_the_size_and_quality_of_each_tokenizer(
    narrow, tmp_path, photos, siglip2
):
    recipe, _ = run_recipe(tmp_path, photos, "nextscale", 256, "curate")
    other_tokenizers = [parse_tokenizer(narrow("var")), parse_tokenizer(MOSAIC)]
    lines = compare_tokenizers(
        # The comparison selects no ids, and takes up to 12 random images with the seed 0.
        recipe,
        other_tokenizers,
        (),
        12,
        0,
        recipe.storage.path(f"report-{recipe.dataset}-codes.html"),
    )
    # Lines 2 to 4 are the table's rows. Each starts with a tokenizer's id, such as "var-<hash>".
    rows = {line.split("-")[0]: line.replace(",", "").split()[1:] for line in lines[2:5]}
    counts = {name: row[:3] for name, row in rows.items()}
    # The columns are pixels, codes and bits. Both tokenizers have 12 bits per code.
    assert counts["nextscale"] == ["256", "900", "10800"]
    assert counts["var"] == ["256", "680", "8160"]
    # VAR has random weights here, so it has the lowest PSNR, SSIM and similarity.
    for column in (3, 4, 5):
        assert float(rows["var"][column]) < min(
            float(rows[n][column]) for n in ("nextscale", "mosaic")
        )
    # Each of the two photos appears as the original and as three reconstructions.
    # The last line ends with the path of the HTML page.
    assert Path(lines[-1].split()[-1]).read_text().count("<img") == 2 * 4
