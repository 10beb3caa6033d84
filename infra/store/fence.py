"""Fencing: stop a process from writing to a workspace after its run has lost the lease (lock).

A process that was paused or cut off may wake up after a takedown with `forget`. Without this check,
it would write the rows of a removed sample again. See M. Kleppmann, "How to do distributed locking"
(2016). Stores cannot check a lease and write a file atomically, so a pause between the two steps is
not detected.

`Storage` checks the fences before it changes a file. `Job` and `tasks.as_ray_task` pass them to
their workers. Code that starts Ray tasks in another way must do the same, with `call_fenced`.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from nextscale.infra.errors import LeaseLostError

# A successful check stays valid for this long, so that many small writes share one request.
VALID_S = 1.0
LEASES = "leases"  # This folder of a workspace is never fenced.


@dataclass(frozen=True)
class Fence:
    """The permission to change the files below a folder. It can be sent to workers."""

    root: str
    lease: str  # The path of the lease file, relative to ``root``.
    token: str  # Distinguishes successive owners of the same lease file.
    # Raises LeaseLostError if the lease is lost.
    confirm: Callable[[], None] = field(compare=False)


# All threads share the fences, because thread pools write on behalf of their caller.
_fences: list[Fence] = []
_confirmed_s: dict[Fence, float] = {}  # The Unix time of each fence's last successful check.


def current_fences() -> tuple[Fence, ...]:
    """Return the active fences of this process, to pass them on to workers."""
    return tuple(dict.fromkeys(_fences))


@contextmanager
def fenced(fences: Sequence[Fence]) -> Iterator[None]:
    """During the block, make each write of this process check that its lock is still held."""
    _fences.extend(fences)
    try:
        yield
    finally:
        for fence in fences:
            _fences.remove(fence)


def fenced_too(root: str) -> AbstractContextManager[None]:
    """During the block, also refuse writes below ``root`` if this run loses its workspace lock."""
    return fenced([replace(fence, root=root) for fence in current_fences()])


def call_fenced[T](fences: Sequence[Fence], work: Callable[..., T], *arguments: Any) -> T:
    """Call ``work(*arguments)`` in a worker, which may only write while ``fences`` are valid."""
    with fenced(fences):
        return work(*arguments)


def check_fences(path: str) -> None:
    """Check that this process may still change the file at a full path.

    A fence allows writes below a folder for as long as its lease (lock file) is held. The check
    passes if no fence covers the path, or if one that does still has its lease. Otherwise, it
    raises LeaseLostError. A successful check is cached for `VALID_S` seconds.
    """
    lost_error = None
    for fence in current_fences():
        # A fence covers neither other folders nor the lease files themselves.
        if not path.startswith(f"{fence.root}/") or path.startswith(f"{fence.root}/{LEASES}/"):
            continue

        now_s = time.time()  # The monotonic clock would stop while the machine sleeps.
        if abs(now_s - _confirmed_s.get(fence, 0.0)) < VALID_S:
            return
        try:
            fence.confirm()
        except LeaseLostError as error:
            lost_error = error
        else:
            _confirmed_s[fence] = now_s
            return

    if lost_error is not None:
        raise lost_error
