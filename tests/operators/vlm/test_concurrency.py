"""The limit of open requests, against a simulated server on a simulated clock."""

import heapq
import random
from collections import deque

import pytest

from nextscale.operators.vlm.concurrency import AdaptiveLimit

TIMEOUT_S = 300.0


def simulate(slots, mean_s, sigma=0.8, duration_s=1200.0):
    """Return the mean number of busy slots in the second half, and the longest latency."""
    rng = random.Random(0)
    limit = AdaptiveLimit(TIMEOUT_S)
    queued = deque()
    running = []
    now_s = busy_s = longest_s = 0.0
    while now_s < duration_s:
        while (num_open := len(queued) + len(running)) < min(limit.compute(now_s), 1024):
            queued.append((now_s, num_open == 0))
        while queued and len(running) < slots:
            latency_s = mean_s * rng.lognormvariate(-(sigma**2) / 2, sigma)
            heapq.heappush(running, (now_s + latency_s, *queued.popleft()))
        busy_s += len(running) * max(0.0, running[0][0] - max(now_s, duration_s / 2))
        now_s, sent_s, was_alone = heapq.heappop(running)
        limit.add_answer(sent_s, now_s, was_alone=was_alone)
        longest_s = max(longest_s, now_s - sent_s)
    return busy_s / (now_s - duration_s / 2), longest_s


@pytest.mark.parametrize(
    ("slots", "mean_s", "sigma"),
    [(512, 8, 0.8), (4, 8, 0.8), (1, 8, 0.8), (1, 80, 0.1), (8, 60, 0.1)],
)
def test_a_server_of_any_size_is_busy_and_no_request_times_out(slots, mean_s, sigma):
    busy_slots, longest_s = simulate(slots, mean_s, sigma)
    assert busy_slots > 0.95 * slots
    assert longest_s < TIMEOUT_S


def test_refusals_lower_the_limit_until_they_are_old():
    limit = AdaptiveLimit(TIMEOUT_S)
    for _ in range(100):
        limit.add_answer(9.0, 10.0, was_alone=False)
    for _ in range(10):
        limit.add_refusal(0.0)
    assert [limit.compute(now_s) for now_s in (10.0, 35.0, 45.0)] == [60, 100, 1]
