"""The parameters that locate the published weights of a tokenizer. Does not import PyTorch."""

from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import find_checkpoint, hash_weights
from nextscale.infra.recipe_paths import PathOrName

_SUFFIXES = (".pt", ".pth", ".bin", ".ckpt", ".safetensors")


@dataclass(frozen=True, kw_only=True)
class PublishedWeights:
    """The base class of the published tokenizers."""

    packages: ClassVar[tuple[str, ...]] = ("diffusers",)
    memory_gb: ClassVar[float] = 2.0
    bitwise: ClassVar[bool] = False

    weights: PathOrName  # a hub id, a folder, or the file itself
    file: str = ""  # in the repository or folder; "": the name under which it is published
    revision: str | None = None  # the same as `weights: HUB_ID@REVISION`

    @property
    def published_file(self) -> str:
        raise NotImplementedError

    @property
    def path(self) -> Path:
        """The local file, which is downloaded if necessary. Raises ConfigError."""
        path, name = Path(self.weights).expanduser(), self.file or self.published_file
        if path.is_file():
            return path
        if (path / name).is_file():
            return path / name
        if path.is_dir() or path.suffix in _SUFFIXES:
            raise ConfigError(
                f"tokenizer {path / name if path.is_dir() else path} does not exist: set `weights` "
                "to a file or a hub id"
            )
        return find_checkpoint(self.weights, self.revision).download((name,), also=()) / name

    @property
    def identity(self) -> str:
        """The SHA-256 of the file, wherever it is."""
        return hash_weights(self.path)
