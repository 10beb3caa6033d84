"""Threads that compete for one lease."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases

NUM_THREADS = 6


def count_holders(storage: Storage, num_rounds: int) -> list[int]:
    """Return for each acquisition of the table ``t`` how many threads held its lease at once."""
    start = threading.Barrier(NUM_THREADS)
    inside = []
    counts = []

    def compete(_: int) -> None:
        start.wait()
        for _ in range(num_rounds):
            with leases.hold(storage, "t", "spec", lambda _: None):
                inside.append(1)
                time.sleep(0.05)
                counts.append(len(inside))
                inside.pop()

    with ThreadPoolExecutor(NUM_THREADS) as threads:
        list(threads.map(compete, range(NUM_THREADS)))
    return counts
