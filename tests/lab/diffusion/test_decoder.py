"""The diffusion decoder on real photographs: the flow, exact resume, and a pretrained network."""

import dataclasses
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, resize_crop
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.training.log import read_log
from nextscale.lab.diffusion.decoder import (
    DecoderCondition,
    DecoderSettings,
    DiffusionDecoder,
    load,
)
from nextscale.lab.diffusion.networks import StableDiffusion3
from nextscale.lab.diffusion.training import (
    Draw,
    TrainDecoder,
    TrainingImage,
    train_decoder,
)
from nextscale.lab.tokenizer_training.images import NamedImage
from nextscale.lab.tokenizer_training.perceptual import PerceptualSettings
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.codes import decode, extract, to_unit
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from tests.event_files import curve, image_steps, read_curves
from tests.pipelines.projects import command, save_image, save_recipe

WEIGHTS = Path(__file__).parents[3] / "operators/weights/efficientnet_lite0_fp16.safetensors"
PERCEPTUAL = PerceptualSettings(network="efficientnet_lite0", weights=str(WEIGHTS), weight=0.03)
TINY = DecoderSettings(channels=(16, 16), num_layers=1, condition_channels=2)


@pytest.fixture(scope="module")
def draw(tokenizer: Tokenizer, sample_images: list[NamedImage]) -> Draw:
    """Two photographs of different shapes with their codes."""
    coded = []
    for image in sample_images[1:3]:
        schedule = PAPER.nearest(*image.rgb.shape[:2], 128)
        height, width = PAPER.image_size(schedule)
        small = resize_crop(image.rgb, height, width)[0]
        codes = extract(tokenizer, [small], [""], schedule, Correction(rate=0.0)).target_codes
        large = resize_crop(image.rgb, 2 * height, 2 * width)[0]
        coded.append([TrainingImage(schedule, codes[0], rgb, "A photo.") for rgb in (small, large)])

    def choose(
        rng: np.random.Generator, group_rng: np.random.Generator, factor: int
    ) -> TrainingImage:
        return coded[int(rng.integers(2))][factor - 1]

    return choose


def train(
    folder: Path, draw: Draw, settings: DecoderSettings = TINY, **changes: Any
) -> dict[str, Tensor]:
    """Train two steps at each size."""
    recipe = TrainDecoder(
        tokenized_dataset="", output=str(folder), steps=2, double_steps=2, batch_size=2,
        warmup_steps=0, save_every=1, log_every=1, read_ahead=1, device="cpu", decoder=settings,
        part_size=64, perceptual=PERCEPTUAL,
    )  # fmt: skip
    recipe = dataclasses.replace(recipe, **changes)
    train_decoder(recipe, "", draw, "two photographs", lambda line: None)
    return load_file(folder / "decoder.safetensors")


@pytest.mark.nightly
def test_a_killed_run_resumes_exactly(tmp_path: Path, draw: Draw) -> None:
    uninterrupted = train(tmp_path / "whole", draw)

    def fail_at_twice_the_size(
        rng: np.random.Generator, group_rng: np.random.Generator, factor: int
    ) -> TrainingImage:
        if factor == 2:
            raise KeyboardInterrupt
        return draw(rng, group_rng, factor)

    # The run is interrupted when it first asks for an image of twice the size.
    with pytest.raises(KeyboardInterrupt):
        train(tmp_path / "killed", fail_at_twice_the_size)
    # Neither samples nor the selection of a tracker change the run.
    resumed = train(tmp_path / "killed", draw, sample_every=2, wandb_project="")

    # TensorBoard has the logged gradient norms, and samples of the two images at the last step.
    log = read_log(f"{tmp_path}/killed/log.jsonl")
    norms = curve(enumerate((entry["gradient_norm"] for entry in log), start=1))
    assert read_curves(tmp_path / "killed")["optimizer/gradient_norm"] == norms
    assert image_steps(tmp_path / "killed") == {"samples/double_1": [4], "samples/double_2": [4]}

    # The resumed run has exactly the same weights.
    assert uninterrupted.keys() == resumed.keys()
    assert all(torch.equal(uninterrupted[name], resumed[name]) for name in uninterrupted)
    # Each run logs two steps at each of the two sizes.
    num_log_lines = [
        (tmp_path / name / "log.jsonl").read_text().count("\n") for name in ("whole", "killed")
    ]
    assert num_log_lines == [4, 4]

    # The trained decoder draws at twice the size, and the seed determines the image.
    decoder = load(tmp_path / "whole")
    image = draw(np.random.default_rng(0), np.random.default_rng(0), 2)
    first, same_seed, other_seed = (
        decoder.draw(image.codes, image.schedule, steps=2, seed=s) for s in (0, 0, 1)
    )
    assert first.shape == image.rgb.shape
    assert (first == same_seed).all()
    assert (first != other_seed).any()


@pytest.mark.nightly
def test_gradients_depend_on_the_seed_but_not_on_gradient_accumulation(
    tmp_path: Path, draw: Draw
) -> None:
    def norms(name: str, **changes: Any) -> list[float]:
        train(tmp_path / name, draw, double_steps=0, **changes)
        return [entry["gradient_norm"] for entry in read_log(str(tmp_path / name / "log.jsonl"))]

    reference_norms = norms("whole")
    assert norms("split", batch_size=1, gradient_accumulation=2) == pytest.approx(
        reference_norms, rel=1e-3
    )
    assert norms("other", seed=1) != pytest.approx(reference_norms, rel=1e-2)


@pytest.mark.parametrize("factor", [1, 2])
def test_sampling_with_the_exact_velocity_reproduces_the_image(
    tokenizer: Tokenizer, draw: Draw, factor: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = draw(np.random.default_rng(1), np.random.default_rng(0), factor)
    decoder = DiffusionDecoder(TINY, tokenizer, factor)
    target = decoder.network.encode(to_unit([image.rgb]))
    start = decoder.start
    starts: list[Tensor] = []

    # Record the noisy latents from which sampling starts.
    def keep(condition: DecoderCondition, noise: Tensor) -> Tensor:
        starts.append(start(condition, noise))
        return starts[-1]

    monkeypatch.setattr(decoder, "start", keep)
    # The network is replaced by the true velocity of the line from the target to the start.
    monkeypatch.setattr(decoder, "velocity", lambda *_: starts[-1] - target)
    drawn: Pixels = decoder.draw(image.codes, image.schedule, steps=3)
    # Rounding to bytes may change a value by 1.
    assert np.abs(drawn.astype(int) - image.rgb).max() <= 1


def test_an_untrained_unet_returns_the_image_of_the_tokenizer(
    tokenizer: Tokenizer, draw: Draw
) -> None:
    # The last argument is the size factor, so the image has the tokenizer's own size.
    image = draw(np.random.default_rng(1), np.random.default_rng(0), 1)
    [expected] = decode(tokenizer, image.codes[None], image.schedule)
    drawn = DiffusionDecoder(TINY, tokenizer).draw(image.codes, image.schedule, steps=3)
    # Rounding to bytes may change a value by 1.
    assert np.abs(drawn.astype(int) - expected).max() <= 1


def test_a_folder_without_a_decoder_and_invalid_channels_are_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"is not a diffusion decoder: .*No such file"):
        load(tmp_path)
    with pytest.raises(ValueError, match=r"channels is \[20\]: use 1 to 3 multiples of 16"):
        DecoderSettings(channels=(20,))


@pytest.mark.nightly
def test_errors_name_the_cause(tmp_path: Path, tokenizer: Tokenizer, draw: Draw) -> None:
    with pytest.raises(ConfigError, match="Stable Diffusion 3"):
        train(tmp_path / "run", draw, DecoderSettings(pretrained=str(tmp_path)))

    # Train a decoder, and load it with a different tokenizer.
    train(tmp_path / "run", draw, dataclasses.replace(TINY, one_step=True))
    checkpoint.save(tokenizer, tmp_path / "other.safetensors")
    # An appended space gives the same tokenizer another identity.
    (tmp_path / "other.json").write_text((tmp_path / "other.json").read_text() + " ")
    with pytest.raises(ConfigError, match="visual tokenizer"):
        load(tmp_path / "run", str(tmp_path / "other.safetensors"))


@pytest.fixture(scope="module")
def pipeline(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A tiny Stable Diffusion 3 with random weights and without T5."""
    import diffusers
    from transformers import CLIPTextConfig, CLIPTextModelWithProjection, CLIPTokenizer

    folder = tmp_path_factory.mktemp("pretrained")
    letters = [chr(i) for i in range(33, 127)]
    words = [*letters, *(letter + "</w>" for letter in letters), "<|startoftext|>", "<|endoftext|>"]
    tokenizer = CLIPTokenizer({word: i for i, word in enumerate(words)}, [], model_max_length=77)
    text = CLIPTextConfig(
        vocab_size=len(words), hidden_size=16, intermediate_size=16, num_hidden_layers=2,
        num_attention_heads=2, projection_dim=16, bos_token_id=len(words) - 2,
        eos_token_id=len(words) - 1,
    )  # fmt: skip
    torch.manual_seed(0)
    pipeline = diffusers.StableDiffusion3Pipeline(
        transformer=diffusers.SD3Transformer2DModel(
            sample_size=32, patch_size=2, in_channels=4, out_channels=4, num_layers=2,
            attention_head_dim=8, num_attention_heads=2, joint_attention_dim=32,
            caption_projection_dim=16, pooled_projection_dim=32, pos_embed_max_size=64,
        ),
        scheduler=diffusers.FlowMatchEulerDiscreteScheduler(),
        vae=diffusers.AutoencoderKL(
            block_out_channels=(8, 8, 8, 8), down_block_types=("DownEncoderBlock2D",) * 4,
            up_block_types=("UpDecoderBlock2D",) * 4, latent_channels=4, norm_num_groups=4,
            shift_factor=0.1,
        ),
        text_encoder=CLIPTextModelWithProjection(text), tokenizer=tokenizer,
        text_encoder_2=CLIPTextModelWithProjection(text), tokenizer_2=tokenizer,
        text_encoder_3=None, tokenizer_3=None,
    )  # fmt: skip
    pipeline.save_pretrained(folder)
    return str(folder)


@pytest.mark.nightly
def test_a_hub_id_selects_its_revision_and_unused_weights_are_not_downloaded(
    hub, tmp_path: Path, pipeline: str
) -> None:
    folder = shutil.copytree(pipeline, tmp_path / "pipeline")
    for unused in ("sd3.safetensors", "vae/diffusion_pytorch_model.fp16.safetensors"):
        (folder / unused).write_text("large")
    hub.publish("lab/sd3", folder, "v1")
    # The latest revision has twice the autoencoder weights of v1.
    file = folder / "vae/diffusion_pytorch_model.safetensors"
    save_file({name: 2 * values for name, values in load_file(file).items()}, file)
    hub.publish("lab/sd3", folder)
    v1_weights, latest_weights = (
        StableDiffusion3(name, 2, 4).parts["vae"].get_parameter("decoder.conv_in.weight")
        for name in ("lab/sd3@v1", "lab/sd3")
    )
    assert torch.equal(2 * v1_weights, latest_weights)
    assert not any(name.endswith(("sd3.safetensors", "fp16.safetensors")) for name in hub.requests)


@pytest.mark.nightly
def test_a_pretrained_network_learns_with_lora(
    tmp_path: Path, draw: Draw, pipeline: str, tokenizer: Tokenizer
) -> None:
    pipeline = shutil.copytree(pipeline, str(tmp_path / "pipeline"))
    settings = dataclasses.replace(TINY, pretrained=pipeline, lora_rank=2)
    weights = train(tmp_path, draw, settings)
    # The saved file contains only the added layers, and no pretrained weights.
    assert all("lora_" in name or "condition" in name or "projection" in name for name in weights)
    # LoRA's B matrices start at zero, so any other value was learned.
    trained_lora_weights = {
        name for name, value in weights.items() if "lora_B" in name and value.any()
    }
    assert trained_lora_weights

    # The caption influences the image.
    image = draw(np.random.default_rng(0), np.random.default_rng(0), 2)
    images: list[Pixels] = [
        load(tmp_path).draw(image.codes, image.schedule, caption, steps=2)
        for caption in ("A fox.", "A house.")
    ]
    assert images[0].shape == image.rgb.shape
    assert (images[0] != images[1]).any()

    # The run does not resume after the frozen weights have changed.
    [file] = Path(pipeline).glob("transformer/*.safetensors")
    save_file({name: 2 * values for name, values in load_file(file).items()}, file)
    with pytest.raises(ConfigError, match=r"has weights\.frozen"):
        train(tmp_path, draw, settings)


@pytest.mark.integration
def test_images_that_are_too_small_to_double_are_refused_before_the_first_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nextscale.lab.diffusion.dataset._MAX_FAILED", 3)
    save_image("pool/0.png", 0, side=100, caption="Some colours.")
    command("run", save_recipe("pool", tokenize={}))
    Path("train.yaml").write_text("{kind: diffusion_training, tokenized_dataset: pool.yaml}")
    settings = ("output=decoder", "steps=1", "double_steps=1", "batch_size=1")
    assert "double_steps" in command("train", "train.yaml", *settings, status=2)
    assert not Path("decoder").exists()
