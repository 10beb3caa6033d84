"""The code that runs in a phase's workers: compute units, and write their rows.

A *unit* is a few hundred rows of one part. `unit_reader` loads them in batches, and the worker runs
the operators and writes the result to a file. `part_tasks` then combines the units of each part.

Everything here is idempotent, because Ray may retry it at any time. Files appear atomically, and
always under the same names.
"""

import os
import pickle
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import PluginError
from nextscale.infra.networks.memory import is_out_of_memory, limit_batch_rows, max_batch_rows
from nextscale.infra.schema import LEFT_OUT, PACK_LIMITS, REJECTIONS
from nextscale.infra.store.part_files import encode_part
from nextscale.infra.tables.accounting import USED, USES, take_used
from nextscale.operators.media_columns import count_images
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.one_pass import FollowerWorker
from nextscale.pipelines.engine.operator_times import MEASURED
from nextscale.pipelines.engine.part_tasks import write_part
from nextscale.pipelines.engine.pool import Retry, count_failed
from nextscale.pipelines.engine.reuse import (
    split_for_writing,
)
from nextscale.pipelines.engine.row_inputs import (
    ROW_INPUTS,
)
from nextscale.pipelines.engine.stages import Stages, split_stages
from nextscale.pipelines.engine.threads import limit_threads
from nextscale.pipelines.engine.unit_reader import UnitReader, Watch, split_batches
from nextscale.pipelines.engine.unit_types import BatchTimes, Summary, Unit

# Tasks are kept short, because a lost node repeats its tasks and summaries only arrive at the end.
MAX_TASK_S = 300.0
ADVICE = "continuing with smaller batches. Lower `batch_rows` or `workers` of its pool"


@dataclass
class Work:
    """A unit on its way through the stages, with what it has cost so far."""

    unit: Unit
    num_rows: int = 0  # The number of input rows that have been loaded.
    reused: list[pa.Table] = field(default_factory=list)  # Stored rows that are still valid.
    computed: list[pa.Table] = field(default_factory=list)  # The output of the latest stage.
    # The same output for each follower, by its index.
    precomputed: dict[int, list[pa.Table]] = field(default_factory=lambda: defaultdict(list))
    batches: list[BatchTimes] = field(default_factory=list)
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
        watch: Tracks the crashes of this worker.
    """

    def __init__(
        self,
        job: Job,
        report: Callable[[int, int], None] | None = None,
        watch: Watch = lambda _: nullcontext(0),
    ) -> None:
        self.job = job
        self.pool = job.phase.pool
        self.report = report
        self.watch = watch
        self.stages = split_stages(job.phase.operators, job.phase.account)
        output_fields = [column.remove_metadata() for column in job.phase.schema]
        self.schema = pa.schema([*output_fields, *ROW_INPUTS])
        self.followers = list(map(FollowerWorker, job.phase.followers, job.followers, strict=True))
        self.num_batches = 0
        self._idle_since_s: float | None = None
        self.reader = UnitReader(job, watch)

        limit_batch_rows(sys.maxsize)  # An earlier phase may have lowered the limit.
        # Closing `settings` restores the thread counts and the batch limit of the process.
        self.settings = limit_threads(max(1, int(self.pool.num_cpus)))
        self.settings.callback(limit_batch_rows, sys.maxsize)

    def run_units(self, units: Iterable[Unit]) -> list[Summary]:
        """The main loop of a worker: compute the units of a task, and return their summaries.

        It ends after `MAX_TASK_S`. The driver then sends the remaining units again.
        """
        summaries = []
        deadline_s = time.monotonic() + MAX_TASK_S
        for unit in units:
            summaries.append(self.run_unit(unit))
            if time.monotonic() >= deadline_s:
                break
        return summaries

    def run_unit(self, unit: Unit) -> Summary:
        """Run all stages for a unit, and write its rows."""
        return self.finish(self.compute(unit), is_complete=True)

    def compute(self, unit: Unit) -> Work:
        """Load a unit and run all operators on it, without writing the result."""

        work = Work(unit)

        def run(batch: pa.Table) -> pa.Table:
            batch, follower_batches = self._run_first_stage(unit, batch)
            batch = self.stages.run((*self.stages.device, *self.stages.after), batch)
            USED["images"] += count_images(batch)
            for index, rows in follower_batches.items():
                follower = self.followers[index]
                rows = follower.stages.run(follower.stages.operators, rows)
                work.precomputed[index].append(self._to_output_rows(rows, follower.schema))
            return self._to_output_rows(batch, self.schema)

        return self._process_batches(work, run, self.report)

    def prepare(self, unit: Unit) -> Work:
        """Run the first stage: load a unit on a CPU, and convert it to the models' inputs."""
        work = Work(unit)

        def run(batch: pa.Table) -> pa.Table:
            batch, follower_batches = self._run_first_stage(unit, batch)
            USED["images"] += count_images(batch)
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
        self, unit: Unit, loaded: pa.Table
    ) -> tuple[pa.Table, dict[int, pa.Table]]:
        """Return a batch after `Stages.before`, and the decoded rows that each follower needs."""
        decoded = self.stages.run(self.stages.before[:1], loaded)
        batch = self.stages.run(self.stages.before[1:], decoded)
        if unit["is_watched"]:  # The crash of a follower must not fail a row of this table.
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

    def finish(self, work: Work, is_complete: bool = False) -> Summary:
        """Run the last stage: apply the remaining operators, and write the unit's rows.

        ``is_complete`` means that all operators have already run.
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

        return {
            **unit,
            "num_rows": work.num_rows,
            "is_first": work.is_first,
            "is_postponed": work.is_postponed,
            "num_failed": count_failed(rows),
            "errors": _list_errors(rows),
            "num_rejections": _count_errors(rows, set(REJECTIONS) - set(LEFT_OUT)),
            "num_not_packed": _count_errors(rows, PACK_LIMITS),
            "num_reused_errors": sum(len(_list_errors(reused)) for reused in work.reused),
            "finished": pickled_part,
            "batches": work.batches,
            "device_s": work.device_s,
            "waited_s": work.waited_s,
            "write_s": time.perf_counter() - started_s,
            "used": {name: float(work.used[name]) for name in USES},
            "operator_times": work.operator_times,
        }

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

    def _write(self, unit: Unit, rows: pa.Table) -> bytes | None:
        """Write the rows of a unit to the unit's file, and return None.

        If the part has no other unit, write the part instead, and return its pickled
        `FinishedPart`.
        """
        job = self.job
        part = unit["part"]
        if unit["is_only"]:
            split = split_for_writing(job, part)
            return pickle.dumps(write_part(job, part, split, [rows]))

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
            for batch in self.reader.read(unit):
                loaded_s = time.perf_counter()
                work.reused += batch.reused
                if len(batch.changed):
                    work.computed.append(self._run_within_memory(run, batch.changed))
                computed_s = time.perf_counter()

                times = BatchTimes(
                    num_computed=len(batch.changed),
                    load_s=loaded_s - batch_started_s,
                    operators_s=computed_s - loaded_s,
                )
                work.batches.append(times)
                work.num_rows += batch.num_rows
                batch_started_s = computed_s
                if report:
                    report(unit["number"], work.num_rows)
        self.num_batches += len(work.batches)
        return work

    def _run_within_memory(self, run: Callable[[pa.Table], pa.Table], batch: pa.Table) -> pa.Table:
        """Return ``run(batch)``. Whenever memory runs out, halve the batch size and continue."""
        tables: list[pa.Table] = []
        num_done = 0
        while num_done < len(batch):
            rows = batch.slice(num_done, max_batch_rows())
            try:
                with self.reader.loader.operator_context():
                    tables.append(run(rows))
                num_done += len(rows)
                continue
            except Exception as error:  # Errors of ONNX Runtime and OpenCV are not RuntimeErrors.
                if len(rows) < 2 or not is_out_of_memory(error):
                    raise
            # This is outside the handler, because the exception keeps the operator's memory alive.
            limit_batch_rows(len(rows) // 2)
            USED["smaller_batches"] += 1
        return pa.concat_tables(tables)

    def _to_output_rows(self, batch: pa.Table, schema: pa.Schema) -> pa.Table:
        """Count a fully processed batch, and reduce it to the table's columns."""
        self.job.phase.count_results(batch)
        return batch.select(schema.names).cast(schema)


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


def _count_errors(table: pa.Table, types: Iterable[str]) -> int:
    """Return the number of rows whose error has one of some types."""
    if not count_failed(table):
        return 0
    has_type = pc.is_in(pc.struct_field(table["error"], "type"), pa.array(list(types)))
    count: int = pc.sum(has_type).as_py()
    return count


def with_reproduction(error: PluginError) -> PluginError:
    """Return the error of a unit as one line, which ends with the command that reproduces it."""
    notes = [note for note in getattr(error, "__notes__", ()) if note.startswith("Reproduce")]
    message = str(error).partition("\n")[0]  # Ray appends lines about its retries.
    return PluginError(". ".join([message, *notes]))
