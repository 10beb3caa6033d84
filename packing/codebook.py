"""The codebook file, from which the visual embeddings are initialised.

It is a safetensors file next to ``packs.json``, with the tensors of a `Codebook`, and the
tokenizer's id as metadata. For the tokenizer `latent`, the file contains the `Calibration`, and
checkpoints and exported models have a copy of it.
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

_HEADER_START = 8  # A safetensors file begins with the length of its JSON header, in 8 bytes.


def write(path: str | Path, codebook: Codebook, tokenizer: str) -> None:
    """Write a codebook as a safetensors file, with the id ``tokenizer`` as its metadata."""
    if isinstance(codebook, LatentCodebook):
        codebook.calibration.write_codebook(path, tokenizer)
        return

    tensors = {
        name: value.detach().to("cpu", torch.float32, copy=True).contiguous()
        for name, value in vars(codebook).items()
        if isinstance(value, Tensor)
    }
    # The flags are tensors, because safetensors writes several metadata entries in a random order.
    tensors["bitwise"] = torch.tensor(codebook.bitwise)
    tensors["bilinear"] = torch.tensor(codebook.interpolation == "bilinear")
    folder, name = os.path.split(path)
    Storage(folder).write(name, save(tensors, {"tokenizer": tokenizer}))


def find_codebook(packs: Packs) -> str | None:
    """Return the path of the codebook that is stored with the packs, if there is any."""
    return packs.storage.path(packs.codebook) if packs.storage.exists(packs.codebook) else None


def load_codebook(packs: Packs, path: str | Path | None = None) -> Codebook:
    """Load the codebook that is stored with the packs, or the one at ``path``.

    Raises ConfigError if it is unreadable, or does not belong to the packs' tokenizer.
    """
    path = path or packs.storage.path(packs.codebook)
    metadata = packs.metadata
    return read(path, metadata.vocabulary.code_rows, metadata.tokenizer_id)


def read(path: str | Path, num_codes: int, tokenizer: str) -> Codebook:
    """Read a codebook file, and check that it belongs to the expected tokenizer.

    Args:
        path: The file, local or ``s3://``.
        num_codes: The expected number of vectors: one per code, or one per bit for bitwise codes.
        tokenizer: The expected tokenizer id.

    Raises:
        ConfigError: The file is unreadable, or has a different tokenizer or number of vectors.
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
        header_length = int.from_bytes(data[:_HEADER_START], "little")
        header = json.loads(data[_HEADER_START : _HEADER_START + header_length])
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
    """Create a codebook from the bytes of a safetensors file that `write` has written."""
    tensors: dict[str, Any] = load(data)
    if "weights_hash" in tensors:  # Only the calibration of the tokenizer `latent` has this entry.
        return LatentCodebook.from_calibration(parse_calibration(data))
    tensors["bitwise"] = bool(tensors["bitwise"])
    tensors["interpolation"] = "bilinear" if tensors.pop("bilinear") else "bicubic"
    return Codebook(**tensors)
