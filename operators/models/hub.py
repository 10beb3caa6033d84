"""Find a model in a local folder, or on the Hugging Face Hub. Does not import PyTorch."""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from textwrap import shorten
from typing import Any

from safetensors import SafetensorError, safe_open

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.downloads import HUB_ID, explain_download, hash_file
from nextscale.operators.models.model_files import hash_folder

CONFIGS = ("config.json", "open_clip_config.json")  # of transformers, and of open_clip
SETTINGS = ("*.json", "*.jinja", "*.model", "merges.txt", "vocab.txt")
# A repository may contain its weights in several formats. Only the first of them is downloaded.
WEIGHTS = ("model*.safetensors", "open_clip_model.safetensors", "pytorch_model*.bin", "*.bin")


@dataclass(frozen=True)
class Checkpoint:
    """One version of a model: a folder, or a commit of a hub id.

    Operators keep it in a cached property, so that their workers receive the driver's commit.
    """

    model: str
    commit: str | None = None  # None for a folder

    @property
    def identity(self) -> str:
        """The commit, or the hashes of the folder's files."""
        if self.commit is not None:
            return f"{self.model}@{self.commit}"
        return hash_folder(Path(self.model), *SETTINGS, *WEIGHTS)

    @property
    def size_gb(self) -> float:
        """The size of the weights, which are downloaded if necessary."""
        files = {file for pattern in WEIGHTS for file in self.download().glob(pattern)}
        return sum(file.stat().st_size for file in files) / 1e9

    def download(self) -> Path:
        """Return the folder, after a download if the cache lacks it. Raises ConfigError."""
        return Path(self.model) if self.commit is None else _download(self.model, self.commit)

    def check(self) -> None:
        """Download the model, and raise ConfigError if its weights are missing or damaged."""
        folder = self.download()
        files = sorted({file for pattern in WEIGHTS for file in folder.glob(pattern)})
        if not files:
            raise ConfigError(f"model {self.model!r} has no weights: choose another one")
        for file in files:
            if _is_damaged(file):
                fix = "copy it again" if self.commit is None else "run the command again"
                raise ConfigError(
                    f"model {self.model!r} is damaged: delete {file.resolve()}, and {fix}"
                )


def find_checkpoint(model: str, revision: str | None = None) -> Checkpoint:
    """Return a folder, or the commit of a hub id's branch or tag. Raises ConfigError.

    The commit that this machine has downloaded before is used without a request. A new commit on
    the hub therefore only changes the model on other machines, unless ``revision`` is a commit.
    """
    if Path(model).is_dir():
        if not any(Path(model, name).is_file() for name in CONFIGS):
            raise ConfigError(f"{model} does not contain {' or '.join(CONFIGS)}: check `model`")
        return Checkpoint(model)
    if not HUB_ID.fullmatch(model):
        raise ConfigError(f"model {model!r} is neither a folder nor a hub id (organisation/name)")
    if revision is not None and re.fullmatch("[0-9a-f]{40}", revision):
        return Checkpoint(model, revision)
    from huggingface_hub import hf_hub_download, try_to_load_from_cache
    from huggingface_hub.errors import RemoteEntryNotFoundError

    for name in CONFIGS:
        if isinstance(path := try_to_load_from_cache(model, name, revision=revision), str):
            return Checkpoint(model, Path(path).parent.name)
    with explain_download(model):
        for name in CONFIGS:
            with suppress(RemoteEntryNotFoundError):
                path = hf_hub_download(model, name, revision=revision)
                return Checkpoint(model, Path(path).parent.name)
    raise ConfigError(f"model {model!r} is not in the format of transformers or open_clip")


@lru_cache
def _download(hub_id: str, commit: str) -> Path:
    from huggingface_hub import snapshot_download

    with explain_download(hub_id):
        for is_offline in (True, False):  # a complete copy needs no request
            for weights in WEIGHTS:
                options: dict[str, Any] = {
                    "allow_patterns": [*SETTINGS, weights],
                    "ignore_patterns": "*/*",
                }
                with suppress(*((FileNotFoundError,) if is_offline else ())):
                    path = snapshot_download(
                        hub_id, revision=commit, local_files_only=is_offline, **options
                    )
                    if any(Path(path).glob(weights)):
                        return Path(path)
    raise ConfigError(f"model {hub_id!r} has no weights: choose another one")


def _is_damaged(file: Path) -> bool:
    name = file.resolve().name
    if re.fullmatch("[0-9a-f]{64}", name):  # the hub's cache names large files by their SHA-256
        return hash_file(file) != name
    try:
        if file.suffix == ".safetensors":
            with safe_open(file, "np"):  # compares the header with the size
                pass
    except SafetensorError:
        return True
    return False


@contextmanager
def explain_damage(model: str) -> Iterator[None]:
    """Raise ConfigError if the block cannot load a model from its files."""
    try:
        yield
    except ConfigError:
        raise
    except (ImportError, OSError, ValueError) as error:  # a processor may need another package
        raise ConfigError(
            f"cannot load the model {model} ({shorten(str(error), 200)}): check that it is of the "
            "right kind and that its packages are installed, or copy or download it again"
        ) from None
