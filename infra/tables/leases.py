"""Leases: locks in the workspace that end when their owner dies.

    use_workspace    any number of runs hold it from their start to their end
    lock_workspace   one process holds it while it deletes files, and only if no run is active
    hold             one process updates a table, and others wait for the result

A lease is a file that only one process can create. Its owner rewrites it every few seconds.
"""

import getpass
import json
import logging
import os
import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace

from nextscale.infra.errors import StorageError, WorkspaceBusyError
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.infra.tables.names import Tables

logger = logging.getLogger(__name__)

FOLDER = "leases"
BEAT_S = 10.0
POLL_S = 0.5
EXPIRY_S = 60.0  # a lease whose owner is silent for this time has ended
# Names of leases that are not those of tables
RUN, REMOVAL, TAKEOVER = "run", "removal", "takeover"
TRAINING = "train/"
"""Training runs on packs/NAME hold leases of train/NAME, so that their packs are not removed."""


def trainers_of(packs: str) -> str:
    """Return the name of the leases of training runs on a table of packs."""
    return TRAINING + Tables.PACKS.name_in(packs) if Tables.PACKS.includes(packs) else packs


@dataclass(frozen=True)
class Lease:
    """The owner of a lease. ``beat`` increases while it is alive."""

    table: str
    user: str
    host: str
    pid: int
    started_unix_s: float
    token: str = ""  # random, because a process may hold the same lease later
    beat: int = 0
    progress: str = ""

    def __str__(self) -> str:
        started = time.strftime("%H:%M on %Y-%m-%d", time.localtime(self.started_unix_s))
        return f"{self.user}@{self.host} (process {self.pid}) since {started}"

    def encode(self) -> bytes:
        return json.dumps(asdict(self)).encode()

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
) -> Iterator[Callable[[], None]]:
    """Hold the lease of a table with these parameters while the block runs.

    If another process holds it, call ``wait`` with its lease, and wait until it ends. The result of
    ``progress`` is stored in the lease now and then. Yields a function that raises StorageError if
    this process was silent for so long that it has lost the lease.
    """
    path = _path(table, row_spec)
    owner = user_name(), socket.gethostname(), os.getpid()
    own = Lease(table, *owner, time.time(), uuid.uuid4().hex)
    _acquire(storage, path, own, wait)
    is_over = threading.Event()

    def confirm() -> None:
        lease = _parse(_read(storage, path))
        if lease is None or lease.token != own.token:
            raise StorageError(
                f"this process has lost its lease {storage.path(path)}, because it was silent for "
                "too long: run the command again"
            )

    def beat() -> None:
        number = 0
        while not is_over.wait(BEAT_S):
            number += 1
            with suppress(*client_errors(storage.root)):  # the next one may succeed
                confirm()
                storage.write(path, replace(own, beat=number, progress=progress()).encode())

    thread = threading.Thread(target=beat, daemon=True)
    thread.start()
    try:
        yield confirm
    finally:
        is_over.set()
        thread.join()
        with suppress(*client_errors(storage.root)):  # it expires, and must not hide another error
            confirm()
            storage.remove(path)


@contextmanager
def use_workspace(storage: Storage) -> Iterator[Callable[[], None]]:
    """Keep other processes from deleting files while the block runs. Waits for one that does.

    Yields the function of `hold`.
    """
    # Both sides write their lease before they look for the other's, so at least one sees it.
    with hold(storage, RUN, uuid.uuid4().hex, _report_removal) as confirm:
        _wait_for_owner(storage, _path(REMOVAL, ""), _report_removal)
        yield confirm


@contextmanager
def lock_workspace(storage: Storage) -> Iterator[Callable[[], None]]:
    """Be the only process that changes the workspace. Raises WorkspaceBusyError during a run.

    Training runs may continue, because they only read packs. Yields the function of `hold`.
    """
    with hold(storage, REMOVAL, "", _report_removal) as confirm:
        earlier_runs = storage.names(_folder(RUN))
        for lease in list_leases(storage):
            if lease.table not in (REMOVAL, TAKEOVER) and not lease.table.startswith(TRAINING):
                raise WorkspaceBusyError(
                    f"{storage.root} is being updated by {lease}: run the command later"
                )
        for name in earlier_runs:  # if one was only suspended, it must not continue
            path = f"{_folder(RUN)}/{name}"
            if _read(storage, path):  # an empty file belongs to a run that is starting
                storage.remove(path)
        yield confirm


def _report_removal(lease: Lease) -> None:
    logger.info(f"  waiting: files are being removed by {lease}")


def is_held(storage: Storage, table: str) -> bool:
    """Return whether a process updates a table, with any parameters."""
    return bool(list_leases(storage, _folder(table)))


def list_leases(storage: Storage, folder: str = FOLDER) -> list[Lease]:
    """Return the leases of processes that are alive."""
    oldest_s = time.time() - 10 * EXPIRY_S  # the clock of the store may differ
    leases = [
        _parse(_read(storage, path))
        for path, _, modified_s in storage.ages(folder)
        if path.endswith(".json") and modified_s > oldest_s  # not a file that is being written
    ]
    return [lease for lease in leases if lease is not None and not lease.has_ended]


def _folder(table: str) -> str:
    return f"{FOLDER}/{table.replace('/', '-')}"


def _path(table: str, row_spec: str) -> str:
    return f"{_folder(table)}/{row_spec[:12] or 'lease'}.json"


def _read(storage: Storage, path: str) -> bytes | None:
    """Return the content of a lease's file, or None if it does not exist."""
    try:
        return storage.read(path)
    except FileNotFoundError:
        return None


def _parse(content: bytes | None) -> Lease | None:
    """Return the lease in a file, or None if its owner has not written it yet."""
    return Lease(**json.loads(content)) if content else None


def _acquire(storage: Storage, path: str, own: Lease, wait: Callable[[Lease], None]) -> None:
    while True:
        with suppress(FileExistsError):
            return storage.create(path, own.encode())
        if _read(storage, path) == own.encode():  # the client has repeated a successful request
            return None
        abandoned = _wait_for_owner(storage, path, wait)
        if abandoned is not None:
            # Without this lease, a slower process could remove the file of the next owner.
            with hold(storage, TAKEOVER, digest(path, abandoned.decode()), lambda _: None):
                if _read(storage, path) == abandoned:
                    storage.remove(path)


def _wait_for_owner(storage: Storage, path: str, wait: Callable[[Lease], None]) -> bytes | None:
    """Wait until a lease ends. Returns its file if the owner has died without removing it."""
    seen, seen_s, is_reported = None, time.monotonic(), False
    while (content := _read(storage, path)) is not None:
        if content != seen:
            # The clocks of two hosts differ, so that only changes show that the owner is alive.
            seen, seen_s = content, time.monotonic()
        lease = _parse(content)
        if time.monotonic() - seen_s > EXPIRY_S or (lease is not None and lease.has_ended):
            return content
        if lease is not None and not is_reported:
            wait(lease)
            is_reported = True
        time.sleep(POLL_S)
    return None


def user_name() -> str:
    """Return the name of this process's user."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container without an entry in /etc/passwd
        return f"user {os.getuid()}"
