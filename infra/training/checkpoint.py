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
import zipfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

import torch
from torch import Tensor

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.folders import Location, is_url, locate
from nextscale.infra.store.storage import Storage
from nextscale.infra.training.distributed import Ranks

STATE = "state.json"
_LOCK = ".lock"
_GPU_CHUNK = 1 << 22  # On a GPU, `checksum` processes this many values at once.
_CPU_CHUNK = 1 << 16  # A chunk of this size stays in a core's cache, which is 10 times as fast.
_HASH_MULTIPLIER = 0x2545F4914F6CDD1D
_LOCKS_UNSUPPORTED = (errno.ENOSYS, errno.ENOTSUP, errno.ENOLCK)
# `torch.save` writes a ZIP archive, which ends with a record of this size and signature.
_ZIP_END_BYTES = 22
_ZIP_END_SIGNATURE = b"PK\x05\x06"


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
        # A rank that cannot see the first rank's lock file is on a different file system.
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
    """Open and lock the folder's lock file. The lock lasts until the returned file is closed.

    On a file system without locks, the file is returned unlocked.
    """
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
        if error.errno not in _LOCKS_UNSUPPORTED:
            raise
    return file


@contextmanager
def watch_sigterm() -> Iterator[Callable[[], bool]]:
    """Yield a function that returns whether this process has received SIGTERM.

    Slurm sends this signal 30 s before it kills a job. Inside the block, it does not end the
    process, so that a loop can save a checkpoint. If the signal has arrived, KeyboardInterrupt is
    raised after the block.
    """
    signals: list[int] = []
    previous = signal.getsignal(signal.SIGTERM)
    with suppress(ValueError):  # Only the main thread can install signal handlers.
        signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    try:
        yield lambda: bool(signals)
    finally:
        with suppress(ValueError):
            signal.signal(signal.SIGTERM, previous)
    if signals:  # The signal may have arrived after the caller's last check.
        raise KeyboardInterrupt


def save_checkpoint(
    folder: Path,
    step: int,
    state: Mapping[str, Any],
    write_files: Callable[[Path], None],
    ranks: Ranks,
    keep: int = 1,
) -> None:
    """Write a checkpoint atomically, and delete old ones. All ranks must call this.

    Args:
        folder: The local folder with the run's checkpoints, which all ranks share.
        step: The number of finished steps, which names the checkpoint.
        state: The content of ``state.json``. It must have the key ``settings``.
        write_files: Writes a rank's files into a temporary folder, which is renamed at the end.
        ranks: The processes of the run.
        keep: How many of the newest checkpoints to keep.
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
                    os.fsync(file.fileno())  # Otherwise, a power failure could leave empty files.
        temporary.rename(final)
        for old in list_checkpoints(folder)[:-keep]:
            remove_checkpoint(old)
    ranks.barrier()


def checkpoint_name(step: int) -> str:
    return f"step-{step:08d}"


def list_checkpoints[Folder: (Path, str)](folder: Folder) -> list[Folder]:
    """Return the complete checkpoints in a local folder or at a URL, oldest first."""
    if isinstance(folder, Path):
        # A user's copy, such as step-00000100-best, must not be resumed from or pruned.
        return sorted(path for path in folder.glob("step-*") if path.name[5:].isdigit())

    # In an object store, a checkpoint is complete once it has its state file.
    storage = Storage(folder)
    checkpoints = []
    for path, _, _ in storage.find():
        checkpoint, _, file_name = path.partition("/")
        if file_name == STATE:
            checkpoints.append(storage.path(checkpoint))
    return checkpoints


def newest_checkpoint(output: Location) -> Location | None:
    """Return the last complete checkpoint of the run in ``output``, if it has one."""
    checkpoints = checkpoints_by_step(output)
    return checkpoints[max(checkpoints)] if checkpoints else None


def checkpoints_by_step(output: Location) -> dict[int, Location]:
    """Return the complete checkpoints of the run in ``output`` by their steps, oldest first."""
    folder = locate(output, "checkpoints")
    checkpoints: dict[int, Location] = {}
    for checkpoint in list_checkpoints(folder):  # type: ignore[type-var]
        step = os.path.basename(checkpoint).removeprefix("step-")
        if step.isdecimal():  # A user's copy may have a name such as step-00000100-best.
            checkpoints[int(step)] = checkpoint
    return checkpoints


def remove_checkpoint(checkpoint: Location) -> None:
    """Delete a checkpoint. If this is interrupted, the next checkpoint removes the rest."""
    if isinstance(checkpoint, Path):
        shutil.rmtree(checkpoint.rename(checkpoint.with_name(f".{checkpoint.name}.writing")))
        return

    folder, name = os.path.split(checkpoint)
    storage = Storage(folder)
    # Without its state file, a partly deleted checkpoint does not look complete.
    storage.remove(f"{name}/{STATE}")
    storage.remove(name)


def read_state(
    checkpoint: Location,
    settings: Mapping[str, Any] | None = None,
    remedy: str = "choose another output",
) -> dict[str, Any]:
    """Return the contents of ``state.json``.

    Raises ConfigError if the file is unreadable or damaged, or if its settings differ from
    ``settings``. The message then offers ``remedy`` as the way to keep the new settings.
    """
    try:
        state: dict[str, Any] = Storage(str(checkpoint)).read_json(STATE)
        state["settings"] = dict(state["settings"])
    except FileNotFoundError as error:
        if is_url(checkpoint) or os.path.isdir(checkpoint):
            raise damaged_checkpoint(checkpoint, f"{STATE}: {error}") from None
        raise unreadable_checkpoint(checkpoint, error) from None  # The disk may be unmounted.
    except OSError as error:
        if is_url(checkpoint):  # The caller reports the outage of an object store.
            raise
        raise unreadable_checkpoint(checkpoint, error) from None
    except ConfigError:  # This is a ValueError about the location, not about the file.
        raise
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise damaged_checkpoint(checkpoint, f"{STATE}: {error}") from None

    if settings is not None:
        stored = _flatten(state["settings"])
        # The round trip through JSON turns tuples into lists, as in the stored settings.
        current = _flatten(json.loads(json.dumps(settings)))
        for name in {**current, **stored}:
            if stored.get(name) != current.get(name):
                raise ConfigError(
                    f"checkpoint {checkpoint} has {name} {stored.get(name)}, this run has "
                    f"{current.get(name)}: restore the old setting, or {remedy}"
                )
    return state


def checksum(values: Tensor) -> int:
    """Return a 64-bit checksum of a tensor, which depends on each fp32 value and its position.

    It is computed on the tensor's device, because large models take minutes to copy and hash.
    """
    chunk_size = _CPU_CHUNK if values.is_cpu else _GPU_CHUNK
    total = 0
    for number, chunk in enumerate(torch.split(values.detach().flatten(), chunk_size)):
        # Adding 0.0 turns -0.0 into 0.0, as the all-reduce that gathers partitioned weights does.
        bits = (chunk.float() + 0.0).view(torch.int32).long()
        positions = torch.arange(len(bits), device=bits.device) + number * chunk_size

        # A multiply-xorshift hash mixes each value with its position.
        hashes = (bits + (positions << 32)) * _HASH_MULTIPLIER
        hashes = (hashes ^ (hashes >> 29)) * _HASH_MULTIPLIER
        total += int(hashes.sum())
    return total % 2**64


def verify_checksums(
    checkpoint: Location, stored: Mapping[str, Any], restored: Mapping[str, Any]
) -> None:
    """Raise ConfigError unless the restored weights have the checksums of the checkpoint."""
    if unmatched := sorted(stored.keys() ^ restored.keys()):
        raise unreadable_checkpoint(
            checkpoint,
            f"its checksums and the model differ in the tensor {unmatched[0]}",
            "use the version of nextscale that wrote it",
        )

    names = [name for name in stored if stored[name] != restored[name]]
    if names:
        others = f" and {len(names) - 1} other tensors" if len(names) > 1 else ""
        raise damaged_checkpoint(checkpoint, f"wrong checksum of {names[0]}{others}")


def check_torch_file(checkpoint: Location, path: Path) -> None:
    """Raise ConfigError if a file of `torch.save` is provably missing, truncated or changed.

    This reads the whole file. A file that cannot be inspected, as on a failed disk, does not raise.
    """
    try:
        damage = _find_damage(path)
    except OSError, zipfile.BadZipFile, EOFError, ValueError, RuntimeError:
        return
    if damage:
        raise damaged_checkpoint(checkpoint, f"{path.name}: {damage}") from None


def _find_damage(path: Path) -> str | None:
    """Describe the damage of a file of `torch.save`, or return None if it is intact."""
    if path.name not in os.listdir(path.parent):
        return "the file is missing"

    with path.open("rb") as file:
        # `zipfile` cannot prove truncation, because it also raises BadZipFile for a failed read.
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - _ZIP_END_BYTES))
        if not file.read().startswith(_ZIP_END_SIGNATURE):
            return "the file is truncated"

        with zipfile.ZipFile(file) as archive:
            record = archive.testzip()
            # PyTorch writes the CRC 0 if its option `compute_crc32` is off.
            if record is not None and archive.getinfo(record).CRC != 0:
                return f"wrong checksum of {record}"
    return None


def damaged_checkpoint(checkpoint: Location, reason: object) -> ConfigError:
    """Return the error for a checkpoint whose files are proved to be missing or damaged.

    It advises to remove the checkpoint. Without such a proof, use `unreadable_checkpoint`.
    """
    return ConfigError(
        f"checkpoint {checkpoint} is damaged ({_one_line(reason)}): remove it to resume from the "
        "previous checkpoint, or from the start"
    )


def unreadable_checkpoint(
    checkpoint: Location,
    reason: object,
    remedy: str = "check the disk, its permissions and the free memory, and run the command again",
) -> ConfigError:
    """Return the error for a checkpoint that failed to load, but may be intact."""
    return ConfigError(f"checkpoint {checkpoint} cannot be loaded ({_one_line(reason)}): {remedy}")


def _one_line(reason: object) -> str:
    return " ".join(str(reason).split())[:500] or type(reason).__name__


def _flatten(tree: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested dicts into one with dotted keys, such as ``model.width``."""
    flat: dict[str, Any] = {}
    for key, value in tree.items():
        if isinstance(value, Mapping):
            flat |= _flatten(value, f"{prefix}{key}.")
        else:
            flat[prefix + key] = value
    return flat
