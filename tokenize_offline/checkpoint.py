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

    from nextscale.infra.networks.codebook import Codebook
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
    temporary_paths = {file: file.with_name(f".{file.name}.partial") for file in files}
    for file, data in files.items():
        temporary_paths[file].write_bytes(data)
    for file in files:
        os.replace(temporary_paths[file], file)


def narrow(value: "torch.Tensor") -> "torch.Tensor":
    """Convert to float16 or bfloat16, whichever has the smaller squared error."""
    import torch

    def rounding_error(dtype: torch.dtype) -> float:
        return float((value.to(dtype).double() - value).square().sum())

    best_dtype = min((torch.float16, torch.bfloat16), key=rounding_error)
    return value.to(best_dtype).contiguous()


def load(path: str | Path = "", device: "str | torch.device" = "cpu") -> "Tokenizer":
    """Load a tokenizer for inference, in float32. An empty ``path`` selects the bundled one.

    Raises:
        ConfigError: If the weights or the settings are missing or damaged.
    """
    import torch

    from nextscale.tokenize_offline.model.tokenizer import Tokenizer

    with torch.device("meta"):  # This allocates no memory for the initial weights.
        tokenizer = Tokenizer(read_settings(path))
    _load_weights(tokenizer, path)

    # Convolutions are fastest with channels last.
    tokenizer = tokenizer.to(device, memory_format=torch.channels_last)  # type: ignore[call-overload]
    return tokenizer.eval().requires_grad_(False)


def load_codebook(path: str | Path = "") -> "Codebook":
    """Load only the codebook of the tokenizer at ``path``, on the CPU. Raises ConfigError."""
    import torch

    from nextscale.tokenize_offline.model.tokenizer import create_quantizer

    # The device "meta" would skip the random values, but it imports modules for most of a second.
    with torch.random.fork_rng(devices=()):
        quantizer = create_quantizer(read_settings(path))
    _load_weights(quantizer, path, prefix="quantizer.")
    return quantizer.requires_grad_(False).embedded_codebook


def _load_weights(module: "torch.nn.Module", path: str | Path, prefix: str = "") -> None:
    """Give a module the stored tensors whose names start with ``prefix``, in float32."""
    from safetensors import SafetensorError, safe_open

    path = _resolve_checkpoint(path)
    try:
        with safe_open(path, "pt") as file:
            stored_names = file.keys()
            names = [name for name in stored_names if name.startswith(prefix)]
            weights = {name.removeprefix(prefix): file.get_tensor(name).float() for name in names}
        module.load_state_dict(weights, assign=True)
    except (SafetensorError, RuntimeError) as error:
        reason = " ".join(str(error).split())[:500]
        raise ConfigError(f"tokenizer {path} cannot be loaded: {reason}") from None


def read_settings(path: str | Path = "") -> TokenizerSettings:
    """Read the settings of the tokenizer at ``path``, without its weights. Raises ConfigError."""
    path = _resolve_checkpoint(path).with_suffix(".json")
    try:
        tree = json.loads(path.read_text(encoding="utf-8"))
        if not isinstance(tree, dict):
            raise ValueError(f"expected an object, not {type(tree).__name__}")
        return config.build(TokenizerSettings, tree)
    except ValueError as error:  # This includes invalid UTF-8 and invalid JSON.
        raise ConfigError(f"tokenizer settings {path}: {' '.join(str(error).split())}") from None


def identity(path: str | Path = "") -> str:
    """Return the blake2b-128 hash of weights and settings as hex, without loading the network."""
    path = _resolve_checkpoint(path)
    paths = path, path.with_suffix(".json")
    stamps = tuple(file_stamp(file) for file in paths)
    return _hash_files_cached(paths, stamps)


@lru_cache(maxsize=16)
def _hash_files_cached(paths: tuple[Path, ...], _stamps: tuple[object, ...]) -> str:
    """Hash the contents of files. The result is cached, because fingerprints need it repeatedly.

    ``_stamps`` is only part of the cache key, so that a changed file is hashed again.
    """
    hasher = hashlib.blake2b(digest_size=16)
    for path in paths:
        with path.open("rb") as file:
            hashlib.file_digest(file, lambda: hasher)  # All files update the same hasher.
    return hasher.hexdigest()


def _resolve_checkpoint(path: str | Path) -> Path:
    """Return ``path``, or the bundled checkpoint for "". Raises ConfigError for a missing file."""
    path = Path(path) if str(path) else bundled()
    for file in (path, path.with_suffix(".json")):
        if not file.is_file():
            raise ConfigError(f"tokenizer {file} does not exist: train it, or use '' (bundled)")
    return path
