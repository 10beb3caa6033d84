"""Read the packs of each step, so that neither SIGTERM nor a failed read loses the run's state.

The loop reads a step's packs during the previous step. A failed read is returned instead of raised,
so that all ranks can still save the complete previous step.
"""

import gc
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from nextscale.infra.training.distributed import Ranks
from nextscale.packing.packs import Pack, Packs
from nextscale.packing.reader import PackStream
from nextscale.packing.tensors import PackTensors
from nextscale.trainer.config import TrainConfig

ToTensors = Callable[[Pack], PackTensors]
_POSITION = ("step", "packs_consumed", "epoch", "epoch_start", "epoch_size")


class Batch(NamedTuple):
    """The packs of one rank for one step."""

    packs: list[PackTensors]
    position: dict[str, int]  # This step and the reading position after it, for the run's state.
    error: str  # Why a pack is missing, or "" if all were read.


def read_batches(
    config: TrainConfig, packs: Packs, ranks: Ranks, state: Mapping[str, Any], to_tensors: ToTensors
) -> Iterator[Batch]:
    """Yield this rank's packs for each step, epoch after epoch, without an end.

    The last packs of an epoch are skipped if they do not fill a step, and count as consumed. Packs
    that were appended before a resume are read at the end of the current epoch. The packs of
    ``config.skip_steps`` also count as consumed, and these steps yield nothing.

    Args:
        config: The settings with the seed, the micro-batches and the number of reader workers.
        packs: The training packs.
        ranks: The process group.
        state: The run's state, with the position to start from (see `open_stream`).
        to_tensors: Converts a pack to tensors. It runs in the reader workers, if there are any.
    """
    position = {name: state[name] for name in _POSITION}
    if config.reader_workers:
        # Otherwise, a worker may free an old process group before `protect_loader_worker` runs.
        gc.collect()

    skipped_steps = config.skipped_steps()
    while True:
        stream = open_stream(config, packs, ranks, position)
        loaded: Iterator[Any] | None = None
        for _ in range(stream.num_steps):
            position["step"] += 1
            if position["step"] in skipped_steps:
                position["packs_consumed"] += stream.packs_per_step
                loaded = None  # A new loader starts after the skipped packs.
                continue
            if loaded is None:
                rest = open_stream(config, packs, ranks, position)
                loaded = _start_loader(rest, config.reader_workers, partial(_convert, to_tensors))

            position["packs_consumed"] += stream.packs_per_step
            tensors = []
            error = ""
            for pack in islice(loaded, config.micro_batches):
                if isinstance(pack, str):  # An unreadable pack arrives as its error message.
                    error = f"{packs.storage.root}: {pack}"
                    break  # Each further failing read may take minutes.
                tensors.append(pack)
            yield Batch(tensors, dict(position), error)

        position["epoch"] += 1
        position["epoch_start"] += packs.num_packs
        position["packs_consumed"] = position["epoch_start"]
        position["epoch_size"] = packs.num_packs


def open_stream(
    config: TrainConfig, packs: Packs, ranks: Ranks, position: Mapping[str, Any]
) -> PackStream:
    """Return a stream with this rank's packs for the rest of the current epoch.

    Args:
        config: The settings with the seed and the number of micro-batches.
        packs: The training packs.
        ranks: The process group.
        position: Contains ``epoch``, ``packs_consumed`` (since the run began), ``epoch_start`` (the
            packs consumed before this epoch) and ``epoch_size`` (the packs when this epoch began).
    """
    return PackStream(
        packs,
        rank=ranks.rank,
        num_ranks=ranks.size,
        micro_steps=config.micro_batches,
        epoch=position["epoch"],
        packs_consumed=position["packs_consumed"] - position["epoch_start"],
        epoch_size=position["epoch_size"],
        seed=config.seed,
        # If a worker raised, the DataLoader would add its traceback to the message.
        on_error="skip",
    )


def _convert(to_tensors: ToTensors, pack: Pack) -> PackTensors | str:
    """Return a pack's tensors, or its error message if it could not be read."""
    return pack.error or to_tensors(pack)


def _start_loader(stream: PackStream, num_workers: int, convert: Any) -> Iterator[Any]:
    """Start a DataLoader whose workers survive a SIGTERM that is sent to the whole job.

    If a worker died, PyTorch would raise before the trainer has written its checkpoint.
    """
    can_tell_sender = hasattr(signal, "sigwaitinfo")  # macOS lacks this function.
    loader = DataLoader(
        stream,
        batch_size=None,
        num_workers=num_workers,
        collate_fn=convert,
        # Python's default, a fork server, would import PyTorch again in each epoch.
        multiprocessing_context="fork" if num_workers and can_tell_sender else None,
        worker_init_fn=_exit_at_sigterm_of_parent if can_tell_sender else None,
        generator=torch.Generator(),  # Otherwise, the loader draws from the global random state.
    )

    # Forked workers inherit the signal mask, which protects them from the moment they start.
    blocked = [signal.SIGTERM] if can_tell_sender else []
    old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, blocked)
    try:
        return iter(loader)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)


def _exit_at_sigterm_of_parent(_worker_id: int) -> None:
    """Make a loader worker exit on a SIGTERM from its parent, and ignore all other senders.

    Workers block SIGTERM. Without this exception, the trainer would wait for them at its own exit.
    """
    parent = multiprocessing.parent_process()
    assert parent is not None

    def wait() -> None:
        while signal.sigwaitinfo([signal.SIGTERM]).si_pid != parent.pid:
            pass
        os._exit(0)

    threading.Thread(target=wait, daemon=True).start()
