"""Compute the units of a phase on Ray Data.

One streaming dataset runs over the units that are not committed yet. Each row of it is a unit:

    without GPUs:  from_items(units) -> tasks: load, operators, write
    with GPUs:     from_items(units) -> tasks: load, prepare -> GPU actors: infer -> actors: write

With GPUs, a Ray Data block is the output of one task: a large unit, or several small ones. Ray Data
pauses the first stage when its part of the object store is full, and recomputes a block if its
process or node dies. Only the last stage writes, with a file for each unit.

Workers read and write the data themselves. Only summaries return to the driver, when their task
ends. Finished batches are reported to an actor, the `Board`. `crashes` describes what happens if
processes die. A small phase runs the same functions without Ray Data (see `small_phases`).

Functions receive the job as an object reference inside a list, because Ray would replace a bare
reference by its value in every call. A worker only unpickles the parts that it uses (`paged`).
"""

import gc
import logging
import math
import signal
import sys
import time
from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import lru_cache, partial
from itertools import groupby
from typing import Any, cast

import pyarrow as pa
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.errors import ConfigError, PluginError, WorkerError
from nextscale.infra.networks.memory import limit_batch_rows, max_batch_rows, release_models
from nextscale.infra.nodes import AUTOSCALER_INTERVAL_S, RefusedRequest, list_cpu_nodes, may_grow
from nextscale.infra.plugins import code_versions, require_versions
from nextscale.infra.store.fence import fenced
from nextscale.infra.tables.names import stage_of
from nextscale.operators.operator import code_of
from nextscale.pipelines.engine import workers
from nextscale.pipelines.engine.crashes import MAX_CRASHES, Board, Rounds
from nextscale.pipelines.engine.idle_workers import release_idle_workers
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.metrics import PhaseMetrics
from nextscale.pipelines.engine.paged import Paged
from nextscale.pipelines.engine.pool import unit_amounts
from nextscale.pipelines.engine.progress import UnitProgress, repeat
from nextscale.pipelines.engine.ray_stages import RayStage, map_stages
from nextscale.pipelines.engine.sizing import SizedPool, sum_model_gb
from nextscale.pipelines.engine.small_phases import (
    GpuStages,
    Stage,
    is_small_phase,
    run_small_phase,
)
from nextscale.pipelines.engine.unit_types import Summary, Unit, to_block
from nextscale.pipelines.engine.workers import MAX_TASK_S, Work
from nextscale.pipelines.engine.zero_copy import from_column, to_column

logger = logging.getLogger(__name__)

# A worker runs its units in about this many tasks, because each costs the driver some milliseconds.
TASKS_PER_WORKER = 64
# One Ray dataset has at most this many tasks per GPU worker, because the driver keeps their blocks.
MAX_STAGED_TASKS = 4096
# Each block costs the driver tens of milliseconds, so small units share one up to these limits.
BLOCK_ROWS = 128
MAX_BLOCK_BYTES = 300 << 20
BLOCKS_PER_WORKER = 2  # A small run has smaller blocks, so that its stages overlap.
# How often Ray retries a task. Workers handle the crashes that their units cause, so the limits
# only matter for other crashes.
MAX_RETRIES = 10
MAX_WATCHED_RETRIES = 40
MAX_LOST_ROUNDS = 4  # A phase fails if this many rounds in a row crash without returning a unit.
BOARD_TIMEOUT_S = 60.0  # The board actor may still be starting.
REPORT_INTERVAL_S = 1.0  # How often a worker reports its finished batches.
CPU_WORKERS_PER_WRITER = 4  # Determines how many actors the last stage may have.
MAX_GROWTH = 8  # Writers suffice for a cluster that becomes this many times as large in a round.
CRASHES = (
    ray.exceptions.ObjectLostError,
    ray.exceptions.OutOfMemoryError,
    ray.exceptions.RayActorError,
    ray.exceptions.WorkerCrashedError,
)


def run_on_ray(
    jobs: Sequence[Job], units: list[Unit], sized: SizedPool, progress: UnitProgress
) -> Iterator[Summary]:
    """Run the units on Ray and yield the summary of each, while exporting Prometheus metrics.

    Args:
        jobs: The phase and its workspace, followed by the same for other sources.
        units: The units to compute. Their ``source`` is an index into ``jobs``.
        sized: The number of workers and their resources.
        progress: Receives the finished rows that workers report after their batches.
    """
    board = _start_board(*_session_id())  # This actor collects the workers' progress and crashes.
    job = jobs[0]
    phase_id = f"{job.phase.table} {time.time_ns()}"

    def read_board() -> None:
        """Fetch the rows that workers have reported, and advance the progress line."""
        with suppress(ray.exceptions.RayError):  # Summaries also advance the progress.
            rows_by_unit = ray.get(board.take.remote(phase_id), timeout=REPORT_INTERVAL_S)
            for number, num_rows in rows_by_unit.items():
                progress.advance(number, num_rows)

    # Workers use these versions to check that they have loaded the same custom code as the driver.
    versions = code_versions(code_of(job.phase.all_operators))
    reference = ray.put((Paged(jobs), board, phase_id, versions))
    with (
        PhaseMetrics(progress) as metrics,
        repeat(read_board, REPORT_INTERVAL_S),
        closing(RefusedRequest()) as refused_request,
        repeat(refused_request.update, AUTOSCALER_INTERVAL_S),
    ):
        is_small = is_small_phase(units, sized)
        for summary in _summaries(job, reference, units, sized, is_small=is_small):
            metrics.add(unit_amounts(sized.pool, summary), summary["errors"])
            yield summary


def _summaries(
    job: Job,
    reference: ray.ObjectRef,
    units: list[Unit],
    sized: SizedPool,
    *,
    is_small: bool = False,
) -> Iterator[Summary]:
    """Run the units in rounds of one Ray dataset each, and yield the summary of each unit.

    A unit whose task keeps crashing is *postponed*. It runs again in a *watched* round, which finds
    the crashing rows. With ``is_small``, only the units that plain tasks leave need a round.

    ``reference`` points to the jobs in the object store. Raises WorkerError if workers keep dying.
    """
    table = job.phase.table
    pool = job.phase.pool
    num_workers = sized.workers
    rounds = Rounds(job, units, num_workers)
    num_lost_rounds = 0
    max_block_units = _units_per_block(sized, units) if sized.cpu_workers else 1

    if is_small:
        with closing(_run_small(sized, reference, rounds.start(None, 0))) as summaries:
            for summary in summaries:
                rounds.add(summary, units_per_task=1)
                yield summary

    while rounds.waiting or rounds.postponed:
        if pool.num_gpus:
            release_idle_workers()
        # With GPUs, units pass through separate CPU and GPU stages. After crashes, one process runs
        # all stages instead, which reveals the crashing row and needs less memory.
        has_shrunk_batches = rounds.batch_rows != pool.batch_rows  # Crashes shrink the batches.
        is_staged = bool(sized.cpu_workers) and not has_shrunk_batches
        max_tasks = MAX_STAGED_TASKS * num_workers
        round_units = rounds.start(max_tasks * max_block_units if is_staged else None, max_tasks)
        make_dataset: Callable[..., ray.data.Dataset] = _dataset
        num_tasks = _count_tasks(sized, round_units)
        units_per_task = len(round_units) // num_tasks
        if is_staged and not rounds.is_watched:
            num_tasks = _count_blocks(sized, round_units, max_block_units)
            make_dataset = partial(_staged_dataset, num_blocks=num_tasks)
            units_per_task = max(
                _units_per_batch(sized, round_units), len(round_units) // num_tasks
            )
        if rounds.is_watched:
            logger.warning(
                f"  {table:<28} workers died: repeating {len(round_units):,} of the units"
            )
        try:
            dataset = make_dataset(sized, reference, round_units)
            # Ray's dashboard shows this name. Ray 2.61 also puts it into the path of a log file,
            # where a slash raises FileNotFoundError.
            dataset.set_name(f"{stage_of(table)}-{table}".replace("/", "-"))
            for summary in cast(Iterable[Summary], dataset.iter_rows()):
                num_lost_rounds = 0
                for error in summary["errors"]:
                    if error["type"] == "crashed":
                        logger.warning(f"  {table:<28} failed: {error['message']}")
                if not summary["is_postponed"]:
                    yield summary
                has_many_crashes = rounds.add(summary, units_per_task)
                if has_many_crashes:
                    break
            else:
                num_left = sum(unit["number"] in rounds.waiting for unit in round_units)
                if num_left:  # Tasks have ended early, so the next ones get only as many units.
                    max_block_units = max(1, round((len(round_units) - num_left) / num_tasks))
        except CRASHES as error:
            num_lost_rounds += 1  # This counts the rounds that crashed since the last summary.
            if num_lost_rounds == MAX_LOST_ROUNDS:
                raise WorkerError(
                    f"phase {table}: workers keep dying, because native code crashes or memory "
                    "runs out: lower `unit_rows` or `workers` of its pool"
                ) from error
        except ray.exceptions.RayTaskError as error:
            raise _without_ray(error) from None  # Hide Ray Data's stack frames.


def _without_ray(error: ray.exceptions.RayTaskError) -> Exception:
    """Return the error to raise for a failed task. A user's mistake loses the text of Ray."""
    if isinstance(error.cause, PluginError):
        return workers.with_reproduction(error.cause)
    for kind in (WorkerError, ConfigError):
        if isinstance(error.cause, kind):  # Ray Data has appended advice about retries.
            return kind(str(error.cause).partition("\n")[0])
    return error


def _run_small(sized: SizedPool, reference: ray.ObjectRef, units: list[Unit]) -> Generator[Summary]:
    """Run the stages as plain tasks, and yield the summaries of the units that do not crash."""
    finish: Stage = _run_units
    gpu = None
    if sized.cpu_workers:
        finish = _finish_units
        gpu = GpuStages(_prepare_units, _infer_units, _units_per_batch(sized, units), _end_phase)
    try:
        yield from run_small_phase(units, reference, sized, finish, gpu)
    except ray.exceptions.RayTaskError as error:
        raise _without_ray(error) from None


def _count_tasks(sized: SizedPool, units: list[Unit]) -> int:
    """Return the number of Ray tasks among which `_dataset` divides the units."""
    if units[0]["is_watched"]:
        # These units have crashed before. Each gets its own task, because a crash repeats the task.
        return len(units)
    num_workers = sized.pool.workers or sized.workers
    return min(len(units), TASKS_PER_WORKER * num_workers)


def _dataset(sized: SizedPool, reference: ray.ObjectRef, units: list[Unit]) -> ray.data.Dataset:
    """Return a Ray dataset that computes each unit in a single process, and yields summaries."""
    pool = sized.pool
    job = [reference]  # Ray would replace a bare reference by its value.
    num_tasks = _count_tasks(sized, units)
    retries = MAX_WATCHED_RETRIES if units[0]["is_watched"] else MAX_RETRIES
    dataset = ray.data.from_items(units, override_num_blocks=num_tasks)
    if not pool.num_gpus:
        max_workers = _limit(pool.workers, num_tasks)
        return map_stages(dataset, _in_tasks(_run_units, job, sized, max_workers, retries))
    # GPU workers are actors, which keep their models loaded between calls.
    options = {"num_cpus": 0, "num_gpus": pool.num_gpus}
    options["batch_size"] = len(units) // num_tasks  # With GPUs, Ray requires a batch size.
    counts = _count_actors(sized, pool.workers, num_tasks)
    return map_stages(dataset, _in_actors(_run_units, job, counts, retries, **options))


def _staged_dataset(
    sized: SizedPool, reference: ray.ObjectRef, units: list[Unit], num_blocks: int
) -> ray.data.Dataset:
    """Return a Ray dataset that prepares units on CPUs, infers on GPUs, and writes on CPUs.

    Ray Data's backpressure limits how many blocks are prepared in advance.
    """
    job = [reference]
    dataset: ray.data.Dataset = ray.data.from_items(units, override_num_blocks=num_blocks)
    # A repeated task must return as many blocks as before, so its output is never divided.
    dataset.context.target_max_block_size = None
    max_workers = _limit(sized.pool.cpu_workers, num_blocks)
    prepare = _in_tasks(_prepare_units, job, sized, max_workers, MAX_RETRIES)

    units_per_batch = _units_per_batch(sized, units)
    options: dict[str, Any] = {"num_cpus": 0, "num_gpus": sized.pool.num_gpus}
    options["batch_size"] = units_per_batch
    counts = _count_actors(sized, sized.pool.workers, num_blocks)
    infer = _in_actors(_infer_units, job, counts, MAX_RETRIES, **options)

    # The last stage uses actors, because Ray Data would keep some CPUs idle for tasks.
    max_writers = max(sized.workers, sized.cpu_workers // CPU_WORKERS_PER_WRITER)
    if may_grow() and sized.pool.cpu_workers is None:
        max_writers *= MAX_GROWTH  # Ray Data only adds a writer while all are busy.
    counts = _count_actors(sized, max_writers, num_blocks)
    options = {"num_cpus": 0, "batch_size": None}
    driver_node, _ = _session_id()
    if may_grow() and driver_node not in dict(list_cpu_nodes()):
        options["label_selector"] = {"ray.io/node-id": f"!{driver_node}"}  # It needs its memory.
    finish = _in_actors(_finish_units, job, counts, MAX_RETRIES, **options)
    return map_stages(dataset, prepare, infer, finish)


def _units_per_block(sized: SizedPool, units: list[Unit]) -> int:
    """Return how many units of average size have `BLOCK_ROWS` rows, or fill a GPU batch."""
    num_rows = sum(unit["num_rows"] for unit in units)
    return max(BLOCK_ROWS * len(units) // max(1, num_rows), _units_per_batch(sized, units))


def _count_blocks(sized: SizedPool, units: list[Unit], max_block_units: int) -> int:
    """Return the number of tasks among which `_staged_dataset` divides the units."""
    min_blocks = min(len(units), BLOCKS_PER_WORKER * sized.cpu_workers)
    return max(min_blocks, ceil_div(len(units), max_block_units))


def _units_per_batch(sized: SizedPool, units: list[Unit]) -> int:
    """Return how many units of average size fill a GPU batch, which has ``device_rows`` rows."""
    num_rows = sum(unit["num_rows"] for unit in units)
    num_units = sized.pool.device_rows * len(units) / max(1, num_rows)
    if sized.pool.gpu_batch_rows:
        # A separately configured GPU batch is large. Rounding up would leave a few extra rows,
        # which would form a second batch that is mostly padding.
        return max(1, int(num_units))
    return math.ceil(num_units)


def _limit(workers: int | None, num_tasks: int) -> int | None:
    """Return a pool's limit on tasks. Ray Data warns about one that cannot be reached."""
    return workers and min(workers, num_tasks)


def _count_actors(sized: SizedPool, limit: int | None, num_tasks: int) -> tuple[int, int, int]:
    """Return the minimum, maximum and initial size of an autoscaling actor pool.

    The maximum may exceed the workers that fit now, because nodes may join later.
    """
    maximum = min(limit or num_tasks, num_tasks)
    return 1, maximum, min(sized.workers, maximum)


def _in_tasks(
    work: Callable[..., pa.Table],
    job: list[ray.ObjectRef],
    sized: SizedPool,
    max_workers: int | None,
    max_retries: int,
) -> RayStage:
    """Return a stage that calls ``work(units, job)`` in Ray tasks on CPUs."""
    options = {
        "compute": ray.data.TaskPoolStrategy(size=max_workers),
        "num_cpus": sized.pool.num_cpus,
        "memory": sized.memory_bytes or None,
        "max_retries": max_retries,
        "batch_size": None,  # Pass all units at once, because each batch costs milliseconds.
    }
    return RayStage(work.__name__, work, job, options)


def _in_actors(
    work: Callable[..., pa.Table],
    job: list[ray.ObjectRef],
    counts: tuple[int, int, int],
    max_retries: int,
    **options: Any,
) -> RayStage:
    """Return a stage that calls ``work(units, job)`` in a pool of Ray actors.

    ``counts`` has the minimum, maximum and initial number of actors. Ray Data restarts an actor any
    number of times, so any number of rows may crash it.
    """
    min_size, max_size, initial_size = counts
    pool = ray.data.ActorPoolStrategy(
        min_size=min_size, max_size=max_size, initial_size=initial_size
    )
    options |= {"compute": pool, "max_task_retries": max_retries}
    return RayStage(work.__name__, work, job, options, uses_actors=True)


@contextmanager
def _attempt(worker: workers.UnitWorker, stage: str, unit: Unit) -> Iterator[bool]:
    """Track a task's crashes, and yield whether it has crashed so often that it must be postponed.

    The task is identified by its stage and its first ``unit``. The block is fenced, so it cannot
    write to the workspace after the driver has lost its lease.
    """
    key = stage, unit["number"], unit["batch_rows"]
    with fenced(worker.job.fences), worker.watch(key) as num_crashes:
        # `is_watched` marks the retry of a postponed unit. The retry splits its batches to find the
        # crashing rows, so it is never postponed again.
        yield num_crashes >= MAX_CRASHES and not unit["is_watched"]


def _prepare_units(units: pa.Table, job: list[ray.ObjectRef]) -> pa.Table:
    """Run the CPU stage before the GPU: load and preprocess units, and return them pickled.

    The task ends early if its block would be too large, or after `MAX_TASK_S`. The driver then
    sends the remaining units again.
    """
    blocks = []
    num_bytes = 0
    deadline_s = time.monotonic() + MAX_TASK_S
    for source, source_units in groupby(_list_units(units), lambda unit: unit["source"]):
        worker = _unit_worker(job[0], source)
        unit_list = list(source_units)
        with _attempt(worker, "prepare", unit_list[0]) as keeps_crashing:
            for unit in unit_list:
                blocks.append(
                    _pickle([_postpone(unit) if keeps_crashing else worker.prepare(unit)])
                )
                num_bytes += blocks[-1].nbytes
                is_full = num_bytes + num_bytes / len(blocks) > MAX_BLOCK_BYTES
                if is_full or time.monotonic() > deadline_s:
                    return pa.concat_tables(blocks)
    return pa.concat_tables(blocks)


def _infer_units(block: pa.Table, job: list[ray.ObjectRef]) -> pa.Table:
    """Run the GPU stage on a block of pickled units, and return them with the models' results."""
    results = []
    for source, source_works in groupby(_unpickle(block), lambda work: work.unit["source"]):
        worker = _unit_worker(job[0], source)
        works = list(source_works)
        with _attempt(worker, "infer", works[0].unit) as keeps_crashing:
            if keeps_crashing:
                works = [_postpone(work.unit) for work in works]
            worker.infer(works)  # This stores the results in `works`.
        results += works
    return _pickle(results)


def _finish_units(block: pa.Table, job: list[ray.ObjectRef]) -> pa.Table:
    """Run the stage after the GPU: complete and write pickled units, and return their summaries."""
    summaries: list[Summary] = []
    for source, source_works in groupby(_unpickle(block), lambda work: work.unit["source"]):
        worker = _unit_worker(job[0], source)
        works = list(source_works)
        with _attempt(worker, "finish", works[0].unit) as keeps_crashing:
            if keeps_crashing:
                works = [_postpone(work.unit) for work in works]
            summaries += map(worker.finish, works)
    return to_block(summaries)


def _list_units(block: pa.Table) -> list[Unit]:
    return block.to_pylist()


def _postpone(unit: Unit) -> Work:
    """Return an empty result for a crashing unit, so that the driver sends it again later."""
    return Work(unit, is_postponed=True)


def _pickle(works: Iterable[Work]) -> pa.Table:
    """Convert units in progress to a Ray Data block, with one pickled unit per row."""
    return pa.table({"work": to_column(works)})


def _unpickle(block: pa.Table) -> list[Work]:
    """Return the units in a block that `_pickle` has created."""
    return from_column(block["work"])


def _run_units(units: pa.Table, job: list[ray.ObjectRef]) -> pa.Table:
    """Run all stages for a table of units in this worker process, and return their summaries."""
    summaries = []
    for source, source_units in groupby(_list_units(units), lambda unit: unit["source"]):
        worker = _unit_worker(job[0], source)
        unit_list = list(source_units)
        with _attempt(worker, "all", unit_list[0]) as keeps_crashing:
            if keeps_crashing:
                summaries += [worker.finish(_postpone(unit)) for unit in unit_list]
            else:
                summaries += worker.run_units(unit_list)
    return to_block(summaries)


@lru_cache(maxsize=1)
def _start_phase(job: ray.ObjectRef) -> tuple[Sequence[Job], Any, str]:
    """Prepare this process for a phase, and return its jobs, the `Board` and the phase's id.

    The cache keeps the operators with their models between tasks, and releases the previous ones.
    """
    # Our Slurm scripts block this signal on the head, but an operator's subprocesses may need it.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    paged_jobs, board, phase_id, driver_code_versions = ray.get(job)
    jobs = paged_jobs.load()
    # The workers of a notebook's session may have imported a module before it was edited.
    require_versions(driver_code_versions)
    if sum_model_gb(jobs[0].phase.all_operators):
        release_models()  # Ray has reserved no memory for the models of earlier phases.
    limit_batch_rows(sys.maxsize)  # An earlier phase may have lowered the limit.
    return jobs, board, phase_id


def _end_phase() -> None:
    """Free the operators and models of this process, and their memory on a GPU."""
    _unit_worker.cache_clear()
    _start_phase.cache_clear()
    release_models()
    gc.collect()  # The modules of a network may refer to each other.
    limit_batch_rows(sys.maxsize)


@lru_cache(maxsize=1)
def _unit_worker(job: ray.ObjectRef, source: int) -> workers.UnitWorker:
    """Return this process's worker for a source, connected to the progress and crash `Board`."""
    jobs, board, phase_id = _start_phase(job)
    unreported_rows: dict[int, int] = {}
    last_report_s = -math.inf

    def report(number: int, num_rows: int) -> None:
        """Collect a unit's finished row count, and send the counts to the board at intervals."""
        nonlocal last_report_s
        unreported_rows[number] = num_rows
        if time.monotonic() - last_report_s >= REPORT_INTERVAL_S:
            board.add.remote(phase_id, unreported_rows)
            unreported_rows.clear()
            last_report_s = time.monotonic()

    def call_board(method: Any, key: Hashable) -> Any:
        """Call a method of the board and wait, because a crash would lose an unsent message."""
        with suppress(ray.exceptions.RayError):  # Without the board, Ray's retry limits apply.
            return ray.get(method.remote((phase_id, key)), timeout=BOARD_TIMEOUT_S)

    @contextmanager
    def watch(key: Hashable) -> Iterator[int]:
        """Register the block as an attempt at ``key``, and yield the number of earlier crashes."""
        yield call_board(board.begin, key) or 0
        call_board(board.end, key)

    batch_limit = max_batch_rows()  # Memory may have run out for an earlier source.
    worker = workers.UnitWorker(jobs[source], report, watch)
    limit_batch_rows(batch_limit)
    return worker


def _session_id() -> tuple[str, str]:
    """Return the node id and job id, which together identify the Ray session.

    The job id alone is not enough, because job ids start at 1 in every session.
    """
    context = ray.get_runtime_context()
    return context.get_node_id(), context.get_job_id()


@lru_cache(maxsize=1)
def _start_board(node_id: str, job_id: str) -> Any:
    """Start the actor that tracks progress and crashes, once per Ray session."""
    on_driver_node = NodeAffinitySchedulingStrategy(node_id, soft=True)  # Other nodes may leave.
    options = {"num_cpus": 0, "max_restarts": -1, "scheduling_strategy": on_driver_node}
    return ray.remote(Board).options(**options).remote()
