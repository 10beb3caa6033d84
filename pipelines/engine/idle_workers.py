"""Keep the GPU workers of a small phase for the next one. This module does not import Ray.

A new worker needs seconds to import its libraries and to open its GPU. An idle worker has no model,
but it still reserves its GPU. Other work with GPUs therefore calls `release_idle_workers` first.
"""

import threading
from typing import Any

# Work that nextscale does not know, such as another job of the session, waits at most this long.
MAX_IDLE_S = 120.0

_lock = threading.Lock()
_actors: list[Any] = []
_num_gpus = 0.0  # Each of the actors has reserved this share of a GPU.
_timer: threading.Timer | None = None


def keep_idle_workers(actors: list[Any], num_gpus: float) -> None:
    """Keep Ray actors with ``num_gpus`` each for `take_idle_workers`, for `MAX_IDLE_S`."""
    global _actors, _num_gpus, _timer
    release_idle_workers()
    with _lock:
        _actors = actors
        _num_gpus = num_gpus
        _timer = threading.Timer(MAX_IDLE_S, release_idle_workers)
        _timer.daemon = True
        _timer.start()


def take_idle_workers(num_gpus: float, max_workers: int) -> list[Any]:
    """Return up to ``max_workers`` idle actors with ``num_gpus`` each, and end all others."""
    global _actors
    with _lock:
        actors = _actors
        _actors = []
        num_taken = max_workers if num_gpus == _num_gpus else 0
        if _timer is not None:
            _timer.cancel()
    end_workers(actors[num_taken:])
    return actors[:num_taken]


def release_idle_workers() -> None:
    """End all idle actors, which frees their GPUs."""
    take_idle_workers(num_gpus=0, max_workers=0)


def end_workers(actors: list[Any]) -> None:
    """Kill Ray actors. Without any, Ray is not imported."""
    if not actors:
        return
    import ray

    for actor in actors:
        ray.kill(actor)
