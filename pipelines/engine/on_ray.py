"""Compute the units of a phase on Ray Data.

One streaming dataset runs over the units that are not committed yet. Each row of it is a unit:

    without GPUs:  from_items(units) -> tasks: load, operators, write
    with GPUs:     from_items(units) -> tasks: load, prepare -> GPU actors: infer -> actors: write

Only summaries return to the driver, when their task ends. Batches are reported to an actor.
`crashes` describes what happens if processes die.
"""

import logging
import math
import pickle
import time
import warnings
from collections.abc import Callable, Hashable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from typing import Any

import pyarrow as pa
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from nextscale.infra.errors import PluginError, WorkerError
from nextscale.infra.plugins import code_versions, require_versions
from nextscale.infra.store.fence import call_fenced, fenced
from nextscale.operators.operator import code_of
from nextscale.pipelines.engine import workers
from nextscale.pipelines.engine.budget import Allowance
from nextscale.pipelines.engine.crashes import MAX_CRASHES, Board, Rounds
from nextscale.pipelines.engine.metrics import PhaseMetrics
from nextscale.pipelines.engine.pool import unit_amounts
from nextscale.pipelines.engine.progress import UnitProgress, repeat
from nextscale.pipelines.engine.reuse import Job
from nextscale.pipelines.engine.sizing import SizedPool
from nextscale.pipelines.engine.workers import SIDE_TASKS, Summary, Units, Work

logger = logging.getLogger(__name__)

# A worker runs its units in about this many tasks, because each costs the driver some milliseconds.
TASKS_PER_WORKER = 64
# Units per GPU worker in one Ray dataset, for each of which the driver keeps a block.
MAX_STAGED_UNITS = 4096
# Of a task. Workers handle crashes in their units, so that these limits only end other crashes.
MAX_RETRIES, MAX_WATCHED_RETRIES = 10, 40
MAX_LOST_ROUNDS = 4  # that reach such a limit before any unit has returned
BOARD_S = 60.0  # that a worker waits for the board, which may be starting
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
    reference = ray.put((job, board, name, code_versions(code_of(job.phase.operators))))
    with PhaseMetrics(progress) as metrics, repeat(read_board, REPORT_S):
        for summary in _summaries(job, reference, units, sized, allowance):
            metrics.add(unit_amounts(sized.pool, summary), summary["errors"])
            yield summary


def _summaries(
    job: Job, reference: ray.ObjectRef, units: Units, sized: SizedPool, allowance: Allowance
) -> Iterator[Summary]:
    """Run the units and yield the summary of each.

    Raises WorkerError if workers keep dying, and ConfigError if units remain when the budget is
    used.
    """
    table, pool, num_workers = job.phase.table, job.phase.pool, sized.workers
    rounds, num_lost = Rounds(job, units, num_workers), 0
    while rounds.waiting or rounds.postponed:
        chosen = rounds.start(allowance.start_round(num_workers))
        # One process does all the work of a watched row. It also needs less memory than stages.
        is_staged = sized.cpu_workers and rounds.batch_rows == pool.batch_rows
        make_dataset = _staged_dataset if is_staged and not rounds.is_watched else _dataset
        if is_staged or rounds.is_watched:
            chosen = chosen[: MAX_STAGED_UNITS * num_workers]
        units_per_task = len(chosen) // _count_tasks(sized, chosen)
        if is_staged:
            units_per_task = _units_per_batch(sized, chosen)
        if rounds.is_watched:
            logger.warning(f"  {table:<28} workers died: repeating {len(chosen):,} of the units")
        try:
            for summary in make_dataset(sized, reference, chosen).iter_rows():
                num_lost = 0
                for error in summary["errors"]:
                    if error["type"] == "crashed":
                        logger.warning(f"  {table:<28} failed: {error['message']}")
                if not summary["is_postponed"]:
                    yield summary
                if rounds.add(summary, units_per_task):
                    break
                if allowance.left < 0 and len(chosen) > num_workers:
                    break  # the units cost more than the earlier ones
        except CRASHES as error:
            num_lost += 1
            if num_lost == MAX_LOST_ROUNDS:
                raise WorkerError(
                    f"phase {table}: workers keep dying, because native code crashes or memory "
                    "runs out: lower `unit_rows` or `workers` of its pool"
                ) from error
        except ray.exceptions.RayTaskError as error:
            if isinstance(error.cause, PluginError):
                raise workers.with_reproduction(error.cause) from None
            if isinstance(error.cause, WorkerError):
                raise WorkerError(str(error.cause).partition("\n")[0]) from None
            raise error from None  # without the frames of Ray Data


def _count_tasks(sized: SizedPool, units: Units) -> int:
    """Return the number of tasks of `_dataset`. A crash repeats all units of a task."""
    limit = TASKS_PER_WORKER * (sized.pool.workers or sized.workers)
    return len(units) if units[0]["is_watched"] else min(len(units), limit)


def _dataset(sized: SizedPool, reference: ray.ObjectRef, units: Units) -> ray.data.Dataset:
    """Return the summaries of units that each run in one process."""
    pool, job = sized.pool, [reference]  # in a list, because Ray would replace the reference
    num_tasks = _count_tasks(sized, units)
    retries = MAX_WATCHED_RETRIES if units[0]["is_watched"] else MAX_RETRIES
    dataset = ray.data.from_items(units, override_num_blocks=num_tasks)
    if not pool.num_gpus:
        return _map_tasks(dataset, _run_units, job, sized, pool.workers, retries)
    options = {"num_cpus": pool.num_cpus, "num_gpus": pool.num_gpus}
    options["batch_size"] = len(units) // num_tasks  # Ray requires a number for GPUs
    counts = _count_actors(sized, pool.workers, num_tasks)
    return _map_actors(dataset, _run_units, job, counts, retries, **options)


def _staged_dataset(sized: SizedPool, reference: ray.ObjectRef, units: Units) -> ray.data.Dataset:
    """Return the summaries of units that pass from CPU tasks to GPU actors, and back.

    A block is one unit, so that Ray Data's backpressure limits how many are prepared in advance.
    """
    job, limit = [reference], sized.pool.cpu_workers
    dataset: ray.data.Dataset = ray.data.from_items(units, override_num_blocks=len(units))
    dataset = _map_tasks(dataset, _prepare_units, job, sized, limit, MAX_RETRIES)
    together = _units_per_batch(sized, units)
    options = {"num_cpus": 0, "num_gpus": sized.pool.num_gpus, "batch_size": together}
    counts = _count_actors(sized, sized.pool.workers, len(units))
    dataset = _map_actors(dataset, _infer_units, job, counts, MAX_RETRIES, **options)
    # Not tasks, for which Ray Data would keep a share of the CPUs idle.
    counts = _count_actors(sized, max(sized.workers, sized.cpu_workers // 4), len(units))
    return _map_actors(dataset, _finish_units, job, counts, MAX_RETRIES, num_cpus=0, batch_size=1)


def _units_per_batch(sized: SizedPool, units: Units) -> int:
    """Return how many units fill a batch of the GPU stage. Small parts have small units."""
    num_rows: int = sum(unit["num_rows"] for unit in units)
    num_units = sized.pool.device_rows * len(units) / max(1, num_rows)
    # The few rows beyond a large batch would form another one, which is mostly padding.
    return max(1, int(num_units)) if sized.pool.gpu_batch_rows else math.ceil(num_units)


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
    max_retries: int,
) -> ray.data.Dataset:
    """Tasks of all phases run in the same processes, which import torch only once."""
    with _without_deprecation():
        return dataset.map_batches(
            work,
            fn_args=(job,),
            concurrency=max_workers,
            num_cpus=sized.pool.num_cpus,
            memory=sized.memory_bytes or None,
            max_retries=max_retries,
            batch_format="pyarrow",
            batch_size=None,  # all units of a task, because each batch costs some milliseconds
        )


def _map_actors(
    dataset: ray.data.Dataset,
    work: Callable[..., pa.Table],
    job: list[ray.ObjectRef],
    counts: tuple[int, int, int],
    max_retries: int,
    **options: Any,
) -> ray.data.Dataset:
    """Ray ends the process of a GPU task after each call, which would reload the weights."""
    with _without_deprecation():
        return dataset.map_batches(
            Actor,
            fn_constructor_args=(work, job),
            concurrency=counts,
            max_restarts=-1,  # an actor meets any number of rows that end it
            max_task_retries=max_retries,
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


@contextmanager
def _attempt(worker: workers.UnitWorker, stage: str, unit: dict[str, Any]) -> Iterator[bool]:
    """Enclose a task, given its first unit, and yield whether it must be postponed."""
    key = stage, unit["number"], unit["batch_rows"]
    with fenced(worker.job.fences), worker.watch(key) as num_crashes:
        yield num_crashes >= MAX_CRASHES and not unit["is_watched"]


def _prepare_units(units: pa.Table, job: list[ray.ObjectRef]) -> pa.Table:
    worker, listed = _unit_worker(job[0]), units.to_pylist()
    with _attempt(worker, "prepare", listed[0]) as is_postponed:
        return _pickle(map(_postpone if is_postponed else worker.prepare, listed))


def _infer_units(block: pa.Table, job: list[ray.ObjectRef]) -> pa.Table:
    worker, works = _unit_worker(job[0]), _unpickle(block)
    with _attempt(worker, "infer", works[0].unit) as is_postponed:
        works = [_postpone(work.unit) for work in works] if is_postponed else works
        worker.infer(works)
        return _pickle(works)


def _finish_units(block: pa.Table, job: list[ray.ObjectRef]) -> pa.Table:
    worker, works = _unit_worker(job[0]), _unpickle(block)
    with _attempt(worker, "finish", works[0].unit) as is_postponed:
        works = [_postpone(work.unit) for work in works] if is_postponed else works
        return pa.concat_tables(map(worker.finish, works))


def _postpone(unit: dict[str, Any]) -> Work:
    return Work(unit, is_postponed=True)


def _pickle(works: Iterable[Work]) -> pa.Table:
    return pa.table({"work": pa.array(map(pickle.dumps, works), pa.large_binary())})


def _unpickle(block: pa.Table) -> list[Work]:
    return [pickle.loads(value.as_buffer()) for value in block["work"]]


def _run_units(units: Any, job: list[ray.ObjectRef]) -> Any:
    """Run units in this process, which keeps the operators of the last phase."""
    worker, listed = _unit_worker(job[0]), units.to_pylist()
    with _attempt(worker, "all", listed[0]) as is_postponed:
        if is_postponed:
            return pa.concat_tables(worker.finish(_postpone(unit)) for unit in listed)
        return worker.run_units(units)


@lru_cache(maxsize=1)
def _unit_worker(job: ray.ObjectRef) -> workers.UnitWorker:
    """Return this process's worker. That of the previous phase is released."""
    fetched, board, name, versions = ray.get(job)
    require_versions(versions)  # The workers of a notebook's session outlive edits of its modules.
    unreported: dict[int, int] = {}
    reported_s = -math.inf

    def report(number: int, num_rows: int) -> None:
        nonlocal reported_s
        unreported[number] = num_rows
        if time.monotonic() - reported_s >= REPORT_S:
            board.add.remote(name, unreported)
            unreported.clear()
            reported_s = time.monotonic()

    def ask(method: Any, key: Hashable) -> Any:
        # It waits for the answer, because a process that dies does not send its messages.
        with suppress(ray.exceptions.RayError):  # without the board, the limits of Ray apply
            return ray.get(method.remote((name, key)), timeout=BOARD_S)

    @contextmanager
    def watch(key: Hashable) -> Iterator[int]:
        yield ask(board.begin, key) or 0
        ask(board.end, key)

    return workers.UnitWorker(fetched, report, watch)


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
        fetched = _fetch_job(job[0])
        return call_fenced(fetched.fences, work, fetched, *arguments)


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
    return ray.remote(Board).options(**options).remote()
