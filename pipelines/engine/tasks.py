"""Run a function for many arguments: in this process, or as Ray tasks if that takes long.

Tasks receive the driver's fences, so they cannot write after the run has lost its lease (see
`infra.store.fence`).
"""

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import chain
from typing import Any

from threadpoolctl import ThreadpoolController

from nextscale.infra.store.fence import call_fenced, current_fences
from nextscale.pipelines.engine.idle_workers import release_idle_workers
from nextscale.pipelines.engine.session import is_ray_faster, local_cpus, start_ray, uses_ray


def parallel_map[T](work: Callable[..., T], arguments: Iterable[tuple[Any, ...]]) -> Iterator[T]:
    """Yield ``work(*values)`` for all arguments, in order. Each task uses one CPU.

    Calls start in this process, and move to Ray when that pays off. The number of running tasks is
    bounded. ``work`` must be idempotent, because Ray may retry it.
    """
    remaining = iter(arguments)
    elapsed_s = 0.0
    for values in remaining:
        # The number of arguments is unknown, so assume that half of the work is done.
        if is_ray_faster(elapsed_s, left_s=elapsed_s, speedup=local_cpus()):
            start_ray()
        if uses_ray():
            yield from _map_on_ray(work, chain([values], remaining))
            return
        started_s = time.monotonic()
        # On a busy machine, BLAS threads wait for each other. Small products then take seven times
        # as much CPU time.
        with _thread_pools().limit(limits=1, user_api="blas"):
            result = work(*values)
        elapsed_s += time.monotonic() - started_s
        yield result


def as_ray_task(
    work: Callable[..., Any], num_cpus: float = 1, num_gpus: float = 0
) -> Callable[..., Any]:
    """Return a function that starts ``work(*values)`` on Ray, and returns its object reference.

    A task with a GPU reserves no CPU, because GPU nodes may offer none.
    """
    import ray

    if num_gpus:
        release_idle_workers()
    # Fences stop a task from writing once this process has lost its lock on a table.
    fences = current_fences()
    task = ray.remote(lambda *values: call_fenced(fences, work, *values))
    name = getattr(work, "__name__", None)
    return task.options(num_cpus=0 if num_gpus else num_cpus, num_gpus=num_gpus, name=name).remote


@cache
def _thread_pools() -> ThreadpoolController:
    """Return the thread pools of the loaded libraries, which take milliseconds to find."""
    return ThreadpoolController()


def _map_on_ray[T](work: Callable[..., T], arguments: Iterable[tuple[Any, ...]]) -> Iterator[T]:
    """Yield ``work(*values)`` in order, from Ray tasks. Two tasks per CPU are in flight.

    The waiting tasks make an autoscaler add nodes, and so the number of tasks grows too.
    """
    import ray

    from nextscale.infra.nodes import POLL_S, count_cpus, wait_for_workers

    wait_for_workers("this step", 1, num_cpus=1, num_gpus=0)
    start_task = as_ray_task(work)
    running: deque[Any] = deque()
    max_running = 0
    count_at_s = 0.0
    for values in arguments:
        while len(running) >= max_running:
            if time.monotonic() >= count_at_s:
                max_running = 2 * max(1, count_cpus())
                count_at_s = time.monotonic() + POLL_S
            elif ray.wait([running[0]], timeout=POLL_S)[0]:
                yield ray.get(running.popleft())
        running.append(start_task(*values))
    while running:
        yield ray.get(running.popleft())
