"""The codebook file, from which the visual embeddings are initialised.

A safetensors file with a tensor ``codebook`` [num_codes, dim] and the identity of its tokenizer as
metadata. It is stored next to ``packs.json``.
"""

import json
import os
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.packing.packs import Packs


def write(path: str | Path, codebook: Tensor, tokenizer: str) -> None:
    """Write vectors [num_codes, dim] with the identity of their tokenizer."""
    folder, name = os.path.split(path)
    tensors = {"codebook": codebook.detach().float().cpu().contiguous()}
    Storage(folder).write(name, save(tensors, {"tokenizer": tokenizer}))


def of_packs(packs: Packs) -> str | None:
    """Return the path of the codebook that is stored with the packs, if there is any."""
    return packs.storage.path(packs.codebook) if packs.storage.exists(packs.codebook) else None


def read(path: str | Path, num_codes: int, tokenizer: str) -> Tensor:
    """Return the codebook in fp32.

    Raises ConfigError if it is not readable, or belongs to another tokenizer or number of codes.
    """
    folder, name = os.path.split(path)
    storage = Storage(folder)
    unreadable: tuple[type[Exception], ...] = (
        SafetensorError,
        KeyError,
        *client_errors(storage.root),
    )
    try:
        data = storage.read(name)
        codebook = load(data)["codebook"].to(torch.float32)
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
    if codebook.dim() != 2 or len(codebook) != num_codes:
        raise ConfigError(
            f"codebook {path} is {list(codebook.shape)}, the packs have {num_codes} codes: "
            "export the codebook of the packs' tokenizer"
        )
    return codebook
