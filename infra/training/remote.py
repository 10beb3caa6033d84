"""The output of a training run in an object store, without a disk that the machines share.

The layout is the same as for a local output. DeepSpeed and the logs only see temporary local
folders, whose files are then uploaded. A lease keeps other runs from writing to the same output.

An object store cannot rename a folder, so a checkpoint is complete when it has its ``state.json``.
This file is written last, and removed first.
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
    checkpoints_by_step,
    list_checkpoints,
    lock_folder,
    remove_checkpoint,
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

    For an object store, the log is written to a temporary folder and uploaded from there. The lock
    is then a lease: a file that the first rank keeps renewing.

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
                # `refuse` waits for another run's lease to expire, and raises if it is renewed.
                refuse = partial(_refuse_live_owner, storage)
                lease = leases.hold(storage, _LEASE, row_spec="", wait=refuse)
                confirm_lease = stack.enter_context(lease)
                log.upload = stack.enter_context(_mirror_logs(storage, folder, confirm_lease))
        with log:
            yield log


def _refuse_live_owner(storage: Storage, lease: leases.Lease) -> None:
    """Wait until another run's lock on the output has expired or is released.

    Raises ConfigError if the lease is renewed meanwhile, because its owner is then still running.
    """
    logger.info(f"  waiting up to a minute: {storage.root} was locked by {lease}")
    deadline_s = time.monotonic() + leases.EXPIRY_S
    while time.monotonic() < deadline_s:
        current = leases.list_leases(storage)
        if not current:
            return
        # A renewal changes the stored lease, so it no longer equals the one seen at first.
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
    """Download a run's logs to ``folder``, and yield a function that uploads their changes.

    Changes are also uploaded when the block ends. Each upload first calls ``confirm_lease``, which
    raises if this run no longer owns the output.
    """

    def find_logs(location: Storage) -> dict[str, tuple[int, str]]:
        """Return the size and version of each log file, by name."""
        files = [file for file in location.find(is_deep=False) if file[0] in (LOG, WANDB_ID)]
        files += location.find(EVENTS)
        return {name: (size, version) for name, size, version in files}

    local = Storage(str(folder))
    for name in find_logs(storage):
        local.write(name, storage.read(name))
    uploaded = find_logs(local)

    def upload() -> None:
        nonlocal uploaded
        confirm_lease()
        current = find_logs(local)
        changed = [name for name in current if current[name] != uploaded.get(name)]
        upload_files(folder, storage, changed)
        # A resumed run deletes the event files that were written after its checkpoint.
        for name in uploaded.keys() - current.keys():
            storage.remove(name)
        uploaded = current

    try:
        yield upload
    except BaseException:
        with suppress(*client_errors(storage.root)):  # A failed upload must not hide the error.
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
    """Write a checkpoint to an object store, and delete old ones. All ranks must call this.

    Args:
        folder: The URL under which the run's checkpoints are stored.
        step: The number of finished steps, which names the checkpoint.
        state: The content of ``state.json``, whose upload completes the checkpoint.
        write_files: Writes a rank's files into a temporary folder, which this rank then uploads.
        ranks: The processes of the run.
        keep: How many of the newest checkpoints to keep.
        log: The run's log, which is uploaded too.

    Raises:
        StorageError: On all ranks, if the store fails or this run has lost its lease.
    """
    storage = Storage(folder)
    name = checkpoint_name(step)
    complete: list[str] = []
    with _raise_together(ranks):
        if ranks.is_first:
            log.upload()  # This raises if the run has lost its lock (lease) on the output.
            complete = [os.path.basename(url) for url in list_checkpoints(folder)]
            # A killed run may have left an incomplete checkpoint.
            for other in storage.names():
                if other.startswith("step-") and other not in complete:
                    storage.remove(other)

    with tempfile.TemporaryDirectory(prefix="nextscale-") as temporary:
        write_files(Path(temporary))
        with _raise_together(ranks):
            upload_files(Path(temporary), Storage(storage.path(name)), list_files(Path(temporary)))

    with _raise_together(ranks):
        if ranks.is_first:
            log.upload()  # Check the lease again, because it may expire during a long upload.
            storage.write(f"{name}/{STATE}", json.dumps(state).encode() + b"\n")
            for old in [*complete, name][:-keep]:
                remove_checkpoint(storage.path(old))


def remove_later_checkpoints(output: str, step: int, ranks: Ranks, log: TrainingLog) -> None:
    """Delete a local or remote run's checkpoints after ``step``. All ranks must call this.

    The oldest is deleted first. After an interruption, the newest checkpoint is then unchanged, so
    the same command makes the same choice of where to resume.
    """
    with _raise_together(ranks):
        checkpoints = checkpoints_by_step(output) if ranks.is_first else {}
        for other_step, checkpoint in checkpoints.items():
            if other_step > step:
                log.upload()  # This raises if the run has lost its lease on the output.
                logger.info(f"resuming from step {step}: deleting {checkpoint}")
                remove_checkpoint(checkpoint)


@contextmanager
def machine_folder(ranks: Ranks, fill: Callable[[Path, list[int]], None]) -> Iterator[Path]:
    """Yield a temporary folder that the ranks of a machine share. All ranks must call this.

    The first rank of each machine calls ``fill`` with the folder and the machine's rank numbers.
    A ConfigError or StorageError of ``fill`` is raised on all ranks.
    """
    machines = ranks.all_gather_objects((socket.gethostname(), tempfile.gettempdir()))
    local_ranks = [rank for rank, other in enumerate(machines) if other == machines[ranks.rank]]
    with tempfile.TemporaryDirectory(prefix="nextscale-") as temporary:
        with _raise_together(ranks):
            if ranks.rank == local_ranks[0]:
                fill(Path(temporary), local_ranks)
        folders = ranks.all_gather_objects(temporary)
        yield Path(folders[local_ranks[0]])
        ranks.barrier()  # The folder must exist until all ranks are done with it.


@contextmanager
def _raise_together(ranks: Ranks) -> Iterator[None]:
    """Raise any rank's ConfigError or StorageError on all ranks, so that none is left waiting."""
    with ranks.raise_on_all_ranks(), ranks.raise_on_all_ranks(StorageError), explain_errors():
        yield
