"""The processes (ranks) of a training run, and how they exchange tensors and errors.

torchrun, srun (see `slurm`) and the deepspeed launcher start several processes. Without a launcher,
a run has only this one. NCCL connects GPUs and gloo connects CPUs.

All kinds of training share this package, and follow two rules so that no rank waits forever:

- An error that only some ranks can have is raised inside `Ranks.raise_on_all_ranks`.
- A loop names its work with `Ranks.watch`, and a timer ends the process if this work hangs. Work
  of unbounded duration, such as computing rewards, begins with ``watch(None)`` and ends with a
  collective operation.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, NamedTuple

import torch
from torch import Tensor, distributed, nn

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.training.watchdog import Watchdog

# Ranks read and check their data for hours before the first step. `Ranks.watch` has shorter limits.
TIMEOUT = timedelta(hours=12)


class Ranks(NamedTuple):
    """This process's rank, and collective operations that also work with a single process."""

    rank: int
    size: int
    device: torch.device
    watchdog: Watchdog | None = None  # A single process has no watchdog.

    @property
    def is_first(self) -> bool:
        """Whether this process prints and writes files."""
        return self.rank == 0

    def watch(self, work: str | None) -> None:
        """Announce the next work, so that a timer ends this process if it hangs (see `Watchdog`).

        Args:
            work: A name such as "a step". The work lasts until the next call. None disables the
                timer. Such untimed work must end with a collective operation, or else the wait
                for a slow rank would count towards the next time limit of the other ranks.
        """
        if self.watchdog is not None:
            self.watchdog.watch(work)

    def barrier(self) -> None:
        """Return when all ranks have called this method."""
        if self.size > 1:
            distributed.barrier()

    def all_reduce_sum(self, values: Tensor) -> Tensor:
        """Return the sum of ``values`` over the ranks, always as a new tensor."""
        values = values.clone()
        if self.size > 1:
            distributed.all_reduce(values)
        return values

    def all_reduce_mean(self, values: Tensor) -> Tensor:
        """Return the mean of ``values`` over the ranks."""
        return self.all_reduce_sum(values) / self.size

    def all_gather(self, values: Tensor) -> Tensor:
        """Concatenate the ``values`` [B, ...] of all ranks, where B may differ between ranks."""
        parts = self.all_gather_objects(values.cpu())
        return torch.cat([part.to(self.device) for part in parts])

    def all_gather_objects(self, value: Any) -> list[Any]:
        """Return the ``value`` of every rank, in the order of the ranks; it must be picklable."""
        values = [value] * self.size
        if self.size > 1:
            distributed.all_gather_object(values, value)
        return values

    def all_reduce_max(self, value: int) -> int:
        """Return the largest ``value`` of all ranks."""
        if self.size == 1:
            return value
        values = torch.tensor(value, device=self.device)
        distributed.all_reduce(values, distributed.ReduceOp.MAX)
        return int(values)

    @torch.no_grad()
    def average_gradients(self, parameters: Iterable[nn.Parameter]) -> None:
        """Replace every gradient by its mean over the ranks, which must use the same losses."""
        if self.size == 1:
            return
        gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        # The all-reduces are asynchronous, so that the latencies of small tensors do not add up.
        handles = [distributed.all_reduce(gradient, async_op=True) for gradient in gradients]
        for gradient, handle in zip(gradients, handles, strict=True):
            handle.wait()
            gradient /= self.size

    @torch.no_grad()
    def broadcast_module(self, module: nn.Module) -> None:
        """Broadcast the first rank's parameters and buffers to all other ranks, bit for bit."""
        if self.size > 1:
            for values in module.state_dict().values():
                buffer = values.contiguous()
                distributed.broadcast(buffer, src=0)
                values.copy_(buffer)

    @contextmanager
    def raise_on_all_ranks(self, kind: type[Exception] = ConfigError) -> Iterator[None]:
        """Raise an error of this ``kind`` on all ranks if any rank raises it inside the block.

        Otherwise, the other ranks would wait for the failed rank. All ranks must enter the block,
        and the code inside must not communicate.
        """
        message = None
        try:
            yield
        except kind as error:
            message = str(error)

        for reported in self.all_gather_objects(message):
            if reported is not None:
                raise kind(reported)


@contextmanager
def join_ranks(device: str = "auto", num_threads: int | None = None) -> Iterator[Ranks]:
    """Initialize the process group on ``device``. Without a launcher, it has only this process.

    A process group that already exists is used and left open. PyTorch uses ``num_threads`` CPU
    threads until the block ends, and None keeps its setting. Raises ConfigError for a device that
    this machine does not have.
    """
    chosen = choose_device(device)
    if chosen.type == "cuda":
        torch.cuda.set_device(chosen)

    is_new = not distributed.is_initialized()
    backend = "nccl" if chosen.type == "cuda" else "gloo"
    # NCCL ignores `set_device`, and would otherwise take the GPU with the number of the rank.
    gpu = chosen if chosen.type == "cuda" else None
    if is_new and "RANK" in os.environ:
        distributed.init_process_group(backend, timeout=TIMEOUT, device_id=gpu)
    elif is_new:  # An in-memory store does not need a free port.
        store = torch._C._distributed_c10d.HashStore()
        distributed.init_process_group(backend, store=store, rank=0, world_size=1, device_id=gpu)

    rank = distributed.get_rank()
    size = distributed.get_world_size()
    ranks = Ranks(rank, size, chosen, Watchdog(rank) if size > 1 else None)
    previous_threads = torch.get_num_threads()
    if num_threads:
        torch.set_num_threads(num_threads)
    try:
        yield ranks
    finally:
        if num_threads:
            torch.set_num_threads(previous_threads)
        ranks.watch(None)  # Stop the watchdog's timer.
        if is_new and distributed.is_initialized():  # DeepSpeed may have closed the group.
            distributed.destroy_process_group()


def num_processes() -> int:
    """Return the number of processes that the launcher started, or 1 without a launcher."""
    return int(os.environ.get("WORLD_SIZE", "1"))
