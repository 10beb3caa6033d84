"""Find, download and identify models. Does not import PyTorch.

The name of a model is a folder, or an id of the Hugging Face Hub. An id may end with a branch, tag
or commit: ``organisation/name@revision``.
"""

import errno
import hashlib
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
from nextscale.infra.networks.memory import file_stamp

CONFIGS = ("config.json", "open_clip_config.json")  # of transformers, and of open_clip
SETTINGS = ("*.json", "*.jinja", "*.model", "merges.txt", "vocab.txt")
WEIGHTS = ("model*.safetensors", "open_clip_model.safetensors", "pytorch_model*.bin", "*.bin")
_HUB_NAME = re.compile(r"((?:\w[\w.-]*/)?\w[\w.-]*)(?:@(\S+))?")  # old ids have no organisation
_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES)


class HubOfflineError(ConfigError):
    """A model is not in the cache, and the hub does not answer."""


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
        return sum(file.stat().st_size for file in _matches(self.download(), *WEIGHTS)) / 1e9

    def download(self, any_of: tuple[str, ...] = WEIGHTS, also: tuple[str, ...] = SETTINGS) -> Path:
        """Return the folder, after a download if the cache lacks files. Raises ConfigError.

        Of the glob patterns ``any_of``, only the first with files is downloaded, because a
        repository may have its weights in several formats. The files of ``also`` are optional.
        """
        if self.commit is None:
            return Path(self.model)
        return _download(self.model, self.commit, any_of, also)

    def check(self) -> None:
        """Download a model of transformers or open_clip. Raises ConfigError if it is damaged."""
        folder = self.download()
        for patterns in (CONFIGS, WEIGHTS):
            if not _matches(folder, *patterns):
                raise _missing_files(self.model, patterns)
        for file in _matches(folder, *WEIGHTS):
            if _is_damaged(file):
                fix = "copy it again" if self.commit is None else "run the command again"
                raise ConfigError(
                    f"model {self.model!r} is damaged: delete {file.resolve()}, and {fix}"
                )


def find_checkpoint(name: str, revision: str | None = None) -> Checkpoint:
    """Return a folder, or the commit of a hub id's branch or tag. Raises ConfigError.

    The commit that this machine has downloaded before is used without a request. A new commit on
    the hub therefore only changes the model on other machines, unless the revision is a commit.
    """
    if Path(name).is_dir():
        return Checkpoint(name)
    if not (match := _HUB_NAME.fullmatch(name)):
        raise ConfigError(f"model {name!r} is neither a folder nor a hub id (organisation/name)")
    if match[2] and revision:
        raise ConfigError(f"model {name!r} has a second revision, {revision}: remove `revision`")
    hub_id, revision = match[1], match[2] or revision
    if revision is not None and re.fullmatch("[0-9a-f]{40}", revision):
        return Checkpoint(hub_id, revision)
    from huggingface_hub import errors, resolve_revision

    with explain_download(f"{hub_id}@{revision}" if revision else hub_id):
        try:
            found = resolve_revision(hub_id, revision=revision, local_files_only=True)
        except errors.RevisionResolutionError:
            found = resolve_revision(hub_id, revision=revision)
    return Checkpoint(hub_id, found.resolved)


def without_revision(name: str) -> str:
    """Return a hub id without its revision. A folder is returned unchanged."""
    return name if Path(name).is_dir() else name.partition("@")[0]


@lru_cache
def _download(hub_id: str, commit: str, any_of: tuple[str, ...], also: tuple[str, ...]) -> Path:
    from huggingface_hub import model_info, snapshot_download

    # In the patterns of the hub, `*` also matches the files of subfolders.
    ignored = None if "/" in any_of[0] else "*/*"
    with explain_download(f"{hub_id}@{commit}"):
        for is_offline in (True, False):  # a complete copy needs no request
            for pattern in any_of:
                files: Any = {"allow_patterns": [*also, pattern], "ignore_patterns": ignored}
                with suppress(*((FileNotFoundError,) if is_offline else ())):
                    path = snapshot_download(
                        hub_id, revision=commit, local_files_only=is_offline, **files
                    )
                    if _matches(Path(path), pattern):
                        return Path(path)
        model_info(hub_id, revision=commit)  # without the hub, the above returns a partial copy
    raise _missing_files(hub_id, any_of)


def _missing_files(model: str, patterns: tuple[str, ...]) -> ConfigError:
    return ConfigError(f"model {model!r} has no {' or '.join(patterns)}: choose another one")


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
def explain_download(name: str) -> Iterator[None]:
    """Raise ConfigError with the fix instead of the errors of a download."""
    from huggingface_hub import constants, errors

    try:
        yield
    except Exception as error:  # the HTTP client and the transfer library have their own trees
        causes = [cause for cause in (error, error.__cause__) if cause is not None]
        status = next(
            (c.response.status_code for c in causes if isinstance(c, errors.HfHubHTTPError)), 0
        )
        reason, page = shorten(str(causes[-1]), 150).rstrip("."), f"hf.co/{without_revision(name)}"
        kind = ConfigError
        if isinstance(error, errors.GatedRepoError):
            fix = f"it is gated. Accept its terms at {page}, and run `hf auth login`"
        elif isinstance(error, errors.RevisionNotFoundError):
            fix = f"it does not have this revision. Choose a branch, tag or commit of {page}"
        elif status in (401, 403, 404) or isinstance(error, errors.HFValidationError):
            fix = (
                f"it is neither a folder nor on the hub (HTTP {status or 404}). Check the name, "
                "and run `hf auth login` if it is private"
            )
        elif getattr(error, "errno", None) in _DISK_ERRORS:
            fix = f"{reason}. Free space in {constants.HF_HUB_CACHE}, or set HF_HOME"
        else:
            kind = HubOfflineError
            fix = f"the hub is not reachable ({reason}). Try again, or name a folder with the model"
        raise kind(f"cannot download the model {name}: {fix}") from error


@contextmanager
def explain_loading(name: str, kind: str) -> Iterator[None]:
    """Raise ConfigError if a library cannot load a model of this ``kind`` from its files."""
    try:
        yield
    except ConfigError:
        raise
    except (ImportError, OSError, ValueError, TypeError, RuntimeError, SafetensorError) as error:
        raise ConfigError(
            f"{name} cannot be loaded: {shorten(str(error), 250).rstrip('.')}. Check that it is "
            f"{kind} and that its packages are installed, or copy or download it again"
        ) from error


@contextmanager
def quiet_transformers() -> Iterator[None]:
    """Hide the progress bars of transformers, and its lists of unused weights."""
    import transformers

    logging: Any = transformers.logging
    level, has_bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(level)
        if has_bars:
            logging.enable_progress_bar()


def hash_folder(folder: Path, *patterns: str) -> str:
    """Names and hashes of a folder's files that match any of the glob ``patterns``."""
    return " ".join(f"{file.name}:{hash_file(file)}" for file in _matches(folder, *patterns))


def _matches(folder: Path, *patterns: str) -> list[Path]:
    return sorted({file for pattern in patterns for file in folder.glob(pattern)})


def hash_weights(path: Path) -> str:
    """Return `hash_file`, without reading a file that the hub's cache has named by this hash."""
    name = path.resolve().name
    return name if re.fullmatch("[0-9a-f]{64}", name) else hash_file(path)


def hash_file(path: str | Path) -> str:
    """SHA-256 of a file as hex, which identifies the weights in it.

    The result is cached, because fingerprints ask for it repeatedly and weights are gigabytes.
    """
    return _hash_version(Path(path).absolute(), file_stamp(path))


@lru_cache(maxsize=256)
def _hash_version(path: Path, _stamp: tuple[int, ...]) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
