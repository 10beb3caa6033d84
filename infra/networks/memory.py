"""Keep models in memory, copy batches to a GPU, and compute smaller ones if memory runs out."""

import os
import sys
from collections.abc import Callable
from functools import lru_cache, update_wrapper
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar

if TYPE_CHECKING:
    import torch

T = TypeVar("T")

_max_rows = [sys.maxsize]
_model_caches: list[Any] = []


def file_stamp(path: str | os.PathLike[str]) -> tuple[int, ...]:
    """Return numbers that change when a file is written or replaced. Raises OSError."""
    status = os.stat(path)
    # `cp -p` and archives keep the modification time, and new weights often have the same size.
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _stamps_of(argument: object) -> tuple[tuple[int, ...], ...]:
    """Return the stamp of the file that an argument names, or of each file in its folder."""
    if not isinstance(argument, str | os.PathLike):
        return ()
    paths = sorted(Path(argument).iterdir()) if os.path.isdir(argument) else [Path(argument)]
    return tuple(file_stamp(path) for path in paths if os.path.isfile(path))


class ModelCache(Generic[T]):
    """A function that `cache_models` has decorated."""

    __wrapped__: Callable[..., T]

    def __init__(self, load: Callable[..., T], count: int) -> None:
        update_wrapper(self, load)
        self._count = count
        self._cached = lru_cache(count)(lambda _stamps, *args, **kwargs: load(*args, **kwargs))
        self.cache_clear = self._cached.cache_clear
        self.cache_info = self._cached.cache_info
        _model_caches.append(self)

    def __call__(self, *args: Any, **kwargs: Any) -> T:
        stamps = tuple(map(_stamps_of, (*args, *kwargs.values())))
        return self._cached(stamps, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        """Send the loader of a notebook to workers without its models."""
        return ModelCache, (self.__wrapped__, self._count)


def cache_models(count: int) -> Callable[[Callable[..., T]], ModelCache[T]]:
    """Decorate a function that loads a model: keep its last ``count`` results.

    If an argument names a file or a folder, the model is loaded again after these files have
    changed. `release_models` drops all results.
    """
    return lambda load: ModelCache(load, count)


def drop_outdated(owner: object, name: str, identity: str) -> None:
    """Reset a `cached_property` if the ``identity`` of its files differs from the last call's."""
    key = f"{name}_identity"
    if vars(owner).get(key) != identity:
        vars(owner).pop(name, None)
        vars(owner)[key] = identity


def release_models() -> None:
    """Drop the models that operators have loaded in this process."""
    for cached in _model_caches:
        cached.cache_clear()


def max_batch_rows() -> int:
    """Return how many rows an operator may compute at once."""
    return _max_rows[0]


def limit_batch_rows(rows: int) -> None:
    """Limit the batches of all operators in this process, and release unused GPU memory."""
    _max_rows[0] = max(1, rows)
    module = sys.modules.get("torch")
    if module is not None and module.cuda.is_available():
        module.cuda.empty_cache()


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error, or its cause, means that memory has run out."""
    module = sys.modules.get("torch")
    types = (MemoryError, *((module.OutOfMemoryError,) if module else ()))
    return isinstance(error, types) or isinstance(error.__cause__, types)


def to_device(batch: "torch.Tensor", device: "str | torch.device") -> "torch.Tensor":
    """Start to copy a tensor to a device. From pinned memory, the CPU does not wait for it."""
    if not str(device).startswith("cuda"):
        return batch.to(device)
    return batch.pin_memory().to(device, non_blocking=True)
