"""Leases: locks in the workspace that end when their owner dies.

    use_workspace    Shared lock. Every run holds it from its start to its end.
    lock_workspace   Exclusive lock for deleting files. It is refused while a run is active.
    hold             Lock of one table. One process updates it, and the others wait for the result.

A lease is a file that only one process can create. Its owner rewrites it every few seconds as a
heartbeat. Another process takes it over at once only if the owner's process has ended in the same
PID namespace. If the owner is merely silent for a minute, the lease of the owner's run is removed
first. `Storage` checks that lease before it changes a file, so a late driver or worker cannot write
(see `store.fence`).
"""

import getpass
import json
import logging
import os
import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from nextscale.infra.errors import ConfigError, LeaseLostError, WorkspaceBusyError
from nextscale.infra.schema import digest
from nextscale.infra.store import fence
from nextscale.infra.store.providers import provider_of
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.infra.tables.migrations.formats import read_workspace_format
from nextscale.infra.tables.names import Tables

logger = logging.getLogger(__name__)

FOLDER = fence.LEASES
BEAT_S = 10.0  # The interval between two heartbeats.
POLL_S = 0.5  # A waiting process reads the lease at this interval.
EXPIRY_S = 60.0  # A lease expires after this time without a heartbeat.

# The following leases do not belong to a table.
RUN = "run"
REMOVAL = "removal"
TAKEOVER = "takeover"
TRAINING = "train/"
"""Training runs on packs/NAME hold leases of train/NAME, so that their packs are not removed."""

# Maps the token of each lease of this process to the function that releases it.
_held: dict[str, Callable[[], None]] = {}


def trainers_of(packs: str) -> str:
    """Return the lease name that trainers hold on a table of packs. Other names stay unchanged."""
    return TRAINING + Tables.PACKS.name_in(packs) if Tables.PACKS.includes(packs) else packs


@dataclass(frozen=True)
class Lease:
    """The content of a lease file, which identifies the owner."""

    table: str
    user: str
    host: str
    pid: int
    started_unix_s: float
    token: str = ""  # A random id, because the same process may hold the same lease again later.
    beat: int = 0  # The heartbeat counter, which increases while the owner is alive.
    progress: str = ""  # The owner's progress line, for `nextscale status`.
    namespace: str = ""  # The namespace in which ``pid`` is valid (see `pid_namespace`).
    run: str = ""  # The path of the lease that the owner holds for its whole run.
    planned: str = ""  # The tables that a run may compute, separated by spaces.

    def __str__(self) -> str:
        started = time.strftime("%H:%M on %Y-%m-%d", time.localtime(self.started_unix_s))
        return f"{self.user}@{self.host} (process {self.pid}) since {started}"

    def encode(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @property
    def has_ended(self) -> bool:
        """Whether the owner is known to be dead. It is False on another host or container."""
        if (self.host, self.namespace) != (socket.gethostname(), pid_namespace()):
            return False
        try:
            os.kill(self.pid, 0)  # Signal 0 only tests whether the process exists.
        except ProcessLookupError:
            return True
        except PermissionError:
            pass  # The process exists, but belongs to another user.
        return False


def pid_namespace() -> str:
    """Identify this process's PID namespace, because containers may share a host name."""
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot_id} {os.readlink('/proc/self/ns/pid')}"
    except OSError:  # Only Linux has these files.
        return ""


@contextmanager
def hold(
    storage: Storage,
    table: str,
    row_spec: str,
    wait: Callable[[Lease], None],
    progress: Callable[[], str] = str,
    planned: Iterable[str] = (),
) -> Iterator[Callable[[], None]]:
    """Lock a table during the ``with`` block, and wait if another process holds its lease.

    Args:
        storage: The workspace.
        table: The name of the table, or of a special lease such as `RUN`.
        row_spec: The hash of the table's operators and parameters. Each value has its own lease.
        wait: Called with the current owner's lease when this process has to wait for it.
        progress: Returns a progress line, which is stored in the lease at each heartbeat.
        planned: The tables that the owner may compute, which `nextscale status` calls queued.

    Yields:
        A function that raises LeaseLostError if this process has lost the lease, because it
        missed its heartbeats for too long.

    Raises:
        ConfigError: The store does not support the conditional writes that leases need.
    """
    path = _path(table, row_spec)
    run_leases = [active.lease for active in fence.current_fences() if active.root == storage.root]
    lease = Lease(
        table=table,
        user=user_name(),
        host=socket.gethostname(),
        pid=os.getpid(),
        started_unix_s=time.time(),
        token=uuid.uuid4().hex,
        namespace=pid_namespace(),
        run=run_leases[-1] if run_leases else "",
        planned=" ".join(planned),
    )
    confirm = partial(_confirm, storage, path, lease.token)
    is_released = threading.Event()

    def send_heartbeats() -> None:
        number = 0
        while not is_released.wait(BEAT_S):
            number += 1
            with suppress(*client_errors(storage.root)):  # The next heartbeat may succeed.
                content = replace(lease, beat=number, progress=progress()).encode()
                storage.rewrite(path, content, confirm)

    def release() -> None:
        is_released.set()
        if heartbeat_thread.is_alive():
            heartbeat_thread.join()
        # A failure here must not hide another error, and the lease expires anyway.
        with suppress(*client_errors(storage.root)):
            storage.remove_if(path, partial(_has_token, lease.token))
        _held.pop(lease.token, None)

    heartbeat_thread = threading.Thread(target=send_heartbeats, daemon=True)
    # Register `release` in case the process exits without leaving the `with` block.
    _held[lease.token] = release
    try:
        _acquire(storage, path, lease, wait)
        heartbeat_thread.start()
        if not storage.is_local and not lease.run:  # Only the first lease of a run tests the store.
            require_exclusive_create(storage, path, lease.encode())
        yield confirm
    finally:
        release()


def release_all() -> None:
    """Release all leases of a process that is about to exit without leaving its ``with`` blocks."""
    for release in reversed(list(_held.values())):
        release()


def _has_token(token: str, content: bytes | None) -> bool:
    """Return whether the content of a lease file belongs to the owner of ``token``."""
    lease = _parse(content)
    return lease is not None and lease.token == token


def _confirm(storage: Storage, path: str, token: str) -> None:
    """Raise LeaseLostError unless the lease file still contains this owner's token."""
    if not _has_token(token, _read(storage, path)):
        raise LeaseLostError(
            f"this process has lost its lease {storage.path(path)}, because it was silent for "
            "too long: run the command again"
        )


def check_lease_support(storage: Storage) -> None:
    """Raise ConfigError for the other schemes of fsspec, which cannot create a file exclusively."""
    if not storage.is_local and not provider_of(storage.root):
        _ = storage.fs  # An invalid scheme gets a more precise message.
        raise ConfigError(
            f"`{storage.root}` does not support the leases that a workspace needs: set `workspace` "
            "to a folder, s3://, gs:// or az://"
        )


def require_exclusive_create(storage: Storage, path: str, content: bytes) -> None:
    """Raise ConfigError unless the store refuses to create a file that already exists.

    The file at ``path`` must exist with ``content``, so that overwriting it does no harm.
    """
    # A correct store raises FileExistsError in `create`, which skips the ConfigError.
    with suppress(FileExistsError):
        storage.create(path, content)
        raise ConfigError(
            f"{storage.root} ignores conditional writes (If-None-Match), so that two runs would "
            "damage each other's tables: use gs:// for Google's store, and update or replace any "
            "other server"
        )


@contextmanager
def _hold_fenced(
    storage: Storage, table: str, row_spec: str, planned: Iterable[str] = ()
) -> Iterator[Callable[[], None]]:
    """Hold a lease without which this process and its workers cannot change the workspace.

    The arguments and the yielded function are as in `hold`. The fence makes writes raise
    LeaseLostError once the lease is lost.
    """
    check_lease_support(storage)
    read_workspace_format(storage)
    with hold(storage, table, row_spec, _report_removal, planned=planned) as confirm:
        write_fence = fence.Fence(storage.root, _path(table, row_spec), uuid.uuid4().hex, confirm)
        with fence.fenced([write_fence]):
            yield confirm


@contextmanager
def use_workspace(storage: Storage, planned: Iterable[str] = ()) -> Iterator[Callable[[], None]]:
    """Prevent other processes from deleting files of the workspace during the ``with`` block.

    If a deletion is in progress, wait until it ends. Like `hold`, this yields a function that
    raises LeaseLostError if the lease was lost, and announces the ``planned`` tables.
    """
    storage.require_current()
    # A run and a deletion each write their own lease before they look for the other's. If they
    # start at the same time, at least one of them therefore sees the other.
    with _hold_fenced(storage, RUN, uuid.uuid4().hex, planned) as confirm:
        removal_path = _path(REMOVAL, "")
        while abandoned := _wait_for_owner(storage, removal_path, _report_removal):
            _take_over(storage, removal_path, abandoned)
        yield confirm


@contextmanager
def lock_workspace(storage: Storage) -> Iterator[None]:
    """Lock the workspace exclusively during the ``with`` block, so that files can be deleted.

    Raises WorkspaceBusyError if a run is active. Training runs may continue, because they only
    read packs.
    """
    storage.require_current()
    with _hold_fenced(storage, REMOVAL, ""):
        modified_by_path = {
            path: time_s for path, _, time_s in storage.ages(FOLDER) if path.endswith(".json")
        }
        # Our own lease was just written, so it shows the current time on the store's clock.
        store_now_s = modified_by_path.pop(_path(REMOVAL, ""))
        oldest_s = store_now_s - 2 * EXPIRY_S

        expired_leases = {}
        for path, modified_s in modified_by_path.items():
            # The lease is None if a starting run has created the file, but not filled it yet.
            lease = _parse(_read(storage, path))
            if lease is None or lease.table == TAKEOVER or lease.table.startswith(TRAINING):
                continue
            if modified_s > oldest_s and not lease.has_ended:
                raise WorkspaceBusyError(
                    f"{storage.root} is being updated by {lease}: run the command later"
                )
            expired_leases[path] = lease

        # A run may only be suspended. Without its lease, it cannot write when it wakes up.
        for path in expired_leases:
            storage.remove(path)
        # Writers cache a successful check of their lease, so wait until that cache has expired.
        if not all(lease.has_ended for lease in expired_leases.values()):
            time.sleep(fence.VALID_S)
        yield


def _report_removal(lease: Lease) -> None:
    logger.info(f"  waiting: files are being removed by {lease}")


def is_held(storage: Storage, table: str) -> bool:
    """Return whether any live process holds a lease on the table, whatever its parameters."""
    return bool(list_leases(storage, _folder(table)))


def list_leases(storage: Storage, folder: str = FOLDER) -> list[Lease]:
    """Return the leases of processes that are alive."""
    oldest_s = time.time() - 10 * EXPIRY_S  # The margin allows for clock skew with the store.
    leases = [
        _parse(_read(storage, path))
        for path, _, modified_s in storage.ages(folder)
        if path.endswith(".json") and modified_s > oldest_s  # The suffix excludes temporary files.
    ]
    return [lease for lease in leases if lease is not None and not lease.has_ended]


def _folder(table: str) -> str:
    """Return the folder that contains all leases on a table."""
    return f"{FOLDER}/{table.replace('/', '-')}"


def _path(table: str, row_spec: str) -> str:
    """Return the path of the lease file for a table and the hash of its parameters."""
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


def _acquire(storage: Storage, path: str, lease: Lease, wait: Callable[[Lease], None]) -> None:
    """Create the lease file, after waiting for its current owner to release it or die."""
    while True:
        with suppress(FileExistsError):
            return storage.create(path, lease.encode())
        # The store's client may have retried a request that had already succeeded.
        if _read(storage, path) == lease.encode():
            return None
        abandoned = _wait_for_owner(storage, path, wait)
        if abandoned is not None:
            _take_over(storage, path, abandoned)


def _take_over(storage: Storage, path: str, abandoned: bytes) -> None:
    """Remove the lease of a dead or silent owner, and stop the owner's run from writing.

    ``abandoned`` is the content that the lease file had. Nothing happens if it has changed since.
    """
    # Lock the takeover itself. Otherwise, a second waiter could remove the next owner's lease.
    with hold(storage, TAKEOVER, digest(path, abandoned.decode()), wait=lambda _: None):
        if _read(storage, path) != abandoned:
            return
        lease = _parse(abandoned)
        # A silent owner may wake up again. Its writes require a second lease file, `lease.run`, so
        # remove that too. Then wait, because the owner caches its check of that file for `VALID_S`.
        if lease is not None and lease.run.startswith(f"{_folder(RUN)}/"):
            storage.remove(lease.run)
            time.sleep(0 if lease.has_ended else fence.VALID_S)
        storage.remove_if(path, lambda content: content == abandoned)


def _wait_for_owner(storage: Storage, path: str, wait: Callable[[Lease], None]) -> bytes | None:
    """Poll a lease until it ends, and call ``wait`` once to report its owner.

    Returns None if the lease was released, and the file's content if its owner is dead or silent.
    """
    previous_content = None
    silent_s = 0.0
    last_read_s = time.monotonic()
    is_reported = False
    while True:
        content = _read(storage, path)
        if content is None:
            return None

        # Cap the time per poll, because the owner cannot send heartbeats during a store outage.
        elapsed_s = min(time.monotonic() - last_read_s, 4 * POLL_S)
        last_read_s = time.monotonic()
        # The clocks of two hosts may differ, so only a changed file shows that the owner is alive.
        if content == previous_content:
            silent_s += elapsed_s
        else:
            silent_s = 0.0
        previous_content = content

        lease = _parse(content)
        if silent_s > EXPIRY_S or (lease is not None and lease.has_ended):
            return content
        if lease is not None and not is_reported:
            wait(lease)
            is_reported = True
        time.sleep(POLL_S)


def user_name() -> str:
    """Return the name of this process's user."""
    try:
        return getpass.getuser()
    except KeyError, OSError:  # In a container, the user may have no entry in /etc/passwd.
        return f"user {os.getuid()}"
