"""Decide when work moves from this process to Ray. Ray is not imported or started before that.

Work starts in the calling process. It moves to Ray when it has run for `MIN_SECONDS`, and parallel
workers would save that much again. Ray then stays until the command ends. Cached models are
released when Ray starts or the command ends.

Ray is used from the start with ``--ray``, in a Ray job and in an open Ray session, because a
cluster's driver must not run models. Phases with models on a machine with GPUs, vLLM and the
trainings of ``compare`` also always use Ray.
"""

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from types import ModuleType

from nextscale.infra.networks.memory import release_models
from nextscale.infra.telemetry import without_telemetry
from nextscale.pipelines.engine.idle_workers import release_idle_workers

MIN_SECONDS = 20.0  # Twice the startup time of Ray and a PyTorch worker.
WAIT_S = 600.0  # How long to wait for the nodes of a cluster by default.


@dataclass
class _Session:
    """The arguments of `cluster.session`, and the exit stack that closes it if it is started."""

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

    All work goes to Ray if there is an ``address``, a Ray job or an open Ray session. A nested call
    uses the outer session, and ignores its own arguments.

    Args:
        address: The cluster to join, "auto" or host:port. With None, Ray starts on this machine.
        num_cpus: The number of CPUs for a session on this machine. Default: all.
        secrets: The names of environment variables to pass to the workers.
        modules: The modules with custom operators to send to the workers.
        wait_s: How many seconds a phase waits for the cluster's nodes.
    """
    global _session
    if _session is not None:
        yield
        return

    is_ray_job = "RAY_JOB_CONFIG_JSON_ENV_VAR" in os.environ  # `ray job submit` sets it.
    if is_ray_job and num_cpus is None:
        address = address or "auto"
    with without_telemetry, ExitStack() as block:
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
    from nextscale.infra import cluster  # This imports Ray.

    release_models()  # The workers need the memory.
    ray_session = cluster.session(
        _session.address, _session.num_cpus, _session.secrets, _session.modules, _session.wait_s
    )
    _session.block.enter_context(ray_session)
    _session.block.callback(release_idle_workers)
    _session.is_started = True


def is_in_session() -> bool:
    """Return whether a `lazy_session` is open, whose end releases what its phases have kept."""
    return _session is not None


def is_ray_open() -> bool:
    """Return whether this process has a Ray session, whoever has opened it."""
    ray = sys.modules.get("ray")  # A session can only exist if Ray has been imported.
    return ray is not None and bool(ray.is_initialized())


def uses_ray() -> bool:
    """Return whether work goes to Ray instead of this process."""
    return is_ray_open() if _session is None else _session.is_started


def describe_session() -> str:
    """Return where work runs, as text."""
    if not uses_ray():
        return "this process"
    from nextscale.infra import nodes

    return nodes.describe_session()


def is_ray_faster(elapsed_s: float, left_s: float, speedup: float) -> bool:
    """Return whether starting Ray would pay off. Outside of a `lazy_session`, this is false.

    Args:
        elapsed_s: The seconds that the work has run in this process.
        left_s: The estimated seconds that this process would need for the rest.
        speedup: How many times as fast as this process Ray's workers would be together.
    """
    saved_s = left_s * (1 - 1 / max(1, speedup))
    return _session is not None and min(elapsed_s, saved_s) >= MIN_SECONDS


def local_cpus() -> int:
    """Return the number of CPUs that a session on this machine would have."""
    if _session is not None and _session.num_cpus is not None:
        return _session.num_cpus
    if sys.platform == "linux":
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def has_local_gpus() -> bool:
    """Return whether this machine has an NVIDIA or AMD driver, and its GPUs are not hidden."""
    has_driver = bool(shutil.which("nvidia-smi")) or os.path.exists("/dev/kfd")
    return has_driver and os.environ.get("CUDA_VISIBLE_DEVICES") != ""


def default_gpus() -> float:
    """Return the default GPUs per worker, which is 1 or 0. This may start Ray, or a GPU node."""
    if has_local_gpus():
        start_ray()
    if not uses_ray():
        return 0.0
    from nextscale.infra import nodes

    return nodes.default_gpus()


def count_workers(
    what: str,
    workers: int | None,
    num_cpus: float,
    num_gpus: float,
    memory_bytes: int = 0,
    *,
    is_needed: bool = True,
) -> int:
    """Return how many workers fit into the session. In a cluster, wait until one fits.

    Ray is only started if a worker may not fit on this machine.

    Args:
        what: The name of the pool or phase, for messages.
        workers: The maximum number of workers, or None for as many as fit.
        num_cpus: The CPUs of each worker.
        num_gpus: The GPUs of each worker.
        memory_bytes: The memory of each worker, which only counts on Ray.
        is_needed: Whether the workers start now. Otherwise, a cluster is not asked for nodes.

    Raises:
        ConfigError: If no worker fits.
    """
    known_gpus = 1 if has_local_gpus() else 0  # Only Ray counts the GPUs exactly.
    if num_cpus > local_cpus() or num_gpus > known_gpus:
        start_ray()
    if not uses_ray():
        num_fitting = int(local_cpus() / num_cpus) if num_cpus else sys.maxsize
        return max(1, min(workers or num_fitting, num_fitting))
    from nextscale.infra import nodes

    return nodes.wait_for_workers(
        what, workers, num_cpus, num_gpus, memory_bytes=memory_bytes, is_needed=is_needed
    )
