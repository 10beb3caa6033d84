"""How many of 16 simulated cores are busy with a phase of only 64 slow rows.

    python -m benchmarks.busy_workers [seconds per row]

Each row only sleeps, so a small machine can run 16 of Ray's workers. They then start more slowly
than on 16 real cores. The phase has the default sizes of units and batches.
"""

import os
import sys
import tempfile
import time
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import ERROR, column
from nextscale.infra.store.storage import Storage
from nextscale.operators.operator import Operator
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.session import lazy_session

NUM_CORES = 16
NUM_ROWS = 64
STARTED = column("started_s", pa.float64(), "s", "When the work on the row began")
PROCESS = column("process", pa.int64(), "", "The id of the process that computed the row")
SCHEMA = pa.schema([column("id", pa.string(), "", "The row's number"), STARTED, PROCESS, ERROR])


@dataclass(frozen=True)
class NumberedRows:
    """An input with one part and without media."""

    columns: ClassVar[tuple[str, ...]] = ("id", "error")
    is_remote: ClassVar[bool] = False

    def part(self, number: int) -> InputPart:
        return InputPart("simulated/00000", ("1",))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        return pa.table({"id": [f"{number:02d}" for number in range(NUM_ROWS)]})

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        return rows.append_column(ERROR, pa.nulls(len(rows), ERROR.type))


@dataclass(frozen=True)
class Sleep(Operator):
    """Sleep for each row, and record when and where."""

    reads: ClassVar[tuple[str, ...]] = ("id", "error")
    writes: ClassVar[pa.Schema] = pa.schema([STARTED, PROCESS])
    row_s: float

    def __call__(self, batch: pa.Table) -> pa.Table:
        starts_s = time.time() + self.row_s * np.arange(len(batch))
        time.sleep(self.row_s * len(batch))
        batch = batch.append_column(STARTED, pa.array(starts_s))
        return batch.append_column(PROCESS, pa.array([os.getpid()] * len(batch), pa.int64()))


def main(row_s: float = 30.0) -> None:
    phase = Phase(
        table="scores/simulated/slow",
        key="id",
        schema=SCHEMA,
        input=NumberedRows(),
        num_parts=1,
        operators=(Sleep(row_s),),
        pool=Pool(memory_gb=0.3),
        inputs=(),
    )
    with tempfile.TemporaryDirectory() as folder, lazy_session(num_cpus=NUM_CORES):
        storage = Storage(folder)
        rows = storage.read_table(phase.materialize(storage).path(0))

    starts_s = rows["started_s"].to_numpy()
    is_on_ray = rows["process"].to_numpy() != os.getpid()
    for name, selected_s in (("the whole phase", starts_s), ("on Ray", starts_s[is_on_ray])):
        if len(selected_s):
            elapsed_s = np.ptp(selected_s) + row_s
            num_busy = len(selected_s) * row_s / elapsed_s
            print(f"{name}: {len(selected_s)} rows in {elapsed_s:.0f} s, {num_busy:.1f} busy cores")


if __name__ == "__main__":
    main(*map(float, sys.argv[1:]))
