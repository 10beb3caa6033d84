"""Compute the units of a phase in the calling process, with the same code as Ray's workers.

The process uses a copy of the operators and the thread limits of one worker, and restores its
settings after the phase.

A row that crashes the process kills the command. A marker file then remains in the table's
``_units`` folder, and the next run computes this phase on Ray, where only the row fails. Ctrl-C and
exceptions remove the marker.
"""

import copy
import logging
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

import pyarrow as pa

from nextscale.infra.errors import PluginError
from nextscale.infra.store.storage import client_errors
from nextscale.pipelines.engine.budget import Allowance
from nextscale.pipelines.engine.progress import UnitProgress
from nextscale.pipelines.engine.reuse import Job
from nextscale.pipelines.engine.session import is_ray_faster, start_ray, uses_ray
from nextscale.pipelines.engine.workers import (
    Summary,
    Units,
    UnitWorker,
    with_reproduction,
)

logger = logging.getLogger(__name__)


def run_in_process(
    job: Job, units: Units, num_workers: int, allowance: Allowance, progress: UnitProgress
) -> Generator[Summary, None, None]:
    """Run units in order and yield their summaries. Stop early once Ray would be faster.

    Args:
        job: The phase and its workspace.
        units: The units to compute. The caller sends the unfinished ones to Ray.
        num_workers: How many workers Ray could run in parallel.
        allowance: Checks the budget before each unit.
        progress: Receives the number of finished rows after each batch.

    Raises:
        ConfigError: If the budget is spent while units remain.
    """
    rows_left = sum(unit["num_rows"] for unit in units)
    started_s = time.monotonic()
    # Operators may keep their models, which must not outlive the phase or be pickled for Ray.
    local_job = replace(job, phase=copy.deepcopy(job.phase))
    worker = UnitWorker(local_job, progress.advance)

    # The worker has limited this process's threads. Leaving `worker.settings` restores them.
    with worker.settings, _hold_crash_marker(job):
        for num_done, unit in enumerate(units, 1):
            allowance.start_round(num_workers=1)
            unit_started_s = time.monotonic()
            try:
                [summary] = worker.run_unit(pa.Table.from_pylist([unit])).to_pylist()
            except PluginError as error:
                # Add the command that reproduces the failure to the message.
                raise with_reproduction(error) from error.__cause__
            now_s = time.monotonic()
            yield summary

            rows_left -= unit["num_rows"]
            seconds_per_row = (now_s - unit_started_s) / unit["num_rows"]
            usable_workers = min(num_workers, len(units) - num_done)
            if is_ray_faster(now_s - started_s, seconds_per_row * rows_left, usable_workers):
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
def _hold_crash_marker(job: Job) -> Iterator[None]:
    """Keep a marker file while the block runs, so that the next run can detect a crash."""
    job.storage.write(crash_marker(job), b"")
    try:
        yield
    finally:  # Ctrl-C and exceptions are not crashes.
        with suppress(*client_errors(job.storage.root)):  # Do not hide the block's own error.
            job.storage.remove(crash_marker(job))
