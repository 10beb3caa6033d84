"""The fixtures of the trainer and the tokenizers, and an exported model."""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file

from nextscale.lab.sampling import sampler
from nextscale.lab.tokenizer_training import evaluation, stages
from nextscale.lab.tokenizer_training.teacher import EfficientNetTeacher
from nextscale.tools.commands.cli import main
from tests.pipelines.conftest import curate_here, endpoint
from tests.pipelines.train.conftest import workspace
from tests.tokenize_offline.conftest import sample_images, siglip2_folder, tokenizer
from tests.trainer.conftest import (
    config,
    fast_conversions,
    log_of,
    model,
    run_config,
    weights_of,
    write_packs,
    write_recipe,
)

__all__ = [
    "config", "curate_here", "endpoint", "fast_conversions", "log_of", "model", "run_config",
    "sample_images", "siglip2_folder", "tokenizer", "weights_of", "workspace", "write_packs",
    "write_recipe",
]  # fmt: skip


@pytest.fixture(scope="session")
def exported_model(workspace: Path) -> Path:
    """The exported model, written by ``nextscale train`` and ``nextscale model export``."""
    assert main(["train", str(workspace / "train.yaml")]) == 0
    [checkpoint] = (workspace / "run/checkpoints").glob("step-*")
    assert main(["model", "export", str(checkpoint), str(workspace / "model")]) == 0
    return workspace / "model"


@pytest.fixture
def cached_logits(monkeypatch):
    """What the codes of each sampled image were drawn from, scale after scale."""
    seen = []
    draw = sampler.draw

    def spy(logits, settings, generators):
        seen.extend(logits.chunk(len(generators)))
        return draw(logits, settings, generators)

    monkeypatch.setattr(sampler, "draw", spy)
    return seen


@pytest.fixture
def ssim_of_a_corner(monkeypatch):
    """Evaluations compute SSIM on 32 x 32 pixels, because a whole image takes seconds."""
    ssim = evaluation.ssim
    monkeypatch.setattr(evaluation, "ssim", lambda a, b: ssim(a[:32, :32], b[:32, :32]))


@pytest.fixture
def few_teacher_steps(monkeypatch):
    """The teacher's statistics come from the images of 2 steps instead of 16."""
    monkeypatch.setattr(stages, "_TEACHER_STEPS", 2)


@pytest.fixture(scope="session")
def tiny_training(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """A recipe, but for its output, that trains tiny networks for seconds on real images."""
    teacher = tmp_path_factory.mktemp("teacher") / "teacher.safetensors"
    torch.manual_seed(0)
    save_file(EfficientNetTeacher().state_dict(), teacher)
    data = Path(pytest.importorskip("skimage").__file__).parent / "data"
    return {
        "images": [str(data / name) for name in ("coffee.png", "rocket.jpg", "chelsea.png")],
        "teacher": str(teacher),
        "held_out_share": 0.0,
        "short_side": 256,
        "device": "cpu",
        "log_every": 1,
        "save_every": 2,
        "tokenizer": {
            "num_codes": 64,
            "encoder_channels": [8, 8, 8],
            "decoder_channels": [8, 8, 8],
            "semantic_channels": [8, 8],
        },
        "learning": {
            "branch_steps": 5,
            "joint_steps": 6,
            "decoder_steps": 5,
            "batch_size": 2,
            "level_512_share": 0.0,
            "fit_batches": [2, 0, 0],
            "lloyd_rounds": 2,
            "restart_every": 2,
            "scale_dropout_share": 0.5,
            "bfloat16": False,
        },
    }
