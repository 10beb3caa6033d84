"""Complete runs of tiny networks, their records, and errors in recipes."""

import dataclasses
import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from nextscale.infra.config import build, load
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import encode_jpeg
from nextscale.infra.training.distributed import Ranks
from nextscale.lab.tokenizer_training import train as training
from nextscale.lab.tokenizer_training.decoded_images import DecodedImages
from nextscale.lab.tokenizer_training.images import ImageDataset, open_images
from nextscale.lab.tokenizer_training.recipe import TrainTokenizer
from nextscale.lab.tokenizer_training.train import train_tokenizer
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.model import siglip2

RECIPES = Path(__file__).parents[3] / "pipelines/recipes/built_in"
Tree = dict[str, Any]


def recipe(tree: Tree, folder: Path, **changes: Any) -> TrainTokenizer:
    for section in ("tokenizer", "learning"):
        changes[section] = tree[section] | changes.get(section, {})
    return build(
        TrainTokenizer, {"output": str(folder / "out/tokenizer.safetensors")} | tree | changes
    )


@pytest.mark.nightly
@pytest.mark.usefixtures("ssim_of_a_corner", "few_teacher_steps")
def test_evaluation_and_samples_are_recorded_and_do_not_change_the_weights(
    tiny_training: Tree, tmp_path: Path
) -> None:
    log: list[str] = []
    outputs = []
    step_counts = {"branch_steps": 2, "joint_steps": 3, "decoder_steps": 1}
    monitoring: Tree = {"held_out": "chelsea*", "held_out_share": 0.99}
    monitoring |= {"sample_every": 2, "evaluate_every": 3, "frechet": "teacher"}
    # Train on the same two images without and with monitoring. The weights must be equal.
    without_held_out: Tree = {"images": tiny_training["images"][:2]}
    for name, options in (("unwatched", without_held_out), ("watched", monitoring)):
        settings = recipe(tiny_training, tmp_path / name, learning=step_counts, **options)
        qualities = train_tokenizer(settings, log.append)
        outputs.append(load_file(settings.output))
    assert all(torch.equal(outputs[0][name], outputs[1][name]) for name in outputs[0])
    assert [quality.level for quality in qualities] == [256, 512]

    # The record describes the data, the quality and the recipe.
    record = json.loads(Path(settings.output).with_suffix(".training.json").read_text())
    assert record["held_out"] == ["chelsea.png"]
    assert record["trained_on"] == ["coffee.png", "rocket.jpg"]
    assert record["quality"][0]["psnr_db"] == qualities[0].psnr_db
    # Level 256 has 12 scales.
    assert len(record["quality"][0]["psnr_by_scale_db"]) == 12
    assert record["quality"][0]["frechet_features"] == "efficientnet_lite0"
    assert record["recipe"]["tokenizer"]["num_codes"] == 64
    assert any("restarted" in line for line in log)

    # The log contains every step and the evaluation.
    lines = [json.loads(line) for line in (settings.folder / "log.jsonl").read_text().splitlines()]
    steps = [line for line in lines if "losses" in line]
    assert [(line["stage"], line["step"]) for line in steps] == [
        *(("branches", 1), ("branches", 2)),
        *(("joint", 1), ("joint", 2), ("joint", 3)),
        ("decoders", 1),
    ]
    # Index 2 is the first step of the joint stage, from which on codes are used.
    assert set(steps[2]["losses"]) == {"reconstruction", "semantic", "codebook", "commit"}
    assert "usage" not in steps[0]
    for line in steps[2:]:
        for usage, perplexity in zip(line["usage"], line["perplexity"], strict=True):
            assert (usage is None) == (perplexity is None)
            # Perplexity cannot exceed the number of used codes, of which there are up to 64.
            assert usage is None or 1 <= perplexity <= 64 * usage + 0.01
    evaluations = [line for line in lines if "quality" in line]
    assert [(line["stage"], line["step"]) for line in evaluations] == [("joint", 3)] * 2
    assert [line["quality"]["level"] for line in evaluations] == [256, 512]
    assert [path.stem for path in (settings.folder / "samples").iterdir()] == ["joint-0000002"]


@pytest.mark.nightly
@pytest.mark.usefixtures("few_teacher_steps")
def test_siglip2_starts_as_published_and_learns_in_the_joint_stage(
    tiny_training: Tree, siglip2_folder: Path, tmp_path: Path
) -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_layers": 3, "num_heads": 2}
    tokenizer = {"semantic_encoder": "siglip2", "siglip2": sizes | {"num_patches": 16}}
    tokenizer |= {"teacher_dim": 16}
    published = siglip2.read(siglip2_folder)[1].state_dict()
    largest_changes = []
    weights_by_run = []
    # `scale` multiplies the learning rate of the semantic encoder.
    for scale, checkpointing in ((1e-9, False), (0.1, False), (0.1, True)):
        learning = {"branch_steps": 2, "joint_steps": 2, "decoder_steps": 2, "warmup_steps": 0}
        learning |= {"semantic_learning_rate_scale": scale, "bfloat16": True}
        learning |= {"gradient_checkpointing": checkpointing}
        settings = recipe(
            tiny_training,
            tmp_path / str(len(weights_by_run)),
            teacher=str(siglip2_folder),
            tokenizer=tokenizer,
            learning=learning,
        )
        train_tokenizer(settings, lambda line: None)
        [newest] = (settings.folder / "checkpoints").iterdir()
        weights = torch.load(newest / "networks.pt", weights_only=True)["networks"]["tokenizer"]
        weights_by_run.append(weights)
        encoder = {name: weights[f"semantic_encoder.0.{name}"] for name in published}
        largest_changes.append(
            max(float((encoder[n] - published[n]).abs().max()) for n in published)
        )
    # The encoder keeps its published weights with a tiny learning rate, and otherwise learns.
    assert largest_changes[0] < 1e-9 < 1e-5 < largest_changes[1]
    # Gradient checkpointing does not change the result.
    for name, value in weights_by_run[1].items():
        torch.testing.assert_close(value, weights_by_run[2][name], msg=name)
    assert checkpoint.load(settings.output).settings.siglip2 is not None


def test_siglip2_of_another_size_is_rejected(
    tiny_training: Tree, siglip2_folder: Path, tmp_path: Path
) -> None:
    # The model in `siglip2_folder` has the hidden size 16.
    tokenizer = {"semantic_encoder": "siglip2", "siglip2": {"hidden_size": 32}, "teacher_dim": 16}
    settings = recipe(tiny_training, tmp_path, teacher=str(siglip2_folder), tokenizer=tokenizer)
    with pytest.raises(ConfigError, match=r"siglip2.hidden_size is 32, but SigLIP2 .* has 16"):
        train_tokenizer(settings, lambda line: None)


def test_the_small_recipe_has_the_settings_of_the_bundled_tokenizer() -> None:
    settings = load(TrainTokenizer, RECIPES / "train_tokenizer.yaml").tokenizer
    # The last stage of the training doubles the blocks of the decoder.
    first, second, third = settings.decoder_blocks
    doubled = dataclasses.replace(settings, decoder_blocks=(2 * first, 2 * second, 2 * third))
    assert doubled == checkpoint.read_settings()


def test_the_full_recipe_enables_all_levels_and_losses() -> None:
    full = load(TrainTokenizer, RECIPES / "train_tokenizer_full.yaml")
    learning = full.learning
    assert full.teacher == "google/siglip2-so400m-patch16-naflex"
    assert full.levels == (256, 512, 1024)
    assert learning.perceptual.weight > 0
    assert learning.adversarial.weight > 0
    assert learning.adversarial.start_step > 0
    assert learning.scale_dropout == 0.5
    assert full.oversample
    assert full.max_evaluation_images == 500


def test_missing_images_stop_before_training(tiny_training: Tree, tmp_path: Path) -> None:
    overrides = [f"teacher={tiny_training['teacher']}", f"output={tmp_path}/t.safetensors"]
    changes = [*overrides, f"images=[{tmp_path}/nowhere]"]
    with pytest.raises(ConfigError, match="nowhere does not exist"):
        train_tokenizer(load(TrainTokenizer, RECIPES / "train_tokenizer.yaml", changes))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"output": "tokenizer.pt"}, "NAME.safetensors"),
        ({"output": "s3://bucket/t.safetensors"}, "use a local path"),
        ({"images": []}, "set one of them"),
        ({"held_out_share": 1.0}, "held_out_share is 1.0"),
        ({"save_every": 0}, "save_every is 0: use at least 1"),
        ({"sample_every": -1}, "sample_every is -1: use at least 0"),
        ({"learning": {"scale_dropout": 2.0}}, "`learning`: scale_dropout is 2.0"),
        ({"learning": {"level_512_share": 0.7, "level_1024_share": 0.4}}, "exceed 1 in total"),
        ({"learning": {"joint_steps": 0}}, "`learning`: joint_steps is 0: use at least 1"),
        ({"learning": {"batch_size": -4}}, "`learning`: batch_size is -4"),
        ({"learning": {"learning_rate": float("nan")}}, "learning_rate` is nan: use a number"),
        ({"learning": {"learning_rate": -1.0}}, "learning_rate is -1.0: use at least 0"),
        ({"learning": {"fit_batches": [0, 0, 0]}}, "not only 0"),
        ({"learning": {"steps": 5}}, "unknown key `learning.steps`"),
    ],
)
def test_invalid_settings_are_rejected(
    tiny_training: Tree, tmp_path: Path, changes: Tree, message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        recipe(tiny_training, tmp_path, **changes)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"frechet": "/nowhere.pt"}, "/nowhere.pt cannot be loaded"),
        ({"device": "tpu"}, "device is 'tpu': use cpu"),
        ({"device": "cuda:99"}, "GPU 99 is not among"),
        ({"output": "/dev/null/t.safetensors"}, "choose another folder"),
        ({"output": "/proc/x/t.safetensors"}, "choose another folder"),
        ({"tokenizer": {"teacher_dim": 5}}, "teacher_dim is 5: set it to 112"),
        ({"teacher": "/nowhere.safetensors"}, "/nowhere.safetensors"),
        ({"held_out_share": 0.999, "held_out": "*"}, "leaves no training images"),
        ({"held_out_share": 0.5, "held_out": "dog*"}, "hold out 0 of 3 images, and none of them"),
    ],
)
def test_settings_that_fail_on_this_machine_are_rejected(
    tiny_training: Tree, tmp_path: Path, changes: Tree, message: str
) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        train_tokenizer(recipe(tiny_training, tmp_path, **changes), lambda line: None)
    assert "\n" not in str(caught.value)
    assert not list(tmp_path.iterdir())  # an invalid recipe writes nothing


def test_the_output_must_not_be_among_the_images(tiny_training: Tree, tmp_path: Path) -> None:
    """Its sample images would become training images of a resumed run."""
    photos = tmp_path / "photos"
    photos.mkdir()
    for path in map(Path, tiny_training["images"]):
        (photos / path.name).symlink_to(path)
    (tmp_path / "link").symlink_to(photos)
    for output in (photos / "t.safetensors", tmp_path / "link/deep/t.safetensors"):
        settings = recipe(tiny_training, tmp_path, images=[str(photos)], output=str(output))
        with pytest.raises(ConfigError, match=r"is in .*photos.*another folder"):
            train_tokenizer(settings, lambda line: None)
    # Nothing was written next to the three photos.
    assert len(list(photos.iterdir())) == 3


def test_the_teacher_is_loaded_before_the_images(
    tiny_training: Tree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(training, "open_images", lambda *args, **kwargs: pytest.fail("opened"))
    with pytest.raises(ConfigError, match=r"/nowhere\.safetensors cannot be loaded"):
        train_tokenizer(recipe(tiny_training, tmp_path, teacher="/nowhere.safetensors"))


def test_a_run_without_held_out_images_prints_a_note(tiny_training: Tree, tmp_path: Path) -> None:
    lines: list[str] = []
    ranks = Ranks(0, 1, torch.device("cpu"))
    training._open_datasets(recipe(tiny_training, tmp_path), ranks, lines.append)
    assert [line for line in lines if "held_out_share is 0: the run measures no quality" in line]


def test_max_evaluation_images_limits_the_held_out_images(
    tiny_training: Tree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    photos = tmp_path / "photos"
    photos.mkdir()
    colours = np.random.default_rng(0).integers(0, 256, (60, 3), np.uint8)
    for number, colour in enumerate(colours):
        rgb = np.broadcast_to(colour, (20, 30, 3)).copy()
        (photos / f"{number}.jpg").write_bytes(encode_jpeg(rgb))
    settings = {"images": [str(photos)], "held_out_share": 0.5, "max_evaluation_images": 7}
    decoded: list[int] = []
    original = DecodedImages.rgb
    monkeypatch.setattr(
        DecodedImages, "rgb", lambda self, n: decoded.append(n) or original(self, n)
    )
    names_by_run = []
    for seed in (0, 0, 1):
        plan = recipe(tiny_training, tmp_path, learning={"seed": seed}, **settings)
        ranks = Ranks(0, 1, torch.device("cpu"))
        trained_on, held_out = training._open_datasets(plan, ranks, lambda line: None)
        assert len(held_out) == 7
        assert not set(held_out.names) & set(trained_on.names)
        names_by_run.append(list(held_out.names))
    # The seed determines which images are held out.
    assert names_by_run[0] == names_by_run[1] != names_by_run[2]
    # Each of the three calls decodes one image, to check that decoding works.
    assert len(decoded) == 3


def test_every_rank_reports_images_that_cannot_be_decoded(
    tiny_training: Tree, tmp_path: Path
) -> None:
    photos = tmp_path / "photos"
    photos.mkdir()
    # Write 4 different files that are not valid PNGs.
    for number in range(4):
        (photos / f"{number}.png").write_bytes(b"\x89PNG" + bytes([number]))
    plan = recipe(tiny_training, tmp_path, images=[str(photos)])
    for rank, start in ((0, "skipped"), (1, "rank 1: skipped")):
        lines: list[str] = []
        ranks = Ranks(rank, 2, torch.device("cpu"))
        images, _ = training._open_datasets(plan, ranks, lines.append)
        assert list(images.decodable()) == []
        assert len([line for line in lines if line.startswith(start)]) == 4


@pytest.mark.usefixtures("few_teacher_steps")
def test_frozen_networks_are_identified_by_their_weights_not_their_paths(
    tiny_training: Tree, tmp_path: Path
) -> None:
    step_counts: Tree = {"branch_steps": 1, "joint_steps": 1, "decoder_steps": 1}
    paths = [tmp_path / name for name in ("a.safetensors", "b.safetensors")]
    for path in paths:
        shutil.copy(tiny_training["teacher"], path)

    def train(teacher: Path, perceptual: Path) -> None:
        network = {"network": "efficientnet_lite0", "weights": str(perceptual), "weight": 0.1}
        learning = step_counts | {"perceptual": network}
        changed = recipe(tiny_training, tmp_path, teacher=str(teacher), learning=learning)
        train_tokenizer(changed, lambda line: None)

    train(paths[0], paths[0])
    train(paths[1], paths[1])  # the same weights at another path

    # Other weights at the first path stop the run from resuming.
    stored = load_file(paths[0])
    save_file(stored | {"stem.bias": stored["stem.bias"] + 1}, paths[0])
    # Each pattern `\w{16}` matches a hash of weights.
    with pytest.raises(ConfigError, match=r"weights.teacher \w{16}\b.* \w{16}\b"):
        train(paths[0], paths[1])
    with pytest.raises(ConfigError, match=r"weights.perceptual \w{16}\b.* \w{16}\b"):
        train(paths[1], paths[0])


def test_the_identity_depends_on_the_images_per_step_at_every_level(
    tiny_training: Tree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    images = open_images([Path(tiny_training["images"][0])], short_side=99)

    def identity(processes: int, batch_size: int, share_1024: float) -> Tree:
        monkeypatch.setenv("WORLD_SIZE", str(processes))
        levels = {"level_512_share": 0.2, "level_1024_share": share_1024}
        learning = levels | {"batch_size": batch_size, "fit_batches": [1, 1, 0]}
        return recipe(tiny_training, tmp_path, learning=learning).identity(images)

    # Two processes with 4 images each equal one process with 8 images.
    assert identity(2, 4, 0.0) == identity(1, 8, 0.0)
    # A process has at least one image, so level 1024 gets 2 images per step instead of 1.
    assert identity(2, 4, 0.1) != identity(1, 8, 0.1)
    # The same happens at level 512.
    assert identity(2, 2, 0.0) != identity(1, 4, 0.0)
    # Large batches are divided evenly at all levels.
    assert identity(2, 32, 0.1) == identity(4, 16, 0.1)


def test_a_small_cache_is_reported(
    tiny_training: Tree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ImageDataset, "group_bytes", 9 * 2**20)
    ranks = Ranks(0, 1, torch.device("cpu"))
    warnings = []
    # A step needs a row group of 9 MiB for each of its 4 x 3 images, or 108 MiB.
    for cache_mib in (4 * 3 * 9 - 1, 4 * 3 * 9):
        learning = {"batch_size": 4, "gradient_accumulation": 3}
        plan = recipe(tiny_training, tmp_path, learning=learning, cache_mib=cache_mib)
        lines: list[str] = []
        training._open_datasets(plan, ranks, lines.append)
        warnings.append([line for line in lines if "cache_mib is 107, but the row groups" in line])
    # A cache of 107 MiB causes one warning, and a cache of 108 MiB causes none.
    assert [len(lines) for lines in warnings] == [1, 0]
