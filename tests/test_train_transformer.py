"""examples/train_transformer.py: a model of transformers, our public parts and DeepSpeed."""

import json
import math
import runpy
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

import nextscale
from nextscale.examples.demo import shapes
from nextscale.infra.sequence.layout import Text
from nextscale.lab.sampling import sampler
from nextscale.packing.latent_head import bit_parameters
from nextscale.tokenize_offline import codes as visual_codes
from nextscale.tokenize_offline import text
from nextscale.tokenize_offline.tokenizers.latent import Latent
from tests.packing.random_packs import write_random_packs
from tests.packing.written_packs import assert_same_packs

EXAMPLE = Path(__file__).parents[1] / "examples/train_transformer.py"


def train(packs, output: Path, num_ranks: int, *options: str) -> None:
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    command = [*launcher, f"--nproc-per-node={num_ranks}", EXAMPLE, packs, output, *options]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr[-3000:]


def read_weights(output: Path, step: int) -> dict[str, torch.Tensor]:
    path = output / f"step-{step}-ranks-1/mp_rank_00_model_states.pt"
    return torch.load(path, weights_only=False)["module"]


@torch.no_grad()
def sample_codes(model, prompt: Text, schedule, vocabulary, seed: int) -> np.ndarray:
    """Draw an image's codes scale by scale, with the default temperatures and without guidance."""
    codes = np.zeros((1, schedule.num_codes), np.int64)
    generators = [torch.Generator().manual_seed(seed)]
    bounds = (0, *schedule.code_ends)
    for scale in range(schedule.num_scales):
        start, end = bounds[scale : scale + 2]
        sequence = sampler.image_documents([[prompt]], schedule, codes[:, :end], vocabulary)
        hidden = model.hidden(nextscale.sequence_tensors(sequence, scale_alpha=0.0))
        states = hidden[start - end - 1 : -1]  # The last position is <eoi>.

        vectors = model.embedding.latents.table[schedule.num_scales, scale, None]
        parameters = bit_parameters(model.code_head.logits(states), vectors)
        temperature = np.take(sampler.LATENT_DEFAULTS.temperature, scale, mode="clip")
        settings = replace(sampler.LATENT_DEFAULTS, temperature=float(temperature))
        drawn = sampler.draw_successive_bits(vectors, parameters, settings, generators)
        codes[0, start:end] = drawn.numpy()
    return codes


def pack_shapes(folder: Path, vocabulary: str) -> str:
    """Pack ``folder``/images with the default image tokenizer, and return the packs' folder."""
    recipe = {
        "dataset": "shapes",
        "workspace": "workspace",
        "sources": [{"name": "shapes", "kind": "folder", "path": "images"}],
        # The default rules and duplicates suit photographs, and would reject most shapes.
        "scores": [{"name": "files", "operators": ["perceptual_hash"]}],
        "duplicates": {"perceptual": None},
        "captions": {"operator": {"engine": "given"}},
        "documents": {"level": 64},
        "tokenizer": "latent",
        "tokenize": {"operator": {"level": 64, "vocabulary": vocabulary}},
        "pack": {"packing": {"tokens_per_pack": 640}},
    }
    (folder / "shapes.yaml").write_text(json.dumps(recipe))
    return nextscale.run(folder / "shapes.yaml", num_cpus=1).packs


def save_vocabulary(folder: Path) -> str:
    """Save a text tokenizer that has one id for each word of the scenes, and return its folder."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = sorted({word for scene in shapes.SCENES for word in scene.caption.split()})
    ids = {word: number for number, word in enumerate([text.END_OF_TEXT, *words])}
    tokenizer = Tokenizer(models.WordLevel(ids, unk_token=text.END_OF_TEXT))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    return str(folder)


def draw_scenes(packs: nextscale.Packs, weights, scenes, vocabulary: str) -> list[np.ndarray]:
    """Return an image of each scene, from the example's model with these weights."""
    model = runpy.run_path(str(EXAMPLE))["Model"](packs, "sdpa").eval()
    model.load_state_dict(weights)
    network = Latent().load(torch.device("cpu"))
    schedule = Latent().schedules.nearest(1, 1, packs.metadata.level)
    words = text.load(vocabulary)
    images = []
    for seed, scene in enumerate(scenes):
        prompt = Text(np.array(words.encode(scene.caption)))
        codes = sample_codes(model, prompt, schedule, packs.metadata.vocabulary, seed)
        images.extend(visual_codes.decode(network, codes, schedule))
    return images


@pytest.mark.integration
@pytest.mark.promise
def test_a_run_that_resumes_on_fewer_ranks_equals_a_plain_loop(tmp_path):
    packs = write_random_packs(tmp_path, "latent", num_packs=5)
    output = tmp_path / "run"
    train(tmp_path, output, 2, "--steps=2", "--learning-rate=0.1")
    train(tmp_path, output, 1, "--steps=4", "--learning-rate=0.1")

    # The last step reads the first pack of the second epoch.
    [next_epoch, *_] = nextscale.PackStream(packs, epoch=1)
    steps = [[packs[0], packs[1]], [packs[2], packs[3]], [packs[4]], [next_epoch]]
    torch.manual_seed(0)
    model = runpy.run_path(str(EXAMPLE))["Model"](packs, "sdpa")
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95))
    for step, (step_packs, run_length) in enumerate(zip(steps, (2, 2, 4, 4), strict=True), start=1):
        decay = (1 + math.cos(math.pi * (step - 1) / run_length)) / 2
        optimizer.param_groups[0]["lr"] = 0.1 * step / 30 * decay
        tensors = [
            nextscale.pack_tensors(pack, packs.metadata.vocabulary, 0.9) for pack in step_packs
        ]
        loss = sum(map(model, tensors)) / sum(pack.weights.sum() for pack in tensors)
        optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()

    # Each step changes the weights by about 0.003, which is 30 times the tolerance.
    torch.testing.assert_close(read_weights(output, 4), model.state_dict(), atol=1e-4, rtol=0)


@pytest.mark.nightly
@pytest.mark.usefixtures("sd_vae")
def test_the_example_trains_on_packs_of_the_default_tokenizers(tmp_path):
    shapes.write_shapes(tmp_path / "images", images_per_scene=1, scenes=shapes.SEEN[::5])
    folder = pack_shapes(tmp_path, vocabulary="")
    assert_same_packs(folder)

    train(folder, tmp_path / "run", 1, "--steps=3")
    weights = read_weights(tmp_path / "run", 3)
    assert len(weights["lm_head.weight"]) > text.load("").size
    assert all(tensor.isfinite().all() for tensor in weights.values())


@pytest.mark.nightly
@pytest.mark.usefixtures("sd_vae")
def test_the_example_learns_the_shapes_from_the_default_image_tokenizer(tmp_path):
    shapes.write_shapes(tmp_path / "images", images_per_scene=16)
    # With the default vocabulary, most of a step's time would go to 150,000 unused words.
    vocabulary = save_vocabulary(tmp_path / "vocabulary")
    folder = pack_shapes(tmp_path, vocabulary)
    assert_same_packs(folder)

    train(folder, tmp_path / "run", 1)
    scenes = shapes.SEEN * 2
    weights = read_weights(tmp_path / "run", 2000)
    images = draw_scenes(nextscale.open_packs(folder), weights, scenes, vocabulary)
    is_right = shapes.check(images, [scene.caption for scene in scenes])["all_right"]
    print(f"{sum(is_right)} of {len(scenes)} images have the right colour, shape and position")
    assert np.mean(is_right) >= 0.8
