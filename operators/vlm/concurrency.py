"""Send as many requests at once as a server answers in time.

A server that works on one request at a time lets the others wait. If they time out and are sent
again, it never catches up: `transformers serve` 5.27 also completes requests that were abandoned.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

FAST, SLOW = 1 / 3, 2 / 3  # shares of the time limit

_limits: dict[str, int] = {}  # by address, so that the next batch continues with it
_fastest_s: dict[str, float] = {}  # by address; 0 after it was overloaded


class AdaptiveLimit:
    """Starts with one request. Each fast answer allows one more, and a slow one halves them.

    Long answers also count as fast while they take hardly longer than the fastest one.
    """

    def __init__(self, address: str, maximum: int, timeout_s: float) -> None:
        self.address, self.maximum, self.timeout_s = address, maximum, timeout_s
        self._num_running = 0
        self._changed = asyncio.Condition()

    @property
    def limit(self) -> int:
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

    def observe(self, latency_s: float, is_overloaded: bool = False) -> None:
        """Adapt the limit to a finished request, whose time includes its retries."""
        fastest_s = min(_fastest_s.get(self.address, latency_s), latency_s)
        _fastest_s[self.address] = fastest_s
        if is_overloaded or latency_s > SLOW * self.timeout_s:
            _limits[self.address], _fastest_s[self.address] = max(self.limit // 2, 1), 0.0
        elif latency_s < max(FAST * self.timeout_s, 1.5 * fastest_s):
            _limits[self.address] = self.limit + 1
