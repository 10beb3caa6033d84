"""Run a network on rows in batches of one fixed shape, so that neighbours do not affect a row.

Kernels are chosen by shape: with a varying batch size, the last bits of a row's score would depend
on the number of rows beside it. Here every batch has ``batch_rows`` rows; the last one is padded
with zeros.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

import numpy as np
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.networks.memory import max_batch_rows

if TYPE_CHECKING:  # torch takes seconds to import, and recipes import all operators
    import torch
    from torch import Tensor

Row = TypeVar("Row")


class Network(NamedTuple, Generic[Row]):
    """A loaded network.

    ``prepare`` converts a row to the network's input on the CPU, with one shape for all rows.
    ``forward`` maps a batch of inputs to outputs [batch_rows, ...].
    """

    prepare: Callable[[Row], ArrayLike]
    forward: "Callable[[Tensor], Tensor]"


def choose_device(device: str) -> str:
    """Return the device, which for `auto` is a GPU if this process can use one."""
    import torch

    if device != "auto":
        return device
    return "cuda" if torch.cuda.is_available() else "cpu"


def choose_dtype(precision: str, device: str) -> "torch.dtype":
    """Return fp32 or bf16. `auto` selects bf16 if the device has instructions for it."""
    import torch

    is_half = precision == "bf16"
    if precision == "auto" and device == "cpu":
        is_half = bool(torch.cpu.get_capabilities().get("avx512_bf16"))
    elif precision == "auto" and device.startswith("cuda"):
        is_half = torch.cuda.is_bf16_supported(including_emulation=False)
    return torch.bfloat16 if is_half else torch.float32


def run_fixed(
    rows: Sequence[Row | None],
    load: Callable[[], Network[Row]],
    batch_rows: int,
    device: str = "cpu",
) -> list[NDArray[np.float32] | None]:
    """Return one output per row; None where the row is None.

    ``load`` is called only if there are rows to compute. Computes on ``device`` in fp32 without
    TF32, with deterministic algorithms. For an accelerator, threads prepare rows in advance, as
    many as torch may use.
    """
    outputs: list[NDArray[np.float32] | None] = [None] * len(rows)
    present = [i for i, row in enumerate(rows) if row is not None]
    if not present:
        return outputs
    import torch

    device = choose_device(device)
    network, batch_rows = load(), min(batch_rows, max_batch_rows())
    exact = torch.backends.cudnn.flags(
        enabled=True, benchmark=False, deterministic=True, allow_tf32=False
    )
    num_threads = 0 if device == "cpu" else torch.get_num_threads()
    inputs = [row for row in rows if row is not None]
    with torch.inference_mode(), exact, _prepared(inputs, network, num_threads) as prepared:
        for start in range(0, len(present), batch_rows):
            part = present[start : start + batch_rows]
            arrays = [next(prepared) for _ in part]
            batch = np.zeros((batch_rows, *arrays[0].shape), arrays[0].dtype)
            np.stack(arrays, out=batch[: len(part)])
            scored = network.forward(torch.from_numpy(batch).to(device)).float().cpu().numpy()
            for i, output in zip(part, scored, strict=False):
                outputs[i] = output
    return outputs


@contextmanager
def _prepared(
    rows: Sequence[Row], network: Network[Row], num_threads: int
) -> Iterator[Iterator[NDArray[Any]]]:
    def prepare(row: Row) -> NDArray[Any]:
        return np.asarray(network.prepare(row))

    if num_threads == 0:
        yield map(prepare, rows)
        return
    with ThreadPoolExecutor(num_threads) as pool:
        yield pool.map(prepare, rows)
