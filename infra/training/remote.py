"""The output of a training run in an object store, without a disk that the machines share.

The layout is that of a local output. Files are written to temporary folders, and then uploaded.
A store cannot rename a folder, so a checkpoint is complete when it has its ``state.json``.
"""

import json
import logging
import os
import socket
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from nextscale.infra.errors import ConfigError, StorageError
from nextscale.infra.store.folders import is_url, list_files, upload_files
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.infra.tables import leases
from nextscale.infra.training.checkpoint import (
    STATE,
    checkpoint_name,
    list_checkpoints,
    lock_folder,
)
from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.log import LOG, LogSettings, TrainingLog
from nextscale.infra.training.trackers import EVENTS, WANDB_ID
from nextscale.infra.user_errors import explain_errors

logger = logging.getLogger(__name__)

_LEASE = "output"


@contextmanager
def open_output(output: str, settings: LogSettings, ranks: Ranks) -> Iterator[TrainingLog]:
    """Lock a local or remote ``output``, and yield its log. All ranks must call this.

    Raises ConfigError if another run writes to it, or if it cannot be written.
    """
    if not is_url(output):
        with lock_folder(Path(output), ranks), TrainingLog(Path(output), settings, ranks) as log:
            yield log
        return
    storage = Storage(output)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nextscale-")))
        log = TrainingLog(folder, settings, ranks)
        log.output = storage.root
        with _raise_together(ranks):
            storage.check(writable=ranks.is_first)
            if ranks.is_first:
                refuse = partial(_refuse_live_owner, storage)
                confirm = stack.enter_context(leases.hold(storage, _LEASE, "", refuse))
                log.upload = stack.enter_context(_mirror_logs(storage, folder, confirm))
        with log:
            yield log


def _refuse_live_owner(storage: Storage, lease: leases.Lease) -> None:
    """Raise ConfigError if the owner renews its lease. A run that was killed does not."""
    logger.info(f"  waiting up to a minute: {storage.root} was locked by {lease}")
    deadline_s = time.monotonic() + leases.EXPIRY_S
    while time.monotonic() < deadline_s and (current := leases.list_leases(storage)):
        if any(other.table == _LEASE and other != lease for other in current):
            raise ConfigError(
                f"another training run writes to {storage.root}: wait for it, or choose another "
                "output"
            )
        time.sleep(leases.POLL_S)


@contextmanager
def _mirror_logs(
    storage: Storage, folder: Path, confirm_lease: Callable[[], None]
) -> Iterator[Callable[[], None]]:
    """Download the logs, and yield a function that uploads their changes, as the end does."""

    def find_logs(place: Storage) -> dict[str, tuple[int, str]]:
        files = [file for file in place.find(is_deep=False) if file[0] in (LOG, WANDB_ID)]
        return {name: (size, version) for name, size, version in files + place.find(EVENTS)}

    local = Storage(str(folder))
    for name in find_logs(storage):
        local.write(name, storage.read(name))
    uploaded = find_logs(local)

    def upload() -> None:
        nonlocal uploaded
        confirm_lease()
        current = find_logs(local)
        upload_files(folder, storage, [n for n in current if current[n] != uploaded.get(n)])
        for name in uploaded.keys() - current.keys():  # events after the checkpoint of a resume
            storage.remove(name)
        uploaded = current

    try:
        yield upload
    except BaseException:
        with suppress(*client_errors(storage.root)):  # must not hide the other error
            upload()
        raise
    upload()


def upload_checkpoint(
    folder: str,
    step: int,
    state: Mapping[str, Any],
    write_files: Callable[[Path], None],
    ranks: Ranks,
    keep: int,
    log: TrainingLog,
) -> None:
    """Do what `save_checkpoint` does, in a store. Each rank uploads the files that it writes.

    Raises StorageError on all ranks if the store fails, or if this run has lost its lease.
    """
    storage, name = Storage(folder), checkpoint_name(step)
    complete: list[str] = []
    with _raise_together(ranks):
        if ranks.is_first:
            log.upload()  # confirms the lease
            complete = [os.path.basename(url) for url in list_checkpoints(folder)]
            for other in storage.names():
                if other.startswith("step-") and other not in complete:  # of a killed run
                    storage.remove(other)
    with tempfile.TemporaryDirectory(prefix="nextscale-") as own:
        write_files(Path(own))
        with _raise_together(ranks):
            upload_files(Path(own), Storage(storage.path(name)), list_files(Path(own)))
    with _raise_together(ranks):
        if ranks.is_first:
            log.upload()  # again, because the files may have taken long
            storage.write(f"{name}/{STATE}", json.dumps(state).encode() + b"\n")
            for old in [*complete, name][:-keep]:
                storage.remove(f"{old}/{STATE}")  # first, so that the rest is not a checkpoint
                storage.remove(old)


@contextmanager
def machine_folder(ranks: Ranks, fill: Callable[[Path, list[int]], None]) -> Iterator[Path]:
    """Yield a temporary folder that the ranks of a machine share. All ranks must call this.

    One of them calls ``fill`` with the folder and their numbers. All ranks raise its errors.
    """
    machines = ranks.all_gather_objects((socket.gethostname(), tempfile.gettempdir()))
    neighbours = [rank for rank, other in enumerate(machines) if other == machines[ranks.rank]]
    with tempfile.TemporaryDirectory(prefix="nextscale-") as own:
        with _raise_together(ranks):
            if ranks.rank == neighbours[0]:
                fill(Path(own), neighbours)
        yield Path(ranks.all_gather_objects(own)[neighbours[0]])
        ranks.barrier()


@contextmanager
def _raise_together(ranks: Ranks) -> Iterator[None]:
    with ranks.raise_on_all_ranks(), ranks.raise_on_all_ranks(StorageError), explain_errors():
        yield
