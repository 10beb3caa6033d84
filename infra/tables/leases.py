"""Leases: locks in the workspace that end when their owner dies.

    use_workspace    any number of runs hold it from their start to their end
    lock_workspace   one process holds it while it deletes files, and only if no run is active
    hold             one process updates a table, and others wait for the result

A lease is a file that only one process can create. Its owner rewrites it every few seconds.
Another process takes it over if the owner's process has ended. If the owner is only silent, the
lease of its run is removed first, after which it and its workers cannot write (`store.fence`).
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
from functools import partial
from pathlib import Path

from nextscale.infra.errors import ConfigError, LeaseLostError, WorkspaceBusyError
from nextscale.infra.schema import digest
from nextscale.infra.store import fence
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.record_format import check_workspace_format

logger = logging.getLogger(__name__)

FOLDER = fence.LEASES
BEAT_S = 10.0
POLL_S = 0.5
EXPIRY_S = 60.0  # a lease whose owner is silent for this time has ended
# Names of leases that are not those of tables
RUN, REMOVAL, TAKEOVER = "run", "removal", "takeover"
TRAINING = "train/"
"""Training runs on packs/NAME hold leases of train/NAME, so that their packs are not removed."""

_held: dict[str, Callable[[], None]] = {}  # the functions that release this process's leases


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
    namespace: str = ""  # in which ``pid`` is valid: see `pid_namespace`
    run: str = ""  # the file of the lease of the owner's run

    def __str__(self) -> str:
        started = time.strftime("%H:%M on %Y-%m-%d", time.localtime(self.started_unix_s))
        return f"{self.user}@{self.host} (process {self.pid}) since {started}"

    def encode(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @property
    def has_ended(self) -> bool:
        """Whether the owner is known to be dead, which other hosts and containers cannot see."""
        if (self.host, self.namespace) != (socket.gethostname(), pid_namespace()):
            return False
        try:
            os.kill(self.pid, 0)  # does not send a signal
        except ProcessLookupError:
            return True
        except PermissionError:
            pass  # it belongs to another user
        return False


def pid_namespace() -> str:
    """Return a name of the processes that this one sees. Containers may share their host's name."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:  # not Linux
        return ""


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
    ``progress`` is stored in the lease now and then. Yields a function that raises LeaseLostError
    if this process was silent for so long that it has lost the lease. Raises ConfigError if the
    store does not support leases.
    """
    path = _path(table, row_spec)
    owner = user_name(), socket.gethostname(), os.getpid()
    runs = [f.lease for f in fence.current_fences() if f.root == storage.root]
    own = Lease(table, *owner, time.time(), uuid.uuid4().hex, namespace=pid_namespace())
    own = replace(own, run=runs[-1] if runs else "")
    confirm, is_over = partial(_confirm, storage, path, own.token), threading.Event()

    def beat() -> None:
        number = 0
        while not is_over.wait(BEAT_S):
            number += 1
            with suppress(*client_errors(storage.root)):  # the next one may succeed
                content = replace(own, beat=number, progress=progress()).encode()
                storage.rewrite(path, content, confirm)

    def release() -> None:
        is_over.set()
        if thread.is_alive():
            thread.join()
        with suppress(*client_errors(storage.root)):  # it expires, and must not hide another error
            confirm()
            storage.remove(path)
        _held.pop(own.token, None)

    thread = threading.Thread(target=beat, daemon=True)
    _held[own.token] = release
    try:
        _acquire(storage, path, own, wait)
        thread.start()
        if not storage.is_local and not own.run:  # once for each run
            require_exclusive_create(storage, path, own.encode())
        yield confirm
    finally:
        release()


def release_all() -> None:
    """Release the leases of this process, before it ends without leaving their blocks."""
    for release in reversed([*_held.values()]):
        release()


def _confirm(storage: Storage, path: str, token: str) -> None:
    lease = _parse(_read(storage, path))
    if lease is None or lease.token != token:
        raise LeaseLostError(
            f"this process has lost its lease {storage.path(path)}, because it was silent for "
            "too long: run the command again"
        )


def require_exclusive_create(storage: Storage, path: str, content: bytes) -> None:
    """Raise ConfigError if the store creates a file again, which exists with this content."""
    with suppress(FileExistsError):
        storage.create(path, content)
        raise ConfigError(
            f"{storage.root} ignores conditional writes (If-None-Match), so that two runs would "
            "damage each other's tables: update the server, or use another store"
        )


@contextmanager
def _hold_fenced(storage: Storage, table: str, row_spec: str) -> Iterator[Callable[[], None]]:
    """Hold a lease without which this process and its workers cannot change the workspace."""
    check_workspace_format(storage)
    with hold(storage, table, row_spec, _report_removal) as confirm:
        own = fence.Fence(storage.root, _path(table, row_spec), uuid.uuid4().hex, confirm)
        with fence.fenced([own]):
            yield confirm


@contextmanager
def use_workspace(storage: Storage) -> Iterator[Callable[[], None]]:
    """Keep other processes from deleting files while the block runs. Waits for one that does.

    Yields the function of `hold`.
    """
    # Both sides write their lease before they look for the other's, so at least one sees it.
    with _hold_fenced(storage, RUN, uuid.uuid4().hex) as confirm:
        if abandoned := _wait_for_owner(storage, _path(REMOVAL, ""), _report_removal):
            _take_over(storage, _path(REMOVAL, ""), abandoned)
        yield confirm


@contextmanager
def lock_workspace(storage: Storage) -> Iterator[None]:
    """Be the only process that changes the workspace. Raises WorkspaceBusyError during a run.

    Training runs may continue, because they only read packs.
    """
    with _hold_fenced(storage, REMOVAL, ""):
        times = {path: time_s for path, _, time_s in storage.ages(FOLDER) if path.endswith(".json")}
        oldest_s = times.pop(_path(REMOVAL, "")) - 2 * EXPIRY_S  # by the clock of the store
        ended = {}
        for path, modified_s in times.items():
            lease = _parse(_read(storage, path))  # None for a run that is starting
            if lease is None or lease.table == TAKEOVER or lease.table.startswith(TRAINING):
                continue
            if modified_s > oldest_s and not lease.has_ended:
                raise WorkspaceBusyError(
                    f"{storage.root} is being updated by {lease}: run the command later"
                )
            ended[path] = lease
        for path in ended:  # if a run was only suspended, it must not continue
            storage.remove(path)
        if not all(lease.has_ended for lease in ended.values()):
            time.sleep(fence.VALID_S)
        yield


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
            _take_over(storage, path, abandoned)


def _take_over(storage: Storage, path: str, abandoned: bytes) -> None:
    """Remove the lease of a dead or silent owner, and end its run."""
    # Without this lease, a slower process could remove the file of the next owner.
    with hold(storage, TAKEOVER, digest(path, abandoned.decode()), lambda _: None):
        if _read(storage, path) != abandoned:
            return
        lease = _parse(abandoned)
        if lease is not None and lease.run.startswith(f"{_folder(RUN)}/"):
            storage.remove(lease.run)
            time.sleep(0 if lease.has_ended else fence.VALID_S)
        storage.remove(path)


def _wait_for_owner(storage: Storage, path: str, wait: Callable[[Lease], None]) -> bytes | None:
    """Wait until a lease ends. Returns its file if the owner has died without removing it."""
    seen, silent_s, read_s, is_reported = None, 0.0, time.monotonic(), False
    while (content := _read(storage, path)) is not None:
        # The clocks of two hosts differ, so that only changes show that the owner is alive.
        # During an outage of the store, which delays our request, the owner cannot write either.
        passed_s, read_s = min(time.monotonic() - read_s, 4 * POLL_S), time.monotonic()
        seen, silent_s = content, silent_s + passed_s if content == seen else 0.0
        lease = _parse(content)
        if silent_s > EXPIRY_S or (lease is not None and lease.has_ended):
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
