"""What a phase costs the driver, for tables up to a hundred million rows.

    python -m benchmarks.driver_simulation [million rows ...]
    python -m benchmarks.driver_simulation ray [million rows ...]
    python -m benchmarks.driver_simulation gpu [million rows ...]
    python -m benchmarks.driver_simulation clips [million rows ...]
    python -m benchmarks.driver_simulation files [million files ...]

The engine, the records and the sizes of parts and units are those of a run. The driver only
receives a summary of each unit, so that the rows do not need to exist. By default, Ray does not run
either: the time is that of our own code, with the conversion of the summaries from Arrow. With
``ray``, real workers return them, and the time includes that of Ray's threads in the driver. With
``gpu``, the units also pass through the three stages of a phase with GPUs. With ``clips``, they
also have only 4 rows, as in frame selection. With ``files``, the driver divides the files of a
folder into parts, after it has listed them.

Each size runs in its own process. Times are CPU times, and memory is the growth of its peak.
"""

import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import pyarrow as pa
import ray
from ray.data.block import BlockAccessor

from nextscale.infra.cluster import session
from nextscale.infra.schema import ERROR, column
from nextscale.infra.store.storage import Storage
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.pipelines.engine import execution, on_ray, part_tasks, phase_spec, workers
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.side_tasks import SideTasks
from nextscale.pipelines.engine.sizing import SizedPool
from nextscale.pipelines.engine.unit_types import BatchTimes, Unit, to_block
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.source import Source

PART_ROWS = 100_000  # as in a folder
CLIP_PART_ROWS = 2000
CLIP_UNIT_ROWS = 4
WORKERS = 2
SCHEMA = pa.schema([column("sample_id", pa.string(), "", ""), ERROR])


@dataclass(frozen=True)
class Parts:
    """Parts of a source whose rows are never read."""

    columns: ClassVar[tuple[str, ...]] = (*SCHEMA.names, "image")
    is_remote: ClassVar[bool] = False

    def part(self, number: int) -> InputPart:
        return InputPart(f"simulated/{number:05d}", (f"version {number}",))


def rows_per_part(kind: str) -> int:
    return CLIP_PART_ROWS if kind == "clips" else PART_ROWS


def make_phase(num_parts: int, kind: str, unit_rows: int | None = None) -> Phase:
    num_gpus = 1 if kind in ("gpu", "clips") else 0
    pool = Pool(workers=num_gpus or WORKERS, num_gpus=num_gpus, unit_rows=unit_rows)
    if kind == "clips":
        pool = replace(pool, unit_rows=unit_rows or CLIP_UNIT_ROWS, batch_rows=CLIP_UNIT_ROWS)
    return Phase(
        table="scores/simulated/empty",
        key="sample_id",
        schema=SCHEMA,
        input=Parts(),  # type: ignore[arg-type]
        num_parts=num_parts,
        operators=(Aesthetics(),) if num_gpus else (),
        pool=pool,
        inputs=(),
    )


def skip_rows(part_rows: int = PART_ROWS) -> None:
    """Replace the work on rows in this process."""
    counts = dict.fromkeys(("num_failed", "num_retried", "num_recovered"), "0")

    def compute(worker: workers.UnitWorker, unit: Unit) -> workers.Work:
        num_rows = unit["num_rows"]
        return workers.Work(
            unit, num_rows, batches=[BatchTimes(num_computed=num_rows, load_s=0, operators_s=0)]
        )

    def compact(job: Job, part: int, unit_rows: list[range]) -> part_tasks.FinishedPart:
        return part_tasks._describe(job, part, part_rows, {"version": f"{part:032}"} | counts)

    workers.UnitWorker.compute = compute  # type: ignore[method-assign]
    workers.UnitWorker.prepare = compute  # type: ignore[method-assign]
    part_tasks.compact = compact
    part_tasks.count = lambda job, part, **_: part_rows
    Storage.write_part = lambda *_: ""  # type: ignore[method-assign]


class Summaries:
    """Takes the place of a dataset of Ray: the same rows, without workers."""

    excluded_s = 0.0  # CPU time of the work that workers would do

    def __init__(self, pool: Any, job: Any, units: list[dict[str, Any]], *_: Any) -> None:
        self.worker, self.units = workers.UnitWorker(job), units

    def set_name(self, name: str) -> None:
        """Ignore the name, which is only for Ray's dashboard."""

    def iter_rows(self) -> Iterator[dict[str, Any]]:
        num_rows = -(-len(self.units) // (on_ray.TASKS_PER_WORKER * WORKERS))
        for start in range(0, len(self.units), num_rows):
            before_s = time.process_time()
            units = pa.Table.from_pylist(self.units[start : start + num_rows])
            block = to_block([self.worker.run_unit(units.slice(0, 1).to_pylist()[0])] * len(units))
            for name in units.column_names:
                block = block.set_column(block.column_names.index(name), name, units[name])
            Summaries.excluded_s += time.process_time() - before_s
            yield from BlockAccessor.for_block(block).iter_rows(public_row_format=True)


def skip_ray() -> None:
    """Call functions in this process instead of sending them to Ray."""
    on_ray._dataset = Summaries  # type: ignore[assignment]
    on_ray.run_on_ray = lambda jobs, *values: on_ray._summaries(jobs[0], jobs[0], *values[:-1])
    SideTasks.submit = lambda tasks, *values: run_now(tasks.job, *values)
    execution.uses_ray = lambda: True
    phase_spec.size_pool = lambda _, pool, *__, **___: SizedPool(pool, WORKERS)


def run_now(job: Any, work: Any, *values: Any) -> "Future[Any]":
    result: Future[Any] = Future()
    result.set_result(work(job, *values))
    return result


def start_ray() -> None:
    ray.init(
        address="local",
        num_cpus=WORKERS,
        num_gpus=1,
        include_dashboard=False,
        log_to_driver=False,
        object_store_memory=512 * 2**20,
        runtime_env={"worker_process_setup_hook": skip_rows},
    )


def peak_mib() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def index_files(storage: Storage, num_files: int) -> int:
    """Write the parts of a folder's files, as before its samples are indexed."""
    entries = [
        SourceEntry(
            f"{n // 1000:06d}/{n:012d}.jpg", (f"{n // 1000:06d}/{n:012d}.txt",), n, f"{n}.5"
        )
        for n in range(num_files)
    ]
    phase = index_phase(storage, Source(name="files", kind="folder", path="/files"), entries)
    assert phase.prepare is not None
    phase.prepare(storage, phase, None)
    return num_files


def simulate(num_parts: int, kind: str) -> None:
    """Run a phase with this many parts, and print the driver's costs."""
    with_ray = kind in ("ray", "gpu", "clips")
    if with_ray:
        start_ray()
    if kind != "files":
        skip_rows(rows_per_part(kind))
    if kind == "rows":
        skip_ray()
    with tempfile.TemporaryDirectory() as folder, session() if with_ray else nullcontext():
        if kind != "files":
            execution.run_phase(
                Storage(f"{folder}/first"), make_phase(1, kind, rows_per_part(kind) // 2)
            )
        before_s, before_mib = time.process_time() - Summaries.excluded_s, peak_mib()
        if kind == "files":
            num_rows = index_files(Storage(folder), num_parts * PART_ROWS)
        else:
            num_rows = execution.run_phase(Storage(folder), make_phase(num_parts, kind)).num_rows
        cpu_s = time.process_time() - Summaries.excluded_s - before_s
        memory_mib = peak_mib() - before_mib
    million = num_rows / 1e6
    print(
        f"{million:>7,.1f} million: {cpu_s:7.1f} s, {memory_mib:6.0f} MiB; per million: "
        f"{cpu_s / million:6.3f} s, {memory_mib / million:5.1f} MiB"
    )


def main(kind: str = "rows", *sizes: str) -> None:
    if kind[0].isdigit():
        kind, sizes = "rows", (kind, *sizes)
    for million in sizes or ("1", "10", "100"):
        num_parts = round(float(million) * 1e6 / rows_per_part(kind))
        command = [sys.executable, __file__, "--parts", str(num_parts), kind]
        subprocess.run(command, check=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--parts"]:
        simulate(int(sys.argv[2]), sys.argv[3])
    else:
        main(*sys.argv[1:])
