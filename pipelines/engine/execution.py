"""Run a phase: unfinished units -> operators -> unit files -> parts.

Part k of the input becomes part k of the table. Parts that are up to date keep their files. The
others are cut into units, which run in this process (`in_process`) or on Ray (`on_ray`).

A part with one unit is written by its worker. When all units of a larger part are committed, the
part is compacted into its file. The completion record is written last, so that an interrupted phase
resumes where it was, and the bytes do not depend on workers, blocks or unit size.
"""

import logging
import pickle
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import lru_cache
from typing import Any

from nextscale.infra.store.part_files import PARTS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.accounting import Prices, current_account, take_used
from nextscale.infra.tables.moves import moves_of, with_moves
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.engine import workers
from nextscale.pipelines.engine.bottleneck import advise, busy_fractions
from nextscale.pipelines.engine.budget import Allowance
from nextscale.pipelines.engine.in_process import (
    crash_marker,
    run_in_process,
    start_ray_after_crash,
)
from nextscale.pipelines.engine.phase_spec import PhaseSpec, check_columns
from nextscale.pipelines.engine.pool import SPENT, FailureLimit, Retry, RunCosts
from nextscale.pipelines.engine.progress import UnitProgress, repeat
from nextscale.pipelines.engine.reuse import Job, is_finished, make_job
from nextscale.pipelines.engine.session import describe_session, start_ray, uses_ray
from nextscale.pipelines.engine.sizing import SizedPool, size_pool
from nextscale.pipelines.engine.table import stored
from nextscale.pipelines.engine.workers import ADVICE, SIDE_TASKS, FinishedPart, Summary, Units

logger = logging.getLogger(__name__)

REMIND_S = 1.0  # between two checks whether the progress has been silent


def run_phase(
    storage: Storage,
    phase: PhaseSpec,
    retry: Retry | None = None,
    costs: RunCosts | None = None,
) -> TableRecord:
    """Compute the outdated parts of the phase's table, and return its record.

    With ``retry``, failed rows that match are computed again even if the table is up to date.
    ``costs`` adds up what the run costs. Raises ConfigError before any work if an operator's
    columns are missing or a pool does not fit into the session.
    """
    check_columns(phase)
    fingerprint = phase.fingerprint  # the phase keeps it, so that workers do not hash any weights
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
    if phase.assign_ids is not None:
        record = phase.assign_ids(storage, record, stored(storage, phase))
    else:
        record = with_moves(record, moves_of(*phase.inputs))
    spec = {"operators": phase.operators, **phase.spec}
    work = {
        "pool": _size_again(job, sized).resources,
        "session": describe_session(),
        **costs.to_dict(retry),
    }
    record = records.finish(storage, record, spec, phase.inputs, started, work)
    for path in saved:
        storage.remove(path)
    return record


def _update_parts(job: Job, sized: SizedPool, costs: RunCosts) -> list[Part]:
    """Compute the outdated parts, and return all parts of the table in order."""
    existing = set(job.storage.names(f"{job.phase.table}/{PARTS}"))
    side = SideTasks(job)
    parts = {number: job.current(number) for number in range(job.phase.num_parts)}
    outdated = [
        number
        for number, part in parts.items()
        if part is None or (job.retry is not None and part.num_failed)
    ]
    missing = [number for number in outdated if not is_finished(job.file(number), existing)]
    row_counts = side.map(workers.count, missing)
    parts |= {number: job.keep(number) for number, count in row_counts.items() if count is None}
    to_compute = {number: count for number, count in row_counts.items() if count is not None}
    finished = _compute_parts(job, side, to_compute, sized, costs)
    written = [number for number in outdated if number not in row_counts]  # by an interrupted run
    finished |= side.map(workers.describe_part, written)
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
    side: "SideTasks",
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
        if len(compactions) == side.limit:
            first, result = compactions.popleft()
            finished[first] = result.result()
        result = side.submit(workers.compact, part, starts[part])
        if not uses_ray():
            result.result()  # readers of sources are not made for two threads
        compactions.append((part, result))

    for part, open_starts in open_units.items():
        if not open_starts:
            compact_soon(part)
    units = [
        {
            "part": part,
            "start": start,
            "is_only": len(starts[part]) == 1,
            "batch_rows": job.phase.pool.batch_rows,
            # Of the input, at most: a file of a source may contain thousands of samples.
            "num_rows": min(unit_rows, row_counts[part] - start),
        }
        for part, open_starts in open_units.items()
        for start in open_starts
    ]
    if units:
        units = [unit | {"number": number} for number, unit in enumerate(units)]
        progress = UnitProgress(job.phase.table, sum(unit["num_rows"] for unit in units))
        num_open = {part: len(open_starts) for part, open_starts in open_units.items()}
        num_failed, limit = 0, FailureLimit(job.phase.table, job.phase.pool.max_failed)
        allowance = Allowance(job.storage, job.phase, costs)
        summaries, is_reported = _summaries(job, units, sized, allowance, progress), False
        with repeat(progress.remind, REMIND_S), closing(summaries):
            for summary in summaries:
                allowance.add(costs.add(job.phase.pool, summary))
                if summary["used"]["smaller_batches"] and not is_reported:
                    logger.warning(f"  {job.phase.table:<28} memory ran out: {ADVICE}")
                    is_reported = True
                progress.total += summary["num_rows"] - units[summary["number"]]["num_rows"]
                if sized.cpu_workers:
                    progress.note = f"  {busy_fractions(costs.amounts, sized.resources)}"
                progress.advance(summary["number"], summary["num_rows"])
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
    job: Job, units: Units, sized: SizedPool, allowance: Allowance, progress: UnitProgress
) -> Generator[Summary, None, None]:
    """Run the units, first in this process and then on Ray, and yield the summary of each."""
    num_done, has_crashed = 0, start_ray_after_crash(job)
    if not uses_ray():
        with closing(run_in_process(job, units, sized.workers, allowance, progress)) as summaries:
            for summary in summaries:
                num_done += 1
                yield summary
    if num_done < len(units):
        start_ray()
        from nextscale.pipelines.engine.on_ray import run_on_ray  # Ray takes seconds to import

        yield from run_on_ray(job, units[num_done:], _size_again(job, sized), allowance, progress)
    if has_crashed:
        job.storage.remove(crash_marker(job))


def _size_again(job: Job, sized: SizedPool) -> SizedPool:
    """Return the pool for the Ray session, if that has started since the pool was sized."""
    if sized.is_on_ray or not uses_ray():
        return sized
    return size_pool(f"phase {job.phase.table}", sized.pool, job.phase.operators)


class SideTasks:
    """Counts, compacts and describes the parts of a job, next to the workers."""

    def __init__(self, job: Job) -> None:
        self.job, self.actors = job, []
        if uses_ray():
            from nextscale.pipelines.engine.on_ray import side_workers

            self.actors = side_workers(job)
        self.limit = SIDE_TASKS * max(1, len(self.actors))  # of tasks at the same time

    def submit(self, work: Callable[..., Any], part: int, *arguments: Any) -> "Future[Any]":
        if self.actors:
            return self.actors[part % len(self.actors)](work, part, *arguments)
        return _threads().submit(work, self.job, part, *arguments)

    def map(self, work: Callable[..., Any], parts: Sequence[int]) -> dict[int, Any]:
        """Return the result of each part."""
        futures: list[Future[Any]] = []
        for part in parts:
            if len(futures) >= self.limit:
                futures[-self.limit].result()
            futures.append(self.submit(work, part))
        return {part: future.result() for part, future in zip(parts, futures, strict=True)}


@lru_cache(maxsize=1)
def _threads() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(SIDE_TASKS)
