"""The codebook file, from which the visual embeddings are initialised.

A safetensors file next to ``packs.json``, with the tensors of a `Codebook` and the id of its
tokenizer as metadata. For the tokenizer `latent`, it is the `Calibration`, and checkpoints and
exported models have a copy.
"""

import json
import os
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.calibration import parse_calibration
from nextscale.infra.networks.codebook import Codebook
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.packing.packs import Packs


def write(path: str | Path, codebook: Codebook, tokenizer: str) -> None:
    """Write a codebook with the id of its tokenizer."""
    folder, name = os.path.split(path)
    if isinstance(codebook, LatentCodebook):
        Storage(folder).write(name, codebook.calibration.to_bytes({"tokenizer": tokenizer}))
        return
    tensors = {
        name: value.detach().to("cpu", torch.float32, copy=True).contiguous()
        for name, value in vars(codebook).items()
        if isinstance(value, Tensor)
    }
    # Not metadata, because safetensors writes several entries in a random order.
    tensors["bitwise"] = torch.tensor(codebook.bitwise)
    tensors["bilinear"] = torch.tensor(codebook.interpolation == "bilinear")
    Storage(folder).write(name, save(tensors, {"tokenizer": tokenizer}))


def of_packs(packs: Packs) -> str | None:
    """Return the path of the codebook that is stored with the packs, if there is any."""
    return packs.storage.path(packs.codebook) if packs.storage.exists(packs.codebook) else None


def load_codebook(packs: Packs, path: str | Path | None = None) -> Codebook:
    """Return the codebook of packs, or that at ``path``. Raises ConfigError like `read`."""
    path, metadata = path or packs.storage.path(packs.codebook), packs.metadata
    return read(path, metadata.vocabulary.code_rows, metadata.tokenizer_id)


def read(path: str | Path, num_codes: int, tokenizer: str) -> Codebook:
    """Return a codebook with ``num_codes`` codes or bits.

    Raises ConfigError if it is not readable, or belongs to another tokenizer or number of codes.
    """
    folder, name = os.path.split(path)
    storage = Storage(folder)
    unreadable: tuple[type[Exception], ...] = (
        SafetensorError,
        KeyError,
        TypeError,
        *client_errors(storage.root),
    )
    try:
        data = storage.read(name)
        codebook = _parse(data)
        header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
        owner = header.get("__metadata__", {}).get("tokenizer")
    except unreadable as error:
        raise ConfigError(
            f"codebook {path} is not readable ({error}): export it from the tokenizer"
        ) from None
    if owner != tokenizer:
        raise ConfigError(
            f"codebook {path} is of tokenizer {owner}, the packs are of tokenizer {tokenizer}: "
            "export the codebook of the packs' tokenizer"
        )
    if codebook.vectors.dim() != 2 or len(codebook.vectors) != num_codes:
        raise ConfigError(
            f"codebook {path} is {list(codebook.vectors.shape)}, the packs have {num_codes} codes: "
            "export the codebook of the packs' tokenizer"
        )
    return codebook


def _parse(data: bytes) -> Codebook:
    tensors: dict[str, Any] = load(data)
    if "weights_hash" in tensors:
        return LatentCodebook.from_calibration(parse_calibration(data))
    tensors["bitwise"] = bool(tensors["bitwise"])
    tensors["interpolation"] = "bilinear" if tensors.pop("bilinear") else "bicubic"
    return Codebook(**tensors)
