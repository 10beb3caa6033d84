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
_TIMEOUT_S = 600  # The pack reader may wait up to five minutes for an object store.
_FIRST_TIME_FACTOR = 6  # New work gets a multiple of the timeout, because it may include compiling.


class Watchdog:
    """Exits the process if work exceeds twice its longest earlier duration plus the timeout."""

    def __init__(self, rank: int) -> None:
        """Create an idle watchdog. Raises ConfigError if `TIMEOUT_VARIABLE` is invalid."""
        self._rank = rank
        self._timeout_s = _read_timeout_s()
        self._longest_s: dict[str, float] = {}
        # The name, start time and timer of the current work.
        self._current: tuple[str, float, threading.Timer] | None = None

    def watch(self, work: str | None) -> None:
        """Stop the previous timer, and start one that exits the process if ``work`` hangs.

        The time limit adapts to earlier work with the same name. None starts no new timer.
        """
        if self._current is not None:
            previous, start_s, timer = self._current
            timer.cancel()
            duration_s = time.monotonic() - start_s
            self._longest_s[previous] = max(duration_s, self._longest_s.get(previous, 0.0))
            self._current = None
        if work is None:
            return

        # Work that runs for the first time gets a generous limit, because it may include compiling.
        limit_s = _FIRST_TIME_FACTOR * self._timeout_s
        if work in self._longest_s:
            limit_s = self._timeout_s + 2 * self._longest_s[work]
        limit_s = min(limit_s, threading.TIMEOUT_MAX)

        timer = threading.Timer(limit_s, self._exit, (work, limit_s, threading.get_ident()))
        timer.daemon = True
        timer.start()
        self._current = work, time.monotonic(), timer

    def _exit(self, work: str, limit_s: float, thread: int) -> None:
        """Print where ``thread`` is stuck, and exit the process. The timer's thread runs this."""
        try:
            frame = traceback.extract_stack(sys._current_frames()[thread])[-1]
            file = os.path.basename(frame.filename)
            line = (
                f"a rank hangs: {work} has not ended after {limit_s:,.0f} s, and rank {self._rank} "
                f"on {socket.gethostname()} is in {frame.name} ({file}:{frame.lineno}). Check the "
                "machine of a rank with another line or none, and run the same command again. If "
                f"the work is only slow, raise {TIMEOUT_VARIABLE} from {self._timeout_s:g}\n"
            )
            # Write to stderr directly, because the stuck thread may hold the locks of `logging`.
            os.write(2, line.encode())
        finally:
            os._exit(1)  # An exception could not interrupt a collective operation.


def _read_timeout_s() -> float:
    """Read the hang timeout from the environment. Raises ConfigError unless it is positive."""
    text = os.environ.get(TIMEOUT_VARIABLE, str(_TIMEOUT_S))
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not seconds > 0:
        raise ConfigError(f"{TIMEOUT_VARIABLE} is {text!r}: use seconds above 0, or inf")
    return seconds
