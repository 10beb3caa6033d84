"""Compute smaller batches after the memory of a process or its GPU has run out."""

import sys

_max_rows = [sys.maxsize]


def max_batch_rows() -> int:
    """Return how many rows an operator may compute at once."""
    return _max_rows[0]


def limit_batch_rows(rows: int) -> None:
    """Limit the batches of all operators in this process, and release unused GPU memory."""
    _max_rows[0] = max(1, rows)
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_available():
        torch.cuda.empty_cache()


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error, or its cause, means that memory has run out."""
    torch = sys.modules.get("torch")
    types = (MemoryError, *((torch.OutOfMemoryError,) if torch else ()))
    return isinstance(error, types) or isinstance(error.__cause__, types)
