"""Count the rows that a part has to compute, and write its file from units and reused rows.

These tasks run next to a phase's workers. They are idempotent, because Ray may retry them.
"""

from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.part_files import to_stored_form
from nextscale.infra.tables.image_keys import IMAGE_KEYS
from nextscale.infra.tables.records import Part
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.pool import count_failed
from nextscale.pipelines.engine.reuse import (
    Split,
    keeps_file,
    split_for_writing,
    split_part,
)
from nextscale.pipelines.engine.row_inputs import (
    INPUT_DIGEST,
    ROW_INPUTS,
    keeps_file_version,
    part_version,
    path_of,
    read_row_inputs,
    write_row_inputs,
)
from nextscale.pipelines.engine.unit_inputs import write_unit_inputs

# A process reads or compacts at most this many parts at once, which bounds its memory.
SIDE_TASKS = 4


class FinishedPart(NamedTuple):
    """A part of the new version, and what became of the rows that had failed before."""

    part: Part
    num_retried: int = 0
    num_recovered: int = 0
    num_precomputed: int = 0  # The number of rows from the pass of an earlier phase.


def count(job: Job, part: int) -> int | None:
    """Return how many rows of a part need computing, or None if its previous file can be kept.

    These rows may also be stored for the workers (see `unit_inputs`).
    """
    split = split_part(job, part)
    write_unit_inputs(job, part, split.rows)
    return None if keeps_file(job, part, split) else len(split.rows)


def describe_part(job: Job, part: int) -> FinishedPart:
    """Read the record of a part that is already written, from the file with its row digests."""
    inputs = read_row_inputs(job.storage, job.part_path(part))
    metadata = {name.decode(): value.decode() for name, value in inputs.schema.metadata.items()}
    return _describe(job, part, len(inputs), metadata)


def compact(job: Job, part: int, unit_rows: list[range]) -> FinishedPart:
    """Combine a part's unit files and reused rows into the part's file, and remove the units.

    ``unit_rows`` contains the rows of each unit, in any order.
    """
    row_digests_path = path_of(job.part_path(part))
    if job.storage.exists(row_digests_path):
        # The digests are written last. An earlier attempt therefore completed the part, and died
        # while it was removing the units.
        finished = describe_part(job, part)
    else:
        paths = sorted(job.unit_path(part, rows.start, len(rows)) for rows in unit_rows)
        finished = write_part(job, part, split_for_writing(job, part), job.read_units(paths))
    job.storage.remove(job.units(part))
    return finished


def write_part(job: Job, part: int, split: Split, computed: list[pa.Table]) -> FinishedPart:
    """Write a part's file from computed and reused rows, followed by the digests of its rows.

    A part is one Parquet file of the table. ``split`` lists the rows of the previous run, and marks
    which are reused and which failed rows were retried.
    """
    path = job.part_path(part)
    phase = job.phase
    storage = job.storage

    if split.precomputed:
        computed = [*computed, _take_precomputed(job, part, split.precomputed)]
    tables = [rows.select([*phase.schema.names, *ROW_INPUTS.names]) for rows in computed]
    # Add the reused rows. For a part without any rows, this gives an empty table with the schema.
    if len(split.old) or not tables:
        tables.append(job.read_old(split.old.filter(split.reused)))
    table = pa.concat_tables(tables).sort_by(phase.key)
    # A phase with `assign_ids` may write duplicate keys, because that hook resolves them later.
    is_unique = phase.assign_ids is None
    rows_digest = storage.write_part(path, table, phase.schema, phase.key, is_unique=is_unique)

    num_recovered = 0
    if len(split.retried):
        failed_keys = table.filter(pc.is_valid(table["error"]))[phase.key].combine_chunks()
        num_recovered = pc.sum(pc.invert(pc.is_in(split.retried, failed_keys))).as_py()
    metadata = {
        "version": _choose_version(job, part, rows_digest, table),
        "num_failed": str(count_failed(table)),
        "num_unread": str(_count_unread(job, table)),
        "num_retried": str(len(split.retried)),
        "num_recovered": str(num_recovered),
    }
    image_keys = phase.list_image_keys(storage, part, table, _group_reused(job, split))
    if image_keys is not None:
        table = table.append_column(IMAGE_KEYS, image_keys)
    # This file is written last, because it shows that the part is complete.
    write_row_inputs(storage, path, table, metadata)
    finished = _describe(job, part, len(table), metadata)
    return finished._replace(num_precomputed=len(split.precomputed or ()))


def _choose_version(job: Job, part: int, rows_digest: str, rows: pa.Table) -> str:
    """Return the version of a part, given its sorted rows with their `ROW_INPUTS`."""
    phase = job.phase
    earlier = job.file_versions.get(phase.input.part(part).origin)
    if earlier is not None:
        values = to_stored_form(rows, phase.schema, phase.key, is_unique=False)
        if keeps_file_version(job.storage, phase.table, earlier, values, rows):
            return earlier.version
    return part_version(rows_digest, rows)


def _group_reused(job: Job, split: Split) -> dict[str, pa.Table]:
    """Return the key and the number of the reused rows, by the path of their previous part."""
    reused = split.old.select([job.phase.key, "part", "row"]).filter(split.reused)
    parts = pc.unique(reused["part"]).to_pylist()
    return {job.old_path(part): reused.filter(pc.field("part") == part) for part in parts}


def _count_unread(job: Job, rows: pa.Table) -> int:
    if not count_failed(rows):
        return 0
    return int(pc.sum(job.phase.unread.mask(rows["error"])).as_py())


def _take_precomputed(job: Job, part: int, wanted: pa.Table) -> pa.Table:
    """Return the results for the rows of `Split.precomputed`, with both of their digests."""
    key = job.phase.key
    rows = job.read_precomputed(part, job.precomputed_schema.names)
    rows = rows.take(pc.index_in(wanted[key], rows[key].combine_chunks()))
    return rows.append_column(INPUT_DIGEST, wanted[INPUT_DIGEST])


def remove_precomputed(job: Job, part: int) -> None:
    """Remove the precomputed rows of a part that is finished."""
    for folder in job.precomputed_folders(part):
        job.storage.remove(folder)


def _describe(job: Job, part: int, num_rows: int, metadata: dict[str, str]) -> FinishedPart:
    """Build the record of a finished part from the metadata that `write_part` stores."""
    finished = Part(
        file=job.file(part),
        num_rows=num_rows,
        num_failed=int(metadata["num_failed"]),
        origin=job.phase.input.part(part).origin,
        fingerprint=job.phase.part_fingerprint(part),
        version=metadata["version"],
        num_unread=int(metadata.get("num_unread", 0)),
    )
    return FinishedPart(finished, int(metadata["num_retried"]), int(metadata["num_recovered"]))
