"""The code that runs in a phase's workers: compute units, and combine them into parts.

A *unit* is a few hundred rows of one part. A worker loads its rows in batches, runs the operators,
and writes the result to a file. When all units of a part are written, `compact` combines them with
the reused rows into the part's file.

Everything here is idempotent, because Ray may retry it at any time. Files appear atomically, and
always under the same names.
"""

import os
import pickle
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import PluginError, WorkerError
from nextscale.infra.networks.memory import is_out_of_memory, limit_batch_rows, max_batch_rows
from nextscale.infra.schema import ERROR_TYPE, PREVIOUS
from nextscale.infra.store.part_files import encode_part
from nextscale.infra.tables.accounting import USED, USES, take_used
from nextscale.infra.tables.records import Part
from nextscale.operators.vlm.stored_answers import use_answers
from nextscale.pipelines.engine.crashes import MAX_ROW_CRASHES, PIECES, check_crashed_rows
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.one_pass import FollowerWorker
from nextscale.pipelines.engine.operator_times import MEASURED, TIMES_TYPE
from nextscale.pipelines.engine.pool import Retry, count_failed
from nextscale.pipelines.engine.questions import read_spans, with_answers
from nextscale.pipelines.engine.reuse import (
    OLD,
    PreviousRows,
    Split,
    keeps_file,
    split_for_writing,
    split_part,
)
from nextscale.pipelines.engine.row_inputs import (
    CONTENT_DIGEST,
    FILE_VERSION,
    INPUT_DIGEST,
    ROW_INPUTS,
    content_digests,
    part_version,
    path_of,
    read_row_inputs,
    write_row_inputs,
)
from nextscale.pipelines.engine.stages import Stages, split_stages
from nextscale.pipelines.engine.threads import limit_threads
from nextscale.pipelines.engine.unit_inputs import read_unit_input, write_unit_inputs

# Tasks are kept short, because a lost node repeats its tasks and summaries only arrive at the end.
MAX_TASK_S = 300.0
MAX_BATCH_BYTES = 256 << 20  # Limits the total size of the image files in a batch.
# The fields of `Work` that are copied to a unit's summary.
_SUMMARY_FIELDS = ("num_rows", "is_first", "is_postponed", "device_s", "waited_s")
ADVICE = "continuing with smaller batches. Lower `batch_rows` or `workers` of its pool"
# A process reads or compacts at most this many parts at once, which bounds its memory.
SIDE_TASKS = 4

Units = list[dict[str, Any]]
"""Descriptions of units, each with the following keys.

number: The unit's index in this run of the phase.
source: The index of its job. It is 0, except for the units of `PhaseSpec.other_sources`.
part: The number of its part.
start: Its first row, among the part's rows to compute.
num_rows: The number of its input rows.
is_only: Whether it is the only unit of its part.
batch_rows: The batch size, which may be reduced after crashes.
is_watched: Whether it has crashed before, so that each batch is tracked. Only Ray sets it.
"""
Summary = dict[str, Any]  # A unit with its costs and errors, as `UnitWorker.finish` returns it.


class FinishedPart(NamedTuple):
    """A part of the new version, and what became of the rows that had failed before."""

    part: Part
    num_retried: int = 0
    num_recovered: int = 0
    num_precomputed: int = 0  # The number of rows from the pass of an earlier phase.


@dataclass
class Work:
    """A unit on its way through the stages, with what it has cost so far."""

    unit: dict[str, Any]
    num_rows: int = 0  # The number of input rows that have been loaded.
    reused: list[pa.Table] = field(default_factory=list)  # Stored rows that are still valid.
    computed: list[pa.Table] = field(default_factory=list)  # The output of the latest stage.
    # The same output for each follower, by its index.
    precomputed: dict[int, list[pa.Table]] = field(default_factory=lambda: defaultdict(list))
    # For each batch: the number of computed rows, the seconds to load, and the seconds to compute.
    batches: list[list[float]] = field(default_factory=list)
    is_first: bool = False  # Whether this is its worker's first unit, which loads the models.
    is_postponed: bool = False  # Whether the unit is skipped for now, because its task has crashed.
    device_s: float = 0.0  # The seconds spent in the GPU stage.
    waited_s: float = 0.0  # The seconds that the GPU worker was idle before this unit.
    used: Counter[str] = field(default_factory=Counter)  # Other resources, as listed in `USES`.
    operator_times: list[dict[str, Any]] = field(default_factory=list)  # See `TIMES_TYPE`.


class UnitWorker:
    """Runs units through the operators of a phase, whose weights it loads once.

    `run_units` runs all stages. With GPUs, three workers call `prepare`, `infer` and `finish`.

    Args:
        job: The phase and its workspace.
        report: Receives a unit's number and its count of finished rows after each batch.
        watch: Returns a context manager that encloses the work with a given key, and yields how
            often this work has crashed before.
    """

    def __init__(
        self,
        job: Job,
        report: Callable[[int, int], None] | None = None,
        watch: Callable[[Hashable], AbstractContextManager[int]] = lambda _: nullcontext(0),
    ) -> None:
        self.job = job
        self.pool = job.phase.pool
        self.report = report
        self.watch = watch
        self.stages = split_stages(job.phase.operators, job.phase.account)
        output_fields = [column.remove_metadata() for column in job.phase.schema]
        self.schema = pa.schema([*output_fields, *ROW_INPUTS])
        self.followers = list(map(FollowerWorker, job.phase.followers, job.followers))
        self.num_batches = 0
        self._idle_since_s: float | None = None
        self.answers = job.open_answers()

        # These cache the latest part's stored rows and answers of servers, each with its number.
        self.previous: tuple[int, PreviousRows] | None = None
        self.spans: tuple[int, pa.Table] | None = None

        limit_batch_rows(sys.maxsize)  # An earlier phase may have lowered the limit.
        # Closing `settings` restores the thread counts and the batch limit of the process.
        self.settings = limit_threads(max(1, int(self.pool.num_cpus)))
        self.settings.callback(limit_batch_rows, sys.maxsize)

    def run_units(self, units: pa.Table) -> pa.Table:
        """The main loop of a worker: compute the units of a task, and return their summaries.

        It ends after `MAX_TASK_S`. The driver then sends the remaining units again.
        """
        summaries = []
        deadline_s = time.monotonic() + MAX_TASK_S
        for number in range(len(units)):
            summaries.append(self.run_unit(units.slice(number, 1)))
            if time.monotonic() >= deadline_s:
                break
        return pa.concat_tables(summaries)

    def run_unit(self, unit: pa.Table) -> pa.Table:
        """Run all stages for a unit, write its rows, and return its summary.

        Both ``unit`` (see `Units`) and the summary are tables with one row.
        """
        work = self.compute(unit.to_pylist()[0])
        return self.finish(work, is_complete=True)

    def compute(self, unit: dict[str, Any]) -> Work:
        """Load a unit and run all operators on it, without writing the result."""

        work = Work(unit)

        def run(batch: pa.Table) -> pa.Table:
            batch, follower_batches = self._run_first_stage(unit, batch)
            batch = self.stages.run((*self.stages.device, *self.stages.after), batch)
            USED["images"] += _count_images(batch)
            for index, rows in follower_batches.items():
                follower = self.followers[index]
                rows = follower.stages.run(follower.stages.operators, rows)
                work.precomputed[index].append(self._to_output_rows(rows, follower.schema))
            return self._to_output_rows(batch, self.schema)

        return self._process_batches(work, run, self.report)

    def prepare(self, unit: dict[str, Any]) -> Work:
        """Run the first stage: load a unit on a CPU, and convert it to the models' inputs."""
        work = Work(unit)

        def run(batch: pa.Table) -> pa.Table:
            batch, follower_batches = self._run_first_stage(unit, batch)
            USED["images"] += _count_images(batch)
            for index, rows in follower_batches.items():
                follower = self.followers[index]
                rows = follower.stages.run(follower.stages.before, rows)
                rows = follower.stages.preprocess(rows, follower.schema.names)
                work.precomputed[index].append(rows)
            return self.stages.preprocess(batch, self.schema.names)

        self._process_batches(work, run)
        if work.computed and not self.stages.device:
            # These rows only pass through the GPU's thread, which takes time for each chunk.
            work.computed = [pa.concat_tables(work.computed).combine_chunks()]
        return work

    def _run_first_stage(
        self, unit: dict[str, Any], loaded: pa.Table
    ) -> tuple[pa.Table, dict[int, pa.Table]]:
        """Return a batch after `Stages.before`, and the decoded rows that each follower needs."""
        decoded = self.stages.run(self.stages.before[:1], loaded)
        batch = self.stages.run(self.stages.before[1:], decoded)
        if unit.get("is_watched"):  # The crash of a follower must not fail a row of this table.
            return batch, {}
        follower_batches = {}
        for index, follower in enumerate(self.followers):
            rows = follower.select_rows(unit["part"], loaded, decoded, batch)
            if len(rows):
                follower_batches[index] = rows
        return batch, follower_batches

    def infer(self, works: list[Work]) -> None:
        """Run the second stage: apply the GPU operators, and update the ``works`` in place."""
        started_s = time.perf_counter()
        self._infer_together(works)
        ended_s = time.perf_counter()
        for work in works:
            work.device_s = (ended_s - started_s) / len(works)
        # The idle time since the previous call is counted once, for the first unit.
        works[0].waited_s = started_s - (self._idle_since_s or started_s)
        self._idle_since_s = ended_s

    def _infer_together(self, works: list[Work]) -> None:
        """Run the GPU operators in batches that span the units, and replace each ``computed``."""
        with self._track_usage(works[0]):
            for index, follower in enumerate(self.followers):
                self._infer_tables(follower.stages, [work.precomputed[index] for work in works])
            # Units that run together fill only one batch, so they need no progress report.
            number = works[0].unit["number"] if len(works) == 1 else None
            self._infer_tables(self.stages, [work.computed for work in works], number)

    def _infer_tables(
        self, stages: Stages, tables_by_unit: list[list[pa.Table]], reported_unit: int | None = None
    ) -> None:
        """Replace the prepared tables of each unit by the output of the GPU operators, in place."""
        tables = [table for unit_tables in tables_by_unit for table in unit_tables]
        if not tables or not stages.device:
            return

        inferred = []
        for batch in split_batches(pa.concat_tables(tables), self.pool.device_rows):
            inferred.append(self._run_within_memory(stages.infer, batch))
            if self.report and reported_unit is not None:
                self.report(reported_unit, sum(map(len, inferred)))
        rows = pa.concat_tables(inferred)

        for unit_tables in tables_by_unit:
            num_rows = sum(map(len, unit_tables))
            # `take` copies the rows. A slice would be pickled with the rows of all units.
            indices = pa.array(range(num_rows), pa.int64())
            unit_tables[:] = [rows.take(indices)] if num_rows else []
            rows = rows.slice(num_rows)

    def finish(self, work: Work, is_complete: bool = False) -> pa.Table:
        """Run the last stage: apply the remaining operators, and write the unit's rows.

        ``is_complete`` means that all operators have already run. Returns the summary, a table with
        one row that contains the unit's description, costs and errors.
        """
        started_s = time.perf_counter()
        unit = work.unit
        with self._track_usage(work):
            # Followers are written first, because a resumed run skips a unit that has a file.
            for index, tables in work.precomputed.items():
                follower = self.followers[index]
                if not is_complete:
                    tables = self._run_last_stage(follower.stages, follower.schema, tables)
                follower.write(self.job.phase.part_fingerprint(unit["part"]), unit["start"], tables)

            tables = work.computed
            if not is_complete:
                tables = self._run_last_stage(self.stages, self.schema, tables)
            rows = pa.concat_tables([self.schema.empty_table(), *work.reused, *tables])
            # A postponed unit has crashed and will be sent again, so nothing is written for it.
            pickled_part = None if work.is_postponed else self._write(unit, rows)

        costs = {
            **{name: [getattr(work, name)] for name in _SUMMARY_FIELDS},
            "num_failed": [count_failed(rows)],
            "batches": pa.array([work.batches], pa.list_(pa.list_(pa.float64()))),
            "write_s": [time.perf_counter() - started_s],
            "finished": pa.array([pickled_part], pa.binary()),
            "errors": pa.array([_list_errors(rows)], pa.list_(ERROR_TYPE)),
            "used": [{name: float(work.used[name]) for name in USES}],
            "operator_times": pa.array([work.operator_times], TIMES_TYPE),
        }
        return pa.table({name: [value] for name, value in unit.items()} | costs)

    def _run_last_stage(
        self, stages: Stages, schema: pa.Schema, inferred: list[pa.Table]
    ) -> list[pa.Table]:
        """Apply `Stages.after` to the output of the GPU stage, and return the rows to store."""
        run = partial(stages.run, stages.after)
        tables = []
        for table in inferred:
            for batch in split_batches(table, self.pool.batch_rows):
                tables.append(self._to_output_rows(self._run_within_memory(run, batch), schema))
        return tables

    @contextmanager
    def _track_usage(self, work: Work) -> Iterator[None]:
        """Charge the block's resource usage to a unit, and add a debug command to its errors."""
        started_cpu_s = _cpu_time()
        MEASURED.take()  # An interrupted unit may have left its times.
        try:
            yield
        except Exception as error:
            table = self.job.phase.table
            unit = f"{work.unit['part']}:{work.unit['start']}"
            error.add_note(f"Reproduce it with: nextscale workspace debug RECIPE {table} {unit}")
            raise
        USED["cpu_s"] += _cpu_time() - started_cpu_s
        work.used.update(take_used())
        work.operator_times += MEASURED.take().to_rows()

    def _with_answers(self, part: int, batch: pa.Table) -> pa.Table:
        """Add the answers that servers have given before the phase. The last part is cached."""
        if not any(operator.asks_server for operator in self.job.phase.operators):
            return batch
        if self.spans is None or self.spans[0] != part:
            self.spans = part, read_spans(self.job, part)
        return with_answers(batch, self.spans[1])

    def _previous_rows(self, part: int) -> PreviousRows:
        """Return a part's rows to compute and their previous values. The last part is cached."""
        if self.previous is None or self.previous[0] != part:
            self.previous = part, PreviousRows(self.job, split_part(self.job, part))
        return self.previous[1]

    def _write(self, unit: dict[str, Any], rows: pa.Table) -> bytes | None:
        """Write the rows of a unit to the unit's file, and return None.

        If the part has no other unit, write the part instead, and return its pickled
        `FinishedPart`.
        """
        job = self.job
        part = unit["part"]
        if unit["is_only"]:
            split = split_for_writing(job, part)
            return pickle.dumps(_write_part(job, part, split, [rows]))

        schema = pa.schema([*job.phase.schema, *ROW_INPUTS])
        data = encode_part(rows, schema, job.phase.key, is_unique=job.phase.assign_ids is None)
        job.storage.write(job.unit_path(part, unit["start"], unit["num_rows"]), data)
        return None

    def _process_batches(
        self,
        work: Work,
        run: Callable[[pa.Table], pa.Table],
        report: Callable[[int, int], None] | None = None,
    ) -> Work:
        """Load the batches of a unit, and pass the rows that cannot be reused to ``run``.

        The result contains the reused rows, the outputs of ``run`` and the timings. After each
        batch, ``report`` receives the unit's number and its count of finished rows.
        """
        unit = work.unit
        work.is_first = not self.num_batches
        batch_started_s = time.perf_counter()
        with self._track_usage(work):
            unit_rows = read_unit_input(self.job, unit)
            if unit_rows is None:
                all_rows = self._previous_rows(unit["part"]).split.rows
                unit_rows = all_rows.slice(unit["start"], unit["num_rows"])
            for rows, loaded in self._load(unit, unit_rows):
                loaded_s = time.perf_counter()
                reused, changed = self._find_changed(unit["part"], rows, loaded)
                work.reused += reused
                if len(changed):
                    changed = self._with_answers(unit["part"], changed)
                    work.computed.append(self._run_within_memory(run, changed))
                computed_s = time.perf_counter()

                load_s = loaded_s - batch_started_s
                operators_s = computed_s - loaded_s
                work.batches.append([len(changed), load_s, operators_s])
                work.num_rows += len(rows)
                batch_started_s = computed_s
                if report:
                    report(unit["number"], work.num_rows)
        self.num_batches += len(work.batches)
        return work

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
        new_digests = content_digests(loaded, self.job.read_columns(loaded))
        loaded = _set_column(loaded, INPUT_DIGEST, rows[INPUT_DIGEST])
        loaded = _set_column(loaded, CONTENT_DIGEST, new_digests)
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
        reused = _set_column(previous.take(unchanged[OLD]), INPUT_DIGEST, unchanged[INPUT_DIGEST])
        return [reused], loaded.filter(pc.invert(is_unchanged))

    def _run_within_memory(self, run: Callable[[pa.Table], pa.Table], batch: pa.Table) -> pa.Table:
        """Return ``run(batch)``. Whenever memory runs out, halve the batch size and continue."""
        tables: list[pa.Table] = []
        num_done = 0
        while num_done < len(batch):
            rows = batch.slice(num_done, max_batch_rows())
            try:
                with use_answers(self.answers):
                    tables.append(run(rows))
                num_done += len(rows)
                continue
            except (MemoryError, RuntimeError) as error:
                if len(rows) < 2 or not is_out_of_memory(error):
                    raise
            # This is outside the handler, because the exception keeps the operator's memory alive.
            limit_batch_rows(len(rows) // 2)
            USED["smaller_batches"] += 1
        return pa.concat_tables(tables)

    def _to_output_rows(self, batch: pa.Table, schema: pa.Schema) -> pa.Table:
        """Reduce a fully processed batch to the table's columns, and count its document tokens."""
        if self.job.phase.key == "doc_id" and "num_tokens" in batch.column_names:
            USED["tokens"] += pc.sum(batch["num_tokens"]).as_py() or 0
        return batch.select(schema.names).cast(schema)

    def _load(
        self, unit: dict[str, Any], unit_rows: pa.Table
    ) -> Iterator[tuple[pa.Table, pa.Table]]:
        """Yield each batch of a unit as a pair: its input rows, and the rows with loaded media.

        From a remote store, the next batch is prefetched in a thread.
        """
        phase = self.job.phase
        storage = self.job.storage
        if not len(unit_rows):
            return
        batches = split_batches(unit_rows, unit["batch_rows"])
        if unit.get("is_watched"):  # The unit has crashed a worker before.
            yield from self._load_watched(unit["number"], batches)
            return
        if not self.job.is_remote:
            # Reading local files ahead in a thread costs more than it saves: passing the
            # interpreter's lock between threads took 10% of the time.
            for rows in batches:
                yield rows, phase.input.load(storage, rows)
            return
        with ThreadPoolExecutor(1) as thread:
            prefetch = thread.submit(phase.input.load, storage, batches[0])
            for index, rows in enumerate(batches):
                loaded = prefetch.result()
                if index + 1 < len(batches):
                    prefetch = thread.submit(phase.input.load, storage, batches[index + 1])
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
            row = _set_column(row, "error", pa.array([error], ERROR_TYPE))
        loaded = phase.input.load(self.job.storage, row)
        return row, _set_column(loaded, "error", pa.array([error] * len(loaded), ERROR_TYPE))


def _set_column(table: pa.Table, name: str, values: pa.Array) -> pa.Table:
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


def _count_images(batch: pa.Table) -> int:
    """Return the number of images that the operators of a batch have read or written."""
    if "image" in batch.column_names:
        return len(batch) - batch["image"].null_count
    for name in ("frames", "page_images"):
        if name in batch.column_names:
            return pc.sum(pc.list_value_length(batch[name])).as_py() or 0
    if "segments" in batch.column_names:
        kinds = pc.struct_field(pc.list_flatten(batch["segments"]), "kind")
        return pc.sum(pc.equal(kinds, "image")).as_py() or 0
    return 0


def _cpu_time() -> float:
    """Return the CPU seconds of this process, and of its children that have ended."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def _list_errors(table: pa.Table) -> list[dict[str, str]]:
    """Return the errors of failed rows, leaving out rejections and repeated keys."""
    if not count_failed(table):
        return []
    errors: list[dict[str, str]] = table["error"].filter(Retry().mask(table["error"])).to_pylist()
    return errors


def with_reproduction(error: PluginError) -> PluginError:
    """Return the error of a unit as one line, which ends with the command that reproduces it."""
    notes = [note for note in getattr(error, "__notes__", ()) if note.startswith("Reproduce")]
    message = str(error).partition("\n")[0]  # Ray appends lines about its retries.
    return PluginError(". ".join([message, *notes]))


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
        finished = _write_part(job, part, split_for_writing(job, part), job.read_units(paths))
    job.storage.remove(job.units(part))
    return finished


def _write_part(job: Job, part: int, split: Split, computed: list[pa.Table]) -> FinishedPart:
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
    file_digest = storage.write_part(path, table, phase.schema, phase.key, is_unique=is_unique)

    num_recovered = 0
    if len(split.retried):
        failed_keys = table.filter(pc.is_valid(table["error"]))[phase.key].combine_chunks()
        num_recovered = pc.sum(pc.invert(pc.is_in(split.retried, failed_keys))).as_py()
    metadata = {
        "version": part_version(file_digest, table),
        "num_failed": str(count_failed(table)),
        "num_retried": str(len(split.retried)),
        "num_recovered": str(num_recovered),
    }
    # This file is written last, because it shows that the part is complete.
    write_row_inputs(storage, path, table, metadata)
    finished = _describe(job, part, len(table), metadata)
    return finished._replace(num_precomputed=len(split.precomputed or ()))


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
    """Build the record of a finished part from the metadata that `_write_part` stores."""
    finished = Part(
        file=job.file(part),
        num_rows=num_rows,
        num_failed=int(metadata["num_failed"]),
        origin=job.phase.input.part(part).origin,
        fingerprint=job.phase.part_fingerprint(part),
        version=metadata["version"],
    )
    return FinishedPart(finished, int(metadata["num_retried"]), int(metadata["num_recovered"]))
