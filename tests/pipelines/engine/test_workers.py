"""Errors of operators, as the driver reports them."""

import sys
from contextlib import nullcontext
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import ClassVar

import pyarrow as pa
import pytest
import ray

from nextscale.infra.errors import PluginError
from nextscale.infra.schema import ERROR, column
from nextscale.infra.store.storage import Storage
from nextscale.operators.operator import Operator
from nextscale.pipelines.engine import workers
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.job import make_job
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.unit_reader import MAX_BATCH_BYTES, split_batches
from nextscale.pipelines.engine.workers import UnitWorker
from tests.pipelines.conftest import this_process

ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])

SCHEMA = pa.schema([column("id", pa.string(), "", ""), column("half", pa.float64(), "", ""), ERROR])


@dataclass(frozen=True)
class Numbers:
    columns: ClassVar = ("id", "number", "error")
    is_remote: ClassVar = False

    def part(self, number):
        return InputPart(f"numbers/{number:05d}", ())

    def rows(self, storage, part):
        return pa.table({"id": list("abcde"), "number": range(5)})

    def load(self, storage, rows):
        return rows.append_column(ERROR, pa.nulls(len(rows), ERROR.type))


@dataclass(frozen=True)
class Half(Operator):
    """An operator from outside the project with one mistake."""

    reads: ClassVar = ("number",)
    writes: ClassVar = pa.schema([SCHEMA.field("half")])
    mistake: str

    def __call__(self, batch):
        if self.mistake == "exception":
            return batch["colour"]
        if self.mistake == "column":
            return batch
        if self.mistake == "rows":
            batch = batch.slice(1)
        values = [number / 2 for number in batch["number"].to_pylist()]
        type_ = pa.float32() if self.mistake == "type" else pa.float64()
        return batch.append_column("half", pa.array(values, type_))


def make_phase(operator):
    return Phase(
        table="scores/numbers/half",
        key="id",
        schema=SCHEMA,
        input=Numbers(),
        num_parts=1,
        operators=(operator,),
        pool=Pool(),
        inputs=(),
    )


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (
            "exception",
            "failed: KeyError: 'Field \"colour\" does not exist in schema' (test_workers.py, line ",
        ),
        ("column", "did not write its column `half`: add it with append_column. Rep"),
        ("type", "wrote `half` as float, but declares double: cast it. Rep"),
        ("rows", "returned 4 rows for 5: keep every row, in its order. Rep"),
    ],
)
@pytest.mark.parametrize("on_ray", [False, True])
@pytest.mark.usefixtures("ray_session")
def test_a_mistake_in_a_custom_operator_is_one_message(tmp_path, capfd, mistake, message, on_ray):
    phase = make_phase(Half(mistake))
    # Several workers would divide the rows that the message counts.
    phase = replace(phase, pool=replace(phase.pool, workers=1))
    with pytest.raises(PluginError) as raised, nullcontext() if on_ray else this_process():
        run_phase(Storage(str(tmp_path)), phase)
    text = str(raised.value)
    assert text.startswith(f"operator {__name__}:Half {message}")
    # "0:0" is the part and the first row of the failed unit.
    assert text.endswith(
        ". Reproduce it with: nextscale workspace debug RECIPE scores/numbers/half 0:0"
    )
    assert "\n" not in text
    assert "Traceback" not in "".join(capfd.readouterr())


def test_batches_of_large_images_are_smaller():
    lengths = [1, 1, 1, MAX_BATCH_BYTES, 1, MAX_BATCH_BYTES // 2, MAX_BATCH_BYTES // 2, None]
    rows = pa.table({"media": ["image"] * 8, "length": lengths})
    # A batch has at most 2 rows. The file of `MAX_BATCH_BYTES` cannot share a batch with either of
    # its neighbours.
    assert [len(batch) for batch in split_batches(rows, 2)] == [2, 1, 1, 2, 2]

    # The byte limit does not apply to videos.
    videos = rows.set_column(0, "media", pa.array(["video"] * 8))
    assert [len(batch) for batch in split_batches(videos, 5)] == [5, 3]
    # An empty table gives one empty batch.
    assert [len(batch) for batch in split_batches(rows.slice(0, 0), 5)] == [0]


def test_a_task_returns_its_units_after_some_minutes(tmp_path, monkeypatch):
    """A lost node then repeats little work, and the run reports its progress."""
    # Each unit takes 100 s on this clock, so the third reaches `MAX_TASK_S` (300 s).
    seconds = iter(range(0, 10_000, 100))
    monkeypatch.setattr(workers, "time", SimpleNamespace(monotonic=lambda: next(seconds)))
    worker = UnitWorker(make_job(Storage(str(tmp_path)), make_phase(Half(""))))
    monkeypatch.setattr(worker, "run_unit", lambda unit: unit)
    assert worker.run_units(range(50)) == [0, 1, 2]
