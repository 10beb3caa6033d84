"""Run a network on rows in batches of one fixed shape, so that neighbours do not affect a row.

Kernels are chosen by shape: with a varying batch size, the last bits of a row's score would depend
on the number of rows beside it. Here every batch has ``batch_rows`` rows; the last one is padded
with zeros.
"""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.networks.devices import choose_device
from nextscale.infra.networks.memory import max_batch_rows, to_device
from nextscale.infra.tables.accounting import count_padding

if TYPE_CHECKING:  # torch takes seconds to import, and recipes import all operators
    from torch import Tensor

Row = TypeVar("Row")


Network = Callable[["Tensor"], "Tensor"]
"""Maps a batch of inputs to outputs [batch_rows, ...]."""
Inputs = Iterable[NDArray[Any] | None]
"""The input of a network for each row, all with one shape; None for rows without one."""


def prepare_rows(prepare: Callable[[Row], ArrayLike], rows: Iterable[Row | None]) -> Inputs:
    """Yield the input of each row. Images should stay bytes, which are normalised on the device."""
    return (None if row is None else np.asarray(prepare(row)) for row in rows)


def run_fixed(
    inputs: Inputs,
    load: Callable[[str], Network],
    batch_rows: int | None = None,
    device: str = "cpu",
    default_rows: tuple[int, int] = (16, 32),
) -> list[NDArray[np.float32] | None]:
    """Return one output per row; None where the input is None.

    ``load`` receives the device, and is called only if there are rows to compute. The network runs
    without TF32, with deterministic algorithms. Without ``batch_rows``, a batch has the
    ``default_rows`` of a CPU or of a GPU, which needs more rows to hide the launches of kernels.
    """
    rows = list(inputs)
    present = [row for row in rows if row is not None]
    if not present:
        return [None] * len(rows)
    import torch

    device = str(choose_device(device))
    batch_rows = min(batch_rows or default_rows[device != "cpu"], max_batch_rows())
    network = load(device)
    exact = torch.backends.cudnn.flags(
        enabled=True, benchmark=False, deterministic=True, allow_tf32=False
    )
    results = []
    with torch.inference_mode(), exact:
        for start in range(0, len(present), batch_rows):
            part = present[start : start + batch_rows]
            batch = np.zeros((batch_rows, *part[0].shape), part[0].dtype)
            np.stack(part, out=batch[: len(part)])
            results.append(network(to_device(torch.from_numpy(batch), device))[: len(part)])
        # Only this waits for a GPU, so each batch is sent while the one before it is computed.
        outputs = iter(torch.cat(results).float().cpu().numpy())
    count_padding(len(present), batch_rows)
    return [None if row is None else next(outputs) for row in rows]
