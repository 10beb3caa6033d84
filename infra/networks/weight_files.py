"""Read weight files, and identify networks by their weights."""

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
    """Load a safetensors file or a `torch.save` file onto the CPU.

    Code in the file is not run. Raises ConfigError if the file is missing or damaged.
    """
    try:
        with open(path, "rb") as file:
            file.read(8)  # Safetensors files start with the length of their JSON header.
            is_safetensors = file.read(1) == b"{"
        if is_safetensors:
            return load_file(path)
        # Training scripts store their options next to the weights.
        with torch.serialization.safe_globals([argparse.Namespace]):
            return torch.load(path, map_location="cpu", weights_only=True)
    except (SafetensorError, pickle.UnpicklingError, RuntimeError, OSError, EOFError) as error:
        reason = str(error).partition("\n")[0][:200]
        raise ConfigError(f"{path} cannot be loaded: {reason}") from None


def hash_network(network: nn.Module | None) -> str:
    """Return a hash of the names, types and values of a network's weights, or "none" for None."""
    if network is None:
        return "none"
    digest = hashlib.sha256()
    for name, value in network.state_dict().items():
        digest.update(f"{name} {value.dtype} {tuple(value.shape)};".encode())
        flat = value.detach().cpu().contiguous().flatten()
        digest.update(flat.view(torch.uint8).numpy())
    return digest.hexdigest()[:16]
