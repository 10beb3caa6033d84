"""Run the stages of a small phase as plain Ray tasks, whose processes outlive the phase.

Ray Data starts new actors for each dataset, and three helpers of its own. For a few units, this
costs more than their work. Here, the processes of earlier phases also write the results, and GPU
workers are reused (see `idle_workers`).

Nothing is retried. After a crash, the unfinished units are left to Ray Data (see `on_ray`).
"""

from collections import deque
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from typing import Any, Literal

import pyarrow as pa
import ray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.nodes import may_grow
from nextscale.pipelines.engine.idle_workers import (
    end_workers,
    keep_idle_workers,
    take_idle_workers,
)
from nextscale.pipelines.engine.session import is_in_session
from nextscale.pipelines.engine.sizing import SizedPool
from nextscale.pipelines.engine.unit_types import Summary, Unit

MAX_UNITS = 32
CANCEL_TIMEOUT_S = 60.0

Stage = Callable[[pa.Table, list[ray.ObjectRef]], pa.Table]
"""Receives a block with one row for each unit, and the job."""
Step = Literal["start", "prepare", "infer", "finish"]


@dataclass(frozen=True)
class GpuStages:
    """What happens to the units before the last stage."""

    prepare: Stage
    infer: Stage
    units_per_batch: int  # This many units fill a batch of the GPU.
    unload: Callable[[], None]  # It frees the memory of a GPU worker after the phase.


def is_small_phase(units: list[Unit], sized: SizedPool) -> bool:
    """Return whether to use `run_small_phase`. Only Ray Data uses the nodes that join a cluster."""
    has_single_gpu_stage = bool(sized.pool.num_gpus) and not sized.cpu_workers
    return len(units) <= MAX_UNITS and not has_single_gpu_stage and not may_grow()


def run_small_phase(
    units: list[Unit], job: ray.ObjectRef, sized: SizedPool, finish: Stage, gpu: GpuStages | None
) -> Generator[Summary]:
    """Yield the summaries of the units that finish. Errors of the stages raise RayTaskError.

    Args:
        units: The units to compute.
        job: The reference that the stages receive.
        sized: The number of workers and their resources.
        finish: The last stage, which returns summaries.
        gpu: The earlier stages, or None if ``finish`` does all the work.
    """
    scheduler = _Scheduler(units, job, sized, finish, gpu)
    try:
        yield from scheduler.run()
    finally:
        scheduler.close()


@ray.remote(max_retries=0)
def _run_stage(stage: Stage, job: list[ray.ObjectRef], block: pa.Table) -> pa.Table:
    return stage(block, job)


class _GpuWorker:
    """An actor that has no state of its own, so it can serve any phase."""

    def call(self, function: Callable[[], None]) -> None:
        function()

    def infer(self, stage: Stage, job: list[ray.ObjectRef], *blocks: pa.Table) -> pa.Table:
        return stage(pa.concat_tables(blocks), job)


class _Scheduler:
    """Passes blocks from stage to stage, without reading them.

    Ray hands the error of a stage to the next one, so only the results of ``finish`` are checked.
    """

    def __init__(
        self,
        units: list[Unit],
        job: ray.ObjectRef,
        sized: SizedPool,
        finish: Stage,
        gpu: GpuStages | None,
    ) -> None:
        self.job = [job]  # Ray would replace a bare reference by its value.
        self.sized = sized
        self.finish = finish
        self.gpu = gpu
        self.num_left = len(units)

        blocks: deque[Any] = deque(pa.Table.from_pylist([unit]) for unit in units)
        self.to_prepare = blocks if gpu else deque()
        self.to_infer: deque[Any] = deque()
        self.to_finish = deque() if gpu else blocks
        self.running: dict[ray.ObjectRef, tuple[Step, Any]] = {}  # Each has its actor, or None.
        self.idle_actors: list[Any] = []

    def run(self) -> Iterator[Summary]:
        """Yield summaries until no work is left."""
        if self.gpu:
            self._start_actors(self.gpu)
        self._submit()
        # An actor may wait forever for its GPU, so a start only counts if blocks need it.
        while self._count("prepare", "infer", "finish") or (self.to_infer and self.running):
            [result], _ = ray.wait(list(self.running), fetch_local=False)
            step, actor = self.running.pop(result)
            if actor is not None:
                self.idle_actors.append(actor)
            summaries = []
            if step == "prepare":
                self.to_infer.append(result)
            elif step == "infer":
                self.to_finish.append(result)
            elif step == "finish":
                summaries = self._read_summaries(result)
            self._submit()
            yield from summaries

    def close(self) -> None:
        """Stop the running work, and keep the GPU workers if all units have finished."""
        end_workers([actor for _, actor in self.running.values() if actor is not None])
        tasks = [result for result, (_, actor) in self.running.items() if actor is None]
        for task in tasks:
            ray.cancel(task, force=True)
        if tasks:  # The driver may delete the files of this phase next.
            ray.wait(tasks, num_returns=len(tasks), timeout=CANCEL_TIMEOUT_S, fetch_local=False)

        if self.gpu is None:
            return
        if self.num_left or not is_in_session():
            end_workers(self.idle_actors)
            return
        for actor in self.idle_actors:
            actor.call.remote(self.gpu.unload)
        keep_idle_workers(self.idle_actors, self.sized.pool.num_gpus or 0)

    def _start_actors(self, gpu: GpuStages) -> None:
        """Take the GPU workers of an earlier phase, and start those that are missing."""
        num_gpus = self.sized.pool.num_gpus or 0
        self.idle_actors = take_idle_workers(num_gpus, self.sized.workers)
        num_batches = ceil_div(len(self.to_prepare), gpu.units_per_batch)
        for _ in range(min(self.sized.workers, num_batches) - len(self.idle_actors)):
            actor: Any = ray.remote(_GpuWorker).options(num_cpus=0, num_gpus=num_gpus).remote()
            # A new actor has nothing to unload, but the call imports our code and shows its start.
            self.running[actor.call.remote(gpu.unload)] = "start", actor

    def _submit(self) -> None:
        """Start all work for which a worker is free. Later stages come first, to free memory."""
        num_workers = self.sized.cpu_workers or self.sized.workers
        while self.to_finish and self._count("prepare", "finish") < num_workers:
            self._start_task("finish", self.finish, self.to_finish.popleft())
        if self.gpu is None:
            return

        batch_size = self.gpu.units_per_batch
        is_all_prepared = not self.to_prepare and not self._count("prepare")
        while self.idle_actors and len(self.to_infer) >= (1 if is_all_prepared else batch_size):
            blocks = [self.to_infer.popleft() for _ in range(min(batch_size, len(self.to_infer)))]
            actor = self.idle_actors.pop()
            self.running[actor.infer.remote(self.gpu.infer, self.job, *blocks)] = "infer", actor

        has_room = len(self.to_infer) < batch_size * self.sized.workers
        while has_room and self.to_prepare and self._count("prepare", "finish") < num_workers:
            self._start_task("prepare", self.gpu.prepare, self.to_prepare.popleft())

    def _start_task(self, step: Step, stage: Stage, block: Any) -> None:
        task = _run_stage.options(
            name=stage.__name__,
            num_cpus=self.sized.pool.num_cpus,
            memory=self.sized.memory_bytes or None,
        )
        self.running[task.remote(stage, self.job, block)] = step, None

    def _count(self, *steps: Step) -> int:
        """Return how many running calls belong to these steps."""
        return sum(step in steps for step, _ in self.running.values())

    def _read_summaries(self, result: ray.ObjectRef) -> list[Summary]:
        """Return the summaries of a finished task. After a crash, no further unit starts."""
        try:
            summaries: list[Summary] = ray.get(result).to_pylist()
        except ray.exceptions.RayError as error:
            cause = error.cause if isinstance(error, ray.exceptions.RayTaskError) else error
            if not isinstance(cause, ray.exceptions.RayError):
                raise
            (self.to_prepare if self.gpu else self.to_finish).clear()
            return []
        self.num_left -= len(summaries)
        return summaries
