"""Read files of weights, and identify networks by their weights."""

import argparse
import hashlib
import pickle
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import nn

from nextscale.infra.errors import ConfigError


def read_weights(path: str | Path) -> Any:
    """Return the content of a file of safetensors or `torch.save`, on the CPU.

    Code in the file is not run. Raises ConfigError if the file is missing or damaged.
    """
    try:
        with open(path, "rb") as file:
            is_safetensors = file.read(9)[8:] == b"{"  # follows the length of the header
        if is_safetensors:
            return load_file(path)
        # Training scripts store their options next to the weights.
        with torch.serialization.safe_globals([argparse.Namespace]):
            return torch.load(path, map_location="cpu", weights_only=True)
    except (SafetensorError, pickle.UnpicklingError, RuntimeError, OSError, EOFError) as error:
        reason = str(error).partition("\n")[0][:200]
        raise ConfigError(f"{path} cannot be loaded: {reason}") from None


def content(network: nn.Module | None) -> str:
    """Return a hash of the names, types and values of a network's weights; "none" for None."""
    if network is None:
        return "none"
    digest = hashlib.sha256()
    for name, value in network.state_dict().items():
        digest.update(f"{name} {value.dtype} {tuple(value.shape)};".encode())
        flat = value.detach().cpu().contiguous().flatten()
        digest.update(flat.view(torch.uint8).numpy())
    return digest.hexdigest()[:16]
