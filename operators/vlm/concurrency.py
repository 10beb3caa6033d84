"""Adapt the number of concurrent requests to what a server can answer in time.

A server that handles one request at a time queues the others. If they time out and are resent, it
never catches up, because `transformers serve` 5.27 also completes abandoned requests. The limit
therefore grows by one after a fast answer, and is halved after a slow one.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

FAST = 1 / 3  # An answer is fast below this fraction of the timeout.
SLOW = 2 / 3  # An answer is slow above this fraction of the timeout.
_MAX_SLOWDOWN = 1.5  # An answer is also fast below this multiple of the lowest latency.

# The state is kept per address for the whole process, so that the next batch continues with it.
_limits: dict[str, int] = {}
_fastest_s: dict[str, float] = {}  # The lowest latency, or 0 once the server was overloaded.


class AdaptiveLimit:
    """A limit on concurrent requests that starts at 1, and adapts to the server's latency.

    An answer that takes long still counts as fast if it is hardly slower than the fastest one.
    """

    def __init__(self, address: str, maximum: int, timeout_s: float) -> None:
        self.address = address
        self.maximum = maximum
        self.timeout_s = timeout_s
        self._num_running = 0
        self._changed = asyncio.Condition()

    @property
    def limit(self) -> int:
        """The number of requests that may currently run at the same time."""
        return min(_limits.get(self.address, 1), self.maximum)

    @asynccontextmanager
    async def slot(self) -> AsyncIterator[None]:
        """Wait until another request may be sent."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._num_running < self.limit)
            self._num_running += 1
        try:
            yield
        finally:
            async with self._changed:
                self._num_running -= 1
                self._changed.notify(max(self.limit - self._num_running, 0))

    def observe(self, latency_s: float, *, is_overloaded: bool = False) -> None:
        """Raise the concurrency limit by one after a fast request, or halve it after a slow one.

        Args:
            latency_s: The duration of the finished request, including its retries.
            is_overloaded: Whether the request timed out, or the server refused it as busy.
        """
        # A request is fast if it is far below the timeout, or hardly slower than the fastest one.
        fastest_s = min(_fastest_s.get(self.address, latency_s), latency_s)
        _fastest_s[self.address] = fastest_s

        if is_overloaded or latency_s > SLOW * self.timeout_s:
            _limits[self.address] = max(self.limit // 2, 1)
            _fastest_s[self.address] = 0.0  # From now on, only the timeout defines what is fast.
        elif latency_s < max(FAST * self.timeout_s, _MAX_SLOWDOWN * fastest_s):
            _limits[self.address] = self.limit + 1
