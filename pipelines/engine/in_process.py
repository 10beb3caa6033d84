"""Compute the units of a phase in the calling process, with the same code as Ray's workers.

The process uses a copy of the operators and the thread limits of one worker, and restores its
settings after the phase. Large networks use the other cores through `batch_threads`, which needs no
startup time and no further copy of the weights. The first units are small, and their times show
whether Ray's workers would be faster.

A row that crashes the process kills the command. A marker file then remains in the table's
``_units`` folder, and the next run computes this phase on Ray, where only the row fails. Ctrl-C and
exceptions remove the marker.
"""

import copy
import logging
import math
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from nextscale.infra.errors import PluginError
from nextscale.infra.networks.batch_threads import BatchThreads, use_batch_threads
from nextscale.infra.networks.memory import release_models
from nextscale.infra.store.storage import client_errors
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.progress import UnitProgress
from nextscale.pipelines.engine.session import is_ray_faster, local_cpus, start_ray, uses_ray
from nextscale.pipelines.engine.sizing import (
    SizedPool,
    estimate_worker_gb,
    sum_model_gb,
    usable_local_gb,
)
from nextscale.pipelines.engine.unit_types import Summary
from nextscale.pipelines.engine.units import UnitQueue
from nextscale.pipelines.engine.workers import (
    UnitWorker,
    with_reproduction,
)

logger = logging.getLogger(__name__)

FIRST_UNIT_ROWS = 1  # Nothing is known about the speed before the first unit.
UNIT_GROWTH = 8  # Units grow by at most this factor, because the first rows may be unusually quick.
UNIT_S = 10.0  # Later units have the rows for about this many seconds.
ROWS_PER_THREAD = 8  # Threads wait for each other at the end of a unit, so each needs several rows.
MAX_LOADING_S = 60.0  # If the first unit takes longer, its rows are slow and not only its imports.


def run_in_process(
    job: Job, queue: UnitQueue, sized: SizedPool, progress: UnitProgress
) -> Generator[Summary]:
    """Run units in order and yield their summaries. Stop early once Ray would be faster.

    Args:
        job: The phase and its workspace.
        queue: The units to compute. The caller sends the remaining ones to Ray.
        sized: How many workers the cores of this machine allow.
        progress: Receives the number of finished rows after each batch.
    """
    progress.expect_loading(num_workers=1)
    try:
        with hold_crash_marker(job):
            yield from _run_units(job, queue, sized, progress)
    finally:
        if sum_model_gb(job.phase.all_operators):
            release_models()


def _run_units(
    job: Job, queue: UnitQueue, sized: SizedPool, progress: UnitProgress
) -> Iterator[Summary]:
    """Compute units for `run_in_process`, with a worker that does not outlive this function."""
    pool = job.phase.pool
    worker_gb = estimate_worker_gb(pool, job.phase.all_operators)
    spare_gb = max(0.0, usable_local_gb() - worker_gb)
    has_large_models = sum_model_gb(job.phase.all_operators) > 0
    max_threads = 1
    max_rows = pool.max_unit_rows
    if sized.is_adaptive:
        max_threads = min(sized.workers, local_cpus(), pool.batch_rows, pool.max_unit_rows)
        max_rows = FIRST_UNIT_ROWS

    rows_left = queue.count_waiting_rows()
    started_s = time.monotonic()
    # Operators may keep their models, which must not outlive the phase or be pickled for Ray.
    local_job = replace(job, phase=copy.deepcopy(job.phase))
    worker = UnitWorker(local_job, progress.advance)

    # The worker has limited this process's threads. Leaving `worker.settings` restores them.
    with worker.settings:
        while queue.waiting:
            if has_large_models:
                max_rows += max_rows % 2  # The encoder would pad an odd number of rows.
            unit = queue.take(max_rows)
            threads = BatchThreads(max_threads, spare_gb)
            unit_started_s = time.monotonic()
            try:
                with use_batch_threads(threads):
                    summary = worker.run_unit(unit)
            except PluginError as error:
                # Add the command that reproduces the failure to the message.
                raise with_reproduction(error) from error.__cause__
            now_s = time.monotonic()
            yield summary

            # Estimate the seconds per row in this process, and in one of Ray's workers.
            serial_s = max(1e-9, now_s - unit_started_s - threads.wall_s)
            row_s = (serial_s + threads.balanced_s) / unit["num_rows"]
            worker_row_s = (serial_s + threads.busy_s) / unit["num_rows"]
            rows_left -= unit["num_rows"]

            num_workers = min(sized.workers, len(queue.waiting))
            if sized.is_adaptive:
                num_workers = min(sized.workers, rows_left, 1 + int(spare_gb / worker_gb))
                max_rows = min(UNIT_GROWTH * max_rows, math.ceil(UNIT_S / row_s))
                if threads.balanced_s > serial_s:
                    max_rows = max(max_rows, ROWS_PER_THREAD * max_threads)
                if summary["is_first"] and now_s - started_s < MAX_LOADING_S:
                    continue
            speedup = num_workers * row_s / worker_row_s
            if is_ray_faster(now_s - started_s, row_s * rows_left, speedup):
                return


def start_ray_after_crash(job: Job) -> bool:
    """Return whether an earlier run died while computing this phase, and start Ray if so."""
    if not job.storage.exists(crash_marker(job)):
        return False
    if not uses_ray():
        logger.warning(
            f"  {job.phase.table:<28} the last run was killed here: continuing in Ray's workers, "
            "where a row that ends its process only fails"
        )
        start_ray()
    return True


def crash_marker(job: Job) -> str:
    """Return the path of a file that exists during in-process work, and remains after a crash."""
    return f"{job.phase.table}/_units/in-process-{job.phase.row_spec[:12]}"


@contextmanager
def hold_crash_marker(job: Job) -> Iterator[None]:
    """Keep a marker file while the block runs, so that the next run can detect a crash."""
    job.storage.write(crash_marker(job), b"")
    try:
        yield
    finally:  # Ctrl-C and exceptions are not crashes.
        with suppress(*client_errors(job.storage.root)):  # Do not hide the block's own error.
            job.storage.remove(crash_marker(job))
