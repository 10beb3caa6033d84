"""Copy batches to a GPU, and compute smaller ones after the memory has run out."""

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch

_max_rows = [sys.maxsize]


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
