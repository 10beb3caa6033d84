"""Which weights each stage moves, and that its losses are what they say."""

import dataclasses
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.utils import parameters_to_vector

from nextscale.infra.config import build
from nextscale.infra.training.distributed import Ranks
from nextscale.lab.tokenizer_training.batches import Batch, StepDraws
from nextscale.lab.tokenizer_training.images import ImageDataset, open_images
from nextscale.lab.tokenizer_training.perceptual import load_perceptual
from nextscale.lab.tokenizer_training.recipe import Learning
from nextscale.lab.tokenizer_training.stages import STAGES, StageLosses, prepare
from nextscale.lab.tokenizer_training.teacher import load_teacher
from nextscale.tokenize_offline.model.tokenizer import Tokenizer, TokenizerSettings

Tree = dict[str, Any]
BRANCHES = ("semantic_encoder", "pixel_encoder", "pixel_decoder", "semantic_decoder")


@pytest.fixture(scope="module")
def images(tiny_training: Tree) -> ImageDataset:
    return open_images([Path(path) for path in tiny_training["images"]], short_side=256)


@pytest.fixture
def stages(tiny_training: Tree, images: ImageDataset) -> StageLosses:
    torch.manual_seed(0)
    learning = build(Learning, tiny_training["learning"])
    tokenizer = Tokenizer(build(TokenizerSettings, tiny_training["tokenizer"]))
    teacher = load_teacher(tiny_training["teacher"])
    return StageLosses(tokenizer, learning, teacher, Ranks(0, 1, torch.device("cpu")))


def batch(stages: StageLosses, images: ImageDataset, stage: str, step: int = 0) -> Batch:
    return StepDraws(stages.learning, stage, step).batch(images, 0)


def moved(stages: StageLosses, losses: dict[str, Tensor], *names: str) -> set[str]:
    """The top-level parts that the sum of these losses has a gradient for."""
    stages.tokenizer.zero_grad()
    torch.stack([losses[name] for name in names]).sum().backward(retain_graph=True)
    return {
        name.partition(".")[0]
        for name, parameter in stages.tokenizer.named_parameters()
        if parameter.grad is not None and parameter.grad.any()
    }


@pytest.mark.parametrize("stage", STAGES)
def test_the_gradient_of_a_batch_is_the_mean_of_its_parts(
    stages: StageLosses, images: ImageDataset, stage: str
) -> None:
    """So processes and passes together take the step of one large batch."""
    for before in STAGES[: STAGES.index(stage) + 1]:
        prepare(stages, before, images, lambda line: None)
    stages.parameter_groups(stage)
    gradients = []
    for size, parts in ((4, 1), (2, 2)):
        stages.learning = dataclasses.replace(stages.learning, batch_size=size)
        stages.tokenizer.zero_grad()
        for part in range(parts):
            draws = StepDraws(stages.learning, stage, 5)
            losses = stages.losses(stage, draws.batch(images, part, dropout=True))
            losses.pop("energy", None)  # of a pass's own features
            (torch.stack(list(losses.values())).sum() / parts).backward()
        parameters = stages.tokenizer.named_parameters()
        gradients.append({name: p.grad for name, p in parameters if p.grad is not None})
    assert gradients[0].keys() == gradients[1].keys()
    for name, gradient in gradients[0].items():
        torch.testing.assert_close(gradient, gradients[1][name], rtol=1e-4, atol=1e-6, msg=name)


def test_the_branches_learn_apart(stages: StageLosses, images: ImageDataset) -> None:
    prepare(stages, "branches", images, lambda line: None)
    stages.parameter_groups("branches")
    losses = stages.losses("branches", batch(stages, images, "branches"))
    assert moved(stages, losses, "reconstruction") == {"pixel_encoder", "pixel_decoder"}
    assert moved(stages, losses, "semantic") == {"semantic_encoder", "semantic_decoder"}
    assert moved(stages, losses, "energy") == {"semantic_encoder", "pixel_encoder"}


def test_the_energys_gradient_is_that_of_its_value(stages: StageLosses) -> None:
    features = torch.randn(2, 3, 4, 4, requires_grad=True)
    energy = stages._energy_loss(features)
    plain = (features.square().mean() - 1).square()
    assert energy.item() == pytest.approx(plain.item())
    (ours,) = torch.autograd.grad(energy, features)
    (theirs,) = torch.autograd.grad(plain, features)
    torch.testing.assert_close(ours, theirs)


def test_the_teacher_is_standardised_over_all_its_images(
    stages: StageLosses, images: ImageDataset
) -> None:
    prepare(stages, "branches", images, lambda line: None)
    draws = [StepDraws(stages.learning, "branches-256", step) for step in range(16)]
    taught = [stages.teacher(draw.batch(images, 0, level=256).pixels) for draw in draws]
    rows = torch.cat([t.permute(0, 2, 3, 1).flatten(0, 2) for t in taught])
    torch.testing.assert_close(stages.tokenizer.teacher_mean, rows.mean(0))
    deviation = rows.std(0).clamp_min(1e-3)
    torch.testing.assert_close(stages.tokenizer.teacher_deviation, deviation)


def test_the_joint_stage_moves_everything_and_counts_codes(
    stages: StageLosses, images: ImageDataset
) -> None:
    prepare(stages, "joint", images, lambda line: None)
    stages.parameter_groups("joint")
    drawn = batch(stages, images, "joint")
    losses = stages.losses("joint", drawn)
    assert moved(stages, losses, *losses) == {*BRANCHES, "quantizer"}
    cells = [height * width for height, width in drawn.grids]
    assert stages.counts[: len(cells)].sum(1).tolist() == [2 * n for n in cells]
    assert torch.equal(stages.used, stages.counts.sum(0) > 0)
    messages: list[str] = []
    dead = int((~stages.used).sum())
    stages.restart_codes(drawn, messages.append)
    assert messages == [f"  restarted {dead} of 64 codes"]
    assert not stages.used.any()


def test_the_decoders_learn_alone_on_the_codes_of_extraction(
    stages: StageLosses, images: ImageDataset
) -> None:
    prepare(stages, "joint", images, lambda line: None)
    blocks = stages.tokenizer.settings.decoder_blocks
    pixels = batch(stages, images, "joint").pixels
    before = stages.tokenizer.decode(stages.tokenizer.encode(pixels))
    prepare(stages, "decoders", images, lambda line: None)
    assert stages.tokenizer.settings.decoder_blocks == tuple(2 * n for n in blocks)
    after = stages.tokenizer.decode(stages.tokenizer.encode(pixels))
    torch.testing.assert_close(before, after)
    groups = stages.parameter_groups("decoders")
    free = {id(parameter) for group in groups for parameter in group["params"]}
    named = stages.tokenizer.named_parameters()
    assert {name.partition(".")[0] for name, p in named if id(p) in free} == {
        "pixel_decoder",
        "semantic_decoder",
    }
    losses = stages.losses("decoders", batch(stages, images, "decoders"))
    assert moved(stages, losses, "reconstruction") == {"pixel_decoder"}
    assert moved(stages, losses, "semantic") == {"semantic_decoder"}


@pytest.mark.parametrize("stage", STAGES[1:])
def test_perceptual_and_adversarial_losses_join_the_last_two_stages(
    tiny_training: Tree, stages: StageLosses, images: ImageDataset, stage: str
) -> None:
    adversarial = {"weight": 0.5, "start_step": 2, "channels": 8, "layers": 2}
    perceptual = {"network": "efficientnet_lite0", "weights": tiny_training["teacher"]}
    tree = tiny_training["learning"] | {"adversarial": adversarial, "joint_steps": 1}
    tree |= {"perceptual": perceptual | {"weight": 0.5}}
    learning = build(Learning, tree)
    distance = load_perceptual(learning.perceptual)
    stages = StageLosses(stages.tokenizer, learning, stages.teacher, stages.ranks, distance)
    prepare(stages, stage, images, lambda line: None)
    stages.parameter_groups(stage)
    start = 2 if stage == "joint" else 1  # decoder steps come after the one joint step
    early = stages.losses(stage, batch(stages, images, stage, start - 1))
    assert "adversarial" not in early
    losses = stages.losses(stage, batch(stages, images, stage, start))
    for name in ("adversarial", "perceptual"):
        assert "pixel_decoder" in moved(stages, losses, name)
    assert not losses["discriminator"].requires_grad
    critic = stages.adversarial
    assert critic is not None
    weights = [parameters_to_vector(critic.discriminator.parameters()).detach()]
    for _ in range(2):
        critic.step()
        weights.append(parameters_to_vector(critic.discriminator.parameters()).detach())
    assert not torch.equal(weights[0], weights[1])
    assert torch.equal(weights[1], weights[2])  # nothing was judged between


def test_a_state_gives_everything_back(stages: StageLosses, images: ImageDataset) -> None:
    prepare(stages, "joint", images, lambda line: None)
    stages.losses("joint", batch(stages, images, "joint"))
    prepare(stages, "decoders", images, lambda line: None)
    torch.manual_seed(1)
    fresh = Tokenizer(dataclasses.replace(stages.tokenizer.settings, decoder_blocks=(1, 1, 1)))
    again = StageLosses(fresh, stages.learning, stages.teacher, stages.ranks)
    again.load_state_dict("decoders", stages.state_dict())
    for name, value in stages.tokenizer.state_dict().items():
        assert torch.equal(again.tokenizer.state_dict()[name], value), name
    assert torch.equal(again.used, stages.used)


Tree = dict[str, Any]


@pytest.mark.integration
def test_threads_decode_the_images_of_the_first_codebooks(
    tiny_training: Tree, monkeypatch: pytest.MonkeyPatch
) -> None:
    images = open_images([Path(path) for path in tiny_training["images"]], short_side=256)
    tree = tiny_training["learning"] | {"gradient_accumulation": 2}
    threads: list[str] = []
    original = StepDraws.batch

    def noted(self: StepDraws, *args: Any, **kwargs: Any) -> Batch:
        threads.append(threading.current_thread().name)
        return original(self, *args, **kwargs)

    monkeypatch.setattr(StepDraws, "batch", noted)
    found = []
    for read_ahead in (0, 2):
        threads.clear()
        torch.manual_seed(0)
        tokenizer = Tokenizer(build(TokenizerSettings, tiny_training["tokenizer"]))
        teacher = load_teacher(tiny_training["teacher"])
        ranks = Ranks(0, 1, torch.device("cpu"))
        stages = StageLosses(tokenizer, build(Learning, tree), teacher, ranks)
        for stage in ("branches", "joint"):
            prepare(stages, stage, images, lambda line: None, read_ahead)
        found.append(stages.tokenizer.state_dict())
        assert len(threads) == 2 * (16 + 2)
        assert all(name.startswith("prefetch") == bool(read_ahead) for name in threads)
    assert all(torch.equal(found[0][name], found[1][name]) for name in found[0])
