"""What runs in the workers of a phase: units through operators, and parts from units.

Everything here may run again at any time. Results appear complete and under the same names.
"""

import os
import pickle
import sys
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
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
from nextscale.operators.operator import Operator, apply, asks_model
from nextscale.operators.vlm.stored_answers import (
    StoredAnswers,
    merge_answers,
    use_answers,
)
from nextscale.pipelines.engine.crashes import MAX_ROW_CRASHES, PIECES, check_crashed_rows
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.engine.reuse import OLD, Job, PreviousRows, Split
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
from nextscale.pipelines.engine.stages import split_stages
from nextscale.pipelines.engine.threads import limit_threads

MAX_TASK_S = 300.0  # a lost node repeats its tasks, and progress is reported when they end
MAX_BATCH_BYTES = 256 << 20  # of image files that are in memory at the same time
_SUMMARY = ("num_rows", "is_first", "is_postponed", "device_s", "waited_s")  # fields of `Work`
ADVICE = "continuing with smaller batches. Lower `batch_rows` or `workers` of its pool"
# Parts that a process reads or compacts at the same time: this bounds its memory.
SIDE_TASKS = 4

Units = list[dict[str, Any]]
Summary = dict[str, Any]  # a unit with its costs, as `UnitWorker.finish` returns it


class FinishedPart(NamedTuple):
    """A part of the new version, and what became of the rows that had failed before."""

    part: Part
    num_retried: int = 0
    num_recovered: int = 0


@dataclass
class Work:
    """A unit on its way through the stages, with what it has cost so far."""

    unit: dict[str, Any]
    num_rows: int = 0  # of the input
    reused: list[pa.Table] = field(default_factory=list)  # rows of the table
    computed: list[pa.Table] = field(default_factory=list)  # batches after the last stage so far
    batches: list[list[float]] = field(default_factory=list)  # rows, seconds to load and to compute
    is_first: bool = False  # whether its worker had to load the models
    is_postponed: bool = False  # whether nothing is computed, because its task has crashed
    device_s: float = 0.0
    waited_s: float = 0.0  # of the GPU worker, since its previous unit
    used: Counter[str] = field(default_factory=Counter)


class UnitWorker:
    """Runs units through the operators of a phase, whose weights it loads once.

    `run_units` runs all stages. With GPUs, three workers call `prepare`, `infer` and `finish`.
    After each batch, ``report`` receives the ``number`` of a unit and its finished rows.
    ``watch(key)`` encloses some work, and yields how many processes have died in it.
    """

    def __init__(
        self,
        job: Job,
        report: Callable[[int, int], None] | None = None,
        watch: Callable[[Hashable], AbstractContextManager[int]] = lambda _: nullcontext(0),
    ) -> None:
        self.job, self.pool, self.report, self.watch = job, job.phase.pool, report, watch
        self.previous: tuple[int, PreviousRows] | None = None  # Only the last part is kept.
        self.answers: tuple[int, StoredAnswers] | None = None  # about the samples of a part
        self.stages, self.num_batches = split_stages(job.phase.operators), 0
        self.schema = pa.schema([*(f.remove_metadata() for f in job.phase.schema), *ROW_INPUTS])
        self._idle_since_s: float | None = None
        limit_batch_rows(sys.maxsize)  # of an earlier phase
        self.settings = limit_threads(max(1, int(self.pool.num_cpus)))  # close it to restore them
        self.settings.callback(limit_batch_rows, sys.maxsize)

    def run_units(self, units: pa.Table) -> pa.Table:
        """The main loop of a worker: compute the units of a task, and return their summaries.

        It ends after `MAX_TASK_S`. The driver then sends the remaining units again.
        """
        summaries, end_s = [], time.monotonic() + MAX_TASK_S
        for number in range(len(units)):
            summaries.append(self.run_unit(units.slice(number, 1)))
            if time.monotonic() >= end_s:
                break
        return pa.concat_tables(summaries)

    def run_unit(self, unit: pa.Table) -> pa.Table:
        """Compute a unit (``part`` and ``start``), write its rows, and return its summary.

        After crashes, it ``is_watched``, or ``batch_rows`` is smaller than that of the pool.
        If it ``is_only`` unit of its part, write the part, and also return its `FinishedPart`.
        """
        return self.finish(self.compute(unit.to_pylist()[0]), is_complete=True)

    def compute(self, unit: dict[str, Any]) -> Work:
        """Return a unit with the rows of the table, which are not written yet."""

        def run(batch: pa.Table) -> pa.Table:
            return self._complete(_run_first(self.stages.operators, batch))

        return self._start(unit, run, self.report)

    def prepare(self, unit: dict[str, Any]) -> Work:
        """The first stage: load a unit, and convert it to the inputs of the device."""

        def run(batch: pa.Table) -> pa.Table:
            return self.stages.preprocess(_run_first(self.stages.before, batch), self.schema.names)

        return self._start(unit, run)

    def infer(self, works: list[Work]) -> None:
        """The second stage: run the operators of the device, in batches that span the units."""
        started_s = time.perf_counter()
        # Answers of models are stored by part.
        by_unit = any(map(asks_model, self.stages.device))
        for group in [[work] for work in works] if by_unit else [works]:
            if not (tables := [table for work in group for table in work.computed]):
                continue
            with self._charge(group[0]):
                self._use_part(group[0].unit["part"])
                inferred = []
                for batch in split_batches(pa.concat_tables(tables), self.pool.device_rows):
                    inferred.append(self._fit(self.stages.infer, batch))
                    if self.report and len(group) == 1:  # several units fill only one batch
                        self.report(group[0].unit["number"], sum(map(len, inferred)))
                rows = pa.concat_tables(inferred)
            for work in group:
                count = sum(map(len, work.computed))
                # A copy, because a slice would be pickled with the rows of all units.
                work.computed = [rows.take(pa.array(range(count), pa.int64()))] if count else []
                rows = rows.slice(count)
        ended_s = time.perf_counter()
        for work in works:
            work.device_s = (ended_s - started_s) / len(works)
        works[0].waited_s = started_s - (self._idle_since_s or started_s)
        self._idle_since_s = ended_s

    def finish(self, work: Work, is_complete: bool = False) -> pa.Table:
        """The last stage: run the remaining operators, write the rows, and return the summary."""
        started_s, unit = time.perf_counter(), work.unit
        with self._charge(work):
            self._use_part(unit["part"])
            tables = work.computed
            if not is_complete:
                batches = (b for rows in tables for b in split_batches(rows, self.pool.batch_rows))
                run = partial(_run, self.stages.after)
                tables = [self._complete(self._fit(run, batch)) for batch in batches]
            rows = pa.concat_tables([self.schema.empty_table(), *work.reused, *tables])
            finished = None if work.is_postponed else self._write(unit, rows)
        costs = {
            **{name: [getattr(work, name)] for name in _SUMMARY},
            "num_failed": [_num_failed(rows)],
            "batches": pa.array([work.batches], pa.list_(pa.list_(pa.float64()))),
            "write_s": [time.perf_counter() - started_s],
            "finished": pa.array([finished], pa.binary()),
            "errors": pa.array([_errors(rows)], pa.list_(ERROR_TYPE)),
            "used": [{name: float(work.used[name]) for name in USES}],
        }
        return pa.table({name: [value] for name, value in unit.items()} | costs)

    @contextmanager
    def _charge(self, work: Work) -> Iterator[None]:
        """Add what the block uses to a unit, and name the unit in its errors."""
        started_cpu_s = _cpu_time()
        try:
            yield
        except Exception as error:
            table, unit = self.job.phase.table, f"{work.unit['part']}:{work.unit['start']}"
            error.add_note(f"Reproduce it with: nextscale workspace debug RECIPE {table} {unit}")
            raise
        USED["cpu_s"] += _cpu_time() - started_cpu_s
        work.used.update(take_used())

    def _use_part(self, part: int) -> None:
        if self.answers is None or self.answers[0] != part:
            self.answers = part, self.job.answers(part)

    def _previous_rows(self, part: int) -> PreviousRows:
        if self.previous is None or self.previous[0] != part:
            self.previous = part, PreviousRows(self.job, self.job.split(part))
        return self.previous[1]

    def _write(self, unit: dict[str, Any], rows: pa.Table) -> bytes | None:
        """Write the rows of a unit, and return the `FinishedPart` if it is the only one."""
        job, part = self.job, unit["part"]
        if unit["is_only"]:
            return pickle.dumps(_write_part(job, part, self._previous_rows(part).split, [rows]))
        schema = pa.schema([*job.phase.schema, *ROW_INPUTS])
        data = encode_part(rows, schema, job.phase.key, is_unique=job.phase.assign_ids is None)
        job.storage.write(job.unit_path(part, unit["start"]), data)
        return None

    def _start(
        self,
        unit: dict[str, Any],
        run: Callable[[pa.Table], pa.Table],
        report: Callable[[int, int], None] | None = None,
    ) -> Work:
        """Load the batches of a unit, and pass the rows that cannot be reused to ``run``."""
        work, before_s = Work(unit, is_first=not self.num_batches), time.perf_counter()
        with self._charge(work):
            self._use_part(unit["part"])
            previous = self._previous_rows(unit["part"])
            listed = previous.split.rows.slice(unit["start"], self.pool.unit_rows)
            for rows, loaded in self._load(unit, listed):
                loaded_s = time.perf_counter()
                reused, changed = self._find_changed(previous, rows, loaded)
                work.reused += reused
                if len(changed):
                    work.computed.append(self._fit(run, changed))
                computed_s = time.perf_counter()
                work.batches.append([len(changed), loaded_s - before_s, computed_s - loaded_s])
                before_s, work.num_rows = computed_s, work.num_rows + len(rows)
                if report:
                    report(unit["number"], work.num_rows)
        self.num_batches += len(work.batches)
        return work

    def _find_changed(
        self, previous: PreviousRows, rows: pa.Table, loaded: pa.Table
    ) -> tuple[list[pa.Table], pa.Table]:
        """Return the stored rows of a batch that are still valid, and the rest of the batch."""
        if self.job.phase.key not in rows.column_names:  # files that became any number of rows
            return [], loaded.append_column(CONTENT_DIGEST, loaded[FILE_VERSION])
        read = content_digests(loaded, self.job.read_columns(loaded))
        loaded = _set_column(
            _set_column(loaded, INPUT_DIGEST, rows[INPUT_DIGEST]), CONTENT_DIGEST, read
        )
        old_digests = previous.split.old[CONTENT_DIGEST].take(rows[OLD])
        is_equal = pc.fill_null(pc.equal(old_digests, read), False)
        if self.job.phase.reads_previous:
            loaded = loaded.append_column(PREVIOUS, previous.take(rows[OLD]).to_struct_array())
        if not pc.any(is_equal).as_py():
            return [], loaded
        # The file is newer, but its content is the same.
        same = rows.select([OLD, INPUT_DIGEST]).filter(is_equal)
        reused = _set_column(previous.take(same[OLD]), INPUT_DIGEST, same[INPUT_DIGEST])
        return [reused], loaded.filter(pc.invert(is_equal))

    def _fit(self, run: Callable[[pa.Table], pa.Table], batch: pa.Table) -> pa.Table:
        """Return ``run(batch)``, in smaller batches if memory runs out."""
        assert self.answers is not None
        tables: list[pa.Table] = []
        num_done = 0
        while num_done < len(batch):
            rows = batch.slice(num_done, max_batch_rows())
            try:
                with use_answers(self.answers[1]):
                    tables.append(run(rows))
                num_done += len(rows)
                continue
            except (MemoryError, RuntimeError) as error:
                if len(rows) < 2 or not is_out_of_memory(error):
                    raise
            # After the handler, because the exception refers to the memory of the operator.
            limit_batch_rows(len(rows) // 2)
            USED["smaller_batches"] += 1
        return pa.concat_tables(tables)

    def _complete(self, batch: pa.Table) -> pa.Table:
        """Return the rows of the table from a batch that has passed all operators."""
        if self.job.phase.key == "doc_id" and "num_tokens" in batch.column_names:
            USED["tokens"] += pc.sum(batch["num_tokens"]).as_py() or 0
        return batch.select(self.schema.names).cast(self.schema)

    def _load(self, unit: dict[str, Any], listed: pa.Table) -> Iterator[tuple[pa.Table, pa.Table]]:
        """Yield the batches of a unit, without and with their media."""
        phase, storage = self.job.phase, self.job.storage
        if not len(listed):
            return
        slices = split_batches(listed, unit["batch_rows"])
        if unit.get("is_watched"):
            yield from self._load_watched(unit["number"], slices)
            return
        if storage.is_local and not phase.input.is_remote:
            # Reading local files ahead in a thread costs more than it saves: passing the
            # interpreter's lock between threads took 10% of the time.
            for rows in slices:
                yield rows, phase.input.load(storage, rows)
            return
        with ThreadPoolExecutor(1) as thread:
            ahead = thread.submit(phase.input.load, storage, slices[0])
            for rows, following in zip(slices, [*slices[1:], None], strict=True):
                loaded = ahead.result()
                if following is not None:
                    ahead = thread.submit(phase.input.load, storage, following)
                yield rows, loaded

    def _load_watched(
        self, number: int, batches: list[pa.Table]
    ) -> Iterator[tuple[pa.Table, pa.Table]]:
        """Yield batches as `_load` does, but divide those that have ended a process.

        A single row that has done so repeatedly fails. Raises WorkerError if most rows fail.
        """
        phase, pending = self.job.phase, batches[::-1]
        num_done = num_crashed = num_divided = 0
        while pending:
            rows = pending.pop()
            with self.watch((number, num_done, len(rows))) as num_crashes:
                if num_crashes and len(rows) > 1:
                    pending += split_batches(rows, max(1, len(rows) // PIECES))[::-1]
                    num_divided += 1
                    continue
                if num_crashes < MAX_ROW_CRASHES:
                    yield rows, phase.input.load(self.job.storage, rows)
                else:
                    num_crashed += 1
                    check_crashed_rows(self.job, num_crashed, num_done + 1)
                    yield self._load_failed(rows, num_crashes)
            num_done += len(rows)
        if num_divided and not num_crashed:  # no row is the cause, so memory has run out
            USED["smaller_batches"] += 1

    def _load_failed(self, row: pa.Table, num_crashes: int) -> tuple[pa.Table, pa.Table]:
        """Return a row that ends its process with an error, for which operators skip it."""
        phase, names = self.job.phase, row.column_names
        name = next(row[n][0] for n in ("key", "uri", phase.key) if n in names)
        if num_crashes >= 2 * MAX_ROW_CRASHES:
            raise WorkerError(
                f"phase {phase.table}: workers die on {name} even as a failed row: check that the "
                "models start, and that custom operators skip rows that have an `error`"
            )
        message = f"{name} ends its process: native code crashes, or it needs too much memory"
        error = {"stage": "worker", "type": "crashed", "message": message}
        if "error" in names or phase.key not in names:  # else, `load` does not know errors
            row = _set_column(row, "error", pa.array([error], ERROR_TYPE))
        loaded = phase.input.load(self.job.storage, row)
        return row, _set_column(loaded, "error", pa.array([error] * len(loaded), ERROR_TYPE))


def _run(operators: Sequence[Operator], batch: pa.Table) -> pa.Table:
    for operator in operators:
        batch = apply(operator, batch)
    return batch


def _run_first(operators: Sequence[Operator], batch: pa.Table) -> pa.Table:
    """Run the operators of the first stage, whose result still has the images to count."""
    batch = _run(operators, batch)
    USED["images"] += _count_images(batch)
    return batch


def _set_column(table: pa.Table, name: str, values: pa.Array) -> pa.Table:
    if name in table.column_names:
        return table.set_column(table.column_names.index(name), name, values)
    return table.append_column(name, values)


def split_batches(table: pa.Table, rows: int) -> list[pa.Table]:
    """Return batches of at most ``rows`` rows, or fewer if their images are large files."""
    sizes = [0] * len(table)
    if {"media", "length"} <= {*table.column_names}:
        is_image = pc.equal(table["media"], "image")
        sizes = pc.fill_null(pc.if_else(is_image, table["length"], 0), 0).to_pylist()
    starts, size = [0], 0
    for row, row_size in enumerate(sizes):
        size += row_size
        if row - starts[-1] == rows or (size > MAX_BATCH_BYTES and row > starts[-1]):
            starts.append(row)
            size = row_size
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


def _num_failed(table: pa.Table) -> int:
    if "error" not in table.column_names:
        return 0
    return int(len(table) - table["error"].null_count)


def _errors(table: pa.Table) -> list[dict[str, str]]:
    """Return the errors of failed rows, without rejections."""
    if not _num_failed(table):
        return []
    errors: list[dict[str, str]] = table["error"].filter(Retry().mask(table["error"])).to_pylist()
    return errors


def with_reproduction(error: PluginError) -> PluginError:
    """Return the error of a unit as one line, which ends with the command that reproduces it."""
    notes = [note for note in getattr(error, "__notes__", ()) if note.startswith("Reproduce")]
    message = str(error).partition("\n")[0]  # Ray appends advice on its retries
    return PluginError(". ".join([message, *notes]))


def count(job: Job, part: int) -> int | None:
    """Return the number of rows to compute, or None if the part's file is kept."""
    split = job.split(part)
    return None if job.keeps_file(part, split) else len(split.rows)


def describe_part(job: Job, part: int) -> FinishedPart:
    """Return the record of a finished part."""
    inputs = read_row_inputs(job.storage, job.part_path(part))
    metadata = {name.decode(): value.decode() for name, value in inputs.schema.metadata.items()}
    return _describe(job, part, len(inputs), metadata)


def compact(job: Job, part: int, starts: list[int]) -> FinishedPart:
    """Write a part from its units and the reused rows, and remove the units."""
    if job.storage.exists(path_of(job.part_path(part))):  # a worker died while it removed the units
        finished = describe_part(job, part)
    else:
        with ThreadPoolExecutor(1 if job.storage.is_local else 16) as threads:
            units = list(
                threads.map(job.storage.read_table, map(partial(job.unit_path, part), starts))
            )
        finished = _write_part(job, part, job.split(part), units)
    job.storage.remove(job.units(part))
    return finished


def _write_part(job: Job, part: int, split: Split, computed: list[pa.Table]) -> FinishedPart:
    """Write a part from computed and reused rows."""
    path, phase, storage = job.part_path(part), job.phase, job.storage
    tables = [rows.select([*phase.schema.names, *ROW_INPUTS.names]) for rows in computed]
    if len(split.old) or not tables:
        tables.append(job.read_old(split.old.filter(split.reused)))
    table = pa.concat_tables(tables).sort_by(phase.key)
    is_unique = phase.assign_ids is None
    content = storage.write_part(path, table, phase.schema, phase.key, is_unique=is_unique)
    if any(map(asks_model, phase.operators)):
        _merge_answers(job, part, split, table[phase.key])
    num_recovered = 0
    if len(split.retried):
        failed = table.filter(pc.is_valid(table["error"]))[phase.key].combine_chunks()
        num_recovered = pc.sum(pc.invert(pc.is_in(split.retried, failed))).as_py()
    metadata = {
        "version": part_version(content, table),
        "num_failed": str(_num_failed(table)),
        "num_retried": str(len(split.retried)),
        "num_recovered": str(num_recovered),
    }
    write_row_inputs(storage, path, table, metadata)  # last, because it marks a complete part
    return _describe(job, part, len(table), metadata)


def _merge_answers(job: Job, part: int, split: Split, ids: pa.ChunkedArray) -> None:
    """Merge the stored answers about a part. Those about rows of other parts are copied."""
    own = job.answers(part)
    is_in_part = pc.is_in(split.old[job.phase.key], ids.combine_chunks())
    old = pc.unique(split.old["part"].filter(is_in_part)).to_pylist()
    origins = {job.previous.parts[number].origin for number in old if job.previous}
    folders = dict.fromkeys([*map(job.answers_folder, sorted(origins)), *own.other_folders])
    others = [StoredAnswers(job.storage, folder) for folder in folders if folder != own.folder]
    merge_answers(own, others, ids)


def _describe(job: Job, part: int, num_rows: int, metadata: dict[str, str]) -> FinishedPart:
    finished = Part(
        file=job.file(part),
        num_rows=num_rows,
        num_failed=int(metadata["num_failed"]),
        origin=job.phase.input.part(part).origin,
        fingerprint=job.phase.part_fingerprint(part),
        version=metadata["version"],
    )
    return FinishedPart(finished, int(metadata["num_retried"]), int(metadata["num_recovered"]))
