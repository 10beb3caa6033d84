"""Compute the units of a phase in the calling process, with the code of Ray's workers.

A row may end this process. A marker in the table's folder shows that to the next run, which uses
Ray's workers, where such a row only fails.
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
    """Run units in order and yield their summaries, until ``num_workers`` on Ray would be faster.

    Raises ConfigError if units remain when the budget is used.
    """
    rows_left, started_s = sum(unit["num_rows"] for unit in units), time.monotonic()
    # A copy, because operators may keep their models, which must not stay or travel to Ray.
    worker = UnitWorker(replace(job, phase=copy.deepcopy(job.phase)), progress.advance)
    with worker.settings, _marked(job):
        for num_done, unit in enumerate(units, 1):
            allowance.start_round(1)
            before_s = time.monotonic()
            try:
                [summary] = worker.run_unit(pa.Table.from_pylist([unit])).to_pylist()
            except PluginError as error:
                raise with_reproduction(error) from error.__cause__
            now_s, rows_left = time.monotonic(), rows_left - unit["num_rows"]
            yield summary
            left_s = (now_s - before_s) / unit["num_rows"] * rows_left
            if is_ray_faster(now_s - started_s, left_s, min(num_workers, len(units) - num_done)):
                return


def start_ray_after_crash(job: Job) -> bool:
    """Start Ray if an earlier process has died while it computed the job, and return whether."""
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
    """Return the file that exists while this process computes units."""
    return f"{job.phase.table}/_units/in-process-{job.phase.row_spec[:12]}"


@contextmanager
def _marked(job: Job) -> Iterator[None]:
    job.storage.write(crash_marker(job), b"")
    try:
        yield
    finally:  # also after Ctrl-C and errors, which are not crashes
        with suppress(*client_errors(job.storage.root)):  # it must not hide another error
            job.storage.remove(crash_marker(job))
