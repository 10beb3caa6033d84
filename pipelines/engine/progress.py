"""One line of progress per phase: rows done, rate, time left."""

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from nextscale.infra.wording import count_of

logger = logging.getLogger(__name__)

MAX_SILENCE_S = 20.0

_latest = [""]


def latest_line() -> str:
    """Return the last progress line that this process has logged, which leases store."""
    return _latest[0]


@dataclass
class Progress:
    """Logs ``scores/photos/cheap  512/3,000 rows  85 rows/s  0:00:29 left`` every few seconds."""

    label: str
    total: int
    unit: str = "rows"
    done: int = 0
    started_s: float = field(default_factory=time.monotonic)
    printed_s: float = field(default_factory=time.monotonic)
    interval_s: float = 2.0
    num_failed: int = 0
    note: str = ""  # This text is appended to each line.

    def add(self, count: int) -> None:
        """Count finished items, and log a progress line at most once per `interval_s`."""
        self.done += count
        now = time.monotonic()
        if now - self.printed_s >= self.interval_s:
            self.printed_s = now
            logger.info(self.line(now))
            _latest[0] = self.line(now).strip()  # `latest_line` returns this.

    def remind(self) -> None:
        """Log a line if none was logged for a while, so that slow work does not look stuck."""
        now = time.monotonic()
        if now - self.printed_s >= MAX_SILENCE_S:
            self.printed_s = now
            logger.info(f"{self.line(now)}  (running for {clock(now - self.started_s)})")
            _latest[0] = self.line(now).strip()

    def line(self, now: float) -> str:
        """Format the count, rate, remaining time and failures. ``now`` is from `time.monotonic`."""
        count = f"  {self.label:<28} {self.done:,}/{self.total:,} {self.unit}"
        notes = f"  {self.num_failed:,} failed{self.note}" if self.num_failed else self.note
        rate = self.measure_rate(now)
        if not rate:
            return f"{count}{notes}"
        left = (self.total - self.done) / rate
        return f"{count}  {per_second(rate)} {self.unit}/s  {clock(left)} left{notes}"

    def measure_rate(self, now: float) -> float:
        """Return the items per second, or 0 if the rate is not known yet."""
        return self.done / max(now - self.started_s, 1e-9)

    def close(self, note: str = "") -> None:
        """Log the final line with the total time and the rate, followed by ``note``."""
        _latest[0] = ""  # `latest_line` no longer reports this work.
        elapsed = time.monotonic() - self.started_s
        rate = self.done / max(elapsed, 1e-9)
        logger.info(
            f"  {self.label:<28} {count_of(self.done, self.unit)} in {clock(elapsed)}"
            f"  ({per_second(rate)} {self.unit}/s){'  ' + note if note else ''}"
        )


@dataclass
class UnitProgress(Progress):
    """The progress of a phase, whose units report their rows after each batch and at their end."""

    rows_by_unit: dict[int, int] = field(default_factory=dict)
    lock: threading.Lock = field(default_factory=threading.Lock)
    num_loading: int = 0  # The number of workers whose first batch is still missing.
    loaded_s: float = field(default_factory=time.monotonic)  # When the last first batch ended.
    loaded_rows: int = 0  # The rows that were finished at that time.

    def expect_loading(self, num_workers: int) -> None:
        """Measure the rate only after the first batch of each worker, which loads the models."""
        self.num_loading = num_workers

    def measure_rate(self, now: float) -> float:
        return (self.done - self.loaded_rows) / max(now - self.loaded_s, 1e-9)

    def advance(self, number: int, num_rows: int) -> None:
        """Set the finished rows of a unit. A unit that runs again is not counted twice."""
        with self.lock:
            num_new = num_rows - self.rows_by_unit.get(number, 0)
            if num_new > 0:
                self.rows_by_unit[number] = num_rows
                if self.num_loading:
                    self.num_loading -= 1
                    self.loaded_s = time.monotonic()
                    self.loaded_rows = self.done + num_new
                self.add(num_new)


class ProgressBoard:
    """The actor to which Ray's workers report the finished rows of their units, by phase."""

    def __init__(self) -> None:
        self.phases: dict[str, dict[int, int]] = {}

    def add(self, phase: str, rows_by_unit: dict[int, int]) -> None:
        """Store how many rows are finished so far in some units of a phase."""
        self.phases.setdefault(phase, {}).update(rows_by_unit)

    def take(self, phase: str) -> dict[int, int]:
        """Return and clear the row counts that workers have reported since the last call."""
        return self.phases.pop(phase, {})


@contextmanager
def repeat(action: Callable[[], None], interval_s: float) -> Iterator[None]:
    """Call ``action`` in a thread, at once and then at intervals, while the block runs."""
    is_over = threading.Event()

    def loop() -> None:
        action()
        while not is_over.wait(interval_s):
            action()

    thread = threading.Thread(target=loop, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def per_second(rate: float) -> str:
    """Format a rate with one decimal, or with two if it is below 1."""
    return f"{rate:,.1f}" if rate >= 1 else f"{rate:.2f}"


def clock(seconds: float) -> str:
    """Format a duration as H:MM:SS."""
    minutes, whole_seconds = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02d}:{whole_seconds:02d}"


def format_duration(duration_s: float) -> str:
    """Format a duration in seconds, or in hours if it is at least an hour."""
    hours = duration_s / 3600
    return f"{hours:,.1f} h" if hours >= 1 else f"{duration_s:,.1f} s"
