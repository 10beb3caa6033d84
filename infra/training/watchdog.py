"""End a rank that hangs, or that waits for one, so that the launcher ends the job.

The timeout of collectives cannot do this. It must allow for hours of preparation, and NCCL aborts
the process with pages of its own messages.
"""

import math
import os
import socket
import sys
import threading
import time
import traceback

from nextscale.infra.errors import ConfigError

TIMEOUT_VARIABLE = "NEXTSCALE_HANG_TIMEOUT_S"
_TIMEOUT_S = 600  # the reader of packs waits up to five minutes for a store
_FIRST_TIME_FACTOR = 6  # of the timeout, for work of unknown duration, which may include compiling


class Watchdog:
    """Exits the process if work takes twice as long as ever before, plus the timeout."""

    def __init__(self, rank: int) -> None:
        """Raises ConfigError for an invalid `TIMEOUT_VARIABLE`."""
        self._rank, self._timeout_s = rank, _read_timeout_s()
        self._longest_s: dict[str, float] = {}
        self._current: tuple[str, float, threading.Timer] | None = None  # work, and its start

    def watch(self, work: str | None) -> None:
        """End the previous work and begin this one. None begins work without a limit."""
        if self._current is not None:
            previous, start_s, timer = self._current
            timer.cancel()
            duration_s = time.monotonic() - start_s
            self._longest_s[previous] = max(duration_s, self._longest_s.get(previous, 0.0))
            self._current = None
        if work is None:
            return
        limit_s = _FIRST_TIME_FACTOR * self._timeout_s
        if work in self._longest_s:
            limit_s = self._timeout_s + 2 * self._longest_s[work]
        limit_s = min(limit_s, threading.TIMEOUT_MAX)
        timer = threading.Timer(limit_s, self._exit, (work, limit_s, threading.get_ident()))
        timer.daemon = True
        timer.start()
        self._current = work, time.monotonic(), timer

    def _exit(self, work: str, limit_s: float, thread: int) -> None:
        try:
            place = traceback.extract_stack(sys._current_frames()[thread])[-1]
            file = os.path.basename(place.filename)
            line = (
                f"a rank hangs: {work} has not ended after {limit_s:,.0f} s, and rank {self._rank} "
                f"on {socket.gethostname()} is in {place.name} ({file}:{place.lineno}). Check the "
                "machine of a rank with another line or none, and run the same command again. If "
                f"the work is only slow, raise {TIMEOUT_VARIABLE} from {self._timeout_s:g}\n"
            )
            os.write(2, line.encode())  # the other thread may hold the locks of `logging`
        finally:
            os._exit(1)  # an exception cannot interrupt a collective


def _read_timeout_s() -> float:
    text = os.environ.get(TIMEOUT_VARIABLE, str(_TIMEOUT_S))
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not seconds > 0:
        raise ConfigError(f"{TIMEOUT_VARIABLE} is {text!r}: use seconds above 0, or inf")
    return seconds
