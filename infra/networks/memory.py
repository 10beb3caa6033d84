"""Keep models in memory, copy batches to a GPU, and compute smaller ones if memory runs out."""

import sys
from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from functools import _lru_cache_wrapper

    import torch

T = TypeVar("T")

_max_rows = [sys.maxsize]
_model_caches: list[Any] = []


def cache_models(count: int) -> "Callable[[Callable[..., T]], _lru_cache_wrapper[T]]":
    """Decorate a function that loads a model: keep its last results until `release_models`."""

    def decorate(load: Callable[..., T]) -> "_lru_cache_wrapper[T]":
        _model_caches.append(cached := lru_cache(count)(load))
        return cached

    return decorate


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
