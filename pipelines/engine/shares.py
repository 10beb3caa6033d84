"""Divide a run among machines that have nothing in common but the workspace.

Each machine computes every n-th part of a table. The first one also writes the tables that depend
on all rows, and makes each table visible when all of its parts exist. The others wait for it.
Machines that wait compute the shares of machines that do not run.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

from nextscale.infra.config import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.leases import Lease, hold, running_shares
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.progress import latest_line, say
from nextscale.pipelines.engine.table import Table, stored

T = TypeVar("T")
POLL_S = 2.0
REPORT_EVERY_S = 60.0


@dataclass(frozen=True)
class RunShare:
    """Share ``number`` of ``count``, from 1."""

    number: int = 1
    count: int = 1

    def __post_init__(self) -> None:
        if not 1 <= self.number <= self.count:
            raise ConfigError(f"--share {self}: use 1/N to N/N")

    def __str__(self) -> str:
        return f"{self.number}/{self.count}"

    @property
    def is_first(self) -> bool:
        return self.number == 1

    def has(self, part: int) -> bool:
        return part % self.count == self.number - 1


def parse_share(text: str) -> RunShare:
    """Return the share in a text such as ``3/32``. Raises ConfigError."""
    number, _, count = text.partition("/")
    if not (number.isdigit() and count.isdigit()):
        raise ConfigError(f"--share {text}: write the number and the count, such as 3/32")
    return RunShare(int(number), int(count))


def wait_for_table(
    storage: Storage, table: Table | PhaseSpec, meanwhile: Callable[[], None] = lambda: None
) -> TableRecord:
    """Return the record of a table when the first share has written it.

    Raises ConfigError if the first share has written a version with other rows.
    """
    before = stored(storage, table)

    def find() -> TableRecord | None:
        record = stored(storage, table)
        if record is None or record.fingerprint == table.fingerprint:
            return record
        if record != before:
            raise ConfigError(
                f"{table.table} has other rows than expected: the source or the recipe has changed "
                "since the first share has started. Run all shares again"
            )
        return None

    return wait_until(f"{table.table:<28} waiting for the first share", find, meanwhile)


def help_others(
    storage: Storage, table: PhaseSpec, share: RunShare, compute: Callable[[RunShare], None]
) -> None:
    """Compute shares that do not run, for example because they wait for a free node."""
    running = running_shares(storage, table.table)

    def check_lease(lease: Lease) -> None:
        if lease.share in running_shares(storage, table.table):  # it has started in the meantime
            raise BlockingIOError

    for number in range(share.number, share.number + share.count):
        other = RunShare(number % share.count + 1, share.count)
        if not other.is_first and str(other) not in running:
            lease = hold(storage, table.table, table.row_spec, check_lease, latest_line, str(other))
            with suppress(BlockingIOError), lease:
                compute(other)


def wait_until(
    message: str, find: Callable[[], T | None], meanwhile: Callable[[], None] = lambda: None
) -> T:
    """Call ``find`` until it returns a value, and ``meanwhile`` each minute, with a message."""
    reported_s = time.monotonic()
    while (value := find()) is None:
        if time.monotonic() - reported_s > REPORT_EVERY_S:
            say(f"  {message}")
            meanwhile()
            reported_s = time.monotonic()
        time.sleep(POLL_S)
    return value
