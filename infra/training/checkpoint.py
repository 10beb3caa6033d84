"""Checkpoints of a training run. A process that is killed never leaves a partial checkpoint.

FOLDER/step-00000100/state.json     how far the run was, its settings, and checksums of the weights
FOLDER/step-00000100/...            weights and optimizer state, written by the training loop
"""

import errno
import fcntl
import json
import os
import shutil
import signal
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, TypeVar

import torch
from torch import Tensor

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.folders import Location, is_url, locate
from nextscale.infra.store.storage import Storage
from nextscale.infra.training.distributed import Ranks

STATE = "state.json"
_Folder = TypeVar("_Folder", Path, str)
_LOCK = ".lock"
_CHUNK = 1 << 22  # values that `checksum` processes at once
_CPU_CHUNK = 1 << 16  # these stay in the cache of a core, which is 10 times as fast
_ODD_FACTOR = 0x2545F4914F6CDD1D


@contextmanager
def lock_folder(folder: Path, ranks: Ranks) -> Iterator[None]:
    """Create ``folder`` and lock it, so that only one run writes to it. All ranks must call this.

    Raises ConfigError if another run holds the lock, or the folder is not writable or not shared by
    all machines.
    """
    file = None
    with ranks.raise_on_all_ranks():
        if ranks.is_first:
            file = _open_locked(folder)
    with ranks.raise_on_all_ranks():
        if not (folder / _LOCK).exists():
            raise ConfigError(
                f"output {folder} of the first machine does not exist on {socket.gethostname()}: "
                "choose a folder that all machines share"
            )
    try:
        yield
    finally:
        if file is not None:
            file.close()


def _open_locked(folder: Path) -> IO[str]:
    try:
        folder.mkdir(parents=True, exist_ok=True)
        file = (folder / _LOCK).open("w")
    except OSError as error:
        raise ConfigError(
            f"output {folder} cannot be written ({error.strerror}): choose another folder"
        ) from None
    try:
        # Unlike flock, this lock is not inherited by data loaders, which may outlive a killed run.
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise ConfigError(
            f"another training run writes to {folder}: wait for it, or choose another output"
        ) from None
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.ENOTSUP, errno.ENOLCK):  # no lock support
            raise
    return file


@contextmanager
def watch_sigterm() -> Iterator[Callable[[], bool]]:
    """Yield a function that returns whether this process has received SIGTERM.

    The signal, which Slurm sends 30 s before it kills a job, no longer ends the process.
    """
    signals: list[int] = []
    previous = signal.getsignal(signal.SIGTERM)
    with suppress(ValueError):  # in another thread, which cannot handle signals
        signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    try:
        yield lambda: bool(signals)
    finally:
        with suppress(ValueError):
            signal.signal(signal.SIGTERM, previous)
    if signals:  # received after the last call
        raise KeyboardInterrupt


def save_checkpoint(
    folder: Path,
    step: int,
    state: Mapping[str, Any],
    write_files: Callable[[Path], None],
    ranks: Ranks,
    keep: int = 1,
) -> None:
    """Write the checkpoint of ``step`` and keep only the newest ``keep``. All ranks must call this.

    ``state`` must contain ``settings``. Every rank calls ``write_files`` with the temporary folder.
    """
    final = folder / checkpoint_name(step)
    temporary = folder / f".{final.name}.writing"
    if ranks.is_first:
        for unfinished in folder.glob(".step-*.writing"):
            shutil.rmtree(unfinished)
        temporary.mkdir(parents=True)
    ranks.barrier()
    write_files(temporary)
    ranks.barrier()
    if ranks.is_first:
        (temporary / STATE).write_text(json.dumps(state) + "\n", encoding="utf-8")
        for path in temporary.rglob("*"):
            if path.is_file():
                with path.open("rb") as file:
                    os.fsync(file.fileno())  # or a power failure could leave empty files
        temporary.rename(final)
        for old in list_checkpoints(folder)[:-keep]:
            shutil.rmtree(old)
    ranks.barrier()


def checkpoint_name(step: int) -> str:
    return f"step-{step:08d}"


def list_checkpoints(folder: _Folder) -> list[_Folder]:
    """Return the complete checkpoints in a local folder or at a URL, oldest first."""
    if isinstance(folder, Path):
        return sorted(folder.glob("step-*"))
    storage = Storage(folder)
    files = (path.partition("/") for path, _, _ in storage.find())
    return [storage.path(step) for step, _, name in files if name == STATE]


def newest_checkpoint(output: Location) -> Location | None:
    """Return the last complete checkpoint of the run in ``output``, if it has one."""
    folder = locate(output, "checkpoints")
    return max(list_checkpoints(folder), default=None)  # type: ignore[type-var]


def read_state(checkpoint: Location, settings: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the contents of ``state.json``.

    Raises ConfigError if the file is damaged, or if its settings differ from ``settings``.
    """
    unreadable = FileNotFoundError if is_url(checkpoint) else OSError  # an outage is no damage
    try:
        state: dict[str, Any] = Storage(str(checkpoint)).read_json(STATE)
        stored = _flatten(state["settings"])
    except (unreadable, ValueError, LookupError, TypeError, AttributeError) as error:
        raise damaged_checkpoint(checkpoint, f"state.json: {error}") from None
    if settings is not None:
        ours = _flatten(json.loads(json.dumps(settings)))  # as stored: tuples become lists
        for name in {**ours, **stored}:
            if stored.get(name) != ours.get(name):
                raise ConfigError(
                    f"checkpoint {checkpoint} has {name} {stored.get(name)}, this run has "
                    f"{ours.get(name)}: restore the old setting, or choose another output"
                )
    return state


def checksum(values: Tensor) -> int:
    """Return 64 bits that depend on every value in fp32 and on its position.

    It is computed on the tensor's device, because large models take minutes to copy and hash.
    """
    total, size = 0, _CPU_CHUNK if values.is_cpu else _CHUNK
    for number, chunk in enumerate(torch.split(values.detach().flatten(), size)):
        # Adding 0 replaces -0 by 0, as the sums that gather partitions do.
        bits = (chunk.float() + 0.0).view(torch.int32).long()
        positions = torch.arange(len(bits), device=bits.device) + number * size
        mixed = (bits + (positions << 32)) * _ODD_FACTOR
        total += int(((mixed ^ (mixed >> 29)) * _ODD_FACTOR).sum())
    return total % 2**64


def verify_checksums(
    checkpoint: Location, stored: Mapping[str, Any], restored: Mapping[str, Any]
) -> None:
    """Raise ConfigError unless the restored weights have the checksums of the checkpoint."""
    if names := [name for name in {**stored, **restored} if stored.get(name) != restored.get(name)]:
        others = f" and {len(names) - 1} other tensors" if len(names) > 1 else ""
        raise damaged_checkpoint(checkpoint, f"wrong checksum of {names[0]}{others}")


def damaged_checkpoint(checkpoint: Location, reason: object) -> ConfigError:
    """Return the error for a checkpoint with missing or damaged files."""
    line = " ".join(str(reason).split())[:500]
    return ConfigError(
        f"checkpoint {checkpoint} is damaged ({line}): remove it to resume from the previous "
        "checkpoint, or from the start"
    )


def _flatten(tree: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested sections as dotted names."""
    flat: dict[str, Any] = {}
    for key, value in tree.items():
        if isinstance(value, Mapping):
            flat |= _flatten(value, f"{prefix}{key}.")
        else:
            flat[prefix + key] = value
    return flat
