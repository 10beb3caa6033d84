"""Download and identify files of weights. Does not import PyTorch."""

import errno
import hashlib
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from textwrap import shorten

from nextscale.infra.errors import ConfigError

HUB_ID = re.compile(r"\w[\w.-]*/\w[\w.-]*")


class HubOfflineError(ConfigError):
    """A model is not in the cache, and the hub does not answer."""


@contextmanager
def explain_download(hub_id: str, setting: str = "model") -> Iterator[None]:
    """Raise ConfigError with the fix instead of the errors of a download.

    ``setting`` is the key of the recipe that contains the id.
    """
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
            fix = f"HTTP {status}. Check `{setting}`, and run `hf auth login` if it is private"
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
            message = (
                f"the hub is not reachable ({reason}). Try again, or set `{setting}` to a folder"
            )
            raise HubOfflineError(f"cannot download the model {hub_id}: {message}") from error
        raise ConfigError(f"cannot download the model {hub_id}: {fix}") from error


def hash_file(path: str | Path) -> str:
    """SHA-256 of a file as hex, which identifies the weights in it.

    The result is cached, because fingerprints ask for it repeatedly and weights are gigabytes.
    """
    status = Path(path).stat()
    return _hash_version(Path(path), status.st_mtime_ns, status.st_size)


@lru_cache(maxsize=256)
def _hash_version(path: Path, _mtime_ns: int, _size: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
