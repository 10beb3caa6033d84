"""Run a phase on Ray Data: unfinished units -> operators -> unit files -> parts.

Part k of the input becomes part k of the table. Parts that are up to date keep their files. The
others are cut into units, and one streaming Ray dataset runs over those that are not committed yet.
Each row of it is a unit:

    without GPUs:  from_items(units) -> tasks: load, operators, write
    with GPUs:     from_items(units) -> tasks: load, prepare -> GPU actors: infer -> actors: write

Only summaries return to the driver. A part with one unit is written by its worker. When all units
of a larger part are committed, the part is compacted into its file. The completion record is
written last, so that an interrupted phase resumes where it was, and the bytes do not depend on
workers, blocks or unit size.
"""

import logging
import math
import pickle
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from typing import Any

import pyarrow as pa
import ray

from nextscale.infra.cluster import describe_session
from nextscale.infra.errors import PluginError, WorkerError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.accounting import Prices, current_account, take_used
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.engine import workers
from nextscale.pipelines.engine.bottleneck import advise, busy_shares
from nextscale.pipelines.engine.budget import Allowance
from nextscale.pipelines.engine.metrics import PhaseMetrics
from nextscale.pipelines.engine.phase_spec import PhaseSpec, check_columns
from nextscale.pipelines.engine.pool import SPENT, FailureLimit, Retry, RunCosts
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.reuse import Job, is_finished, make_job
from nextscale.pipelines.engine.sizing import SizedPool, size_pool
from nextscale.pipelines.engine.table import stored
from nextscale.pipelines.engine.workers import FinishedPart

logger = logging.getLogger(__name__)

Units = list[dict[str, Any]]
# A worker runs its units in about this many tasks, because each costs the driver some milliseconds.
TASKS_PER_WORKER = 64
# Units per GPU worker in one Ray dataset, for each of which the driver keeps a block.
MAX_STAGED_UNITS = 4096
# Nodes may leave at any time, but repeated crashes mean that one of the unit's rows causes them.
MAX_CRASHES = 4
ADVICE = "continuing with smaller batches. Lower `batch_rows` or `workers` of its pool"
# Parts that a side worker reads or compacts at the same time: this bounds its memory.
SIDE_TASKS = 4
# Smaller sessions have no actors, because threads of this process save the start of another one.
CPUS_PER_SIDE_WORKER = 32
CRASHES = (
    ray.exceptions.ObjectLostError,
    ray.exceptions.OutOfMemoryError,
    ray.exceptions.RayActorError,
    ray.exceptions.WorkerCrashedError,
)


def run_phase(
    storage: Storage,
    phase: PhaseSpec,
    retry: Retry | None = None,
    costs: RunCosts | None = None,
) -> TableRecord:
    """Update the phase's table if it is outdated, and return its record.

    With ``retry``, failed rows that match are computed again even if the table is up to date.
    ``costs`` adds up what the run costs. Raises ConfigError before any work if an operator's
    columns are missing or a pool does not fit into the session.
    """
    check_columns(phase)
    fingerprint = phase.fingerprint  # the phase keeps it, so that workers do not hash any weights
    old = stored(storage, phase)
    is_current = old is not None and old.fingerprint == fingerprint
    if old is not None and is_current and (retry is None or not old.num_failed):
        logger.info(f"  {phase.table:<28} up to date ({old.num_rows:,} rows)")
        records.save_record(storage, old)  # a recipe with other settings may have run since
        return old
    sized = size_pool(f"phase {phase.table}", phase.pool, phase.operators)
    phase = replace(phase, pool=sized.pool)
    started, costs = time.time(), costs or RunCosts()
    units, name = f"{phase.table}/_units", f"costs-{phase.row_spec[:12]}-"
    file, account = f"{started:.3f}.json", current_account()
    costs.files = [(storage, f"{units}/{name}{file}")]
    if account.prices != Prices():
        costs.files.append((storage, f"{SPENT}/{account.dataset}/{phase.table}/{file}"))
    try:
        if phase.prepare is not None:
            phase.prepare(storage, phase, retry)
            costs.add_amounts(take_used())
            phase = replace(phase, prepare=None)  # workers do not need it
        job = make_job(storage, phase, retry)
        parts = tuple(_update_parts(job, sized, costs))
    except BaseException:  # also a user's Ctrl-C
        costs.add_amounts(take_used())  # of an unfinished `prepare`
        costs.save()
        raise
    if len(costs.files) > 1:
        costs.save()
    saved = [f"{units}/{file}" for file in storage.names(units) if file.startswith(name)]
    for path in saved:  # by interrupted runs
        if (storage, path) not in costs.files:
            costs.add_amounts(storage.read_json(path))
    record = TableRecord(phase.table, fingerprint, phase.row_spec, phase.key, parts, phase.metadata)
    spec = {"operators": phase.operators, **phase.spec}
    work = {"pool": sized.resources, "session": describe_session(), **costs.to_dict(retry)}
    record = records.finish(storage, record, spec, phase.inputs, started, work)
    for path in saved:
        storage.remove(path)
    return record


def _update_parts(job: Job, sized: SizedPool, costs: RunCosts) -> list[Part]:
    """Compute the outdated parts, and return all parts of the table in order."""
    existing = set(job.storage.names(job.phase.table))
    reference = ray.put(job)
    parts = {number: job.current(number) for number in range(job.phase.num_parts)}
    outdated = [
        number
        for number, part in parts.items()
        if part is None or (job.retry is not None and part.num_failed)
    ]
    missing = [number for number in outdated if not is_finished(job.file(number), existing)]
    row_counts = dict(zip(missing, run_on_side(reference, workers.count, missing), strict=True))
    parts |= {number: job.keep(number) for number, count in row_counts.items() if count is None}
    to_compute = {number: count for number, count in row_counts.items() if count is not None}
    finished = _compute_parts(job, reference, to_compute, sized, costs)
    written = [number for number in outdated if number not in row_counts]  # by an interrupted run
    finished |= dict(zip(written, run_on_side(reference, workers.describe, written), strict=True))
    for number, (part, num_retried, num_recovered) in finished.items():
        costs.amounts["rows_retried"] += num_retried
        costs.amounts["rows_recovered"] += num_recovered
        current = parts[number]
        if current is None or current.version != part.version:
            parts[number] = part
        else:  # a retry that recovers no row leaves the table as it was
            job.remove(number)
    return [part for part in parts.values() if part is not None]


def _compute_parts(
    job: Job,
    reference: ray.ObjectRef,
    row_counts: dict[int, int],
    sized: SizedPool,
    costs: RunCosts,
) -> dict[int, FinishedPart]:
    """Compute parts, given the number of rows that each of them needs."""
    unit_rows = job.phase.pool.unit_rows
    starts = {part: list(range(0, count, unit_rows)) for part, count in row_counts.items()}
    started = set(job.storage.names(f"{job.phase.table}/_units"))  # by an interrupted run
    open_units = {}
    for part in starts:
        folder = job.units(part)
        is_started = folder.rpartition("/")[2] in started
        committed = set(job.storage.names(folder)) if is_started else set()
        open_units[part] = [
            start
            for start in starts[part]
            if job.unit_path(part, start).rpartition("/")[2] not in committed
        ]
    finished: dict[int, FinishedPart] = {}
    compactions: deque[tuple[int, Any]] = deque()

    def compact_soon(part: int) -> None:
        if len(compactions) == max_side_tasks():
            first, result = compactions.popleft()
            finished[first] = result.result()
        result = submit_on_side(reference, workers.compact, part, starts[part])
        compactions.append((part, result))

    for part, open_starts in open_units.items():
        if not open_starts:
            compact_soon(part)
    units = [
        {
            "part": part,
            "start": start,
            "is_only": len(starts[part]) == 1,
            # Of the input, at most: a file of a source may contain thousands of samples.
            "num_rows": min(unit_rows, row_counts[part] - start),
        }
        for part, open_starts in open_units.items()
        for start in open_starts
    ]
    if units:
        progress = Progress(job.phase.table, sum(unit["num_rows"] for unit in units))
        num_open = {part: len(open_starts) for part, open_starts in open_units.items()}
        num_failed, limit = 0, FailureLimit(job.phase.table, job.phase.pool.max_failed)
        allowance = Allowance(job.storage, job.phase, costs)
        with PhaseMetrics(progress) as metrics:
            for summary in _summaries(job, reference, units, sized, allowance):
                amounts = costs.add(job.phase.pool, summary)
                allowance.add(amounts)
                metrics.add(amounts, summary["errors"])
                progress.total += summary["num_rows"] - units[summary["number"]]["num_rows"]
                if sized.cpu_workers:
                    progress.note = f"  {busy_shares(costs.amounts, sized.resources)}"
                progress.add(summary["num_rows"])
                num_failed += summary["num_failed"]
                limit.add(summary)
                part = summary["part"]
                num_open[part] -= 1
                if summary["is_only"]:
                    finished[part] = pickle.loads(summary["finished"])
                elif not num_open[part]:
                    compact_soon(part)
        notes = (
            f"{num_failed:,} failed" if num_failed else "",
            advise(costs.amounts, sized.resources),
        )
        progress.close(", ".join(filter(None, notes)))
    finished |= {part: result.result() for part, result in compactions}
    return finished


def _summaries(
    job: Job, reference: ray.ObjectRef, units: Units, sized: SizedPool, allowance: Allowance
) -> Iterator[dict[str, Any]]:
    """Run the units and yield the summary of each.

    If workers die repeatedly, the other units continue with smaller batches, until the row that
    ends them is found and fails. Raises ConfigError if units remain when the budget is used.
    """
    table, pool, num_workers = job.phase.table, job.phase.pool, sized.workers
    batch_rows, is_reported, is_done = pool.batch_rows, False, bytearray(len(units))
    while not all(is_done):
        for number, unit in enumerate(units):
            unit |= {"number": number, "batch_rows": batch_rows}
        remaining = [unit for unit in units if not is_done[unit["number"]]]
        remaining = remaining[: allowance.start_round(num_workers)]
        # After crashes, one process does all the work of a row, so that the row can be found.
        is_staged = sized.cpu_workers and batch_rows == pool.batch_rows
        if is_staged:
            remaining = remaining[: MAX_STAGED_UNITS * num_workers]
        make_dataset = _staged_dataset if is_staged else _dataset
        try:
            for summary in make_dataset(sized, reference, remaining).iter_rows():
                is_done[summary["number"]] = True
                if summary["used"]["smaller_batches"] and not is_reported:
                    logger.warning(f"  {table:<28} memory ran out: {ADVICE}")
                    is_reported = True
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
                notes = [note for note in error.cause.__notes__ if note.startswith("Reproduce")]
                message = str(error.cause).partition("\n")[0]  # Ray appends advice on its retries
                raise PluginError(". ".join([message, *notes])) from None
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
    together = sized.pool.batch_rows * len(units) / max(1, sum(unit["num_rows"] for unit in units))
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
    return workers.UnitWorker(fetch_job(job))


@lru_cache(maxsize=1)
def fetch_job(job: ray.ObjectRef) -> Job:
    """Return a job, which each process unpickles once."""
    fetched: Job = ray.get(job)
    return fetched


def run_on_side(
    job: ray.ObjectRef, work: Callable[..., Any], parts: Sequence[int]
) -> Iterator[Any]:
    """Count, compact or describe parts next to the workers, and yield the results in order."""
    running: deque[Future[Any]] = deque()
    for part in parts:
        if len(running) == max_side_tasks():
            yield running.popleft().result()
        running.append(submit_on_side(job, work, part))
    while running:
        yield running.popleft().result()


def max_side_tasks() -> int:
    """Return how many tasks may run on the side at the same time."""
    return SIDE_TASKS * max(1, len(_side_workers()))


def submit_on_side(
    job: ray.ObjectRef, work: Callable[..., Any], part: int, *arguments: Any
) -> "Future[Any]":
    actors = _side_workers()
    if not actors:
        return _threads().submit(work, fetch_job(job), part, *arguments)
    # In a list, because Ray would replace the reference by the job, once per call.
    result = actors[part % len(actors)].run.remote([job], work, part, *arguments)
    future: Future[Any] = result.future()
    return future


@lru_cache(maxsize=1)
def _threads() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(SIDE_TASKS)


class SideWorker:
    """Counts, compacts and describes parts without reserving a CPU.

    It is an actor, because a task without a CPU starts a new process each time, which costs more
    than most parts do.
    """

    def run(self, job: list[ray.ObjectRef], work: Callable[..., Any], *arguments: Any) -> Any:
        return work(fetch_job(job[0]), *arguments)


def _side_workers() -> list[Any]:
    """Return the side workers of this Ray session."""
    context = ray.get_runtime_context()
    return _start_side_workers(context.get_node_id(), context.get_job_id())


@lru_cache(maxsize=1)
def _start_side_workers(node_id: str, job_id: str) -> list[Any]:
    # Job ids start at 1 in every session of a process, so the node's id is needed as well.
    cpus = ray.cluster_resources().get("CPU", 1.0)
    actor = ray.remote(SideWorker).options(
        num_cpus=0, max_restarts=-1, max_task_retries=-1, max_concurrency=SIDE_TASKS
    )
    return [actor.remote() for _ in range(int(cpus) // CPUS_PER_SIDE_WORKER)]
