"""Convert the exceptions of libraries that users can solve to errors of `infra.errors`."""

import errno
import importlib.util
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from nextscale.infra.errors import MissingExtraError, NextscaleError, StorageError
from nextscale.infra.store.storage import client_errors

EXTRAS = {  # of pyproject.toml, by the modules that they install
    "query": "duckdb pandas safetensors braceexpand backports",
    "curate": "ray PIL pillow_heif simplejpeg cv2 jinja2 numba",
    "models": "torch torchvision open_clip transformers",
    "tokenize": "tiktoken torchmetrics",
    "train": "deepspeed",
    "diffusion": "diffusers peft",
    "semantic": "faiss sklearn",
    "explore": "flask",
    "video": "av scenedetect",
    "download": "aiohttp protego cachetools",
}
EXTRA_OF = {package: extra for extra, names in EXTRAS.items() for package in names.split()}

# Errors of files and stores that users can solve. Other errors of files may be ours.
ACCESS_ERRORS = (PermissionError, ConnectionError, TimeoutError)
DISK_ERRORS = {errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.ENAMETOOLONG, errno.EFBIG}
DISK_ERRORS |= {errno.EIO, errno.ESTALE, errno.ENOTCONN, errno.ENODEV}  # a mount has vanished


def require_packages(*packages: str) -> None:
    """Raise MissingExtraError unless these packages of `EXTRAS` are installed."""
    for package in packages:
        if package not in sys.modules and importlib.util.find_spec(package) is None:
            raise _missing(package)


def _missing(package: str) -> MissingExtraError:
    command = f"pip install 'nextscale[{EXTRA_OF[package]}]' (or 'nextscale[all]')"
    return MissingExtraError(f"{package} is not installed: {command}")


@contextmanager
def explain_errors() -> Iterator[None]:
    """Raise MissingExtraError and StorageError instead of the exceptions of libraries."""
    try:
        yield
    except (NextscaleError, BrokenPipeError):
        raise
    except ModuleNotFoundError as error:
        cause: Any = getattr(error, "cause", error)  # Ray wraps the exceptions of workers
        package = (cause.name or "").partition(".")[0]
        if package not in EXTRA_OF:
            raise
        raise _missing(package) from error
    except getattr(sys.modules.get("duckdb"), "Error", ()) as error:
        if "KeyboardInterrupt" in str(error):  # DuckDB 2.0 wraps it while it reads from a store
            raise KeyboardInterrupt from None
        raise
    except client_errors("s3://") as error:
        cause = getattr(error, "cause", error)
        is_file_error = isinstance(cause, OSError) and not isinstance(cause, ACCESS_ERRORS)
        if is_file_error and cause.errno not in DISK_ERRORS:
            raise
        advice = "check the path, permissions, free space and, for S3, the AWS_* variables"
        text = str(cause).partition("Failed to apply UDF")[0].removesuffix(": '")  # Ray's advice
        raise StorageError(f"{' '.join(text.split()).rstrip('.')}: {advice}") from error
