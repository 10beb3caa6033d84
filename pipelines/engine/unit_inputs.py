"""The input rows of a part's units in small files, so that a worker only reads its own rows.

Finding the rows to compute takes half a second for a large part (`reuse.split_part`), and a cluster
sends the units of one part to hundreds of workers. The task that counts the rows therefore stores
them. The files are only a cache, and are removed with the units. They belong to one run, because
their rows may contain the numbers of parts, which change if another source grows.
"""

import uuid
from dataclasses import replace

import pyarrow as pa

from nextscale.infra.store.part_files import SUFFIX
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.unit_types import Unit

FILE_ROWS = 2048


def with_unit_inputs(job: Job) -> Job:
    """Return a job that stores the inputs of its units. A single process would gain nothing."""
    return replace(job, inputs_name=uuid.uuid4().hex)


def write_unit_inputs(job: Job, part: int, rows: pa.Table) -> None:
    """Store the rows that a part has to compute, if they form several units."""
    if not job.inputs_name or len(rows) <= job.phase.pool.max_unit_rows:
        return
    # A takedown finds these files by their sample ids. Rows without one are cheap to list.
    if "sample_id" not in rows.column_names:
        return
    for number, start in enumerate(range(0, len(rows), FILE_ROWS)):
        job.storage.write_rows(_path(job, part, number), rows.slice(start, FILE_ROWS))


def read_unit_input(job: Job, unit: Unit) -> pa.Table | None:
    """Return a unit's rows of `Split.rows`, or None if they are not stored."""
    if not job.inputs_name or unit["is_only"]:
        return None
    first_file, start = divmod(unit["start"], FILE_ROWS)
    last_file = (unit["start"] + unit["num_rows"] - 1) // FILE_ROWS
    paths = [_path(job, unit["part"], number) for number in range(first_file, last_file + 1)]
    try:
        tables = [job.storage.read_table(path) for path in paths]
    except FileNotFoundError:
        return None
    return pa.concat_tables(tables).slice(start, unit["num_rows"])


def _path(job: Job, part: int, number: int) -> str:
    return f"{job.units(part)}/inputs-{job.inputs_name}/{number:06d}{SUFFIX}"
