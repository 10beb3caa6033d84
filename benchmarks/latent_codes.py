"""How fast a model learns the shapes of `make demo-model` from different codes of the same latents.

    python -m benchmarks.latent_codes PHOTOGRAPHS CACHE STEPS [CODE:MAX_FLIPPED ...]

The codes are calibrated on the photographs. The folder CACHE keeps all latents for the next call. A
sample is right if the nearest training latents show its scene, which needs no slow decoder.
"""

import random
import sys
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import torch
import torch.nn.functional as F
from torch import Tensor

from benchmarks.learning import settings, trained
from nextscale.examples.demo import shapes
from nextscale.infra.sequence.layout import Image, Text
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.lab.sampling.sampler import Sampling, sample_images
from nextscale.lab.sampling.trained_model import TrainedModel
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.packs import CODEBOOK, PackMetadata
from nextscale.packing.shards import shard_name, write_shard
from nextscale.pipelines.phases.pack.write_packs import write_codebook
from nextscale.tokenize_offline import codes, text
from nextscale.tokenize_offline.correction import Correction, encode
from nextscale.tokenize_offline.latent.calibrate import fit_calibration, principal_vectors
from nextscale.tokenize_offline.latent.network import AutoencoderNetwork
from nextscale.tokenize_offline.protocol import tokenizer_id
from nextscale.tokenize_offline.tokenizers.latent import Latent
from nextscale.tokenize_offline.weights.make_calibrations import DEFAULT, encode_folder

SCENES, SQUARE = shapes.SEEN * 4, PAPER.nearest(1, 1, shapes.SIZE)
COPIES = 4  # with other noise


def rotated_signs(rows: Tensor, num_bits: int) -> Tensor:
    """One bit for each axis of a random rotation, as in Infinity, and again for what is left."""
    generator, vectors = torch.Generator().manual_seed(0), list[Tensor]()
    while len(vectors) < num_bits:
        axes = torch.linalg.qr(torch.randn(2 * rows.shape[1:], generator=generator))[0]
        stage = (axes * (rows @ axes).abs().mean(dim=0)).T
        rows = rows - (rows @ axes).sign() @ stage
        vectors += sorted(stage, key=lambda vector: -float(vector.norm()))
    return torch.stack(vectors[:num_bits])


CODES = {"components": principal_vectors, "signs": rotated_signs}


def cached(path: Path, compute: Callable[[], Any]) -> Any:
    if not path.exists():
        torch.save(compute(), path)
    return torch.load(path)


@torch.inference_mode()
def encode_shapes() -> Tensor:
    network = AutoencoderNetwork(DEFAULT.files, torch.device("cpu"))
    images = (shapes.draw(scene, random.Random(number)) for number, scene in enumerate(SCENES))
    return torch.cat([network.encode(codes.to_unit([image])) for image in images])


def write_packs(folder: Path, tokenizer: Latent, features: Tensor, noise: Correction) -> None:
    """Write packs of 8 documents."""
    network, words, documents = tokenizer.load(torch.device("cpu")), text.load(), []
    for copy in range(COPIES):
        names = [f"{number}-{copy}" for number in range(len(SCENES))]
        coded = encode(network, features, SQUARE.grids, names, noise)
        for name, scene, *both in zip(
            names, SCENES, coded.input_codes, coded.target_codes, strict=True
        ):
            prompt = words.encode(scene.caption) if len(documents) % 11 else []
            segments = Text(np.array(prompt, np.int32), loss=False), Image(SQUARE, *both)
            documents.append(Document(name, 0, "t2i", "shapes", segments))
    random.Random(0).shuffle(documents)
    packs = [(n, documents[8 * n : 8 * n + 8]) for n in range(len(documents) // 8)]
    with (folder / shard_name(0)).open("wb") as file:
        cost = Coefficients(1.0, 0.0, 0.0)
        index = write_shard(file, shard_name(0), packs, cost, tokenizer.num_codes)
    pq.write_table(index, folder / "index.parquet")
    ids, sizes = (tokenizer_id(tokenizer), text.identity()), (tokenizer.num_codes, text.num_rows())
    metadata = PackMetadata(*ids, *sizes, shapes.SIZE, "fixed_length", 1999, 0, bitwise=True)
    (folder / "packs.json").write_bytes(metadata.to_json())
    write_codebook(str(folder / CODEBOOK), tokenizer)


def measure(model: TrainedModel, features: Tensor) -> str:
    prompts = [model.encode_prompt([scene.caption], shapes.SIZE, False) for scene in shapes.SEEN]
    sampled = torch.from_numpy(sample_images(model.network, prompts, SQUARE, Sampling()))
    drawn = model.tokenizer.codebook.accumulate(sampled, SQUARE.grids)[-1]
    nearest = torch.cdist(drawn.flatten(1), features.flatten(1)).argmin(dim=1).tolist()
    is_right = np.array([SCENES[number] for number in nearest]) == np.array(shapes.SEEN)
    both, every = is_right[:, ::2].all(axis=1).mean(), is_right.all(axis=1).mean()
    return f"colour and position {both:.0%}, also the shape {every:.0%}"


def main(photographs: Path, cache: Path, steps: int, variants: list[str]) -> None:
    torch.set_num_threads(1)
    of_shapes = cached(cache / "shapes.pt", encode_shapes)
    of_photographs = cached(cache / "photographs.pt", lambda: encode_folder(photographs))
    for variant in variants or ["signs:0.6", "components:0.6", "components:0.3", "components:0"]:
        code, max_flipped = variant.split(":")
        calibration = fit_calibration(DEFAULT.files, PAPER, of_photographs, 32, CODES[code])
        mean, deviation = torch.tensor(calibration.mean)[:, None, None], calibration.deviation[0]
        features = F.pixel_unshuffle((of_shapes - mean) / deviation, calibration.patch_size)
        with tempfile.TemporaryDirectory() as name:
            (path := Path(name, "calibration")).write_bytes(calibration.to_bytes())
            noise = Correction(max_flipped=float(max_flipped))
            write_packs(Path(name), Latent(calibration=str(path)), features, noise)
            model, seconds = trained(replace(settings(steps, []), packs=name), Path(name))
            print(f"{variant:<16} {seconds:4.0f} s  {measure(model, features)}", flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4:])
