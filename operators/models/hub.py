"""Find a model in a local folder, or on the Hugging Face Hub. Does not import PyTorch."""

import errno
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
from nextscale.operators.models.model_files import hash_file, hash_folder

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
    if not re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", model):
        raise ConfigError(f"model {model!r} is neither a folder nor a hub id (organisation/name)")
    if revision is not None and re.fullmatch("[0-9a-f]{40}", revision):
        return Checkpoint(model, revision)
    from huggingface_hub import hf_hub_download, try_to_load_from_cache
    from huggingface_hub.errors import RemoteEntryNotFoundError

    for name in CONFIGS:
        if isinstance(path := try_to_load_from_cache(model, name, revision=revision), str):
            return Checkpoint(model, Path(path).parent.name)
    with _explain_errors(model):
        for name in CONFIGS:
            with suppress(RemoteEntryNotFoundError):
                path = hf_hub_download(model, name, revision=revision)
                return Checkpoint(model, Path(path).parent.name)
    raise ConfigError(f"model {model!r} is not in the format of transformers or open_clip")


@lru_cache
def _download(hub_id: str, commit: str) -> Path:
    from huggingface_hub import snapshot_download

    with _explain_errors(hub_id):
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
def _explain_errors(hub_id: str) -> Iterator[None]:
    """Raise ConfigError with the fix instead of the errors of a download."""
    from huggingface_hub import constants, errors

    try:
        yield
    except Exception as error:  # the HTTP client and the transfer library have their own trees
        causes = [cause for cause in (error, error.__cause__) if cause is not None]
        status = next(
            (c.response.status_code for c in causes if isinstance(c, errors.HfHubHTTPError)), 0
        )
        reason = shorten(str(causes[-1]), 150).rstrip(".")
        if isinstance(error, errors.GatedRepoError):
            fix = f"it is gated. Accept its terms at hf.co/{hub_id}, and run `hf auth login`"
        elif isinstance(error, errors.RevisionNotFoundError):
            fix = "it does not have this `revision`"
        elif status in (401, 403, 404):
            fix = f"HTTP {status}. Check `model`, and run `hf auth login` if it is private"
        elif getattr(error, "errno", None) in (
            errno.ENOSPC,
            errno.EDQUOT,
            errno.EROFS,
            errno.EACCES,
        ):
            fix = (
                f"{reason}. Free space in {constants.HF_HUB_CACHE}, or set HF_HOME to another disk"
            )
        else:
            message = f"the hub is not reachable ({reason}). Try again, or set `model` to a folder"
            raise HubOfflineError(f"cannot download the model {hub_id}: {message}") from error
        raise ConfigError(f"cannot download the model {hub_id}: {fix}") from error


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


class HubOfflineError(ConfigError):
    """A model is not in the cache, and the hub does not answer."""
