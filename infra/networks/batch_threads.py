"""Run the batches of a CPU network in parallel threads, which share one copy of its weights.

Each batch is computed exactly as in a process with one core, so the results do not depend on the
number of threads. PyTorch's own threads divide single operations, which may change the last digits.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from nextscale.infra.tables.accounting import USED


@dataclass
class BatchThreads:
    """The resources that `map_batches` may use, and the time that it has taken so far."""

    max_threads: int = 1
    spare_gb: float = 0.0  # The memory for the activations of additional threads.
    wall_s: float = 0.0  # The elapsed seconds.
    busy_s: float = 0.0  # The sum of the seconds of all batches.
    balanced_s: float = 0.0  # The seconds that would have elapsed if no thread had been idle.


_current: ContextVar[BatchThreads | None] = ContextVar("batch_threads", default=None)


@contextmanager
def use_batch_threads(threads: BatchThreads) -> Iterator[None]:
    """Let `map_batches` use the threads in this block. Elsewhere, batches run one by one."""
    token = _current.set(threads)
    try:
        yield
    finally:
        _current.reset(token)


def max_batch_threads() -> int:
    """Return how many batches `map_batches` runs at once if the memory suffices."""
    threads = _current.get()
    return 1 if threads is None else threads.max_threads


def map_batches[Batch, Result](
    compute: Callable[[Batch], Result],
    batches: Sequence[Batch],
    *,
    is_parallel: bool,
    batch_gb: float = 0.5,
) -> Iterator[Result]:
    """Yield ``compute(batch)`` for all batches, in their order.

    Args:
        compute: Runs the network. It must enter inference mode, which is a setting of each thread.
        batches: The arguments of ``compute``.
        is_parallel: Whether ``compute`` runs on the CPU, and is thread-safe.
        batch_gb: The memory that one call needs besides the weights.
    """
    started_s = time.monotonic()
    threads = _current.get()
    if threads is None or threads.max_threads == 1 or not is_parallel:
        yield from map(compute, batches)
    else:
        yield from _map_in_threads(compute, batches, threads, batch_gb)
    USED["network_s"] += time.monotonic() - started_s


def _map_in_threads[Batch, Result](
    compute: Callable[[Batch], Result],
    batches: Sequence[Batch],
    threads: BatchThreads,
    batch_gb: float,
) -> Iterator[Result]:
    """Run the batches in as many threads as fit the memory, and add their times to ``threads``."""
    import torch

    def compute_timed(batch: Batch) -> tuple[Result, float]:
        batch_started_s = time.monotonic()
        result = compute(batch)
        return result, time.monotonic() - batch_started_s

    num_threads = min(threads.max_threads, 1 + int(threads.spare_gb / batch_gb))
    started_s = time.monotonic()
    # `get_num_threads` applies PyTorch's thread limit to OpenMP and MKL in a new thread.
    executor = ThreadPoolExecutor(num_threads, initializer=torch.get_num_threads)
    try:
        for result, seconds in executor.map(compute_timed, batches):
            threads.busy_s += seconds
            threads.balanced_s += seconds / num_threads
            yield result
    finally:
        executor.shutdown(cancel_futures=True)
        threads.wall_s += time.monotonic() - started_s
