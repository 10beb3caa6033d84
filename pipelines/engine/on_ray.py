"""Compute the units of a phase on Ray Data.

One streaming dataset runs over the units that are not committed yet. Each row of it is a unit:

    without GPUs:  from_items(units) -> tasks: load, operators, write
    with GPUs:     from_items(units) -> tasks: load, prepare -> GPU actors: infer -> actors: write

Only summaries return to the driver, when their task ends. Batches are reported to an actor.
"""

import logging
import math
import pickle
import time
import warnings
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from typing import Any

import pyarrow as pa
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from nextscale.infra.errors import PluginError, WorkerError
from nextscale.pipelines.engine import workers
from nextscale.pipelines.engine.budget import Allowance
from nextscale.pipelines.engine.metrics import PhaseMetrics
from nextscale.pipelines.engine.pool import unit_amounts
from nextscale.pipelines.engine.progress import ProgressBoard, UnitProgress, repeat
from nextscale.pipelines.engine.reuse import Job
from nextscale.pipelines.engine.sizing import SizedPool
from nextscale.pipelines.engine.workers import ADVICE, SIDE_TASKS, Summary, Units

logger = logging.getLogger(__name__)

# A worker runs its units in about this many tasks, because each costs the driver some milliseconds.
TASKS_PER_WORKER = 64
# Units per GPU worker in one Ray dataset, for each of which the driver keeps a block.
MAX_STAGED_UNITS = 4096
# Nodes may leave at any time, but repeated crashes mean that one of the unit's rows causes them.
MAX_CRASHES = 4
REPORT_S = 1.0  # between two reports of a worker about its batches
# Smaller sessions have no actors, because threads of this process save the start of another one.
CPUS_PER_SIDE_WORKER = 32
CRASHES = (
    ray.exceptions.ObjectLostError,
    ray.exceptions.OutOfMemoryError,
    ray.exceptions.RayActorError,
    ray.exceptions.WorkerCrashedError,
)


def run_on_ray(
    job: Job, units: Units, sized: SizedPool, allowance: Allowance, progress: UnitProgress
) -> Iterator[Summary]:
    """Run the units and yield the summary of each, with metrics and the progress of batches."""
    board = _start_board(*_session_id())

    def read_board() -> None:
        with suppress(ray.exceptions.RayError):  # summaries also advance the progress
            for number, num_rows in ray.get(board.take.remote(name), timeout=REPORT_S).items():
                progress.advance(number, num_rows)

    name = f"{job.phase.table} {time.time_ns()}"
    reference = ray.put((job, board, name))
    with PhaseMetrics(progress) as metrics, repeat(read_board, REPORT_S):
        for summary in _summaries(job, reference, units, sized, allowance):
            metrics.add(unit_amounts(sized.pool, summary), summary["errors"])
            yield summary


def _summaries(
    job: Job, reference: ray.ObjectRef, units: Units, sized: SizedPool, allowance: Allowance
) -> Iterator[Summary]:
    """Run the units and yield the summary of each.

    If workers die repeatedly, the other units continue with smaller batches, until the row that
    ends them is found and fails. Raises ConfigError if units remain when the budget is used.
    """
    table, pool, num_workers = job.phase.table, job.phase.pool, sized.workers
    batch_rows, unfinished = pool.batch_rows, {unit["number"]: unit for unit in units}
    while unfinished:
        remaining = [unit | {"batch_rows": batch_rows} for unit in unfinished.values()]
        remaining = remaining[: allowance.start_round(num_workers)]
        # After crashes, one process does all the work of a row, so that the row can be found.
        is_staged = sized.cpu_workers and batch_rows == pool.batch_rows
        if is_staged:
            remaining = remaining[: MAX_STAGED_UNITS * num_workers]
        make_dataset = _staged_dataset if is_staged else _dataset
        try:
            for summary in make_dataset(sized, reference, remaining).iter_rows():
                unfinished.pop(summary["number"], None)
                for error in summary["errors"]:
                    if error["type"] == "crashed":
                        logger.warning(f"  {table:<28} failed: {error['message']}")
                yield summary
                if allowance.left < 0 and len(remaining) > num_workers:
                    break  # the units cost more than the earlier ones
        except CRASHES as error:
            if batch_rows == 0:
                raise WorkerError(
                    f"phase {table}: workers die on most rows: native code crashes, or memory runs "
                    "out even with one row per batch"
                ) from error
            batch_rows = batch_rows // 8 if batch_rows > 8 else 0
            logger.warning(f"  {table:<28} workers died, probably because memory ran out: {ADVICE}")
        except ray.exceptions.RayTaskError as error:
            if isinstance(error.cause, PluginError):
                raise workers.with_reproduction(error.cause) from None
            raise error from None  # without the frames of Ray Data


def _dataset(sized: SizedPool, reference: ray.ObjectRef, units: Units) -> ray.data.Dataset:
    """Return the summaries of units that each run in one process."""
    pool, job = sized.pool, [reference]  # in a list, because Ray would replace the reference
    num_tasks = min(len(units), TASKS_PER_WORKER * (pool.workers or sized.workers))
    max_crashes = MAX_CRASHES if units[0]["batch_rows"] else 10 * MAX_CRASHES  # of several rows
    dataset = ray.data.from_items(units, override_num_blocks=num_tasks)
    if not pool.num_gpus:
        return _map_tasks(dataset, _run_units, job, sized, pool.workers, max_crashes)
    options = {"num_cpus": pool.num_cpus, "num_gpus": pool.num_gpus}
    options["batch_size"] = len(units) // num_tasks  # Ray requires a number for GPUs
    counts = _count_actors(sized, pool.workers, num_tasks)
    return _map_actors(dataset, _run_units, job, counts, max_crashes, **options)


def _staged_dataset(sized: SizedPool, reference: ray.ObjectRef, units: Units) -> ray.data.Dataset:
    """Return the summaries of units that pass from CPU tasks to GPU actors, and back.

    A block is one unit, so that Ray Data's backpressure limits how many are prepared in advance.
    """
    job, limit = [reference], sized.pool.cpu_workers
    dataset: ray.data.Dataset = ray.data.from_items(units, override_num_blocks=len(units))
    dataset = _map_tasks(dataset, _prepare_units, job, sized, limit, MAX_CRASHES)
    # Small parts have small units, of which several are needed for full batches.
    together = sized.pool.device_rows * len(units) / max(1, sum(unit["num_rows"] for unit in units))
    options = {"num_cpus": 0, "num_gpus": sized.pool.num_gpus, "batch_size": math.ceil(together)}
    counts = _count_actors(sized, sized.pool.workers, len(units))
    dataset = _map_actors(dataset, _infer_units, job, counts, MAX_CRASHES, **options)
    # Not tasks, for which Ray Data would keep a share of the CPUs idle.
    counts = _count_actors(sized, max(sized.workers, sized.cpu_workers // 4), len(units))
    return _map_actors(dataset, _finish_units, job, counts, MAX_CRASHES, num_cpus=0, batch_size=1)


def _count_actors(sized: SizedPool, limit: int | None, num_tasks: int) -> tuple[int, int, int]:
    """Return the minimum, maximum and first number of actors. Nodes may join later."""
    maximum = min(limit or num_tasks, num_tasks)
    return 1, maximum, min(sized.workers, maximum)


def _map_tasks(
    dataset: ray.data.Dataset,
    work: Callable[..., pa.Table],
    job: list[ray.ObjectRef],
    sized: SizedPool,
    max_workers: int | None,
    max_crashes: int,
) -> ray.data.Dataset:
    """Tasks of all phases run in the same processes, which import torch only once."""
    with _without_deprecation():
        return dataset.map_batches(
            work,
            fn_args=(job,),
            concurrency=max_workers,
            num_cpus=sized.pool.num_cpus,
            memory=sized.memory_bytes or None,
            max_retries=max_crashes,
            batch_format="pyarrow",
            batch_size=None,  # all units of a task, because each batch costs some milliseconds
        )


def _map_actors(
    dataset: ray.data.Dataset,
    work: Callable[..., pa.Table],
    job: list[ray.ObjectRef],
    counts: tuple[int, int, int],
    max_crashes: int,
    **options: Any,
) -> ray.data.Dataset:
    """Ray ends the process of a GPU task after each call, which would reload the weights."""
    with _without_deprecation():
        return dataset.map_batches(
            Actor,
            fn_constructor_args=(work, job),
            concurrency=counts,
            max_restarts=max_crashes,
            batch_format="pyarrow",
            **options,
        )


@contextmanager
def _without_deprecation() -> Iterator[None]:
    with warnings.catch_warnings():
        # Ray 2.60 deprecates the limits for crashes, but does not have a replacement yet.
        warnings.filterwarnings("ignore", "`ray_remote_args` is deprecated")
        yield


class Actor:
    """An actor that does one kind of work for the units of a `Job`."""

    def __init__(self, work: Callable[..., pa.Table], job: list[ray.ObjectRef]) -> None:
        self.work, self.job = work, job

    def __call__(self, units: pa.Table) -> pa.Table:
        return self.work(units, self.job)


def _prepare_units(units: pa.Table, job: list[ray.ObjectRef]) -> pa.Table:
    return _pickle(map(_unit_worker(job[0]).prepare, units.to_pylist()))


def _infer_units(block: pa.Table, job: list[ray.ObjectRef]) -> pa.Table:
    works = _unpickle(block)
    _unit_worker(job[0]).infer(works)
    return _pickle(works)


def _finish_units(block: pa.Table, job: list[ray.ObjectRef]) -> pa.Table:
    return pa.concat_tables(map(_unit_worker(job[0]).finish, _unpickle(block)))


def _pickle(works: Iterable[workers.Work]) -> pa.Table:
    return pa.table({"work": pa.array(map(pickle.dumps, works), pa.large_binary())})


def _unpickle(block: pa.Table) -> list[workers.Work]:
    return [pickle.loads(value.as_buffer()) for value in block["work"]]


def _run_units(units: Any, job: list[ray.ObjectRef]) -> Any:
    """Run units in this process, which keeps the operators of the last phase."""
    return _unit_worker(job[0]).run_units(units)


@lru_cache(maxsize=1)
def _unit_worker(job: ray.ObjectRef) -> workers.UnitWorker:
    """Return this process's worker. That of the previous phase is released."""
    fetched, board, name = ray.get(job)
    unreported: dict[int, int] = {}
    reported_s = -math.inf

    def report(number: int, num_rows: int) -> None:
        nonlocal reported_s
        unreported[number] = num_rows
        if time.monotonic() - reported_s >= REPORT_S:
            board.add.remote(name, unreported)
            unreported.clear()
            reported_s = time.monotonic()

    return workers.UnitWorker(fetched, report)


@lru_cache(maxsize=1)
def _fetch_job(job: ray.ObjectRef) -> Job:
    """Return a job, which each process unpickles once."""
    fetched: Job = ray.get(job)
    return fetched


def side_workers(job: Job) -> list[Callable[..., "Future[Any]"]]:
    """Return a function for each side worker of the session, which submits ``work(job, ...)``."""
    actors = _start_side_workers(*_session_id())
    # In a list, because Ray would replace the reference by the job, once per call.
    reference = [ray.put(job)] if actors else []

    def submit(actor: Any, work: Callable[..., Any], *arguments: Any) -> Any:
        return actor.run.remote(reference, work, *arguments).future()

    return [partial(submit, actor) for actor in actors]


class SideWorker:
    """Counts, compacts and describes parts without reserving a CPU.

    It is an actor, because a task without a CPU starts a new process each time, which costs more
    than most parts do.
    """

    def run(self, job: list[ray.ObjectRef], work: Callable[..., Any], *arguments: Any) -> Any:
        return work(_fetch_job(job[0]), *arguments)


def _session_id() -> tuple[str, str]:
    """Return the ids of this node and this job. Job ids start at 1 in every session."""
    context = ray.get_runtime_context()
    return context.get_node_id(), context.get_job_id()


@lru_cache(maxsize=1)
def _start_side_workers(node_id: str, job_id: str) -> list[Any]:
    cpus = ray.cluster_resources().get("CPU", 1.0)
    actor = ray.remote(SideWorker).options(
        num_cpus=0, max_restarts=-1, max_task_retries=-1, max_concurrency=SIDE_TASKS
    )
    return [actor.remote() for _ in range(int(cpus) // CPUS_PER_SIDE_WORKER)]


@lru_cache(maxsize=1)
def _start_board(node_id: str, job_id: str) -> Any:
    here = NodeAffinitySchedulingStrategy(node_id, soft=True)  # other nodes may leave
    options = {"num_cpus": 0, "max_restarts": -1, "scheduling_strategy": here}
    return ray.remote(ProgressBoard).options(**options).remote()
