"""Decide when work leaves this process, and start Ray only then. Does not import Ray.

Work starts in the calling process. It moves to Ray when it has run for `MIN_SECONDS`, and parallel
workers would save that much again. GPUs and clusters are always used through Ray.
"""

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from types import ModuleType

from nextscale.infra.networks.memory import release_models

MIN_SECONDS = 20.0  # twice the start of Ray and of a worker with PyTorch (see BENCHMARKS.md)
WAIT_S = 600.0  # for the nodes of a cluster, by default


@dataclass
class _Session:
    """The arguments of `cluster.session`, and the block in which it may be opened."""

    address: str | None
    num_cpus: int | None
    secrets: tuple[str, ...]
    modules: tuple[ModuleType, ...]
    wait_s: float
    block: ExitStack
    is_started: bool = False


_session: _Session | None = None


@contextmanager
def lazy_session(
    address: str | None = None,
    num_cpus: int | None = None,
    secrets: tuple[str, ...] = (),
    modules: tuple[ModuleType, ...] = (),
    wait_s: float = WAIT_S,
) -> Iterator[None]:
    """Let the block start Ray when its work needs it. Ray then stays until the block ends.

    The arguments are those of `cluster.session`. All work goes to Ray if there is an ``address``,
    a Ray job or an open Ray session. An inner block belongs to the outer one.
    """
    global _session
    if _session is not None:
        yield
        return
    if "RAY_JOB_CONFIG_JSON_ENV_VAR" in os.environ and num_cpus is None:  # `ray job submit`
        address = address or "auto"
    with ExitStack() as block:
        block.callback(release_models)
        _session = _Session(address, num_cpus, secrets, modules, wait_s, block)
        try:
            if address or is_ray_open():
                start_ray()
            yield
        finally:
            _session = None


def start_ray() -> None:
    """Send all further work of the `lazy_session` to Ray. Outside of one, do nothing."""
    if _session is None or _session.is_started:
        return
    from nextscale.infra import cluster  # imports Ray

    release_models()  # the workers need the memory
    options = _session.num_cpus, _session.secrets, _session.modules, _session.wait_s
    _session.block.enter_context(cluster.session(_session.address, *options))
    _session.is_started = True


def is_ray_open() -> bool:
    """Return whether this process has a Ray session, whoever has opened it."""
    ray = sys.modules.get("ray")  # a session exists only if it was imported
    return ray is not None and bool(ray.is_initialized())


def uses_ray() -> bool:
    """Return whether work goes to Ray instead of this process."""
    return is_ray_open() if _session is None else _session.is_started


def describe_session() -> str:
    """Return where work runs, as text."""
    if not uses_ray():
        return "this process"
    from nextscale.infra import cluster

    return cluster.describe_session()


def is_ray_faster(elapsed_s: float, left_s: float, num_workers: int) -> bool:
    """Return whether to start Ray, so that ``num_workers`` share the work that is left."""
    saved_s = left_s * (1 - 1 / max(1, num_workers))
    return _session is not None and min(elapsed_s, saved_s) >= MIN_SECONDS


def local_cpus() -> int:
    """Return the CPUs that a session on this machine would have."""
    if _session is not None and _session.num_cpus is not None:
        return _session.num_cpus
    return len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1


def has_local_gpus() -> bool:
    """Return whether this machine has a driver for visible GPUs of NVIDIA or AMD."""
    has_driver = bool(shutil.which("nvidia-smi")) or os.path.exists("/dev/kfd")
    return has_driver and os.environ.get("CUDA_VISIBLE_DEVICES") != ""


def default_gpus() -> float:
    """Return the GPUs of a worker that can use one: 1 or 0. Starts Ray to count them."""
    if has_local_gpus():
        start_ray()
    if not uses_ray():
        return 0.0
    from nextscale.infra import cluster

    return cluster.default_gpus()


def count_workers(
    what: str, workers: int | None, num_cpus: float, num_gpus: float, memory_bytes: int = 0
) -> int:
    """Return how many of these workers fit, as `cluster.wait_for_workers` does.

    Starts Ray only if one of them may not fit into this machine. Raises ConfigError if none does.
    """
    if num_cpus > local_cpus() or num_gpus > has_local_gpus():
        start_ray()
    if not uses_ray():
        num_fitting = int(local_cpus() / num_cpus) if num_cpus else sys.maxsize
        return max(1, min(workers or num_fitting, num_fitting))
    from nextscale.infra import cluster

    return cluster.wait_for_workers(what, workers, num_cpus, num_gpus, 1, memory_bytes)
