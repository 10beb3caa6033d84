"""How fast variants of the model learn the shapes of `make demo-model`, on one core.

    python -m benchmarks.learning STEPS [VARIANT ...] [key=value ...]

Run it after `make demo-model`, whose packs it reads. ``key=value`` changes the recipe.
"""

import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch

from nextscale.examples.demo import shapes
from nextscale.lab.sampling.trained_model import TrainedModel
from nextscale.packing import embedding, rope
from nextscale.packing.embedding import cell_features
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.training import train_config
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.export import export
from nextscale.trainer.train import train

QWEN = "train.model.rope_theta=1e6"
PAPER = ["train.model.head=shared", "train.model.image_inputs=previous_scale"]
VARIANTS = {
    # name: (changes of the recipe, interleaved frequencies, embedding of cells)
    "demo": ([], True, True),
    "qwen": ([QWEN], True, True),
    "qwen-interleaved-only": ([QWEN], True, False),
    "qwen-contiguous": ([QWEN], False, False),
    "contiguous": ([], False, False),
    "paper": ([*PAPER, "train.optimizer=adamw"], True, True),
}


def trained(config: TrainConfig, folder: Path) -> tuple[TrainedModel, float]:
    """Return the model and the CPU seconds from its first to its last step."""
    times: list[float] = []
    config = replace(config, output=str(folder / "run"), validation_packs=None)
    result = train(config, lambda *_: times.append(time.process_time()))
    export(result.checkpoint, folder / "model")
    return TrainedModel(folder / "model"), times[-1] - times[0]


def settings(steps: int, changes: list[str]) -> TrainConfig:
    config = train_config(load_recipe("demo_model", [f"train.steps={steps}", *changes]))
    assert config is not None
    return config


def measure_variant(name: str, steps: int, folder: Path, overrides: list[str]) -> None:
    changes, is_interleaved, has_embedding = VARIANTS[name]
    with ExitStack() as patches:
        if not is_interleaved:  # the sections of Qwen2.5-VL
            axes = [0] * 4 + [1] * 6 + [2] * 6
            patches.enter_context(patch.object(rope, "frequency_axes", lambda _: axes))
        if not has_embedding:
            patches.enter_context(
                patch.object(embedding, "cell_features", lambda cells: 0 * cell_features(cells))
            )
        sampler, seconds = trained(settings(steps, [*changes, *overrides]), folder)
        prompts = [scene.caption for scene in shapes.SCENES]
        right = {k: np.array(v) for k, v in shapes.check(sampler.draw(prompts), prompts).items()}
    is_x = np.array([scene.position in ("left", "right") for scene in shapes.SCENES])
    print(
        f"{name:<22} {seconds:4.0f} s  colour and position "
        f"{(right['colour'] & right['position']).mean():4.0%}  "
        f"left/right {right['position'][is_x].mean():4.0%}  "
        f"top/bottom {right['position'][~is_x].mean():4.0%}"
    )


def main(steps: int, arguments: list[str]) -> None:
    torch.set_num_threads(1)
    overrides = [argument for argument in arguments if "=" in argument]
    names = [argument for argument in arguments if "=" not in argument]
    for name in names or VARIANTS:
        with tempfile.TemporaryDirectory() as folder:
            measure_variant(name, steps, Path(folder), overrides)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
