"""Read the packs of each step, so that neither SIGTERM nor a failed read loses the run's state."""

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
from nextscale.trainer.batch import PackTensors
from nextscale.trainer.config import TrainConfig

ToTensors = Callable[[Pack], PackTensors]
_POSITION = ("packs_consumed", "epoch", "epoch_start", "epoch_size")


class Batch(NamedTuple):
    """The packs of one rank for one step."""

    packs: list[PackTensors]
    position: dict[str, int]  # the values of the run's state after this step
    error: str  # why a pack is missing; "" if all were read


def read_batches(
    config: TrainConfig, packs: Packs, ranks: Ranks, state: Mapping[str, Any], to_tensors: ToTensors
) -> Iterator[Batch]:
    """Yield this rank's batches from the position in ``state``, without an end.

    The last packs of an epoch are skipped if they do not fill a step, and count as consumed. Packs
    that were appended before a resume are read at the end of the current epoch.
    """
    position = {name: state[name] for name in _POSITION}
    if config.reader_workers:
        gc.collect()  # or a worker may free an old process group before `protect_loader_worker`
    while True:
        stream = open_stream(config, packs, ranks, position)
        loaded = _start_loader(stream, config.reader_workers, partial(_convert, to_tensors))
        for _ in range(stream.num_steps):
            position["packs_consumed"] += stream.packs_per_step
            tensors, error = [], ""
            for pack in islice(loaded, config.micro_batches):
                if isinstance(pack, str):
                    error = f"{packs.storage.root}: {pack}"
                    break  # each further attempt may take minutes
                tensors.append(pack)
            yield Batch(tensors, dict(position), error)
        position["epoch"] += 1
        position["epoch_start"] += packs.num_packs
        position |= {"packs_consumed": position["epoch_start"], "epoch_size": packs.num_packs}


def open_stream(
    config: TrainConfig, packs: Packs, ranks: Ranks, position: Mapping[str, Any]
) -> PackStream:
    """Return this rank's packs in the rest of the current epoch."""
    return PackStream(
        packs,
        rank=ranks.rank,
        num_ranks=ranks.size,
        micro_steps=config.micro_batches,
        epoch=position["epoch"],
        packs_consumed=position["packs_consumed"] - position["epoch_start"],
        epoch_size=position["epoch_size"],
        seed=config.seed,
        on_error="skip",  # a DataLoader would put the worker's traceback into the message
    )


def _convert(to_tensors: ToTensors, pack: Pack) -> PackTensors | str:
    return pack.error or to_tensors(pack)


def _start_loader(stream: PackStream, num_workers: int, convert: Any) -> Iterator[Any]:
    """Start workers that survive a SIGTERM to the whole job. PyTorch would raise if one died."""
    can_tell_sender = hasattr(signal, "sigwaitinfo")  # not on macOS
    loader = DataLoader(
        stream,
        batch_size=None,
        num_workers=num_workers,
        collate_fn=convert,
        worker_init_fn=_exit_at_sigterm_of_parent if can_tell_sender else None,
        generator=torch.Generator(),  # or the loader draws from the global random state
    )
    # Workers inherit the mask, which protects them from their first moment.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM] if can_tell_sender else [])
    try:
        return iter(loader)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _exit_at_sigterm_of_parent(_: int) -> None:
    """Let the trainer still end this worker, for which it would otherwise wait at its exit."""
    parent = multiprocessing.parent_process()
    assert parent is not None

    def wait() -> None:
        while signal.sigwaitinfo([signal.SIGTERM]).si_pid != parent.pid:
            pass
        os._exit(0)

    threading.Thread(target=wait, daemon=True).start()
