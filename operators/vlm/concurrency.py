"""Adapt the number of simultaneous requests to a server's throughput.

By Little's law, a request takes T seconds if as many are open as the server answers in T seconds
(J. Little, "A proof for the queuing formula: L = λW", 1961). The limit is therefore the number of
recent answers. It grows exponentially while the server has free slots, and then keeps a queue whose
waiting time is far below the timeout. Single latencies, which vary with the length of an answer,
are not needed.
"""

from collections import deque

TARGET_FRACTION = 0.1  # T is this fraction of the timeout.
# For a slower server, T is this multiple of its latency without a queue, or else it could not grow.
MAX_SLOWDOWN = 1.5
REFUSAL_WEIGHT = (
    4  # A refusal cancels this many answers, so at most every fifth request is refused.
)


class AdaptiveLimit:
    """The recent answers of one server. All times are seconds of a monotonic clock."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._unqueued_s = 0.0  # The latency of the last request that was sent alone.
        self._answered_s: deque[float] = deque()
        self._refused_s: deque[float] = deque()
        self.has_answered = False

    def add_answer(self, sent_s: float, now_s: float, *, was_alone: bool) -> None:
        """Count an answer. ``was_alone`` means that no other request was open when it was sent."""
        self.has_answered = True
        self._answered_s.append(now_s)
        if was_alone:
            self._unqueued_s = now_s - sent_s

    def add_refusal(self, now_s: float) -> None:
        """Count a request that the server has refused because it is busy."""
        self._refused_s.append(now_s)

    def compute(self, now_s: float) -> int:
        """Return the number of requests that may be open now, which is at least 1."""
        target_s = max(TARGET_FRACTION * self._timeout_s, MAX_SLOWDOWN * self._unqueued_s)
        target_s = min(target_s, self._timeout_s / 2)
        for times_s in (self._answered_s, self._refused_s):
            while times_s and times_s[0] < now_s - target_s:
                times_s.popleft()
        return max(1, len(self._answered_s) - REFUSAL_WEIGHT * len(self._refused_s))
