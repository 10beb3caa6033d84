"""Fences: a process only changes a workspace while the run that it works for has its lease.

A process that was paused or cut off may wake up after `forget`. Without this check, it would write
the rows of a removed sample again. See M. Kleppmann, "How to do distributed locking" (2016).
Stores cannot check another file during a write, so a pause between the two steps is not detected.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from nextscale.infra.errors import LeaseLostError

T = TypeVar("T")

VALID_S = 1.0  # of a check, so that many small writes need only one request more
LEASES = "leases"  # the folder of a workspace that is never fenced


@dataclass(frozen=True)
class Fence:
    """The permission to change the files below a folder. It can be sent to workers."""

    root: str
    lease: str  # the file of the lease, relative to ``root``
    token: str  # differs between two owners of the same file
    confirm: Callable[[], None] = field(compare=False)  # raises LeaseLostError


_fences: list[Fence] = []  # of all threads, because pools of threads write for their caller
_confirmed_s: dict[Fence, float] = {}


def current_fences() -> tuple[Fence, ...]:
    """Return the fences of this process, which its workers need."""
    return tuple(dict.fromkeys(_fences))


@contextmanager
def fenced(fences: Sequence[Fence]) -> Iterator[None]:
    """Check these fences before all writes of this process, while the block runs."""
    _fences.extend(fences)
    try:
        yield
    finally:
        for fence in fences:
            _fences.remove(fence)


def fenced_too(root: str) -> AbstractContextManager[None]:
    """Let the current fences also protect another folder, while the block runs."""
    return fenced([replace(fence, root=root) for fence in current_fences()])


def call_fenced(fences: Sequence[Fence], work: Callable[..., T], *arguments: Any) -> T:
    """Return ``work(*arguments)``, which runs in a worker with the fences of its driver."""
    with fenced(fences):
        return work(*arguments)


def check_fences(path: str) -> None:
    """Raise LeaseLostError if a full path has fences, and all of them have lost their lease."""
    lost = None
    for fence in current_fences():
        if not path.startswith(f"{fence.root}/") or path.startswith(f"{fence.root}/{LEASES}/"):
            continue
        now_s = time.time()  # the monotonic clock stops while a machine sleeps
        if abs(now_s - _confirmed_s.get(fence, 0.0)) < VALID_S:
            return
        try:
            fence.confirm()
        except LeaseLostError as error:
            lost = error
        else:
            _confirmed_s[fence] = now_s
            return
    if lost is not None:
        raise lost
