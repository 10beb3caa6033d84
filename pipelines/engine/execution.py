"""Run a phase on Ray Data: unfinished units -> operators -> unit files -> parts.

Part k of the input becomes part k of the table. Parts that are up to date keep their files. The
others are cut into units, and one streaming Ray dataset runs over those that are not committed yet.
Each row of it is a unit:

    from_items(units) -> map_batches(load, operators, write)

Only summaries return to the driver. A part with one unit is written by its worker. When all units
of a larger part are committed, the part is compacted into its file. The completion record is
written last, so that an interrupted phase resumes where it was, and the bytes do not depend on
workers, blocks or unit size.
"""

import logging
import pickle
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import lru_cache
from typing import Any

import ray

from nextscale.infra.cluster import describe_session, wait_for_workers
from nextscale.infra.errors import PluginError, WorkerError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.accounting import Prices, current_account, take_used
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.engine import workers
from nextscale.pipelines.engine.budget import Allowance
from nextscale.pipelines.engine.metrics import PhaseMetrics
from nextscale.pipelines.engine.phase_spec import PhaseSpec, check_columns
from nextscale.pipelines.engine.pool import SPENT, FailureLimit, Pool, Retry, RunCosts
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.reuse import Job, is_finished, make_job
from nextscale.pipelines.engine.table import stored
from nextscale.pipelines.engine.workers import FinishedPart

logger = logging.getLogger(__name__)

Units = list[dict[str, Any]]
# A worker runs its units in about this many tasks, because each costs the driver some milliseconds.
TASKS_PER_WORKER = 64
# Nodes may leave at any time, but repeated crashes mean that one of the unit's rows causes them.
MAX_CRASHES = 4
ADVICE = "continuing with smaller batches. Lower `batch_rows` or `workers` of its pool"
# Parts that a side worker reads or compacts at the same time: this bounds its memory.
SIDE_TASKS = 4
# Smaller sessions have no actors, because threads of this process save the start of another one.
CPUS_PER_SIDE_WORKER = 32
CRASHES = (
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
    pool = phase.pool
    num_workers = wait_for_workers(
        f"phase {phase.table}", pool.workers, pool.num_cpus, pool.num_gpus
    )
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
        parts = tuple(_update_parts(job, num_workers, costs))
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
    work = {"pool": pool.resources, "session": describe_session(), **costs.to_dict(retry)}
    record = records.finish(storage, record, spec, phase.inputs, started, work)
    for path in saved:
        storage.remove(path)
    return record


def _update_parts(job: Job, num_workers: int, costs: RunCosts) -> list[Part]:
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
    finished = _compute_parts(job, reference, to_compute, num_workers, costs)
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
    num_workers: int,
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
            for summary in _summaries(job, reference, units, num_workers, allowance):
                amounts = costs.add(job.phase.pool, summary)
                allowance.add(amounts)
                metrics.add(amounts, summary["errors"])
                progress.total += summary["num_rows"] - units[summary["number"]]["num_rows"]
                progress.add(summary["num_rows"])
                num_failed += summary["num_failed"]
                limit.add(summary)
                part = summary["part"]
                num_open[part] -= 1
                if summary["is_only"]:
                    finished[part] = pickle.loads(summary["finished"])
                elif not num_open[part]:
                    compact_soon(part)
        progress.close(f"{num_failed:,} failed" if num_failed else "")
    finished |= {part: result.result() for part, result in compactions}
    return finished


def _summaries(
    job: Job, reference: ray.ObjectRef, units: Units, num_workers: int, allowance: Allowance
) -> Iterator[dict[str, Any]]:
    """Run the units and yield the summary of each.

    If workers die repeatedly, the other units continue with smaller batches, until the row that
    ends them is found and fails. Raises ConfigError if units remain when the budget is used.
    """
    table, pool = job.phase.table, job.phase.pool
    batch_rows, is_reported, is_done = pool.batch_rows, False, bytearray(len(units))
    while not all(is_done):
        for number, unit in enumerate(units):
            unit |= {"number": number, "batch_rows": batch_rows}
        remaining = [unit for unit in units if not is_done[unit["number"]]]
        remaining = remaining[: allowance.start_round(num_workers)]
        try:
            for summary in _dataset(pool, reference, remaining, num_workers).iter_rows():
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


def _dataset(
    pool: Pool, reference: ray.ObjectRef, units: Units, num_workers: int
) -> ray.data.Dataset:
    job = [reference]  # in a list, because Ray would replace the reference by the job
    num_tasks = min(len(units), TASKS_PER_WORKER * pool.workers)
    max_crashes = MAX_CRASHES if units[0]["batch_rows"] else 10 * MAX_CRASHES  # of several rows
    dataset: ray.data.Dataset = ray.data.from_items(units, override_num_blocks=num_tasks)
    options: dict[str, Any] = {"batch_format": "pyarrow", "num_cpus": pool.num_cpus}
    max_workers = min(pool.workers, num_tasks)
    with warnings.catch_warnings():
        # Ray 2.60 deprecates these arguments, but does not have a replacement yet.
        warnings.filterwarnings("ignore", "`ray_remote_args` is deprecated")
        if pool.num_gpus:
            # Ray ends the process of a GPU task after each call, which would reload weights.
            return dataset.map_batches(
                GpuWorker,
                fn_constructor_args=(job,),
                # Nodes that join later run more workers.
                concurrency=(1, max_workers, min(num_workers, max_workers)),
                num_gpus=pool.num_gpus,
                max_restarts=max_crashes,
                batch_size=len(units) // num_tasks,  # Ray requires a number for GPUs
                **options,
            )
        # Tasks of all phases run in the same processes, which import torch only once.
        return dataset.map_batches(
            _run_units,  # type: ignore[arg-type]
            fn_args=(job,),
            concurrency=max_workers,
            max_retries=max_crashes,
            batch_size=None,  # all units of a task, because each batch costs some milliseconds
            **options,
        )


class GpuWorker:
    """An actor that runs the units of a `Job`."""

    def __init__(self, job: list[ray.ObjectRef]) -> None:
        self.worker = workers.UnitWorker(fetch_job(job[0]))

    def __call__(self, units: Any) -> Any:
        return self.worker.run_units(units)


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
