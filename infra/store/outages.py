"""Decide how long the clients of all object stores retry a request during an outage."""

import os
import random
import time
from collections.abc import Callable
from dataclasses import dataclass

from nextscale.infra.errors import ConfigError, StoreUnavailableError
from nextscale.infra.global_settings import RAY_JOB, STORE_WAIT, STORE_WAIT_S
from nextscale.infra.store.providers import Provider

# Wait only briefly for an address that has never answered, because it is probably wrong. The same
# limit applies to cleanup requests after the client has given up.
SHORT_WAIT_S = 2.0
# The delay between attempts starts small, because most faults only hit a single request.
FIRST_DELAY_S = 0.005
MAX_DELAY_S = 3.0
OVERLOADED = (408, 429, 500, 502, 503, 504)
# Nobody watches a job of Slurm or Ray, so it also waits for an address that has never answered.
BATCH_JOB_VARIABLES = ("SLURM_JOB_ID", RAY_JOB)

outage_listeners: list[Callable[[], None]] = []
"""These functions are called before each retry, so that timeouts can exclude the waiting time."""

# All clients of this process share the following state.
_reached_hosts: set[str] = set()
_unavailable_hosts: set[str] = set()
_jitter = random.SystemRandom()  # This leaves the state of the global generator unchanged.


@dataclass
class Retries:
    """The attempts of one request."""

    provider: Provider
    host: str
    num_failures: int = 0
    failing_since_s: float = 0.0

    def record_answer(self, *, is_overloaded: bool) -> None:
        """Record that the host has answered, which shows that its address is right."""
        _reached_hosts.add(self.host)
        if not is_overloaded:
            _unavailable_hosts.discard(self.host)

    def next_delay_s(self, reason: str) -> float:
        """Return the seconds to wait after a failed attempt. They grow exponentially, with jitter.

        Raises StoreUnavailableError once the request has failed for too long (see `STORE_WAIT`).
        """
        if not self.num_failures:
            self.failing_since_s = time.monotonic()
        is_batch_job = any(name in os.environ for name in BATCH_JOB_VARIABLES)
        default_s = STORE_WAIT_S if is_batch_job or self.host in _reached_hosts else SHORT_WAIT_S
        wait_s = read_wait_s(default_s)
        limit_s = min(wait_s, SHORT_WAIT_S) if self.host in _unavailable_hosts else wait_s
        if time.monotonic() - self.failing_since_s >= limit_s:
            _unavailable_hosts.add(self.host)
            raise StoreUnavailableError(
                f"the store at {self.host} has failed for {wait_s:g} s ({reason}): check it and "
                f"{self.provider.address}, and run the same command again"
            )

        for notify in outage_listeners:
            notify()
        delay_s = min(FIRST_DELAY_S * 3.0 ** min(self.num_failures, 10), MAX_DELAY_S)
        self.num_failures += 1
        return delay_s * _jitter.uniform(0.5, 1.0)


def read_wait_s(default_s: float = STORE_WAIT_S) -> float:
    """Return the seconds to wait for a store. Raises ConfigError if `STORE_WAIT` is invalid."""
    value = os.environ.get(STORE_WAIT, default_s)
    try:
        return float(value)
    except ValueError:
        raise ConfigError(f"{STORE_WAIT} is `{value}`: set it to seconds, such as 600") from None
