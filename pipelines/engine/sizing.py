"""Choose the workers of a phase for the session, where its pool leaves that open."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from nextscale.operators.operator import Operator, needs_device
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.session import (
    count_workers,
    default_gpus,
    has_local_gpus,
    start_ray,
    uses_ray,
)
from nextscale.pipelines.engine.stages import split_stages

WORKER_GB = 1.0  # of a process with its batches
TORCH_GB = 1.0  # of PyTorch, a small network and its activations


@dataclass(frozen=True)
class SizedPool:
    """A pool with a number for ``num_gpus``, and how many workers fit into the session now."""

    pool: Pool
    workers: int
    cpu_workers: int = 0  # that prepare and write for the workers with GPUs; 0: one fused stage
    memory_bytes: int = 0  # that Ray reserves for each worker without a GPU
    is_on_ray: bool = True  # else, this process works alone, and `workers` would fit on Ray

    @property
    def resources(self) -> dict[str, float]:
        """The pool in the record of a run."""
        each = {"num_cpus": self.pool.num_cpus, "num_gpus": self.pool.num_gpus or 0.0}
        return {
            "workers": self.workers if self.is_on_ray else 1,
            "cpu_workers": self.cpu_workers,
            **each,
        }


def size_pool(what: str, pool: Pool, operators: Sequence[Operator]) -> SizedPool:
    """Wait until the workers fit. Raises ConfigError as `count_workers` does."""
    num_gpus = pool.num_gpus
    # Only Ray assigns GPUs, and hides them from workers that have not reserved one.
    if num_gpus or (has_local_gpus() and any(needs_device(op) is not False for op in operators)):
        start_ray()
    if num_gpus is None:
        num_gpus = default_gpus() if any(map(needs_device, operators)) else 0.0
    # The limits of an endpoint or a website would be multiplied by the workers.
    is_client = any(getattr(operator, "sends_requests", False) for operator in operators)
    pool = replace(pool, num_gpus=num_gpus, workers=pool.workers or (1 if is_client else None))
    if not uses_ray():
        workers = count_workers(what, pool.workers, pool.num_cpus, 0)
        return SizedPool(pool, workers, is_on_ray=False)
    stages = split_stages(operators)
    if num_gpus and stages.device:
        if is_client:  # `workers` counts the senders of requests, which wait longer than a GPU
            pool = replace(pool, workers=1, cpu_workers=pool.cpu_workers or pool.workers)
        if any("file" in operator.reads for operator in operators):
            # A unit travels between the stages as a whole, and decoded videos are large.
            pool = replace(pool, unit_rows=min(pool.unit_rows, pool.batch_rows))
        memory = 0 if pool.cpu_workers else _memory_bytes(pool, stages.before)
        # They reserve no CPU, because they mostly wait for their device.
        workers = count_workers(what, pool.workers, 0, num_gpus)
        helpers = count_workers(what, pool.cpu_workers, pool.num_cpus, 0, memory)
        return SizedPool(pool, workers, helpers, memory)
    memory = 0 if pool.workers or num_gpus else _memory_bytes(pool, operators)
    workers = count_workers(what, pool.workers, pool.num_cpus, num_gpus, memory)
    return SizedPool(pool, workers, 0, memory)


def _memory_bytes(pool: Pool, operators: Sequence[Operator]) -> int:
    """Return what a worker needs, but at most what a node has, so that one always runs."""
    from nextscale.infra.cluster import largest_memory  # imports Ray

    needed_gb = WORKER_GB + TORCH_GB * any(needs_device(op) is not False for op in operators)
    needed_gb += sum(getattr(operator, "memory_gb", 0.0) for operator in operators)
    return min(int((pool.memory_gb or needed_gb) * 1e9), largest_memory())
