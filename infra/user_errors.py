"""Translate library exceptions into `infra.errors` if the user can fix their cause."""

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
from nextscale.infra.installation import install_command
from nextscale.infra.store.storage import client_errors

# The extras of pyproject.toml, each with the modules that it installs.
EXTRAS = {
    "query": "duckdb pandas safetensors braceexpand threadpoolctl",
    "curate": "ray PIL pillow_heif simplejpeg cv2 jinja2 ftfy numba aiohttp",
    "models": "torch torchvision open_clip transformers",
    "tokenize": "tiktoken diffusers",
    "train": "deepspeed tensorboard",
    "lab": "torchmetrics",
    "diffusion": "peft",
    "semantic": "faiss sklearn",
    "explore": "flask",
    "video": "av",
    "download": "protego cachetools",
    "pdq": "pdqhash",
    "delta": "deltalake",
    "lance": "lance",
    "s3": "s3fs",
    "gcs": "gcsfs",
    "azure": "adlfs",
    "wandb": "wandb",
    "vllm": "vllm",
    "ocr": "rapidocr onnx onnxruntime",
    "text": "py3langid",
}
# Each of these extras also installs the extra that it maps to.
INCLUDED = {
    "curate": "query",
    "models": "curate",
    "tokenize": "models",
    "lab": "tokenize",
    "diffusion": "lab",
}
EXTRA_OF = {package: extra for extra, names in EXTRAS.items() for package in names.split()}

# Users can fix these I/O errors. Other file errors may be our bugs, and keep their traceback.
ACCESS_ERRORS = (PermissionError, ConnectionError, TimeoutError)
DISK_ERRORS = {errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.ENAMETOOLONG, errno.EFBIG}
DISK_ERRORS |= {errno.EIO, errno.ESTALE, errno.ENOTCONN, errno.ENODEV}  # A mount has vanished.


def require_packages(*packages: str) -> None:
    """Raise MissingExtraError unless these packages of `EXTRAS` are installed."""
    missing = [package for package in packages if not _is_installed(package)]
    if missing:
        raise _missing_extra_error(*missing)


def require_extras(*extras: str) -> None:
    """Raise MissingExtraError unless the extras are installed, with all extras they include."""
    needed_extras: set[str] = set()
    for extra in extras:
        needed_extras.update(_with_included(extra))

    packages: list[str] = []
    for extra, module_names in EXTRAS.items():
        if extra in needed_extras:
            packages += module_names.split()
    require_packages(*packages)


def has_extra(extra: str) -> bool:
    """Return whether the packages that an extra adds are installed."""
    return all(_is_installed(package) for package in EXTRAS[extra].split())


def _is_installed(package: str) -> bool:
    if package in sys.modules:
        return sys.modules[package] is not None
    return importlib.util.find_spec(package) is not None


def _with_included(extra: str) -> list[str]:
    """Return an extra, followed by the extras that it includes directly or indirectly."""
    extras = [extra]
    while extras[-1] in INCLUDED:
        extras.append(INCLUDED[extras[-1]])
    return extras


def _missing_extra_error(*packages: str) -> MissingExtraError:
    """Return an error whose pip command installs the missing packages with the fewest extras."""
    extras = dict.fromkeys(EXTRA_OF[package] for package in packages)
    included: set[str] = set()
    for extra in extras:
        included.update(_with_included(extra)[1:])
    names = [extra for extra in extras if extra not in included]

    subject = f"{packages[0]} is"
    if len(packages) > 1:
        subject = f"{packages[0]} and {len(packages) - 1} more of the needed packages are"
    return MissingExtraError(f"{subject} not installed: {install_command(*names)}")


@contextmanager
def explain_errors() -> Iterator[None]:
    """Replace library exceptions in the block by one-line errors that state the fix.

    Other exceptions pass through unchanged.

    Raises:
        MissingExtraError: An optional package is not installed.
        StorageError: A disk or an object store has failed.
        WorkerError: The Ray cluster is lost.
    """
    try:
        yield
    except StorageError as error:
        worker_error = getattr(error, "cause", None)  # Ray wraps the exceptions of workers.
        if isinstance(worker_error, StorageError):
            raise type(worker_error)(_message_without_ray_advice(worker_error)) from error
        raise
    except NextscaleError:
        raise
    except _lost_cluster_errors() as error:
        raise WorkerError(LOST_CLUSTER) from error
    except _full_store_errors() as error:
        raise StorageError(
            "Ray's object store is full, and the disk to which it spills is over 95% full: free "
            "space, or set TMPDIR to a larger disk on all nodes"
        ) from error
    except ModuleNotFoundError as error:
        cause: Any = getattr(error, "cause", error)
        package = (cause.name or "").partition(".")[0]
        if package not in EXTRA_OF:
            raise
        raise _missing_extra_error(package) from error
    except getattr(sys.modules.get("duckdb"), "Error", ()) as error:  # Avoid importing DuckDB.
        if "KeyboardInterrupt" in str(error):  # DuckDB 2.0 wraps Ctrl-C while it reads a store.
            raise KeyboardInterrupt from None
        # DuckDB 2.0 keeps only the text of an error that a store's client raises.
        fault = re.search(r"StoreUnavailableError: (.+)", str(error))
        if fault:
            raise StoreUnavailableError(fault[1]) from error
        raise
    except client_errors("s3://") as error:
        cause = getattr(error, "cause", error)
        # An OSError is only a storage failure if it concerns access or the disk itself.
        is_file_error = isinstance(cause, OSError) and not isinstance(cause, ACCESS_ERRORS)
        if is_file_error and cause.errno not in DISK_ERRORS:
            raise
        advice = "check the path, permissions, free space and the store's credentials"
        raise StorageError(f"{_message_without_ray_advice(cause)}: {advice}") from error


def _message_without_ray_advice(error: BaseException) -> str:
    """Return an error's message as one line, without the text that Ray Data appends to it."""
    text = str(error).partition("Failed to apply UDF")[0].removesuffix(": '")
    return " ".join(text.split()).rstrip(".")


def _lost_cluster_errors() -> tuple[type[Exception], ...]:
    """Return the exceptions of Ray which mean that the driver's node or the head has ended."""
    errors = sys.modules.get("ray.exceptions")
    return (errors.LocalRayletDiedError, errors.RpcError) if errors else ()


def _full_store_errors() -> tuple[type[Exception], ...]:
    """Return the exceptions of Ray which mean that an object fits neither in memory nor on disk."""
    errors = sys.modules.get("ray.exceptions")
    return (errors.OutOfDiskError, errors.ObjectStoreFullError) if errors else ()
