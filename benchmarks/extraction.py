"""Codes of documents on one core: images per second, and where the time goes.

    python -m benchmarks.extraction FOLDER [level] [rounds]

The documents contain the images of the folder at ``level`` (256) in random order. If there are
fewer than 128, each is used again as its mirror image. The operator receives 16, 64 or 128 of them
at once. All rounds measure CPU time and alternate between these sizes. For comparison, `torch.mm`
multiplies random matrices of the same sizes as the encoder's convolutions.
"""

import statistics
import sys
from collections import defaultdict
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from time import process_time
from typing import Any
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import torch
from PIL import Image, ImageOps

from benchmarks.models import read_images
from nextscale.infra.schema import DOCUMENTS, ERROR_TYPE
from nextscale.infra.sequence.paper_schedules import nearest_row
from nextscale.operators.image.image_document import ImageText
from nextscale.tokenize_offline import codes
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.model.tokenizer import Tokenizer

CAPTION = "A photograph of something, in some forty words that say what is to be seen in it: " * 2
SIZES = 16, 64, 128  # documents that the operator receives at once


def main(folder: str, level: int = 256, rounds: int = 5) -> None:
    torch.set_num_threads(1)
    documents = read(Path(folder), level)
    operator = ExtractCodes(level=level, device="cpu")
    operator(documents.slice(0, 2))
    measured: dict[int, list[dict[str, float]]] = {size: [] for size in SIZES}
    sizes = product_sizes(operator._network, level)
    products = []
    for _ in range(rounds):
        products.append(multiply(sizes))
        for size in SIZES:
            measured[size].append(measure(operator, documents, size))
    print(f"{len(documents)} images of level {level}, median of {rounds} rounds, ms per image")
    print("| documents at once | images/s | " + " | ".join(measured[SIZES[0]][0]) + " |")
    for size, results in measured.items():
        times = {name: statistics.median(r[name] for r in results) for name in results[0]}
        total = times["total"]
        cells = [f"{spent * 1e3:.1f} ({spent / total:.0%})" for spent in times.values()]
        print(f"| {size} | {1 / total:.1f} | " + " | ".join(cells) + " |")
    print(f"the encoder's matrix products alone: {statistics.median(products) * 1e3:.1f} ms")


def measure(operator: ExtractCodes, documents: pa.Table, size: int) -> dict[str, float]:
    """Return the seconds of each part per image, if the operator receives ``size`` documents."""
    seconds: dict[str, float] = defaultdict(float)

    def timed(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def run(*args: Any) -> Any:
            start = process_time()
            result = function(*args)
            seconds[name] += process_time() - start
            return result

        return run

    with (
        patch.object(Tokenizer, "encode", timed("encoder", Tokenizer.encode)),
        patch.object(codes, "quantize", timed("quantizer", codes.quantize)),
        patch.object(codes, "read_stored", timed("decoding", codes.read_stored)),
    ):
        start = process_time()
        for first in range(0, len(documents), size):
            assert operator(documents.slice(first, size))["error"].null_count
        total = process_time() - start
    seconds["other"] = total - sum(seconds.values())
    return {name: spent / len(documents) for name, spent in sorted(seconds.items())} | {
        "total": total / len(documents)
    }


def product_sizes(tokenizer: Tokenizer, level: int) -> list[tuple[int, int, int]]:
    """Return rows, inner size and columns of each convolution of the encoder for a square image."""
    sizes = []

    def add(layer: torch.nn.Module, _: object, output: torch.Tensor) -> None:
        sizes.append((output[0, 0].numel(), layer.weight[0].numel(), output.shape[1]))

    convolutions = [layer for layer in tokenizer.modules() if isinstance(layer, torch.nn.Conv2d)]
    hooks = [layer.register_forward_hook(add) for layer in convolutions]
    with torch.inference_mode():
        tokenizer.encode(torch.zeros(1, 3, *nearest_row(1, 1).image_size(level)))
    for hook in hooks:
        hook.remove()
    return sizes


def multiply(sizes: list[tuple[int, int, int]]) -> float:
    """Return the seconds of matrix products of these sizes."""
    pairs = [
        (torch.randn(rows, inner), torch.randn(inner, columns)) for rows, inner, columns in sizes
    ]
    start = process_time()
    for _ in range(20):
        for left, right in pairs:
            torch.mm(left, right)
    return (process_time() - start) / 20


def read(folder: Path, level: int) -> pa.Table:
    """Return documents of all images that are large enough, in random order."""
    files = read_images(folder)
    if len(files) < 128:
        files += [mirror(data) for data in files]
    count = len(files)
    columns = {
        "doc_id": [f"{i:04d}" for i in range(count)],
        "sample_id": [f"{i:04d}" for i in range(count)],
        "task": ["t2i"] * count,
        "source": ["folder"] * count,
        "text": [CAPTION] * count,
        "bytes": pa.array(files, pa.large_binary()),
        "error": pa.nulls(count, ERROR_TYPE),
    }
    made = ImageText(level)(pa.table(columns))
    made = made.filter(made["error"].is_null())
    made = made.take(np.random.default_rng(0).permutation(len(made)))
    return made.select([name for name in DOCUMENTS.names if name in made.column_names])


def mirror(data: bytes) -> bytes:
    file = BytesIO()
    ImageOps.mirror(Image.open(BytesIO(data)).convert("RGB")).save(file, "JPEG", quality=95)
    return file.getvalue()


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:4]))
