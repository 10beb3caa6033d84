"""What runs in the worker processes of a phase: units through operators, and parts from units.

Everything here may run again at any time. Results appear complete and under the same names.
"""

import os
import pickle
import sys
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.networks.memory import is_out_of_memory, limit_batch_rows, max_batch_rows
from nextscale.infra.schema import ERROR_TYPE, digest
from nextscale.infra.store.part_files import encode_part
from nextscale.infra.tables.accounting import USED, take_used
from nextscale.infra.tables.records import Part
from nextscale.operators.operator import apply, asks_model
from nextscale.operators.vlm.stored_answers import (
    ESTIMATE,
    StoredAnswers,
    merge_answers,
    use_answers,
)
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.engine.reuse import OLD, Job, Split
from nextscale.pipelines.engine.row_inputs import (
    LISTED,
    READ,
    ROW_INPUTS,
    VERSION,
    path_of,
    read_digests,
    read_row_inputs,
    write_row_inputs,
)

MAX_TASK_S = 300.0  # a lost node repeats its tasks, and progress is reported when they end
MAX_BATCH_BYTES = 256 << 20  # of image files that are in memory at the same time
MAX_ROW_CRASHES = 3  # of processes that compute the row, which may have another reason


class FinishedPart(NamedTuple):
    """A part of the new version, and what became of the rows that had failed before."""

    part: Part
    num_retried: int = 0
    num_recovered: int = 0


class UnitWorker:
    """Runs units through the operators of a phase, whose weights it loads once."""

    def __init__(self, job: Job) -> None:
        self.job, self.pool = job, job.phase.pool
        self.split: tuple[int, Split] | None = None  # of the last part
        self.answers: StoredAnswers | None = None  # about its samples
        self.name, self.num_batches = uuid.uuid4().hex[:8], 0
        self.batch_rows = self.pool.batch_rows
        limit_batch_rows(sys.maxsize)  # of an earlier phase
        _limit_threads(max(1, int(self.pool.num_cpus)))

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
        """Compute a unit (``part`` and ``start``), write its rows, and return what it cost.

        ``batch_rows`` is smaller than that of the pool after crashes (0: see `_load_singly`).
        If it ``is_only`` unit of its part, write the part, and also return its `FinishedPart`.
        """
        [row] = unit.to_pylist()
        part, start, self.batch_rows = row["part"], row["start"], row["batch_rows"]
        started_cpu_s = _cpu_time()
        try:
            rows, batches = self.compute(part, start)
        except Exception as error:
            table = self.job.phase.table
            error.add_note(f"Reproduce it with: nextscale debug {table} {part}:{start} RECIPE")
            raise
        assert self.split is not None
        num_rows = len(self.split[1].rows.slice(start, self.job.phase.pool.unit_rows))
        before_s = time.perf_counter()
        finished = self._write(row, rows)
        USED["cpu_s"] += _cpu_time() - started_cpu_s
        costs = {
            "num_rows": [num_rows],
            "num_failed": [_num_failed(rows)],
            "worker": [self.name],
            "is_first": [self.num_batches == 0],
            "batches": pa.array([batches], pa.list_(pa.list_(pa.float64()))),
            "write_s": [time.perf_counter() - before_s],
            "finished": pa.array([finished], pa.binary()),
            "errors": pa.array([_errors(rows)], pa.list_(ERROR_TYPE)),
            "used": [take_used()],
        }
        self.num_batches += len(batches)
        return pa.table({**unit.to_pydict(), **costs})

    def _write(self, unit: dict[str, Any], rows: pa.Table) -> bytes | None:
        """Write the rows of a unit, and return the `FinishedPart` if it is the only one."""
        job, part = self.job, unit["part"]
        if unit["is_only"]:
            assert self.split is not None
            return pickle.dumps(_write_part(job, part, self.split[1], [rows]))
        data = encode_part(rows, pa.schema([*job.phase.schema, *ROW_INPUTS]), job.phase.key)
        job.storage.write(job.unit_path(part, unit["start"]), data)
        return None

    def compute(self, part: int, start: int) -> tuple[pa.Table, list[list[float]]]:
        """Return the rows of a unit, and for each batch: rows, seconds to load and to compute."""
        results, batches = [], []
        before_s = time.perf_counter()
        for rows, loaded in self._load(part, start):
            loaded_s = time.perf_counter()
            result, num_computed = self.compute_batch(rows, loaded)
            results.append(result)
            computed_s = time.perf_counter()
            batches.append([num_computed, loaded_s - before_s, computed_s - loaded_s])
            before_s = computed_s
        if not results:
            assert self.split is not None
            results = [self.job.read_old(self.split[1].old.slice(0, 0))]
        return pa.concat_tables(results), batches

    def compute_batch(self, rows: pa.Table, loaded: pa.Table) -> tuple[pa.Table, int]:
        """Return the rows of the table for a batch of the input, and how many were computed."""
        if self.job.phase.key not in rows.column_names:  # files that became any number of rows
            return self._apply(loaded.append_column(READ, loaded[VERSION])), len(loaded)
        read = read_digests(loaded, self.job.read_columns(loaded))
        loaded = _set_column(_set_column(loaded, LISTED, rows[LISTED]), READ, read)
        assert self.split is not None
        old = self.split[1].old.take(rows[OLD])
        is_equal = pc.fill_null(pc.equal(old[READ], read), False)
        changed = loaded.filter(pc.invert(is_equal))
        if len(changed) == len(rows):
            return self._apply(loaded), len(loaded)
        # The file is newer, but its content is the same.
        same = _set_column(old, LISTED, rows[LISTED]).filter(is_equal)
        tables = [self.job.read_old(same)]
        if len(changed):
            tables.append(self._apply(changed))
        return pa.concat_tables(tables), len(changed)

    def _apply(self, batch: pa.Table) -> pa.Table:
        """Return the rows of the table for a batch, in smaller batches if memory runs out."""
        tables: list[pa.Table] = []
        num_done = 0
        while not tables or num_done < len(batch):
            rows = batch.slice(num_done, max_batch_rows())
            try:
                tables.append(self._run_operators(rows))
                num_done += len(rows)
                continue
            except (MemoryError, RuntimeError) as error:
                if len(rows) < 2 or not is_out_of_memory(error):
                    raise
            # After the handler, because the exception refers to the memory of the operator.
            limit_batch_rows(len(rows) // 2)
            USED["smaller_batches"] += 1
        return pa.concat_tables(tables)

    def _run_operators(self, batch: pa.Table) -> pa.Table:
        assert self.answers is not None
        with use_answers(self.answers):
            for operator in self.job.phase.operators:
                batch = apply(operator, batch)
        USED["images"] += _count_images(batch)
        if self.job.phase.key == "doc_id" and "num_tokens" in batch.column_names:
            USED["tokens"] += pc.sum(batch["num_tokens"]).as_py() or 0
        schema = pa.schema([field.remove_metadata() for field in self.job.phase.schema])
        schema = pa.schema([*schema, *ROW_INPUTS])
        return batch.select(schema.names).cast(schema)

    def _load(self, part: int, start: int) -> Iterator[tuple[pa.Table, pa.Table]]:
        """Yield the batches of a unit, without and with their media."""
        if self.split is None or self.split[0] != part:
            self.split, self.answers = (part, self.job.split(part)), self.job.answers(part)
        phase, storage = self.job.phase, self.job.storage
        unit = self.split[1].rows.slice(start, phase.pool.unit_rows)
        if not len(unit):
            return
        slices = split_batches(unit, self.batch_rows or 1)
        if not self.batch_rows:
            yield from self._load_singly(f"{self.job.unit_path(part, start)}.crashes", slices)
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

    def _load_singly(self, path: str, rows: list[pa.Table]) -> Iterator[tuple[pa.Table, pa.Table]]:
        """Yield single rows as `_load` does. Those that have repeatedly ended the process fail."""
        phase, storage = self.job.phase, self.job.storage
        # The number of the row that each ended process was computing
        crashes = storage.read_json(path) if storage.exists(path) else []
        for number, row in enumerate(rows):
            if crashes.count(number) < MAX_ROW_CRASHES:
                storage.write_json(path, [*crashes, number])
                yield row, phase.input.load(storage, row)
                continue
            names = row.column_names
            name = next(row[n][0] for n in ("key", "uri", phase.key) if n in names)
            message = f"{name} ends its process: native code crashes, or it needs too much memory"
            error = {"stage": "worker", "type": "crashed", "message": message}
            if "error" in names or phase.key not in names:  # else, `load` does not know errors
                row = _set_column(row, "error", pa.array([error], ERROR_TYPE))
            loaded = phase.input.load(storage, row)
            yield row, _set_column(loaded, "error", pa.array([error] * len(loaded), ERROR_TYPE))
        storage.remove(path)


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


def _limit_threads(threads: int) -> None:
    """Keep a worker within its CPUs, because libraries use every core of the machine otherwise."""
    pa.set_cpu_count(threads)
    os.environ["OMP_NUM_THREADS"] = str(threads)  # for torch, if an operator imports it later
    for name, function in (("cv2", "setNumThreads"), ("torch", "set_num_threads")):
        if name in sys.modules:
            getattr(sys.modules[name], function)(threads)


def count(job: Job, part: int) -> int | None:
    """Return the number of rows to compute, or None if the part's file is kept."""
    split = job.split(part)
    return None if job.keeps_file(part, split) else len(split.rows)


def describe(job: Job, part: int) -> FinishedPart:
    """Return the record of a finished part."""
    inputs = read_row_inputs(job.storage, job.part_path(part))
    metadata = {name.decode(): value.decode() for name, value in inputs.schema.metadata.items()}
    return _describe(job, part, len(inputs), metadata)


def compact(job: Job, part: int, starts: list[int]) -> FinishedPart:
    """Write a part from its units and the reused rows, and remove the units."""
    if job.storage.exists(path_of(job.part_path(part))):  # a worker died while it removed the units
        finished = describe(job, part)
    else:
        units = [job.storage.read_table(job.unit_path(part, start)) for start in starts]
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
    content = storage.write_part(path, table, phase.schema, phase.key)
    if any(map(asks_model, phase.operators)):
        _merge_answers(job, part, split, table[phase.key])
    num_recovered = 0
    if len(split.retried):
        failed = table.filter(pc.is_valid(table["error"]))[phase.key].combine_chunks()
        num_recovered = pc.sum(pc.invert(pc.is_in(split.retried, failed))).as_py()
    metadata = {
        # What a row refers to may change without its values, such as the file of a sample.
        "version": digest(content, *map(str, table[READ].to_pylist())),
        "num_failed": str(_num_failed(table)),
        "num_retried": str(len(split.retried)),
        "num_recovered": str(num_recovered),
    }
    write_row_inputs(storage, path, table, metadata)  # last, because it marks a complete part
    return _describe(job, part, len(table), metadata)


def _merge_answers(job: Job, part: int, split: Split, ids: pa.ChunkedArray) -> None:
    """Merge the stored answers about a part. Those about rows of other parts are copied."""
    own = job.answers(part)
    old = pc.unique(split.old["part"].filter(split.reused)).to_pylist()
    origins = {job.previous.parts[number].origin for number in old if job.previous}
    others = [answers for o in sorted(origins) if (answers := job.answers_of(o)) != own]
    others.append(job.answers_of(ESTIMATE))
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
