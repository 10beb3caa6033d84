"""Files with the tensors of the published tokenizers, and seeded values.

``data/NAME.tsv`` lists each tensor of the authors' network with its shape, and with its shape in a
narrow copy of that network. ``data/NAME.npz`` has what the authors' code computes with the narrow
network for `seeded_image`: the codes, and every 16th row and column of the decoded pixels.
"""

import argparse
import zlib
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import save_file
from torch import Tensor

from nextscale.infra import config
from nextscale.infra.image.pixels import Pixels
from nextscale.tokenize_offline.protocol import NamedTokenizer

DATA = Path(__file__).with_name("data")


def read_shapes(name: str, narrow: bool) -> dict[str, tuple[int, ...]]:
    rows = (line.split("\t") for line in (DATA / f"{name}.tsv").read_text().splitlines())
    return {row[0]: tuple(map(int, row[1 + narrow].split())) for row in rows}


def seeded_tensor(name: str, shape: tuple[int, ...]) -> Tensor:
    """Return values that keep the size of activations, and that NumPy will never change."""
    raw = np.random.Philox(zlib.crc32(name.encode())).random_raw(int(np.prod(shape)))
    values = torch.from_numpy((raw >> np.uint64(40)).astype(np.float32)).view(shape) / 2**23 - 1
    if len(shape) > 1:
        return values * (3 / values[0].numel()) ** 0.5
    return 0.1 * values + name.endswith("weight")  # biases, and weights of norms


def seeded_weights(name: str) -> dict[str, Tensor]:
    return {key: seeded_tensor(key, shape) for key, shape in read_shapes(name, True).items()}


def seeded_image(height: int, width: int) -> Pixels:
    """Return waves with noise."""
    y, x, channel = np.indices((height, width, 3))
    waves = 90 * np.sin(y / (20 + 9 * channel)) * np.cos(x / (45 - 11 * channel))
    noise = 30 * seeded_tensor("image.weight", (height * width * 3,)).numpy().reshape(y.shape)
    return (98 + waves + 10 * (noise - 27)).clip(0, 255).astype(np.uint8)


def write_tokenizer(name: str, folder: Path) -> dict[str, str]:
    """Write a narrow network in the published format, and return its section of a recipe."""
    use, _, encoder = name.partition("_")
    section = {"use": use, "weights": str(folder)} | ({"encoder": encoder} if encoder else {})
    path = folder / config.convert(section, NamedTokenizer, name).published_file
    if path.exists():
        return section
    weights = seeded_weights("var" if name == "switti" else name)
    if name == "switti":
        save_file(weights, path)
    elif use == "tokenflow":
        torch.save({"model": weights, "steps": 1, "args": argparse.Namespace(lr=1e-4)}, path)
    else:
        torch.save({"vae": weights} if name == "infinity" else weights, path)
    return section
