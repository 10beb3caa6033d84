"""Convert the exceptions of libraries that users can solve to errors of `infra.errors`."""

import errno
import importlib.util
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from nextscale.infra.errors import (
    LOST_CLUSTER,
    MissingExtraError,
    NextscaleError,
    StorageError,
    StoreUnavailableError,
    WorkerError,
)
from nextscale.infra.store.storage import client_errors

EXTRAS = {  # of pyproject.toml, by the modules that they install
    "query": "duckdb pandas safetensors braceexpand threadpoolctl",
    "curate": "ray PIL pillow_heif simplejpeg cv2 jinja2 numba",
    "models": "torch torchvision open_clip transformers",
    "tokenize": "tiktoken torchmetrics diffusers",
    "train": "deepspeed tensorboard",
    "diffusion": "peft",
    "semantic": "faiss sklearn",
    "explore": "flask",
    "video": "av scenedetect",
    "download": "aiohttp protego cachetools",
    "pdq": "pdqhash",
    "s3": "s3fs",
    "wandb": "wandb",
    "vlm": "openai",
    "ocr": "rapidocr onnxruntime",
    "text": "py3langid",
}
INCLUDED = {"curate": "query", "models": "curate", "tokenize": "models"}  # by the other extra
EXTRA_OF = {package: extra for extra, names in EXTRAS.items() for package in names.split()}
EXTRA_OF["backports"] = "query"  # only before Python 3.14

# Errors of files and stores that users can solve. Other errors of files may be ours.
ACCESS_ERRORS = (PermissionError, ConnectionError, TimeoutError)
DISK_ERRORS = {errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.ENAMETOOLONG, errno.EFBIG}
DISK_ERRORS |= {errno.EIO, errno.ESTALE, errno.ENOTCONN, errno.ENODEV}  # a mount has vanished


def require_packages(*packages: str) -> None:
    """Raise MissingExtraError unless these packages of `EXTRAS` are installed."""
    if missing := [package for package in packages if not _is_installed(package)]:
        raise _missing(*missing)


def require_extras(*extras: str) -> None:
    """Raise MissingExtraError unless these extras, and those that they include, are installed."""
    needed = {inner for extra in extras for inner in _with_included(extra)}
    require_packages(*(p for extra in EXTRAS if extra in needed for p in EXTRAS[extra].split()))


def _is_installed(package: str) -> bool:
    if package in sys.modules:
        return sys.modules[package] is not None
    return importlib.util.find_spec(package) is not None


def _with_included(extra: str) -> list[str]:
    return [extra, *(_with_included(INCLUDED[extra]) if extra in INCLUDED else ())]


def _missing(*packages: str) -> MissingExtraError:
    extras = dict.fromkeys(EXTRA_OF[package] for package in packages)
    included = {inner for extra in extras for inner in _with_included(extra)[1:]}
    names = ",".join(extra for extra in extras if extra not in included)
    subject = f"{packages[0]} is"
    if len(packages) > 1:
        subject = f"{packages[0]} and {len(packages) - 1} more of the needed packages are"
    return MissingExtraError(f"{subject} not installed: pip install 'nextscale[{names}]'")


@contextmanager
def explain_errors() -> Iterator[None]:
    """Raise MissingExtraError and StorageError instead of the exceptions of libraries."""
    try:
        yield
    except StorageError as error:
        if isinstance(own := getattr(error, "cause", None), StorageError):  # of a worker
            raise type(own)(_without_advice_of_ray(own)) from error
        raise
    except (NextscaleError, BrokenPipeError):
        raise
    except _lost_cluster_errors() as error:
        raise WorkerError(LOST_CLUSTER) from error
    except ModuleNotFoundError as error:
        cause: Any = getattr(error, "cause", error)  # Ray wraps the exceptions of workers
        package = (cause.name or "").partition(".")[0]
        if package not in EXTRA_OF:
            raise
        raise _missing(package) from error
    except getattr(sys.modules.get("duckdb"), "Error", ()) as error:
        if "KeyboardInterrupt" in str(error):  # DuckDB 2.0 wraps it while it reads from a store
            raise KeyboardInterrupt from None
        # DuckDB 2.0 raises the errors of our client as its base class, with their text.
        if fault := re.search(r"StoreUnavailableError: (.+)", str(error)):
            raise StoreUnavailableError(fault[1]) from error
        raise
    except client_errors("s3://") as error:
        cause = getattr(error, "cause", error)
        is_file_error = isinstance(cause, OSError) and not isinstance(cause, ACCESS_ERRORS)
        if is_file_error and cause.errno not in DISK_ERRORS:
            raise
        advice = "check the path, permissions, free space and, for S3, the AWS_* variables"
        raise StorageError(f"{_without_advice_of_ray(cause)}: {advice}") from error


def _without_advice_of_ray(error: BaseException) -> str:
    text = str(error).partition("Failed to apply UDF")[0].removesuffix(": '")
    return " ".join(text.split()).rstrip(".")


def _lost_cluster_errors() -> tuple[type[Exception], ...]:
    """Return the exceptions of Ray which mean that the driver's node or the head has ended."""
    errors = sys.modules.get("ray.exceptions")
    return (errors.LocalRayletDiedError, errors.RpcError) if errors else ()
