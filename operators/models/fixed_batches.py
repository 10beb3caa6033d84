"""Run a network in batches of one fixed shape, so that a row's result is reproducible.

PyTorch chooses kernels by shape. With a varying batch size, the last bits of a score would depend
on how many other rows are in the batch. Here, every batch has ``batch_rows`` rows, and the last one
is padded with zeros. The batch size may depend on the device and settings, but never on the rows.

Another device or batch size can still change the last digits. Neither is part of a fingerprint, so
that tuning them never recomputes a table.
"""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.networks.batch_threads import map_batches
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.networks.memory import max_batch_rows, stack_on_device
from nextscale.infra.tables.accounting import record_padding

if TYPE_CHECKING:  # PyTorch takes seconds to import, and recipes import all operators.
    from torch import Tensor


Network = Callable[["Tensor"], "Tensor"]
"""Maps a batch of inputs to outputs [batch_rows, ...]."""
Inputs = Iterable[NDArray[Any] | None]
"""One network input per row, all of the same shape. Rows without an input have None."""


def prepare_rows[Row](prepare: Callable[[Row], ArrayLike], rows: Iterable[Row | None]) -> Inputs:
    """Lazily convert each row to a network input with ``prepare``. None stays None.

    Images should stay uint8 here, and be normalised on the device.
    """
    return (None if row is None else np.asarray(prepare(row)) for row in rows)


def run_fixed(
    inputs: Inputs,
    load: Callable[[str], Network],
    batch_rows: int | None = None,
    device: str = "cpu",
    default_rows: tuple[int, int] = (4, 32),
    *,
    is_thread_safe: bool = False,
) -> list[NDArray[np.float32] | None]:
    """Run a network on padded batches of a fixed size, deterministically and without TF32.

    Args:
        inputs: One array per row, all of the same shape. Rows with None are skipped.
        load: Returns the network for a device. It is only called if there are rows to compute.
        batch_rows: Rows per forward pass, or None to use ``default_rows``.
        device: "cpu", "cuda", "cuda:N", "mps" or "auto".
        default_rows: The default batch sizes on a CPU and on a GPU. A GPU needs more rows to hide
            the overhead of launching kernels.
        is_thread_safe: Whether the network keeps no state, so that batches may run in parallel.

    Returns:
        One float32 output per row, or None where the input is None.
    """
    rows = list(inputs)
    valid_rows = [row for row in rows if row is not None]
    if not valid_rows:
        return [None] * len(rows)

    import torch

    device = str(choose_device(device, allow_mps=True))
    if not batch_rows:
        cpu_rows, gpu_rows = default_rows
        batch_rows = cpu_rows if device == "cpu" else gpu_rows
    batch_rows = min(batch_rows, max_batch_rows())

    network = load(device)
    deterministic_mode = torch.backends.cudnn.flags(
        enabled=True, benchmark=False, deterministic=True, allow_tf32=False
    )

    @torch.inference_mode()
    def run_batch(start: int) -> "Tensor":
        chunk = valid_rows[start : start + batch_rows]
        padded_output = network(stack_on_device(chunk, batch_rows, device))
        return padded_output[: len(chunk)]

    starts = range(0, len(valid_rows), batch_rows)
    is_parallel = is_thread_safe and device == "cpu"
    with deterministic_mode:
        results = list(map_batches(run_batch, starts, is_parallel=is_parallel))
        # Only this line waits for the GPU, so each batch is sent while the previous one runs.
        outputs = iter(torch.cat(results).float().cpu().numpy())

    record_padding(len(valid_rows), batch_rows)  # Updates this process's usage statistics.
    return [None if row is None else next(outputs) for row in rows]
