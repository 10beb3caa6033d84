"""The CPU time of a process and of all that it starts, including Ray's workers."""

import threading
from contextlib import suppress
from typing import Self

import psutil

INTERVAL_S = 0.2


class TreeClock:
    """Watches a tree of processes during a ``with`` block.

    Ray does not wait for its workers, so the system does not add their time to their parent's.
    """

    def __init__(self, pid: int) -> None:
        self._root = psutil.Process(pid)
        self._own_s: dict[psutil.Process, float] = {}
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def list_processes(self) -> list[psutil.Process]:
        with suppress(psutil.NoSuchProcess):
            return [self._root, *self._root.children(recursive=True)]
        return []

    def read_cpu_s(self) -> float:
        """Return the seconds so far. Those of an ended process may lack its last `INTERVAL_S`."""
        for process in self.list_processes():
            with suppress(psutil.NoSuchProcess):
                self._own_s[process] = sum(process.cpu_times()[:2])
        return sum(self._own_s.copy().values())

    def _watch(self) -> None:
        while not self._ended.wait(INTERVAL_S):
            self.read_cpu_s()
