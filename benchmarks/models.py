"""Scoring with the carried models on one core: where the time goes, and what the batches cost.

    python -m benchmarks.models FOLDER [rounds] [--encoder MODEL]

A model operator is held to its bare network: the same batches of random pixels, prepared before the
clock. What is missing to 1 is preparing pictures (resize, normalise) and Arrow. CPU time.
"""

import argparse
import statistics
from collections.abc import Callable
from pathlib import Path
from time import process_time

import cv2
import pyarrow as pa
import torch
from torch import nn

from nextscale.infra.image import pixels
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.borders import Borders
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.colour import Colour
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.perceptual_hash import PerceptualHash
from nextscale.operators.image.probe import Probe
from nextscale.operators.image.topics import Topics
from nextscale.operators.models import mobilenets
from nextscale.operators.models.image_features import ImageFeatures

BATCH_ROWS = 32
SIDE = 224


def seconds(work: Callable[[], object]) -> float:
    start = process_time()
    work()
    return process_time() - start


def main(folder: Path, rounds: int, encoder: str | None) -> None:
    cv2.setNumThreads(1)
    torch.set_num_threads(1)
    batches = read(folder)
    num_pictures = sum(map(len, batches))
    print(f"{num_pictures} pictures, one core, median of {rounds} rounds")
    probed = [Probe()(batch) for batch in batches]
    files = [data for batch in batches for data in batch["bytes"].to_pylist()]
    parts: dict[str, Callable[[], object]] = {
        "decode and resize": lambda: [pixels.decode(data, 512) for data in files],
        "probe, all of it": lambda: [Probe()(batch) for batch in batches],
    }
    operators = [PerceptualHash(), Clarity(), Borders(), Colour()]
    models = [Aesthetics(), Topics(), ImageEmbedding()]
    if encoder:
        models.append(ImageFeatures(encoder))
    for operator in [*operators, *models]:
        parts[type(operator).__name__] = lambda of=operator: [of(batch) for batch in probed]  # type: ignore[misc]
        operator(probed[0])
    times = {
        name: statistics.median(seconds(part) for _ in range(rounds))
        for name, part in parts.items()
    }
    total = sum(spent for name, spent in times.items() if name != "decode and resize")
    for name, spent in times.items():
        print(f"  {name:18} {spent / num_pictures * 1e3:7.2f} ms a picture  {spent / total:5.1%}")
    print("images/s of the operator, of its bare network, and their ratio")
    nima = mobilenets.load_nima()
    lite = mobilenets.load_efficientnet()
    for operator, network in ((models[0], nima), (models[1], lite), (models[2], lite)):
        ratios = []
        for _ in range(rounds):
            own = seconds(lambda of=operator: [of(batch) for batch in probed])  # type: ignore[misc]
            bare = seconds(lambda of=network: forward(of, num_pictures))  # type: ignore[misc]
            ratios.append(bare / own)
        rate = num_pictures / own
        print(
            f"  {type(operator).__name__:18} {rate:6.1f}  {rate / ratios[-1]:6.1f}  "
            f"{statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"
        )


def read_images(folder: Path) -> list[bytes]:
    """Return the contents of a folder's files that can be decoded, in the order of their names."""
    files = []
    for path in sorted(filter(Path.is_file, folder.iterdir())):
        data = path.read_bytes()
        try:
            pixels.decode(data)
        except pixels.DecodeError:
            continue
        files.append(data)
    return files


def read(folder: Path) -> list[pa.Table]:
    """Whole batches of the folder's pictures that can be decoded, over and over if they are few."""
    files = read_images(folder)
    files = (files * BATCH_ROWS)[: max(len(files) // BATCH_ROWS, 1) * BATCH_ROWS]
    return [
        pa.table(
            {
                "bytes": pa.array(files[start : start + BATCH_ROWS], pa.large_binary()),
                "error": pa.nulls(BATCH_ROWS, ERROR_TYPE),
            }
        )
        for start in range(0, len(files), BATCH_ROWS)
    ]


def forward(network: nn.Module, rows: int) -> None:
    pictures = torch.randint(256, (16, SIDE, SIDE, 3), dtype=torch.uint8)
    with torch.inference_mode():
        for _ in range(rows // 16):
            network(pictures)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("rounds", type=int, nargs="?", default=5)
    parser.add_argument("--encoder", help="Also measure this encoder, such as SigLIP 2.")
    options = parser.parse_args()
    main(options.folder, options.rounds, options.encoder)
