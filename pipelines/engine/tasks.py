"""Run a function for many arguments: in this process, or as Ray tasks if that takes long."""

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, TypeVar

from nextscale.infra.store.fence import call_fenced, current_fences
from nextscale.pipelines.engine.session import is_ray_faster, local_cpus, start_ray, uses_ray

T = TypeVar("T")


def parallel_map(work: Callable[..., T], arguments: Iterable[tuple[Any, ...]]) -> Iterator[T]:
    """Yield ``work(*values)`` for all arguments, in order. Each task uses one CPU.

    A bounded number of tasks is in progress. ``work`` may run again at any time.
    """
    remaining, elapsed_s = iter(arguments), 0.0
    for values in remaining:
        # The number of arguments is unknown, so as much work again is the best guess.
        if is_ray_faster(elapsed_s, elapsed_s, local_cpus()):
            start_ray()
        if uses_ray():
            yield from _each_on_ray(work, chain([values], remaining))
            return
        started_s = time.monotonic()
        result = work(*values)
        elapsed_s += time.monotonic() - started_s
        yield result


def _each_on_ray(work: Callable[..., T], arguments: Iterable[tuple[Any, ...]]) -> Iterator[T]:
    import ray

    fences = current_fences()
    task = ray.remote(lambda *values: call_fenced(fences, work, *values))
    task = task.options(num_cpus=1, name=getattr(work, "__name__", None))
    cpus = ray.cluster_resources().get("CPU", 1.0)
    ahead = max(2, 2 * int(cpus))
    running: deque[Any] = deque()
    for values in arguments:
        if len(running) == ahead:
            yield ray.get(running.popleft())
        running.append(task.remote(*values))
    while running:
        yield ray.get(running.popleft())
