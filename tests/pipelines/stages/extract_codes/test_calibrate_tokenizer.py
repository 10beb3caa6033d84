"""The tokenizer `latent` with a user's autoencoder, together with the other features."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from PIL import Image

import nextscale
from nextscale.examples.demo.model import export_model
from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import Schedules
from nextscale.infra.training.log import read_log
from nextscale.pipelines.mixtures.dag import mix
from nextscale.pipelines.recipes import recipe as recipe_module
from nextscale.tokenize_offline.codes import to_unit
from nextscale.tokenize_offline.latent.network import AutoencoderNetwork
from nextscale.tokenize_offline.tokenizers.latent import Latent
from nextscale.tools.commands.cli import main
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.train import train as train_model
from tests.pipelines import mixture_datasets as data
from tests.tokenize_offline.tokenizers.autoencoders import write_autoencoder

TOKENIZER = {"use": "latent", "model": "vae", "bits": 64}
MODEL = {"hidden_size": 16, "intermediate_size": 16, "num_layers": 1, "num_heads": 2}
TRAIN = {"steps": 1, "zero_stage": 0, "restrict_text_vocabulary": True, "model": MODEL}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in data.SOURCES:
        Path(name).mkdir()
    write_autoencoder(Path("vae"))
    data.write_photos(range(20))


@pytest.fixture
def encoded(monkeypatch):
    """The number of images in each call of the encoder."""
    counts = []
    encode = AutoencoderNetwork.encode

    def count(network, pixels):
        counts.append(len(pixels))
        return encode(network, pixels)

    monkeypatch.setattr(AutoencoderNetwork, "encode", count)
    return counts


def calibrations():
    return [path.read_bytes() for path in Path("workspace/calibrations").iterdir()]


@pytest.mark.nightly
@pytest.mark.usefixtures("without_summaries")
def test_growth_and_removals_do_not_change_the_calibration(encoded, capsys):
    recipe = data.write_recipe("photos", tokenizer=TOKENIZER)
    assert [main(["status", recipe]), main(["pack", recipe])] == [0, 0]
    assert sum(encoded) == 20 + 20  # Calibrating and tokenizing each encode the 20 photos.
    assert "demonstrations" not in capsys.readouterr().err
    first_calibrations = calibrations()

    # The dataset grows by three photos, loses one, and moves to another folder.
    data.write_photos(range(20, 23))
    for command in (
        ["pack", recipe],
        ["forget", recipe, "--where", "key = '3.png'", "--verify"],
        ["workspace", "gc", "--days", "0", "-w", recipe],
        ["pack", recipe],
        ["packs", "verify", recipe],
    ):
        assert main(command) == 0, capsys.readouterr().err
    shutil.move("workspace", "moved")
    assert main(["pack", recipe, "workspace=moved"]) == 0
    shutil.move("moved", "workspace")
    # Only the three new photos were encoded in addition.
    assert (sum(encoded), calibrations()) == (43, first_calibrations)
    assert main(["packs", "inspect", recipe]) == 0
    assert "not found" not in capsys.readouterr().out


def test_mistakes_stop_a_run_before_it_tokenizes(encoded):
    recipe = data.write_recipe("photos", tokenizer=TOKENIZER)
    # The rule keeps only the ten photos 0.png to 9.png.
    keep_ten = "decide.rules=[{name: few, keep: length(key) = 5}]"
    with pytest.raises(ConfigError, match="needs 16 images, but documents/photos has 10: add"):
        nextscale.run(nextscale.load_recipe(recipe, [keep_ten]))

    # The given calibration file does not exist.
    with pytest.raises(ConfigError, match="typo is not readable"):
        nextscale.run(nextscale.load_recipe(recipe, ["tokenizer.calibration=typo"]))

    # The autoencoder has no weights.
    Path("vae/diffusion_pytorch_model.safetensors").unlink()
    with pytest.raises(ConfigError, match="it has no diffusion_pytorch_model"):
        nextscale.run(nextscale.load_recipe(recipe, ["workspace=other"]))

    # No image was encoded, and the last run has not even indexed its source.
    assert not encoded
    assert not Path("other/samples").exists()


@pytest.fixture
def only_low_levels(monkeypatch):
    """Fitting the higher levels would take most of the time."""
    levels = {level: PAPER.levels[level] for level in (64, 128)}
    monkeypatch.setattr(Latent, "schedules", Schedules(levels))


def write_pale_recipe(**changes):
    """Write a dataset of nearly white images, whose calibration does not suit the photos."""
    Path("pale").mkdir()
    for number in range(16):
        Image.new("RGB", (64, 64), (240 + number,) * 3).save(f"pale/{number}.png")
        Path(f"pale/{number}.txt").write_text(f"Empty page number {number}.")
    tree = yaml.safe_load(Path(data.write_recipe("photos", **changes)).read_text())
    tree |= {"dataset": "pale", "sources": [{"name": "pale", "kind": "folder", "path": "pale"}]}
    Path("pale.yaml").write_text(yaml.safe_dump(tree))


@pytest.mark.usefixtures("only_low_levels")
def test_an_unsuitable_calibration_is_reported_with_a_fix_that_works(capsys):
    # The calibration is fitted on nearly white images, and then used for the photos.
    write_pale_recipe(tokenizer=TOKENIZER)
    nextscale.run("pale.yaml", "tokenize")
    assert main(["pack", "photos.yaml"]) == 0
    [path] = Path("workspace/calibrations").absolute().iterdir()
    assert re.search(rf"note: .*{re.escape(str(path))} .* delete ", capsys.readouterr().err)

    # After the file is deleted, the next run calibrates again.
    unsuitable_calibration = path.read_bytes()
    path.unlink()
    assert main(["pack", "photos.yaml"]) == 0
    assert path.read_bytes() != unsuitable_calibration


@pytest.mark.usefixtures("only_low_levels")
def test_a_mixture_calibrates_on_all_components(capsys):
    write_pale_recipe()
    mix(data.write_mixture("all", "pale", "photos", tokenizer=TOKENIZER))
    stderr = capsys.readouterr().err
    # The components have 16 pale images and 20 photos.
    assert " 36 images" in stderr
    # A note about an unsuitable calibration would name its file.
    assert "calibrations/" not in stderr


def test_default_tokenizer_is_latent_and_does_not_replace_bundled_codes(capsys, monkeypatch):
    name = data.write_recipe("photos")
    assert main(["pack", name]) == 0
    monkeypatch.setattr(recipe_module, "DEFAULT_TOKENIZER", Latent())
    assert isinstance(nextscale.load_recipe(name).tokenizer, Latent)
    assert main(["status", name]) == 2
    assert "add the line `tokenizer: nextscale`" in capsys.readouterr().err
    assert main(["pack", name, "tokenizer=nextscale"]) == 0
    assert not re.search(r"tokens/.* rows? in", capsys.readouterr().err)


@pytest.mark.nightly
@pytest.mark.usefixtures("only_low_levels", "without_summaries")
def test_a_mixture_of_all_media_has_one_calibration():
    # Each number is the seed of a different image. The photos have the numbers 0 to 19.
    data.write_edits([(30, 31), (32, 33, 34)])
    data.write_talks([(40,), (41, 42)])
    data.write_pages([(50, 51)])
    data.write_clips([60])
    data.write_texts(range(5))
    for dataset in data.SOURCES:
        data.write_recipe(dataset)
    mixture = data.write_mixture("all", *data.SOURCES, tokenizer=TOKENIZER, split_at_images=True)
    packs = nextscale.open_packs(f"workspace/{mix(mixture).packs.table}")
    assert len(calibrations()) == 1

    # The packs alone give the latents, by which each image is recognised.
    tokenizer = nextscale.load_recipe(data.write_recipe("photos", tokenizer=TOKENIZER)).tokenizer
    with torch.inference_mode():
        pixels = to_unit([np.asarray(data.picture(number)) for number in range(55)])
        known_latents = tokenizer.load(torch.device("cpu")).encode(pixels).flatten(1)
    codebook = nextscale.load_codebook(packs)
    images_by_source = {}
    for document in (document for i in range(len(packs)) for document in packs[i].documents):
        for image in (segment for segment in document.segments if segment.kind == "image"):
            codes = torch.from_numpy(image.input_codes.astype(np.int64))[None]
            # The sum over all scales approximates the latent, so the nearest known one names it.
            features = codebook.accumulate(codes, image.schedule.grids)[-1].flatten(1)
            images_by_source.setdefault(document.source, set()).add(
                int(torch.cdist(features, known_latents).argmin())
            )

    assert images_by_source.pop("clips")
    assert images_by_source.pop("photos") <= {*range(20)}
    assert images_by_source == {"edits": {*range(30, 35)}, "talks": {40, 41, 42}, "pages": {50, 51}}


def brightness(images, prompts):
    return {"brightness": [float(image.mean()) for image in images]}


@pytest.mark.nightly
@pytest.mark.usefixtures("only_low_levels", "without_summaries")
def test_a_model_needs_only_its_folder_and_the_autoencoder():
    train = TRAIN | {"prompts": ["Photo"]}
    recipe = nextscale.load_recipe(data.write_recipe("photos", tokenizer=TOKENIZER, train=train))
    packs = nextscale.run(recipe).packs
    folder = export_model(recipe)
    [expected] = nextscale.TrainedModel(folder, recipe.tokenizer).draw(["A"])

    # Without the workspace, the model draws the same image.
    shutil.copytree(packs, "packs")
    shutil.move(folder, "model")
    shutil.rmtree("workspace")
    assert np.array_equal(nextscale.TrainedModel("model").draw(["A"])[0], expected)

    # A later training stage and reinforcement learning can both start from the folder.
    later_stage = {"kind": "decoder_training", "packs": "packs", "initialise_from": "model"}
    later_stage |= {"output": "later", "restrict_text_vocabulary": False}
    Path("later.yaml").write_text(json.dumps(train | later_stage))
    Path("prompts.txt").write_text("Photo number 1.\n")
    reinforce = {"kind": "reinforce", "model": "model", "prompts": "prompts.txt", "output": "run"}
    reinforce |= {"steps": 1, "level": 64, "trained_scales": 2, "group_size": 2, "zero_stage": 3}
    rewards = [{"function": f"{__name__}:brightness", "weights": {"brightness": 1}}]
    Path("reinforce.yaml").write_text(yaml.safe_dump(reinforce | {"rewards": rewards}))
    assert [main(["train", "later.yaml"]), main(["train", "reinforce.yaml"])] == [0, 0]
    assert read_log("run/log.jsonl")[0]["gradient_norm"] > 0

    # Training is refused if the packs have no codebook.
    next(Path("packs").rglob("codebook.safetensors")).unlink()
    with pytest.raises(ConfigError, match=r"no codebook.*`latent`"):
        train_model(TrainConfig(packs="packs", output="without", steps=1))

    # If the autoencoder has moved, the user must pass its new folder.
    shutil.move("vae", "elsewhere")
    with pytest.raises(ConfigError, match=r"folder vae,.* --tokenizer"):
        nextscale.TrainedModel("model")
    moved_tokenizer = "{use: latent, model: elsewhere}"
    [image] = nextscale.TrainedModel("run/model-00000001", moved_tokenizer).draw(["A"])
    # The model was trained at level 64.
    assert image.shape == (64, 64, 3)


@pytest.mark.integration
@pytest.mark.usefixtures("only_low_levels")
def test_estimate_states_the_time_without_a_gpu(capsys):
    assert main(["estimate", data.write_recipe("photos", tokenizer=TOKENIZER)]) == 0
    assert re.search(r"GPU, tokenizing .*\d cores", capsys.readouterr().out)
    assert len(calibrations()) == 1  # A later run will use this calibration.


@pytest.mark.nightly
@pytest.mark.usefixtures("ray_session")
def test_variants_of_a_comparison_share_the_calibration_and_the_codes():
    data.write_photos(range(20, 40))
    changes = {"tokenizer": TOKENIZER | {"model": str(Path("vae").absolute())}, "hold_out": 0.2}
    changes |= {"scores": [{"name": "files", "operators": ["perceptual_hash"]}]}
    changes |= {"workspace": str(Path("workspace").absolute())}  # for the shared Ray session
    # Each further worker would import PyTorch and the autoencoder's library.
    changes |= {"tokenize": {"operator": {"level": 64}, "pool": {"workers": 1}}}
    evaluate = {"num_images": 4, "num_documents": 4}
    recipe = data.write_recipe("photos", train=TRAIN | {"steps": 4}, evaluate=evaluate, **changes)
    variants = {"baseline": {}, "later": {"decide.rules": [{"name": "a", "keep": "key > '2'"}]}}
    experiment = {"kind": "comparison", "recipe": recipe, "variants": variants, "tokens": 1200}
    # A training reserves most of the session's 4 CPUs, so one process runs them all in turn.
    experiment |= {"seeds": 2, "num_gpus": 0, "num_cpus": 3}
    Path("trial.yaml").write_text(yaml.safe_dump(experiment, sort_keys=False))
    nextscale.compare("trial.yaml")

    # Both variants have used one calibration, and the comparison has results.
    assert len(calibrations()) == 1
    assert data.query("SELECT count(*) FROM comparisons WHERE isfinite(difference)")[0][0] > 0
