"""Cache loaded models, copy batches to a GPU, and shrink batches when memory runs out.

Always load weights with `cache_models`, which notices changed files. A cache that only knows the
path would keep running old weights under the fingerprint of the new ones.
"""

import ctypes
import os
import re
import resource
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, update_wrapper
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray


MEMORY_LIMIT = Path("/sys/fs/cgroup/memory.max")  # It contains the limit of a container.
# Most native libraries have no exception type for a failed allocation, so only its text shows it.
_GPU_MEMORY_MESSAGE = re.compile(
    r"(CUDA|HIP|MPS)\b.* out of memory"  # The runtime, the driver, Triton and Apple's GPU.
    r"|_ALLOC_FAILED|_DEVICE_ALLOCATION_FAILED"  # cuBLAS, cuFFT, cuSOLVER and cuDNN.
)
_OTHER_MEMORY_MESSAGE = re.compile(
    r"can't allocate memory"  # PyTorch's CPU allocator.
    r"|Failed to allocate memory|is smaller than requested bytes"  # ONNX Runtime.
    r"|Insufficient memory"  # OpenCV.
    r"|std::bad_alloc|_HOST_ALLOCATION_FAILED"  # C++ and cuDNN.
)

_max_rows = sys.maxsize
_model_caches: list[Any] = []


def file_stamp(path: str | os.PathLike[str]) -> tuple[int, ...]:
    """Return numbers that change when a file is written or replaced. Raises OSError."""
    status = os.stat(path)
    # `cp -p` and archives keep the modification time, and new weights often have the same size.
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _file_stamps(argument: object) -> tuple[tuple[int, ...], ...]:
    """Return the `file_stamp` of a file, or of each file in a folder. Other values have none."""
    if not isinstance(argument, str | os.PathLike):
        return ()
    paths = sorted(Path(argument).iterdir()) if os.path.isdir(argument) else [Path(argument)]
    return tuple(file_stamp(path) for path in paths if os.path.isfile(path))


class ModelCache[T]:
    """An LRU cache around a model loader, whose key includes the stamps of the model's files."""

    __wrapped__: Callable[..., T]

    def __init__(self, load: Callable[..., T], count: int) -> None:
        update_wrapper(self, load)
        self._count = count

        # `_stamps` is only part of the cache key. It changes when the model's files change.
        def load_version(_stamps: object, *args: Any, **kwargs: Any) -> T:
            model = load(*args, **kwargs)
            _return_freed_memory()  # Parsing a large vocabulary needs much temporary memory.
            return model

        self._cached = lru_cache(maxsize=count)(load_version)
        self.cache_clear = self._cached.cache_clear
        self.cache_info = self._cached.cache_info
        _model_caches.append(self)

    def __call__(self, *args: Any, **kwargs: Any) -> T:
        """Return the cached model, or load it if the arguments or the files they name are new."""
        arguments = [*args, *kwargs.values()]
        stamps = tuple(_file_stamps(argument) for argument in arguments)
        return self._cached(stamps, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the loader without its models, so that a notebook can send it to workers."""
        return ModelCache, (self.__wrapped__, self._count)


def cache_models[T](count: int) -> Callable[[Callable[..., T]], ModelCache[T]]:
    """Decorate a function that loads a model: keep its last ``count`` results.

    If an argument names a file or a folder, the model is loaded again after these files have
    changed. `release_models` drops all results.
    """
    return lambda load: ModelCache(load, count)


def drop_outdated(owner: object, name: str, identity: str) -> None:
    """Invalidate a `cached_property` if the model from which it was computed has changed.

    Args:
        owner: The object that has the property.
        name: The name of the property.
        identity: The model's current hash. It is stored, and compared in the next call.
    """
    key = f"{name}_identity"
    if vars(owner).get(key) != identity:
        vars(owner).pop(name, None)
        vars(owner)[key] = identity


def release_models() -> None:
    """Drop the models that operators have loaded in this process."""
    for cached in _model_caches:
        cached.cache_clear()
    _return_freed_memory()


def _return_freed_memory() -> None:
    """Return freed memory to the system, which the GNU C library would otherwise keep."""
    trim_heap = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim_heap is not None:
        trim_heap(0)


def local_memory_bytes() -> int:
    """Return the memory of this machine, or the limit of its container if that is lower."""
    size = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limit = MEMORY_LIMIT.read_text(encoding="utf-8").strip() if MEMORY_LIMIT.exists() else ""
    return min(size, int(limit)) if limit.isdigit() else size


def peak_memory_bytes() -> int:
    """Return the largest resident memory that this process has had."""
    status = Path("/proc/self/status")
    if status.exists():  # On Linux, `getrusage` includes the peak of the parent process.
        return 1024 * int(status.read_bytes().partition(b"VmHWM:")[2].split()[0])
    unit_bytes = 1 if sys.platform == "darwin" else 1024
    return unit_bytes * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def max_batch_rows() -> int:
    """Return how many rows an operator may compute at once."""
    return _max_rows


def limit_batch_rows(rows: int) -> None:
    """Limit the batches of all operators in this process, and release unused GPU memory."""
    global _max_rows
    _max_rows = max(1, rows)

    torch_module = sys.modules.get("torch")  # A process without PyTorch should not import it.
    if torch_module is not None and torch_module.cuda.is_available():
        torch_module.cuda.empty_cache()


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error, or one of its causes, means that any memory has run out."""
    return is_out_of_gpu_memory(error) or any(
        isinstance(cause, MemoryError) or _OTHER_MEMORY_MESSAGE.search(str(cause))
        for cause in _with_causes(error)
    )


def is_out_of_gpu_memory(error: BaseException) -> bool:
    """Return whether an error, or one of its causes, means that a GPU's memory has run out."""
    torch_module = sys.modules.get("torch")  # A process without PyTorch should not import it.
    error_types = () if torch_module is None else (torch_module.OutOfMemoryError,)
    return any(
        isinstance(cause, error_types) or _GPU_MEMORY_MESSAGE.search(str(cause))
        for cause in _with_causes(error)
    )


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, and the chain of errors from which it was raised."""
    seen_ids = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen_ids:  # `raise error from error` is a cycle.
        seen_ids.add(id(cause))
        yield cause
        cause = cause.__cause__


def to_device(batch: "torch.Tensor", device: "str | torch.device") -> "torch.Tensor":
    """Copy a tensor to a device. A copy to a GPU is asynchronous, through pinned memory."""
    if not str(device).startswith("cuda"):
        return batch.to(device)
    return batch.pin_memory().to(device, non_blocking=True)


def stack_on_device(
    arrays: "Sequence[NDArray[Any]]", num_rows: int, device: "str | torch.device"
) -> "torch.Tensor":
    """Stack arrays of one shape on a device, followed by zeros up to ``num_rows`` rows.

    They are written straight into pinned memory, because a second copy would delay a GPU.
    """
    import numpy as np
    import torch

    dtype = torch.from_numpy(np.empty(0, arrays[0].dtype)).dtype
    is_gpu = str(device).startswith("cuda")
    batch = torch.empty((num_rows, *arrays[0].shape), dtype=dtype, device="cpu", pin_memory=is_gpu)
    rows = batch.numpy()
    np.stack(arrays, out=rows[: len(arrays)])
    rows[len(arrays) :] = 0
    return batch.to(device, non_blocking=is_gpu)
