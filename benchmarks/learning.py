"""How fast variants of the model learn the shapes of `make demo-model`, on one core.

    python -m benchmarks.learning STEPS [VARIANT ...]     # after `nextscale pack demo_model`
    python -m benchmarks.learning STEPS edits

`edits` trains on pairs such as "Make it blue" instead, at level 64.
"""

import random
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pyarrow.parquet as pq
import torch

from nextscale.examples.demo import shapes
from nextscale.infra.sequence.layout import Image, Text
from nextscale.infra.sequence.paper_schedules import nearest_row
from nextscale.lab.sampling.trained_model import TrainedModel
from nextscale.packing import rope
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.packs import CODEBOOK, PackMetadata
from nextscale.packing.shards import shard_name, write_shard
from nextscale.pipelines.phases.pack.write_packs import write_codebook
from nextscale.pipelines.phases.train.train import train_config
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.tokenize_offline import checkpoint, codes, text
from nextscale.tokenize_offline.correction import Correction
from nextscale.tokenize_offline.protocol import tokenizer_id
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from nextscale.trainer import model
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
EDITED = ("red", "blue", "white", "black")  # the tokenizer loses the other colours at level 64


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


def measure_variant(name: str, steps: int, folder: Path) -> None:
    changes, is_interleaved, has_embedding = VARIANTS[name]
    with ExitStack() as patches:
        if not is_interleaved:  # the sections of Qwen2.5-VL
            axes = [0] * 4 + [1] * 6 + [2] * 6
            patches.enter_context(patch.object(rope, "frequency_axes", lambda _: axes))
        if not has_embedding:
            patches.enter_context(
                patch.object(model, "cell_features", lambda cells: 0 * rope.cell_features(cells))
            )
        sampler, seconds = trained(settings(steps, changes), folder)
        prompts = [scene.caption for scene in shapes.SCENES]
        right = {k: np.array(v) for k, v in shapes.check(sampler.draw(prompts), prompts).items()}
    is_x = np.array([scene.position in ("left", "right") for scene in shapes.SCENES])
    print(
        f"{name:<22} {seconds:4.0f} s  colour and position "
        f"{(right['colour'] & right['position']).mean():4.0%}  "
        f"left/right {right['position'][is_x].mean():4.0%}  "
        f"top/bottom {right['position'][~is_x].mean():4.0%}"
    )


def write_edits(folder: Path, scenes: list[shapes.Scene]) -> None:
    """Write packs of 8 documents: an image, an instruction, and the image in another colour."""
    tokenizer, words, square, documents = (
        checkpoint.load(),
        text.load(),
        nearest_row(1, 1).at(64),
        [],
    )
    for number, scene in enumerate(scenes * 32):
        colour = random.Random(-number).choice([c for c in EDITED if c != scene.colour])
        pair = [
            shapes.draw(s, random.Random(number)) for s in (scene, scene._replace(colour=colour))
        ]
        small = [codes.reduce_by_area(image, 2) for image in pair]
        coded = codes.extract(
            tokenizer, small, ["", str(number)], square, Correction(), 2, [0, 0.6]
        )
        before, after = zip(coded.input_codes, coded.target_codes, strict=True)
        instruction = words.encode(f"Make it {colour}") if number % 11 else []
        segments = (
            Image(square, *before, "condition", loss=False),
            Text(np.array(instruction, np.int32), loss=False),
            Image(square, *after),
        )
        documents.append(Document(str(number), 0, "edit", "shapes", segments))
    random.Random(0).shuffle(documents)
    packs = [(n, documents[8 * n : 8 * n + 8]) for n in range(len(documents) // 8)]
    with (folder / shard_name(0)).open("wb") as file:
        index = write_shard(file, shard_name(0), packs, Coefficients(1.0, 0.0, 0.0))
    pq.write_table(index, folder / "index.parquet")
    sizes = tokenizer.quantizer.num_codes, text.num_rows()
    metadata = PackMetadata(
        tokenizer_id(Nextscale()), text.identity(), *sizes, 64, "fixed_length", 999, 0
    )
    (folder / "packs.json").write_bytes(metadata.to_json())
    write_codebook(str(folder / CODEBOOK), Nextscale())


def measure_edits(steps: int, folder: Path) -> None:
    scenes = [scene for scene in shapes.SCENES if scene.colour in EDITED]
    write_edits(folder, scenes)
    sampler, seconds = trained(replace(settings(steps, []), packs=str(folder)), folder)
    cases = [(scene, colour) for scene in scenes for colour in EDITED if colour != scene.colour]
    rng = random.Random(10**9)
    images = sampler.draw([[shapes.draw(s, rng), f"Make it {colour}"] for s, colour in cases])
    right = shapes.check(images, [s._replace(colour=colour).caption for s, colour in cases])
    share = np.mean(np.array(right["colour"]) & right["position"])
    print(f"edits {seconds:4.0f} s  new colour and old position {share:.0%} of {len(cases)}")


if __name__ == "__main__":
    torch.set_num_threads(1)
    for variant in sys.argv[2:] or VARIANTS:
        with tempfile.TemporaryDirectory() as temporary:
            if variant == "edits":
                measure_edits(int(sys.argv[1]), Path(temporary))
            else:
                measure_variant(variant, int(sys.argv[1]), Path(temporary))
