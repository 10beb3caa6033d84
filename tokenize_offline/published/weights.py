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

    weights: PathOrName  # Location of the weights: a hub id, a folder, or the weight file itself.
    # Name of the weight file in the hub repository or folder. If empty, the published name is used.
    file: str = ""
    # Branch, tag or commit of the hub repository. This is the same as `weights: HUB_ID@REVISION`.
    revision: str | None = None

    @property
    def published_file(self) -> str:
        """The name under which the authors have published the weight file."""
        raise NotImplementedError

    @property
    def path(self) -> Path:
        """The local file, which is downloaded if necessary. Raises ConfigError."""
        path = Path(self.weights).expanduser()
        name = self.file or self.published_file
        if path.is_file():
            return path
        if (path / name).is_file():
            return path / name
        if path.is_dir() or path.suffix in _SUFFIXES:
            raise ConfigError(
                f"tokenizer {path / name if path.is_dir() else path} does not exist: set `weights` "
                "to a file or a hub id"
            )

        checkpoint = find_checkpoint(self.weights, self.revision)
        return checkpoint.download(any_of=(name,), also=()) / name

    @property
    def identity(self) -> str:
        """The SHA-256 of the weight file, which does not depend on its location."""
        return hash_weights(self.path)
