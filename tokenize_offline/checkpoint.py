"""Tokenizer checkpoints: ``NAME.safetensors`` with the settings in ``NAME.json``.

Weights are stored in 16 bits and converted to float32 when they are loaded. The hash of both files
identifies the tokenizer, and with it the meaning of every code.
"""

import dataclasses
import hashlib
import json
import os
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.memory import file_stamp
from nextscale.tokenize_offline.model.settings import TokenizerSettings

if TYPE_CHECKING:
    import torch

    from nextscale.tokenize_offline.model.tokenizer import Tokenizer


def bundled() -> Path:
    """Return the path of the bundled checkpoint, which weights/README.md describes."""
    return Path(__file__).with_name("weights") / "tokenizer.safetensors"


def save(tokenizer: "Tokenizer", path: str | Path) -> None:
    """Write the weights to ``path`` (`.safetensors`) and the settings next to them.

    Each tensor is stored as float16 or bfloat16, whichever has the smaller error.
    """
    from safetensors import torch

    path = Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    stored = {name: narrow(value.cpu()) for name, value in tokenizer.state_dict().items()}
    settings = json.dumps(dataclasses.asdict(tokenizer.settings), indent=2) + "\n"
    # Both files are renamed when they are complete, so a reader never sees half a file.
    files = {path.with_suffix(".json"): settings.encode(), path: torch.save(stored)}
    partial = {file: file.with_name(f".{file.name}.partial") for file in files}
    for file, data in files.items():
        partial[file].write_bytes(data)
    for file in files:
        os.replace(partial[file], file)


def narrow(value: "torch.Tensor") -> "torch.Tensor":
    """Convert to float16 or bfloat16, whichever has the smaller squared error."""
    import torch

    def error(dtype: torch.dtype) -> float:
        return float((value.to(dtype).double() - value).square().sum())

    return value.to(min((torch.float16, torch.bfloat16), key=error)).contiguous()


def load(path: str | Path = "", device: "str | torch.device" = "cpu") -> "Tokenizer":
    """Load a tokenizer for inference, in float32; "" is the bundled one. Raises ConfigError."""
    import torch
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    from nextscale.tokenize_offline.model.tokenizer import Tokenizer

    path = _existing(path)
    with torch.device("meta"):  # allocates no memory for the initial weights
        tokenizer = Tokenizer(read_settings(path))
    try:
        weights = load_file(path)
        tokenizer.load_state_dict({k: v.float() for k, v in weights.items()}, assign=True)
    except (SafetensorError, RuntimeError) as error:
        reason = " ".join(str(error).split())[:500]
        raise ConfigError(f"tokenizer {path} cannot be loaded: {reason}") from None
    # Convolutions are fastest with channels last.
    tokenizer = tokenizer.to(device, memory_format=torch.channels_last)  # type: ignore[call-overload]
    return tokenizer.eval().requires_grad_(False)


def read_settings(path: str | Path = "") -> TokenizerSettings:
    """Read the settings of the tokenizer at ``path``, without its weights. Raises ConfigError."""
    path = _existing(path).with_suffix(".json")
    try:
        tree = json.loads(path.read_text(encoding="utf-8"))
        if not isinstance(tree, dict):
            raise ValueError(f"expected an object, not {type(tree).__name__}")
        return config.build(TokenizerSettings, tree)
    except ValueError as error:  # also raised for invalid UTF-8 or JSON
        raise ConfigError(f"tokenizer settings {path}: {' '.join(str(error).split())}") from None


def identity(path: str | Path = "") -> str:
    """Return the blake2b-128 hash of weights and settings as hex, without loading the network."""
    path = _existing(path)
    paths = path, path.with_suffix(".json")
    return _hash_versions(paths, tuple(map(file_stamp, paths)))


@lru_cache(maxsize=16)
def _hash_versions(paths: tuple[Path, ...], _stamps: tuple[object, ...]) -> str:
    """Hash files. The result is cached, because fingerprints ask for it repeatedly."""
    h = hashlib.blake2b(digest_size=16)
    for path in paths:
        with path.open("rb") as file:
            hashlib.file_digest(file, lambda: h)  # updates h
    return h.hexdigest()


def _existing(path: str | Path) -> Path:
    path = Path(path) if str(path) else bundled()
    for file in (path, path.with_suffix(".json")):
        if not file.is_file():
            raise ConfigError(f"tokenizer {file} does not exist: train it, or use '' (bundled)")
    return path
