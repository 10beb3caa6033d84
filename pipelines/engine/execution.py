"""Run a phase: unfinished units -> operators -> unit files -> parts.

Part k of the input becomes part k of the table. Parts that are up to date keep their files. The
others reuse the rows whose inputs are unchanged (`reuse`). The remaining rows are cut into
`units`, which run in this process (`in_process`) or on Ray (`on_ray`). Only the place
where `UnitWorker` runs differs: units, resuming, costs and records are shared.

A part with one unit is written by its worker. When all units of a larger part are committed, the
part is compacted: its rows are sorted by id and combined into one file. The completion record is
written last, so that an interrupted phase resumes where it was, and the bytes do not depend on
workers, blocks or unit size.

The device, ``batch_rows`` and ``num_cpus`` may change the last digits of a network's results. They
are not in fingerprints, so that tuning never repeats work. A table may therefore contain rows that
were computed with several such settings.
"""

import logging
import pickle
import time
from collections import Counter, deque
from collections.abc import Generator, Sequence
from concurrent.futures import wait
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any

from nextscale.infra.errors import FailedRowsError
from nextscale.infra.store.part_files import PARTS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.accounting import Prices, current_account, take_used
from nextscale.infra.tables.moves import moves_of, with_moves
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.engine import part_tasks
from nextscale.pipelines.engine.bottleneck import advise, busy_fractions, slowest_step
from nextscale.pipelines.engine.failed_rows import Failures, check_new_parts, discard_failed_part
from nextscale.pipelines.engine.in_process import (
    crash_marker,
    run_in_process,
    start_ray_after_crash,
)
from nextscale.pipelines.engine.job import Job, is_finished, make_job
from nextscale.pipelines.engine.loader import Prefetcher
from nextscale.pipelines.engine.one_pass import (
    charge_followers,
    choose_followers,
    join_other_sources,
)
from nextscale.pipelines.engine.part_tasks import FinishedPart
from nextscale.pipelines.engine.phase_spec import PhaseSpec, check_columns
from nextscale.pipelines.engine.pool import Pool, Retry, RunCosts
from nextscale.pipelines.engine.progress import UnitProgress, repeat
from nextscale.pipelines.engine.session import describe_session, start_ray, uses_ray
from nextscale.pipelines.engine.side_tasks import SideTasks
from nextscale.pipelines.engine.sizing import SizedPool, count_min_unit_rows
from nextscale.pipelines.engine.table import stored
from nextscale.pipelines.engine.unit_inputs import with_unit_inputs
from nextscale.pipelines.engine.unit_types import Summary
from nextscale.pipelines.engine.units import UnitQueue
from nextscale.pipelines.engine.workers import ADVICE

logger = logging.getLogger(__name__)

REMIND_S = 1.0  # How often to check whether a progress line is overdue.


def run_phase(
    storage: Storage,
    phase: PhaseSpec,
    retry: Retry | None = None,
    costs: RunCosts | None = None,
) -> TableRecord:
    """Compute the outdated parts of the phase's table, and return its record.

    Args:
        storage: The workspace.
        phase: The input, operators and worker pool of the table.
        retry: Selects failed rows to recompute, even if the table is up to date.
        costs: An accumulator to which the run's costs are added.

    Raises:
        ConfigError: If an operator's columns are missing, or the pool does not fit into the
            session. Both are checked before any work.
        FailedRowsError: If more new rows fail than the phase's ``max_failed`` allows.
    """
    check_columns(phase)
    phase = choose_followers(storage, phase, retry)
    fingerprint = phase.fingerprint  # The phase caches it, so workers need not hash weights.
    other_sources = phase.other_sources
    phase = replace(phase, other_sources=())  # Workers do not need them.

    # Costs are saved to a file during the run, so that they count after an interruption.
    started_s = time.time()
    costs = costs or RunCosts()
    units_folder = f"{phase.table}/_units"
    own_cost_file = _new_cost_file(phase)
    costs.file = (storage, own_cost_file)

    try:
        if phase.prepare is not None:
            phase.prepare(storage, phase, retry)
            costs.add_amounts(take_used())  # Count the resources that `prepare` has used.
            phase = replace(phase, prepare=None)  # Workers do not need it.
        job = make_job(storage, phase, retry)
        if uses_ray():
            job = with_unit_inputs(job)
        with closing(SideTasks(job)) as side_tasks:
            parts, pool = _update_parts(job, side_tasks, costs, other_sources)
    except BaseException:  # This includes Ctrl-C.
        costs.add_amounts(take_used())  # Count what an unfinished `prepare` has used.
        costs.save()
        raise

    if current_account().prices != Prices():
        costs.save()  # The following steps may also be interrupted.
    cost_files = [
        f"{units_folder}/{name}"
        for name in storage.names(units_folder)
        if name.startswith(phase.costs_prefix)
    ]
    for path in cost_files:
        if path != own_cost_file:  # It is from an interrupted run or a shared pass.
            costs.add_saved(storage.read_json(path))
    limited_by = slowest_step(costs)
    charge_followers(storage, phase, costs)

    record = TableRecord(
        phase.table,
        fingerprint,
        phase.row_spec,
        phase.key,
        parts,
        phase.metadata,
        row_filter=phase.row_filter,
    )
    written = record.paths()
    if phase.assign_ids is not None:
        # Make the sample ids unique across all parts.
        record = phase.assign_ids(storage, record, stored(storage, phase))
    else:
        # Inherit the inputs' log of samples that have moved from one part to another.
        record = with_moves(record, moves_of(*phase.inputs))
    spec = {"operators": phase.operators, **phase.spec}
    run_details = {
        "pool": replace(phase, pool=pool).size_pool(is_needed=False).resources,
        "session": describe_session(),
        "limited_by": limited_by,
        "followers": [follower.phase.table for follower in phase.followers],
        **costs.to_dict(retry),
    }
    record = records.finish(storage, record, spec, phase.inputs, started_s, run_details)
    for path in cost_files:  # The run's record now contains these costs.
        storage.remove(path)
    # In a file that `assign_ids` has rewritten, rows with equal keys have the same id. A takedown
    # that selects one of them would therefore remove the sample that owns the id.
    job.remove_unlisted(set(written).difference(record.paths()))
    return record


def _new_cost_file(phase: PhaseSpec) -> str:
    """Return a path for the costs of a run, which the table's next record will include."""
    return f"{phase.account}{time.time():.3f}.json"


def _update_parts(
    job: Job, side_tasks: SideTasks, costs: RunCosts, other_sources: Sequence[PhaseSpec]
) -> tuple[tuple[Part, ...], Pool]:
    """Compute the outdated parts. Return all parts of the table in order, and the pool."""
    # A part is None if it is missing or its fingerprint has changed.
    parts = {number: job.current(number) for number in range(job.phase.num_parts)}
    outdated = [
        number
        for number, part in parts.items()
        if part is None or (job.retry is not None and part.num_failed)
    ]

    row_counts = _count_rows(job, side_tasks, outdated)
    to_compute = {}
    for number, num_rows in row_counts.items():
        if num_rows is None:  # The previous file has exactly the right rows.
            parts[number] = job.keep(number)
        else:
            to_compute[number] = num_rows
    has_prefetched = False
    if isinstance(job.phase, Prefetcher) and job.phase.has_prefetch:
        side_tasks.close()  # Its actors would keep their nodes running meanwhile.
        job.phase.prefetch(job, to_compute, costs)
        has_prefetched = True
    # Choosing the pool may start a GPU node, so it waits until there is work for one.
    pool = replace(job.phase.pool, num_gpus=0)
    parts_with_work = [number for number, num_rows in to_compute.items() if num_rows]
    if job.phase.needs_network(parts_with_work, side_tasks.map):
        pool = job.phase.pool
    if parts_with_work:
        pool = replace(job.phase, pool=pool).size_pool(is_needed=False).pool
    job = job.with_pool(pool)
    queue = UnitQueue(job, to_compute)
    shares_gpus = queue.waiting and pool.num_gpus
    jobs = _add_other_sources(job, other_sources, queue) if shares_gpus else [job]
    written = [number for number in outdated if number not in row_counts]
    # Files have an unknown number of rows, and so has the work that is already done.
    is_total_known = not (job.phase.lists_files or job.retry or written)
    is_total_known &= not any(map(job.precomputed_folders, to_compute))
    early_failures = Failures(sum(to_compute.values())) if is_total_known else None
    try:
        finished = _compute_parts(jobs, side_tasks, queue, costs, early_failures)
        # An interrupted run has already written the other outdated parts.
        finished |= side_tasks.map(part_tasks.describe_part, written)
        new_parts = {number: item.part for number, item in finished.items()}
        check_new_parts(job, new_parts, side_tasks.map)
    except FailedRowsError:
        side_tasks.map(discard_failed_part, [*to_compute, *written])
        raise

    side_tasks.map(part_tasks.remove_precomputed, list(filter(job.precomputed_folders, parts)))
    if has_prefetched:
        job.storage.remove(job.prefetched_root)

    # Each new part replaces the stored part, unless their content hashes (`version`) are equal.
    for number, (part, num_retried, num_recovered, num_precomputed) in finished.items():
        costs.amounts["rows_computed"] += num_precomputed
        costs.amounts["rows_retried"] += num_retried
        costs.amounts["rows_recovered"] += num_recovered
        stored_part = parts[number]
        if stored_part is None or stored_part.version != part.version:
            parts[number] = part
        else:  # A retry has recovered no row, so delete its new file and keep the stored one.
            job.remove(number)
    return tuple(part for part in parts.values() if part is not None), pool


def _count_rows(job: Job, side_tasks: SideTasks, outdated: list[int]) -> dict[int, int | None]:
    """Return the result of `part_tasks.count` for each outdated part that is not written yet."""
    existing_files = set(job.storage.names(f"{job.phase.table}/{PARTS}"))
    unwritten = [number for number in outdated if not is_finished(job.file(number), existing_files)]
    return side_tasks.map(part_tasks.count, unwritten)


def _add_other_sources(job: Job, phases: Sequence[PhaseSpec], queue: UnitQueue) -> list[Job]:
    """Add the units of other sources to the queue, and return all jobs, starting with ``job``."""
    jobs = [job]
    for other in map(with_unit_inputs, join_other_sources(job, phases)):
        numbers = range(other.phase.num_parts)
        outdated = [number for number in numbers if other.current(number) is None]
        with closing(SideTasks(other)) as side_tasks:
            row_counts = _count_rows(other, side_tasks, outdated)
        to_compute = {number: num_rows for number, num_rows in row_counts.items() if num_rows}
        units = UnitQueue(other, to_compute).waiting
        if units:
            queue.add_other_source(len(jobs), units)
            jobs.append(other)
    return jobs


def _compute_parts(
    jobs: Sequence[Job],
    side_tasks: SideTasks,
    queue: UnitQueue,
    costs: RunCosts,
    early_failures: Failures | None,
) -> dict[int, FinishedPart]:
    """Compute the waiting units, and combine the units of each part of the first job.

    The further jobs are those of other sources. Returns the finished parts by number.
    ``early_failures`` has the number of new rows, and raises once too many of them have failed.
    """
    finished: dict[int, FinishedPart] = {}
    compactions: deque[tuple[int, Any]] = deque()

    def start_compaction(part: int) -> None:
        """Combine a part's units in the background, with a bounded number of parts at once."""
        while len(compactions) >= side_tasks.limit:
            oldest_part, oldest_future = compactions.popleft()
            finished[oldest_part] = oldest_future.result()
        future = side_tasks.submit(part_tasks.compact, part, queue.committed.pop(part))
        if not uses_ray():
            future.result()  # Source readers are not thread-safe.
        compactions.append((part, future))

    for part, num_rows in queue.rows_left.items():
        if not num_rows:
            start_compaction(part)

    if queue.waiting:
        with closing(_run_with_progress(jobs, queue, costs)) as summaries:
            for summary in summaries:
                if early_failures is not None:
                    early_failures.add_errors(summary["errors"][summary["num_reused_errors"] :])
                    if early_failures.exceeds(jobs[0].phase):
                        wait([future for _, future in compactions])
                        early_failures.check(jobs[0].phase)
                part = summary["part"]
                queue.commit(summary["number"])
                if summary["finished"] is not None:  # The worker has written the whole part.
                    finished[part] = pickle.loads(summary["finished"])
                elif not queue.rows_left[part]:
                    start_compaction(part)

    finished |= {part: future.result() for part, future in compactions}
    return finished


def _run_with_progress(
    jobs: Sequence[Job], queue: UnitQueue, costs: RunCosts
) -> Generator[Summary]:
    """Run the units and yield the first job's summaries, while tracking progress and costs."""
    job = jobs[0]
    table = job.phase.table
    sized = job.phase.size_pool(is_needed=True)
    for other in (*job.followers, *jobs[1:]):
        logger.info(f"  {other.phase.table:<28} in one pass with {table}")
    other_costs = [RunCosts() for _ in jobs[1:]]
    for other, its_costs in zip(jobs[1:], other_costs, strict=True):
        its_costs.file = (job.storage, _new_cost_file(other.phase))
    costs_by_source = [costs, *other_costs]
    unit = "files" if job.phase.lists_files else "rows"
    # The lines have the name of the first table, which may be cheap.
    followers = ", ".join(follower.phase.table for follower in job.followers)
    includes = f"including {followers}" if followers else ""
    progress = UnitProgress(table, queue.count_waiting_rows(), unit)
    progress.note = f"  {includes}".rstrip()
    outcomes: Counter[str] = Counter()
    has_warned = False

    summaries = _summaries(jobs, queue, sized, progress)
    # `remind` logs a progress line after a long silence, so that slow work does not look stuck.
    with repeat(progress.remind, REMIND_S), closing(summaries), ExitStack() as at_end:
        for its_costs in other_costs:
            at_end.callback(its_costs.save)
        for summary in summaries:
            costs_by_source[summary["source"]].add(job.phase.pool, summary)
            if summary["used"]["smaller_batches"] and not has_warned:
                logger.warning(f"  {table:<28} memory ran out: {ADVICE}")
                has_warned = True

            # The total was based on planned row counts, so correct it by the unit's actual count.
            expected_rows = queue.units[summary["number"]]["num_rows"]
            progress.total += summary["num_rows"] - expected_rows
            if sized.cpu_workers:
                progress.note = f"  {busy_fractions(costs.amounts, sized.resources)}"
            elif job.followers:
                progress.note = f"  {includes}: {slowest_step(costs)}"
            progress.num_failed += len(summary["errors"])
            progress.advance(summary["number"], summary["num_rows"])

            outcomes.update(_count_outcomes(summary))
            if jobs[summary["source"]] is job:
                yield summary

    counts = [f"{count:,} {outcome}" for outcome, count in outcomes.items() if count]
    advice = advise(costs.amounts, sized.resources)
    progress.close(", ".join(note for note in (*counts, includes, advice) if note))


def _count_outcomes(summary: Summary) -> dict[str, int]:
    """Return the rows of a unit that have an error, by the state that their samples get."""
    return {
        "failed": summary["num_failed"] - summary["num_rejections"],
        "rejected": summary["num_rejections"] - summary["num_not_packed"],
        "not packed": summary["num_not_packed"],
    }


def _summaries(
    jobs: Sequence[Job], queue: UnitQueue, sized: SizedPool, progress: UnitProgress
) -> Generator[Summary]:
    """Run the units, first in this process and then on Ray, and yield the summary of each."""
    job = jobs[0]  # Only GPUs have other jobs, and they always use Ray.
    # If an earlier run died in this phase, start Ray now. There, a crash only fails its row.
    has_crash_marker = start_ray_after_crash(job)
    if not uses_ray():
        yield from run_in_process(job, queue, sized, progress)
    if queue.waiting:  # `run_in_process` was skipped, or stopped as Ray is faster.
        start_ray()
        from nextscale.pipelines.engine.on_ray import run_on_ray  # Ray takes seconds to import.

        # A file may have many rows, and rows that have left this process have proven to be slow.
        is_slow = job.phase.lists_files or not sized.is_on_ray
        min_rows = 1 if is_slow else count_min_unit_rows(job.phase.all_operators)
        if not sized.is_on_ray:
            sized = job.phase.size_pool(is_needed=True)
        if sized.cpu_workers:
            units = queue.take_all(sized.cpu_workers, min_rows=sized.pool.batch_rows)
        else:
            units = queue.take_all(sized.workers if sized.is_adaptive else 1, min_rows)
        progress.expect_loading(min(sized.workers, len(units)))
        yield from run_on_ray(jobs, units, sized, progress)
    if has_crash_marker:
        job.storage.remove(crash_marker(job))
