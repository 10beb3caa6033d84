"""Which weights each stage moves, and that its losses are what they say."""

import dataclasses
import re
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

pytestmark = pytest.mark.nightly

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
@pytest.mark.usefixtures("few_teacher_steps")
def test_the_gradient_of_a_batch_is_the_mean_of_its_parts(
    stages: StageLosses, images: ImageDataset, stage: str
) -> None:
    """Therefore, several processes and passes take the same step as one large batch."""
    for earlier_stage in STAGES[: STAGES.index(stage) + 1]:
        prepare(stages, earlier_stage, images, lambda line: None)
    stages.parameter_groups(stage)
    gradients = []
    # Compute the gradients of step 5 from one batch of 4 images, and from two batches of 2.
    for size, parts in ((4, 1), (2, 2)):
        stages.learning = dataclasses.replace(stages.learning, batch_size=size)
        stages.tokenizer.zero_grad()
        for part in range(parts):
            draws = StepDraws(stages.learning, stage, 5)
            losses = stages.losses(stage, draws.batch(images, part, dropout=True))
            # The energy loss depends on the features of the whole pass, so it is left out.
            losses.pop("energy", None)
            (torch.stack(list(losses.values())).sum() / parts).backward()
        parameters = stages.tokenizer.named_parameters()
        gradients.append({name: p.grad for name, p in parameters if p.grad is not None})
    assert gradients[0].keys() == gradients[1].keys()
    for name, gradient in gradients[0].items():
        torch.testing.assert_close(gradient, gradients[1][name], rtol=1e-4, atol=1e-6, msg=name)


@pytest.mark.usefixtures("few_teacher_steps")
def test_each_loss_of_the_first_stage_trains_only_its_own_networks(
    stages: StageLosses, images: ImageDataset
) -> None:
    prepare(stages, "branches", images, lambda line: None)
    stages.parameter_groups("branches")
    losses = stages.losses("branches", batch(stages, images, "branches"))
    # `moved` returns the networks that get a gradient from the named loss.
    assert moved(stages, losses, "reconstruction") == {"pixel_encoder", "pixel_decoder"}
    assert moved(stages, losses, "semantic") == {"semantic_encoder", "semantic_decoder"}
    assert moved(stages, losses, "energy") == {"semantic_encoder", "pixel_encoder"}


def test_the_energy_loss_and_its_gradient_match_the_plain_formula(stages: StageLosses) -> None:
    features = torch.randn(2, 3, 4, 4, requires_grad=True)
    energy = stages._energy_loss(features)
    expected = (features.square().mean() - 1).square()
    assert energy.item() == pytest.approx(expected.item())
    (gradient,) = torch.autograd.grad(energy, features)
    (expected_gradient,) = torch.autograd.grad(expected, features)
    torch.testing.assert_close(gradient, expected_gradient)


def test_the_teacher_is_standardised_over_all_its_images(
    stages: StageLosses, images: ImageDataset
) -> None:
    prepare(stages, "branches", images, lambda line: None)
    # The statistics come from the images of `_TEACHER_STEPS` = 16 steps.
    draws = [StepDraws(stages.learning, "branches-256", step) for step in range(16)]
    teacher_features = [stages.teacher(draw.batch(images, 0, level=256).pixels) for draw in draws]
    # Each row is the feature vector of one cell of one image.
    rows = torch.cat([t.permute(0, 2, 3, 1).flatten(0, 2) for t in teacher_features])
    torch.testing.assert_close(stages.tokenizer.teacher_mean, rows.mean(0))
    deviation = rows.std(0).clamp_min(1e-3)
    torch.testing.assert_close(stages.tokenizer.teacher_deviation, deviation)


def test_the_joint_stage_trains_all_networks_and_counts_codes(
    stages: StageLosses, images: ImageDataset
) -> None:
    prepare(stages, "joint", images, lambda line: None)
    stages.parameter_groups("joint")
    joint_batch = batch(stages, images, "joint")
    losses = stages.losses("joint", joint_batch)
    # `moved` returns the networks that get a gradient from the named losses.
    assert moved(stages, losses, *losses) == {*BRANCHES, "quantizer"}
    cells = [height * width for height, width in joint_batch.grids]
    # A batch has 2 images.
    assert stages.counts[: len(cells)].sum(1).tolist() == [2 * n for n in cells]
    assert torch.equal(stages.used, stages.counts.sum(0) > 0)

    # A restart replaces the unused codes and resets the usage.
    messages: list[str] = []
    num_unused = int((~stages.used).sum())
    stages.restart_codes(joint_batch, messages.append)
    [message] = messages
    assert re.findall(r"\d+", message) == [str(num_unused), "64"]
    assert not stages.used.any()


def test_the_last_stage_doubles_the_decoder_blocks_and_trains_only_the_decoders(
    stages: StageLosses, images: ImageDataset
) -> None:
    prepare(stages, "joint", images, lambda line: None)
    blocks = stages.tokenizer.settings.decoder_blocks
    pixels = batch(stages, images, "joint").pixels
    before = stages.tokenizer.decode(stages.tokenizer.encode(pixels))
    prepare(stages, "decoders", images, lambda line: None)
    assert stages.tokenizer.settings.decoder_blocks == tuple(2 * n for n in blocks)
    after = stages.tokenizer.decode(stages.tokenizer.encode(pixels))
    # The added blocks do not change the output at first.
    torch.testing.assert_close(before, after)

    # Only the decoders are optimized, and each gets the gradient of its own loss.
    groups = stages.parameter_groups("decoders")
    trainable_ids = {id(parameter) for group in groups for parameter in group["params"]}
    named_parameters = stages.tokenizer.named_parameters()
    assert {name.partition(".")[0] for name, p in named_parameters if id(p) in trainable_ids} == {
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
    losses_before_start = stages.losses(stage, batch(stages, images, stage, start - 1))
    assert "adversarial" not in losses_before_start
    losses = stages.losses(stage, batch(stages, images, stage, start))
    for name in ("adversarial", "perceptual"):
        assert "pixel_decoder" in moved(stages, losses, name)
    assert not losses["discriminator"].requires_grad

    # The discriminator learns once from the images that it has scored.
    critic = stages.adversarial
    assert critic is not None
    weights = [parameters_to_vector(critic.discriminator.parameters()).detach()]
    for _ in range(2):
        critic.step()
        weights.append(parameters_to_vector(critic.discriminator.parameters()).detach())
    assert not torch.equal(weights[0], weights[1])
    # It has scored no images between its two steps.
    assert torch.equal(weights[1], weights[2])


def test_loading_a_state_restores_the_weights_and_the_used_codes(
    stages: StageLosses, images: ImageDataset
) -> None:
    prepare(stages, "joint", images, lambda line: None)
    stages.losses("joint", batch(stages, images, "joint"))
    prepare(stages, "decoders", images, lambda line: None)
    torch.manual_seed(1)
    new_tokenizer = Tokenizer(
        dataclasses.replace(stages.tokenizer.settings, decoder_blocks=(1, 1, 1))
    )
    restored = StageLosses(new_tokenizer, stages.learning, stages.teacher, stages.ranks)
    restored.load_state_dict("decoders", stages.state_dict())
    for name, value in stages.tokenizer.state_dict().items():
        assert torch.equal(restored.tokenizer.state_dict()[name], value), name
    assert torch.equal(restored.used, stages.used)


Tree = dict[str, Any]


@pytest.mark.usefixtures("few_teacher_steps")
def test_preparing_stages_with_prefetch_threads_gives_the_same_weights(
    tiny_training: Tree, monkeypatch: pytest.MonkeyPatch
) -> None:
    images = open_images([Path(path) for path in tiny_training["images"]], short_side=256)
    tree = tiny_training["learning"] | {"gradient_accumulation": 2}
    thread_names: list[str] = []
    original = StepDraws.batch

    def noted(self: StepDraws, *args: Any, **kwargs: Any) -> Batch:
        thread_names.append(threading.current_thread().name)
        return original(self, *args, **kwargs)

    monkeypatch.setattr(StepDraws, "batch", noted)
    weights = []
    for read_ahead in (0, 2):
        thread_names.clear()
        torch.manual_seed(0)
        tokenizer = Tokenizer(build(TokenizerSettings, tiny_training["tokenizer"]))
        teacher = load_teacher(tiny_training["teacher"])
        ranks = Ranks(0, 1, torch.device("cpu"))
        stages = StageLosses(tokenizer, build(Learning, tree), teacher, ranks)
        for stage in ("branches", "joint"):
            prepare(stages, stage, images, lambda line: None, read_ahead)
        weights.append(stages.tokenizer.state_dict())
        # There are 2 passes in each of 2 steps for the teacher and 2 steps for the codebooks.
        assert len(thread_names) == 2 * (2 + 2)
        assert all(name.startswith("prefetch") == bool(read_ahead) for name in thread_names)
    assert all(torch.equal(weights[0][name], weights[1][name]) for name in weights[0])
