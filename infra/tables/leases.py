"""Leases: which process updates a table now, so that a second one waits for the result.

A lease only avoids duplicate work. Without it, tables would still be correct, because their files
are written atomically, and equal inputs give equal files.
"""

import getpass
import os
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace

from nextscale.infra.store.storage import Storage, client_errors

FOLDER = "leases"
BEAT_S = 10.0
EXPIRY_S = 60.0  # a lease whose owner is silent for this time has ended
REMOVAL = "removal"
"""The lease of a removal on request, which changes all tables, in place of the name of a table."""
TRAINING = "train/"
"""Training runs on packs/NAME hold leases of train/NAME, so that their packs are not removed."""


def trainers_of(packs: str) -> str:
    """Return the name of the leases of training runs on a table of packs."""
    return re.sub("^packs/", TRAINING, packs)


@dataclass(frozen=True)
class Lease:
    """The owner of a lease. ``beat`` increases while it is alive."""

    table: str
    user: str
    host: str
    pid: int
    started_unix_s: float
    beat: int = 0
    progress: str = ""

    def __str__(self) -> str:
        started = time.strftime("%H:%M on %Y-%m-%d", time.localtime(self.started_unix_s))
        return f"{self.user}@{self.host} (process {self.pid}) since {started}"

    @property
    def has_ended(self) -> bool:
        """Whether the owner is known to be dead, which is only visible on its own host."""
        if self.host != socket.gethostname():
            return False
        try:
            os.kill(self.pid, 0)  # does not send a signal
        except ProcessLookupError:
            return True
        except PermissionError:
            pass  # it belongs to another user
        return False


@contextmanager
def hold(
    storage: Storage,
    table: str,
    row_spec: str,
    wait: Callable[[Lease], None],
    progress: Callable[[], str] = str,
) -> Iterator[None]:
    """Hold the lease of a table with these parameters while the block runs.

    If another process holds it, call ``wait`` with its lease once, and wait until it ends. The
    result of ``progress`` is stored in the lease now and then.
    """
    path = f"{_folder(table)}/{row_spec[:12]}.json"
    _wait_for_owner(storage, path, wait)
    own = Lease(table, user_name(), socket.gethostname(), os.getpid(), time.time())
    storage.write_json(path, asdict(own))
    is_over = threading.Event()

    def beat() -> None:
        number = 0
        while not is_over.wait(BEAT_S):
            number += 1
            with suppress(*client_errors(storage.root)):  # the next one may succeed
                storage.write_json(path, asdict(replace(own, beat=number, progress=progress())))

    thread = threading.Thread(target=beat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
        with suppress(*client_errors(storage.root)):  # it expires, and must not hide another error
            storage.remove(path)


def is_held(storage: Storage, table: str) -> bool:
    """Return whether a process updates a table, with any parameters, or removes samples."""
    return any(list_leases(storage, _folder(name)) for name in (table, REMOVAL))


def list_leases(storage: Storage, folder: str = FOLDER) -> list[Lease]:
    """Return the leases of processes that are alive."""
    oldest_s = time.time() - 10 * EXPIRY_S  # the clock of the store may differ
    leases = [
        _read(storage, path)
        for path, _, modified_s in storage.ages(folder)
        if path.endswith(".json") and modified_s > oldest_s  # not a file that is being written
    ]
    return [lease for lease in leases if lease is not None]


def _folder(table: str) -> str:
    return f"{FOLDER}/{table.replace('/', '-')}"


def _read(storage: Storage, path: str) -> Lease | None:
    """Return the lease in a file, or None if nobody holds it."""
    try:
        lease = Lease(**storage.read_json(path))
    except FileNotFoundError:
        return None
    return None if lease.has_ended else lease


def _wait_for_owner(storage: Storage, path: str, wait: Callable[[Lease], None]) -> None:
    seen, seen_s = None, time.monotonic()
    while (lease := _read(storage, path)) is not None:
        if seen is None:
            wait(lease)
        if lease != seen:
            # The clocks of two hosts differ, so that only changes show that the owner is alive.
            seen, seen_s = lease, time.monotonic()
        elif time.monotonic() - seen_s > EXPIRY_S:
            return
        time.sleep(min(1.0, EXPIRY_S / 4))


def user_name() -> str:
    """Return the name of this process's user."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container without an entry in /etc/passwd
        return f"user {os.getuid()}"
