"""Load the rows of a unit in batches, and find those whose stored results are still valid."""

from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import WorkerError
from nextscale.infra.schema import ERROR_TYPE, FILE_HASH, PREVIOUS
from nextscale.infra.tables.accounting import USED
from nextscale.pipelines.engine.crashes import MAX_ROW_CRASHES, PIECES, check_crashed_rows
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.loader import open_loader
from nextscale.pipelines.engine.reuse import (
    OLD,
    PreviousRows,
    split_part,
)
from nextscale.pipelines.engine.row_inputs import (
    CONTENT_DIGEST,
    FILE_VERSION,
    INPUT_DIGEST,
    content_digests,
)
from nextscale.pipelines.engine.unit_inputs import read_unit_input
from nextscale.pipelines.engine.unit_types import Unit

MAX_BATCH_BYTES = 256 << 20  # Limits the total size of the image files in a batch.

Watch = Callable[[Hashable], AbstractContextManager[int]]
"""Encloses the work with a given key, and yields how often this work has crashed before."""


class Batch(NamedTuple):
    """Some rows of a unit, whose media are loaded."""

    num_rows: int  # The number of input rows.
    reused: list[pa.Table]  # The stored results that are still valid.
    changed: pa.Table  # The rows to compute.


class UnitReader:
    """Reads the units of a job. In a unit that has crashed, it isolates the rows that do so."""

    def __init__(self, job: Job, watch: Watch) -> None:
        self.job = job
        self.watch = watch
        self.loader = open_loader(job)
        # This caches the latest part's stored rows, with its number.
        self.previous: tuple[int, PreviousRows] | None = None

    def read(self, unit: Unit) -> Iterator[Batch]:
        """Yield the batches of a unit. The caller must compute each before it takes the next."""
        part = unit["part"]
        unit_rows = read_unit_input(self.job, unit)
        if unit_rows is None:
            unit_rows = self._previous_rows(part).split.rows.slice(unit["start"], unit["num_rows"])
        for rows, loaded in self._load(unit, unit_rows):
            reused, changed = self._find_changed(part, rows, loaded)
            if len(changed):
                changed = self.loader.complete(part, changed)
            yield Batch(len(rows), reused, changed)

    def _previous_rows(self, part: int) -> PreviousRows:
        """Return a part's rows to compute and their previous values. The last part is cached."""
        if self.previous is None or self.previous[0] != part:
            self.previous = part, PreviousRows(self.job, split_part(self.job, part))
        return self.previous[1]

    def _find_changed(
        self, part: int, rows: pa.Table, loaded: pa.Table
    ) -> tuple[list[pa.Table], pa.Table]:
        """Divide a batch into rows whose stored results can be reused, and rows to compute.

        ``rows`` is the batch without its media, and ``loaded`` is the batch with them. Returns
        ``([reused results], loaded rows to compute)``. The list is empty if nothing is reused.
        """
        is_file_list = self.job.phase.key not in rows.column_names
        if is_file_list:
            # Loading expands each file into any number of rows, and all of them are computed.
            return [], loaded.append_column(CONTENT_DIGEST, loaded[FILE_VERSION])

        # The content digest covers the media, while the input digest only covers the row and its
        # file's size and date. `OLD` is the index of the row's stored result, or null.
        if FILE_HASH in loaded.column_names:  # The loader has hashes instead of the files.
            new_digests = loaded[CONTENT_DIGEST]
        else:
            new_digests = content_digests(loaded, self.job.read_columns(loaded))
        loaded = set_column(loaded, INPUT_DIGEST, rows[INPUT_DIGEST])
        loaded = set_column(loaded, CONTENT_DIGEST, new_digests)
        if rows[OLD].null_count == len(rows) and not self.job.phase.reads_previous:
            return [], loaded  # New rows do not need the whole part.

        previous = self._previous_rows(part)
        old_digests = previous.split.old[CONTENT_DIGEST].take(rows[OLD])
        is_unchanged = pc.fill_null(pc.equal(old_digests, new_digests), False)
        if self.job.phase.reads_previous:
            loaded = loaded.append_column(PREVIOUS, previous.take(rows[OLD]).to_struct_array())
        if not pc.any(is_unchanged).as_py():
            return [], loaded

        # These files are newer but have the same content, so only their input digest changes.
        unchanged = rows.select([OLD, INPUT_DIGEST]).filter(is_unchanged)
        reused = set_column(previous.take(unchanged[OLD]), INPUT_DIGEST, unchanged[INPUT_DIGEST])
        return [reused], loaded.filter(pc.invert(is_unchanged))

    def _load(self, unit: Unit, unit_rows: pa.Table) -> Iterator[tuple[pa.Table, pa.Table]]:
        """Yield each batch of a unit as a pair: its input rows, and the rows with loaded media.

        From a remote store, the next batch is prefetched in a thread.
        """
        load = partial(self.loader.load, unit["part"])
        if not len(unit_rows):
            return
        batches = split_batches(unit_rows, unit["batch_rows"])
        if unit["is_watched"]:  # The unit has crashed a worker before.
            yield from self._load_watched(unit["number"], batches)
            return
        if not self.job.is_remote:
            # Reading local files ahead in a thread costs more than it saves: passing the
            # interpreter's lock between threads took 10% of the time.
            for rows in batches:
                yield rows, load(rows)
            return
        with ThreadPoolExecutor(1) as thread:
            prefetch = thread.submit(load, batches[0])
            for index, rows in enumerate(batches):
                loaded = prefetch.result()
                if index + 1 < len(batches):
                    prefetch = thread.submit(load, batches[index + 1])
                yield rows, loaded

    def _load_watched(
        self, number: int, batches: list[pa.Table]
    ) -> Iterator[tuple[pa.Table, pa.Table]]:
        """Yield the batches of unit ``number`` as `_load` does, while isolating rows that crash.

        A batch that crashed an earlier attempt is split into smaller batches. A single row that has
        crashed repeatedly is yielded with an error. Raises WorkerError if most rows crash.
        """
        phase = self.job.phase
        pending = list(reversed(batches))  # This is a stack with the next batch on top.
        num_done_rows = 0
        num_failed_rows = 0
        num_split_batches = 0
        while pending:
            rows = pending.pop()
            # The key identifies the batch across attempts. The caller computes the batch during the
            # `yield`, so `watch` also counts crashes in operators.
            with self.watch((number, num_done_rows, len(rows))) as num_crashes:
                if num_crashes and len(rows) > 1:
                    pieces = split_batches(rows, max(1, len(rows) // PIECES))
                    pending.extend(reversed(pieces))
                    num_split_batches += 1
                    continue
                if num_crashes < MAX_ROW_CRASHES:
                    yield rows, phase.input.load(self.job.storage, rows)
                else:
                    num_failed_rows += 1
                    check_crashed_rows(self.job, num_failed_rows, num_done_rows + 1)
                    yield self._load_failed(rows, num_crashes)
            num_done_rows += len(rows)
        # If batches crashed but no single row does, the batches needed too much memory.
        if num_split_batches and not num_failed_rows:
            USED["smaller_batches"] += 1

    def _load_failed(self, row: pa.Table, num_crashes: int) -> tuple[pa.Table, pa.Table]:
        """Give a row that crashes its worker an error, so that operators skip it.

        Returns the row before and after loading. Raises WorkerError if the crashes continue anyway.
        """
        phase = self.job.phase
        columns = row.column_names
        name_column = next(column for column in ("key", "uri", phase.key) if column in columns)
        name = row[name_column][0]
        if num_crashes >= 2 * MAX_ROW_CRASHES:
            raise WorkerError(
                f"phase {phase.table}: workers die on {name} even as a failed row: check that the "
                "models start, and that custom operators skip rows that have an `error`"
            )
        message = f"{name} ends its process: native code crashes, or it needs too much memory"
        error = {"stage": "worker", "type": "crashed", "message": message}
        # Only inputs that have an error column, or that list files, handle errors in `load`.
        is_file_list = phase.key not in columns
        if "error" in columns or is_file_list:
            row = set_column(row, "error", pa.array([error], ERROR_TYPE))
        loaded = phase.input.load(self.job.storage, row)
        return row, set_column(loaded, "error", pa.array([error] * len(loaded), ERROR_TYPE))


def set_column(table: pa.Table, name: str, values: pa.Array) -> pa.Table:
    """Return the table with the column replaced, or appended if it does not exist."""
    if name in table.column_names:
        return table.set_column(table.column_names.index(name), name, values)
    return table.append_column(name, values)


def split_batches(table: pa.Table, rows: int) -> list[pa.Table]:
    """Return batches of at most ``rows`` rows, or fewer if their images are large files."""
    sizes = [0] * len(table)
    if {"media", "length"} <= {*table.column_names}:
        is_image = pc.equal(table["media"], "image")
        sizes = pc.fill_null(pc.if_else(is_image, table["length"], 0), 0).to_pylist()

    starts = [0]
    batch_bytes = 0
    for row, row_bytes in enumerate(sizes):
        batch_bytes += row_bytes
        rows_in_batch = row - starts[-1]
        if rows_in_batch == rows or (batch_bytes > MAX_BATCH_BYTES and rows_in_batch > 0):
            starts.append(row)
            batch_bytes = row_bytes
    return [table.slice(start, end - start) for start, end in pairwise([*starts, len(table)])]
