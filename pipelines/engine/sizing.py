"""Fill in the settings that a worker pool leaves open, from the resources of the session.

Each worker gets a GPU if an operator `needs_device`, and the session has or can start GPUs. There
are as many workers as cores and memory allow. Without GPUs, one worker does everything for its
units. With GPUs, separate CPU workers prepare the inputs (see `stages`). A worker with a GPU
reserves no CPU, so GPU nodes need not offer any, and work without a model cannot start them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from nextscale.infra.networks.memory import local_memory_bytes
from nextscale.infra.plugins import is_built_in
from nextscale.operators.media_columns import has_many_images
from nextscale.operators.operator import Operator, code_of, needs_device
from nextscale.pipelines.engine.pool import UNIT_ROWS, Pool
from nextscale.pipelines.engine.session import (
    count_workers,
    default_gpus,
    has_local_gpus,
    start_ray,
    uses_ray,
)
from nextscale.pipelines.engine.stages import split_stages

WORKER_GB = 1.0  # The estimated memory of a worker process with its batches.
TORCH_GB = 1.0  # The additional memory for PyTorch, a small network and its activations.
PREPARED_GB = 0.7  # A large unit has 300 MB of inputs for the starter's networks, and one copy.
# Each unit costs the driver tens of milliseconds, so units that pass through a GPU are large.
GPU_UNIT_ROWS = 1024
SLOW_UNIT_ROWS = 64  # A large model needs about a second per row on a CPU.
MIN_LIGHT_ROWS = 32  # Light operators compute this many rows faster than a worker starts.
USABLE_MEMORY = 0.7  # Workers may use this fraction of a machine's memory, as on Ray.


@dataclass(frozen=True)
class SizedPool:
    """A pool whose ``num_gpus`` is resolved, and how many workers fit into the session now."""

    pool: Pool
    workers: int
    # The number of workers that prepare and write for the GPU workers. With 0, each worker runs all
    # stages.
    cpu_workers: int = 0
    memory_bytes: int = 0  # Ray reserves this memory for each worker without a GPU.
    # If this is false, the calling process works alone, and `workers` is what would fit on Ray.
    is_on_ray: bool = True

    @property
    def is_adaptive(self) -> bool:
        """Whether units and threads are chosen to fill the cores. A set ``workers`` prevents it."""
        return self.workers > 1 and self.pool.workers is None and not self.pool.num_gpus

    @property
    def resources(self) -> dict[str, float]:
        """The numbers of workers and the resources of each, as stored in the record of a run."""
        return {
            "workers": self.workers if self.is_on_ray else 1,
            "cpu_workers": self.cpu_workers,
            "num_cpus": self.pool.num_cpus,
            "num_gpus": self.pool.num_gpus or 0.0,
        }


def size_pool(
    what: str, pool: Pool, operators: Sequence[Operator], *, is_needed: bool = True
) -> SizedPool:
    """Choose the number of workers and their GPUs and memory for running the operators.

    This may start Ray. It waits for a cluster's nodes if the workers are needed now. If no worker
    fits, it raises a ConfigError whose message starts with ``what``.
    """
    count = partial(count_workers, what, is_needed=is_needed)
    num_gpus = pool.num_gpus
    # Only Ray assigns GPUs, and hides them from workers that have not reserved one.
    must_hide_gpus = is_needed and has_local_gpus() and _may_use_gpu(operators)
    if num_gpus or must_hide_gpus:
        start_ray()
    if num_gpus is None:
        num_gpus = default_gpus() if any(map(needs_device, operators)) else 0.0

    # More workers would multiply the request rate that an endpoint or website receives.
    sends_requests = any(
        operator.sends_requests and not operator.asks_server for operator in operators
    )
    default_workers = 1 if sends_requests else None
    pool = replace(pool, num_gpus=num_gpus, workers=pool.workers or default_workers)
    if pool.unit_rows is None:
        pool = replace(pool, unit_rows=_choose_unit_rows(operators, num_gpus))
    if not uses_ray():
        workers = count(pool.workers, pool.num_cpus, num_gpus=0)
        return SizedPool(pool, workers, is_on_ray=False)

    # With GPUs, CPU workers prepare the inputs for separate GPU workers.
    stages = split_stages(operators)
    is_staged = bool(num_gpus and stages.device)
    if is_staged:
        if sends_requests:
            # The CPU workers send the requests, so the limit `workers` applies to them. One GPU
            # worker suffices, because requests take longer than the model.
            pool = replace(pool, workers=1, cpu_workers=pool.cpu_workers or pool.workers)
        decodes_videos = any("file" in operator.reads for operator in operators)
        if decodes_videos:
            # A unit (a range of rows) is sent between workers as a whole. Decoded videos are large,
            # so limit a unit to one batch.
            pool = replace(pool, unit_rows=min(pool.max_unit_rows, pool.batch_rows))
    if num_gpus and not is_staged:
        return SizedPool(pool, count(pool.workers, num_cpus=0, num_gpus=num_gpus))

    limit = pool.cpu_workers if is_staged else pool.workers
    num_cpu_workers = count(limit, pool.num_cpus, num_gpus=0)
    memory = 0
    if limit is None:  # Memory does not limit a number of workers that the user has set.
        cpu_operators, unit_gb = (stages.before, PREPARED_GB) if is_staged else (operators, 0.0)
        memory = _estimate_memory_bytes(pool, cpu_operators, unit_gb)
        num_cpu_workers = count(None, pool.num_cpus, num_gpus=0, memory_bytes=memory)
    if not is_staged:
        return SizedPool(pool, num_cpu_workers, memory_bytes=memory)
    # GPU nodes come last, so that they do not wait for the others.
    workers = count(pool.workers, num_cpus=0, num_gpus=num_gpus)
    return SizedPool(pool, workers, num_cpu_workers, memory)


def _choose_unit_rows(operators: Sequence[Operator], num_gpus: float) -> int:
    """Return the default size of a unit."""
    if not num_gpus:
        return SLOW_UNIT_ROWS if sum_model_gb(operators) else UNIT_ROWS
    stages = split_stages(operators)
    # Without `preprocess`, a unit travels with its decoded images, which are large.
    has_small_inputs = 0 < len(stages.preprocessed) == len(stages.device)
    reads = (name for operator in stages.device for name in operator.reads)
    if has_small_inputs and not any(map(has_many_images, reads)):
        return GPU_UNIT_ROWS
    return UNIT_ROWS


def count_min_unit_rows(operators: Sequence[Operator]) -> int:
    """Return the fewest rows that are worth another worker without a GPU."""
    reads = (name for operator in operators for name in operator.reads)
    may_be_slow = (
        _may_use_gpu(operators)
        or not all(map(is_built_in, code_of(operators)))
        or any(operator.sends_requests for operator in operators)
        or any(name == "file" or has_many_images(name) for name in reads)
    )
    return 1 if may_be_slow else MIN_LIGHT_ROWS


def _may_use_gpu(operators: Sequence[Operator]) -> bool:
    """Return whether any operator has a model for a GPU, or does not rule that out."""
    return any(needs_device(operator) is not False for operator in operators)


def _estimate_memory_bytes(pool: Pool, operators: Sequence[Operator], unit_gb: float) -> int:
    """Return a worker's memory, capped at the largest node so that one worker always fits."""
    from nextscale.infra.nodes import largest_memory  # This imports Ray.

    needed_gb = pool.memory_gb or estimate_worker_gb(pool, operators) + unit_gb
    return min(int(needed_gb * 1e9), largest_memory())


def estimate_worker_gb(pool: Pool, operators: Sequence[Operator]) -> float:
    """Return the memory of a process that runs the operators."""
    needed_gb = WORKER_GB + sum_model_gb(operators)
    if _may_use_gpu(operators):
        needed_gb += TORCH_GB
    needed_gb += max((operator.working_memory_gb for operator in operators), default=0.0)
    return pool.memory_gb or needed_gb


def sum_model_gb(operators: Sequence[Operator]) -> float:
    """Return the memory that the operators declare for their models. Small models declare none."""
    return sum(operator.memory_gb for operator in operators)


def usable_local_gb() -> float:
    """Return the memory that all workers on this machine may use together."""
    return USABLE_MEMORY * local_memory_bytes() / 1e9
