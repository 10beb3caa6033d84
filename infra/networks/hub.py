"""Find, download and identify models. Does not import PyTorch.

The name of a model is a folder, or an id of the Hugging Face Hub. An id may end with a branch, tag
or commit: ``organisation/name@revision``. All code finds and downloads its models through this
module.
"""

import errno
import hashlib
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path, PurePosixPath
from textwrap import shorten
from typing import Any

from safetensors import SafetensorError, safe_open

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.memory import file_stamp
from nextscale.infra.telemetry import without_telemetry

CONFIGS = ("config.json", "open_clip_config.json")  # The names in transformers and in open_clip.
SETTINGS = ("*.json", "*.jinja", "*.model", "merges.txt", "vocab.txt")
WEIGHTS = ("model*.safetensors", "open_clip_model.safetensors", "pytorch_model*.bin", "*.bin")
_HUB_NAME = re.compile(r"((?:\w[\w.-]*/)?\w[\w.-]*)(?:@(\S+))?")  # Old ids have no organisation.
_COMMIT_HASH = re.compile("[0-9a-f]{40}")
_SHA256_HASH = re.compile("[0-9a-f]{64}")
_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES)


class HubOfflineError(ConfigError):
    """A model is not in the cache, and the hub does not answer."""


@dataclass(frozen=True)
class Checkpoint:
    """One version of a model: a folder, or a commit of a hub id.

    Operators keep it in a cached property, so that their workers receive the driver's commit.
    """

    model: str
    commit: str | None = None  # A local folder has no commit.

    @property
    def identity(self) -> str:
        """A text that identifies this version: hub id and commit, or a folder's file hashes."""
        if self.commit is not None:
            return f"{self.model}@{self.commit}"
        return hash_folder(Path(self.model), *SETTINGS, *WEIGHTS)

    @property
    def size_gb(self) -> float:
        """The size of the weights, which are downloaded if necessary."""
        return sum(file.stat().st_size for file in _matching_files(self.download(), *WEIGHTS)) / 1e9

    def download(self, any_of: tuple[str, ...] = WEIGHTS, also: tuple[str, ...] = SETTINGS) -> Path:
        """Return the model's local folder, and download any files that the cache lacks.

        Args:
            any_of: Glob patterns in order of preference. Only the first one that matches is
                downloaded, because a repository may have its weights in several formats.
            also: Glob patterns of optional files, which are downloaded if they exist.

        Raises:
            ConfigError: If the download fails, or no file on the hub matches ``any_of``.
        """
        if self.commit is None:
            return Path(self.model)
        return _download(self.model, self.commit, any_of, also)

    def check(self) -> None:
        """Download a model of transformers or open_clip. Raises ConfigError if it is damaged."""
        folder = self.download()
        for patterns in (CONFIGS, WEIGHTS):
            if not _matching_files(folder, *patterns):
                raise _missing_files_error(self.model, patterns)

        for file in _matching_files(folder, *WEIGHTS):
            if _is_damaged(file):
                fix = "copy it again" if self.commit is None else "run the command again"
                raise ConfigError(
                    f"model {self.model!r} is damaged: delete {file.resolve()}, and {fix}"
                )


def find_checkpoint(name: str, revision: str | None = None) -> Checkpoint:
    """Resolve a model's name to a local folder or to a hub commit. Raises ConfigError.

    The commit that this machine has downloaded before is used without a request. A new commit on
    the hub therefore only changes the model on other machines, unless the revision is a commit.
    """
    if Path(name).is_dir():
        return Checkpoint(name)

    match = _HUB_NAME.fullmatch(name)
    if not match:
        raise ConfigError(f"model {name!r} is neither a folder nor a hub id (organisation/name)")
    hub_id, revision_in_name = match.groups()
    if revision_in_name and revision:
        raise ConfigError(f"model {name!r} has a second revision, {revision}: remove `revision`")
    revision = revision_in_name or revision
    if revision is not None and _COMMIT_HASH.fullmatch(revision):
        return Checkpoint(hub_id, revision)
    return Checkpoint(hub_id, _cached_commit(hub_id, revision) or _request_commit(hub_id, revision))


def _cached_commit(hub_id: str, revision: str | None) -> str:
    """Return the commit that the hub's cache has for a branch or tag, or "" if it has none.

    The hub's client would take a quarter of a second to import. The cache's layout is public:
    https://huggingface.co/docs/huggingface_hub/guides/manage-cache#refs
    """
    from huggingface_hub import constants

    model_folder = f"models--{hub_id.replace('/', '--')}"
    reference = Path(constants.HF_HUB_CACHE, model_folder, "refs", revision or "main")
    try:
        commit = reference.expanduser().read_text(encoding="ascii").strip()
    except OSError, UnicodeDecodeError:
        return ""
    return commit if _COMMIT_HASH.fullmatch(commit) else ""


def _request_commit(hub_id: str, revision: str | None) -> str:
    """Ask the hub for the commit of a branch or tag, and cache it. Raises ConfigError."""
    from huggingface_hub import resolve_revision

    with explain_download(f"{hub_id}@{revision}" if revision else hub_id):
        return resolve_revision(hub_id, revision=revision).resolved


def without_revision(name: str) -> str:
    """Return a hub id without its revision. A folder is returned unchanged."""
    return name if Path(name).is_dir() else name.partition("@")[0]


@lru_cache
def _download(hub_id: str, commit: str, any_of: tuple[str, ...], also: tuple[str, ...]) -> Path:
    """Return a snapshot folder with the first pattern of ``any_of`` that exists, plus ``also``.

    The local cache is tried first, so that a complete download needs no further request.
    """
    from huggingface_hub import list_repo_files, snapshot_download

    # The hub's `*` also matches files in subfolders. They are ignored unless `any_of` names one.
    ignored = None if "/" in any_of[0] else "*/*"

    def fetch(pattern: str, *, is_offline: bool) -> Path:
        path = snapshot_download(
            hub_id,
            revision=commit,
            local_files_only=is_offline,
            allow_patterns=[*also, pattern],
            ignore_patterns=ignored,
        )
        return Path(path)

    with explain_download(f"{hub_id}@{commit}"):
        for pattern in any_of:
            with suppress(FileNotFoundError):
                folder = fetch(pattern, is_offline=True)
                if _matching_files(folder, pattern):
                    return folder

        # A download of a pattern without files would show progress bars. It would also hide an
        # outage, in which `snapshot_download` silently returns a partial snapshot.
        names = list_repo_files(hub_id, revision=commit)
        for pattern in any_of:
            if any(PurePosixPath("/", name).match(f"/{pattern}") for name in names):
                folder = fetch(pattern, is_offline=False)
                if not _matching_files(folder, pattern):
                    raise ConnectionError("the download has stopped early")
                return folder
    raise _missing_files_error(hub_id, any_of)


def _missing_files_error(model: str, patterns: tuple[str, ...]) -> ConfigError:
    return ConfigError(f"model {model!r} has no {' or '.join(patterns)}: choose another one")


def _is_damaged(file: Path) -> bool:
    """Return whether a weight file has a wrong hash, or else an invalid safetensors header."""
    name = file.resolve().name
    if _SHA256_HASH.fullmatch(name):  # The hub's cache names large files by their SHA-256.
        return hash_file(file) != name
    try:
        if file.suffix == ".safetensors":
            with safe_open(file, "np"):  # Opening compares the header with the file size.
                pass
    except SafetensorError:
        return True
    return False


@contextmanager
def explain_download(name: str) -> Iterator[None]:
    """Convert any error in the download of model ``name`` to a ConfigError that suggests a fix.

    The block's requests have no telemetry.
    """
    from huggingface_hub import constants, errors

    try:
        with without_telemetry:
            yield
    except Exception as error:  # The HTTP client and the transfer library share no base class.
        causes = [cause for cause in (error, error.__cause__) if cause is not None]
        http_errors = [cause for cause in causes if isinstance(cause, errors.HfHubHTTPError)]
        status = http_errors[0].response.status_code if http_errors else 0
        reason = shorten(str(causes[-1]), 150).rstrip(".")
        page = f"hf.co/{without_revision(name)}"

        error_type = ConfigError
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
            error_type = HubOfflineError
            fix = f"the hub is not reachable ({reason}). Try again, or name a folder with the model"
        raise error_type(f"cannot download the model {name}: {fix}") from error


@contextmanager
def explain_loading(name: str, kind: str) -> Iterator[None]:
    """Convert a library's error in loading the model ``name`` to a ConfigError with advice.

    ``kind`` describes the expected model for the message, such as "a text tokenizer".
    """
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
    level = logging.get_verbosity()
    has_bars = logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(level)
        if has_bars:
            logging.enable_progress_bar()


def hash_folder(folder: Path, *patterns: str) -> str:
    """Return the names and hashes of a folder's files that match any of the glob ``patterns``."""
    return " ".join(f"{file.name}:{hash_file(file)}" for file in _matching_files(folder, *patterns))


def _matching_files(folder: Path, *patterns: str) -> list[Path]:
    return sorted({file for pattern in patterns for file in folder.glob(pattern)})


def hash_weights(path: Path) -> str:
    """Return a file's SHA-256. Files in the hub's cache are named by it, and are not read."""
    name = path.resolve().name
    return name if _SHA256_HASH.fullmatch(name) else hash_file(path)


def hash_file(path: str | Path) -> str:
    """Return the SHA-256 of a file as hex, which identifies the weights in it.

    The result is cached, because fingerprints ask for it repeatedly and weights are gigabytes.
    """
    return _hash_file_cached(Path(path).absolute(), file_stamp(path))


@lru_cache(maxsize=256)
def _hash_file_cached(path: Path, _stamp: tuple[int, ...]) -> str:
    """Hash a file. ``_stamp`` is only part of the cache key, so that changes are noticed."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
