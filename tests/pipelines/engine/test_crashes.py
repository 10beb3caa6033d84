"""A row that ends its process fails alone, and the other rows keep their stages and batches."""

import os
import sys
import traceback
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pytest
import ray

from nextscale.infra.errors import WorkerError
from nextscale.infra.schema import ERROR, column
from nextscale.infra.store.storage import Storage
from nextscale.operators.operator import Operator
from nextscale.pipelines.engine import execution, on_ray
from nextscale.pipelines.engine.crashes import Board
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.pool import Pool, Retry
from nextscale.pipelines.engine.workers import UnitWorker
from tests.pipelines.conftest import this_process

# Workers cannot import a test module: its classes travel by value.
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])

SCHEMA = pa.schema([column("id", pa.string(), "", ""), column("twice", pa.int64(), "", ""), ERROR])


@dataclass(frozen=True)
class Numbers:
    columns = ("id", "error")
    is_remote = False

    count: int

    def part(self, number):
        return InputPart("numbers/00000", ("1",))

    def rows(self, storage, part):
        return pa.table({"id": [f"{number:05d}" for number in range(self.count)]})

    def load(self, storage, rows):
        return rows.append_column(ERROR, pa.nulls(len(rows), ERROR.type))


@dataclass(frozen=True)
class Twice(Operator):
    """A model that logs its batches after its trial, and crashes at some numbers in each step."""

    reads = ("id", "error")
    writes = pa.schema([SCHEMA.field("twice")])
    version = 1
    needs_device = True

    log: str
    bad_inputs: tuple[int, ...] = ()
    bad: tuple[int, ...] = ()
    max_rows: int = 64
    skips_failed: bool = True
    is_simulated: bool = False

    def __call__(self, batch):
        return self.infer(batch, self.preprocess(batch), "fused")

    def preprocess(self, batch):
        rows = batch.select(self.reads).to_pylist()
        numbers = [None if row["error"] and self.skips_failed else int(row["id"]) for row in rows]
        self.crash_if({*numbers} & {*self.bad_inputs})
        return numbers

    def infer(self, batch, numbers, stages="staged"):
        is_trial = any(frame.name == "try_step" for frame in traceback.extract_stack())
        with open(os.devnull if is_trial else self.log, "a") as file:
            file.write(f"{stages} {batch['id'][0]} {len(batch)}\n")
        self.crash_if({*numbers} & {*self.bad} or len(batch) > self.max_rows)
        return batch.append_column("twice", pa.array([n and 2 * n for n in numbers], pa.int64()))

    def crash_if(self, condition):
        if condition:
            (sys.exit if self.is_simulated else os._exit)(1)


def run(folder, num_rows, operator, retry=None, **pool):
    """Return the rows of the table."""
    storage = Storage(str(folder))
    operators = (operator,)
    phase = Phase(
        table="scores/numbers/twice",
        key="id",
        schema=SCHEMA,
        num_parts=1,
        input=Numbers(num_rows),
        operators=operators,
        pool=Pool(**pool),
        inputs=(),
    )
    record = execution.run_phase(storage, phase, retry)
    assert storage.names(f"{phase.table}/_units") == []
    return storage.read_table(record.path(0)).to_pylist()


def check_rows(rows, bad):
    """Compare the rows with those of an undisturbed run."""
    assert [number for number, row in enumerate(rows) if row["error"]] == sorted(bad)
    for number, row in enumerate(rows):
        if number in bad:
            assert (row["twice"], row["error"]["type"]) == (None, "crashed")
            assert row["error"]["message"].startswith(f"{number:05d} ends its process")
        else:
            assert row == {"id": f"{number:05d}", "twice": 2 * number, "error": None}


def read_batches(operator):
    """Return the stages, first row and number of rows of each call of the model."""
    lines = map(str.split, Path(operator.log).read_text().splitlines())
    return [(stages, int(first), int(size)) for stages, first, size in lines]


@pytest.mark.nightly
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize(
    ("stages", "num_gpus", "bad_inputs", "bad"),
    [
        ("fused", 0, (), (300,)),
        ("staged", 1, (300,), (2000,)),
    ],
)
def test_a_row_that_crashes_leaves_the_other_rows_in_full_batches(
    tmp_path, stages, num_gpus, bad_inputs, bad
):
    """The process exits at `bad_inputs` in preprocessing, and at `bad` in the model."""
    operator = Twice(str(tmp_path / "log"), bad_inputs, bad)
    pool = {"workers": 1, "cpu_workers": 1, "num_gpus": num_gpus, "unit_rows": 256}
    rows = run(tmp_path / "ws", 10_000, operator, **pool)
    check_rows(rows, {*bad_inputs, *bad})
    with this_process():
        undisturbed = run(tmp_path / "other", 10_000, Twice(str(tmp_path / "other.log")))
    assert all(row["error"] or row == other for row, other in zip(rows, undisturbed, strict=True))

    # Each batch is (stages, first row, size).
    batches = read_batches(operator)
    # Few rows are in batches below the default size of 64, even if repeated batches are counted.
    assert sum(size for _, _, size in batches if size < 64) <= 500
    # Each of the seven crashes of a row repeats at most its unit.
    assert sum(size for _, _, size in batches) <= 10_000 + 7 * 256 * len(bad + bad_inputs)
    # All rows are in full batches, except the units of the bad rows and the last 16 rows.
    full_batches = {first for name, first, size in batches if (name, size) == (stages, 64)}
    assert 64 * len(full_batches) >= 10_000 - 256 * len(bad + bad_inputs) - 16


@pytest.fixture
def counts(monkeypatch):
    """Replace Ray by a loop that repeats a task after SystemExit. Counts rounds and crashes."""
    board = Board()
    counts = Counter()

    @contextmanager
    def watch(key):
        yield board.begin(key)
        board.end(key)

    def run_tasks(job, units, size):
        for start in range(0, len(units), size):
            while True:
                try:
                    summaries = on_ray._run_units(pa.Table.from_pylist(units[start:][:size]), [job])
                    break
                except SystemExit:
                    counts["crashes"] += 1
            yield from summaries.to_pylist()

    def dataset(sized, job, units):
        counts["rounds"] += 1
        size = len(units) // on_ray._count_tasks(sized, units)
        return SimpleNamespace(
            set_name=lambda _: None, iter_rows=lambda: run_tasks(job, units, size)
        )

    def summaries(jobs, queue, sized, _):
        [job] = jobs
        worker = UnitWorker(job, watch=watch)
        monkeypatch.setattr(on_ray, "_unit_worker", lambda *_: worker)
        with worker.settings:
            yield from on_ray._summaries(job, job, queue.take_all(1), sized)

    monkeypatch.setattr(on_ray, "_dataset", dataset)
    monkeypatch.setattr(execution, "_summaries", summaries)
    return counts


@pytest.fixture
def operator(tmp_path):
    return Twice(str(tmp_path / "log"), is_simulated=True)


@pytest.mark.parametrize("num_rows", [96, 320])
def test_the_work_is_linear_if_every_unit_crashes(tmp_path, counts, operator, num_rows, capsys):
    # Each unit of 16 rows has one bad row, and the first unit has two.
    operator = replace(operator, bad=(4, *range(5, num_rows, 16)))
    rows = run(tmp_path / "ws", num_rows, operator, workers=1, batch_rows=8, unit_rows=16)
    check_rows(rows, operator.bad)
    # A bad row crashes its task twice, its batch once, and then three times on its own.
    assert counts["crashes"] <= 6 * len(operator.bad)
    # Each round reloads the models, so there must not be one for each of up to 20 units.
    assert counts["rounds"] <= 10
    batches = read_batches(operator)
    assert sum(size for _, _, size in batches) <= 4 * num_rows
    # The bad rows are in the first batch of each unit, so the second batch stays whole.
    assert {size for _, first, size in batches if first % 16 >= 8} == {8}
    assert "memory ran out" not in capsys.readouterr().err


def test_a_task_with_several_units_divides_only_one_batch(tmp_path, counts, operator, monkeypatch):
    # The 40 units run in 4 tasks.
    monkeypatch.setattr(on_ray, "TASKS_PER_WORKER", 4)
    operator = replace(operator, bad=(100,))
    rows = run(tmp_path / "ws", 640, operator, workers=1, batch_rows=8, unit_rows=16)
    check_rows(rows, operator.bad)
    # Rows 96 to 103 are the batch that contains the bad row 100.
    assert {first for _, first, size in read_batches(operator) if size < 8} == {*range(96, 104)}
    # The row crashes its task twice. In the second round, it crashes its batch once, and then three
    # times on its own.
    assert counts == {"rounds": 2, "crashes": 6}


def test_all_units_get_smaller_batches_if_memory_runs_out(tmp_path, counts, operator, capsys):
    # The operator crashes on batches of more than 10 rows, as if it ran out of memory.
    operator = replace(operator, max_rows=10)
    check_rows(run(tmp_path / "ws", 3200, operator, workers=1, unit_rows=64), ())
    # Only 5 of the 50 units crash, twice in the first round and once in the second. The third round
    # has smaller batches.
    assert counts == {"rounds": 3, "crashes": 15}
    assert capsys.readouterr().err.count("memory ran out: continuing with smaller batches") == 1


@pytest.mark.parametrize("unit_rows", [2, 256])
def test_the_phase_stops_if_all_rows_crash(tmp_path, counts, operator, unit_rows):
    operator = replace(operator, bad=tuple(range(1000)))
    with pytest.raises(WorkerError, match="workers die on most rows"):
        run(tmp_path / "ws", 1000, operator, workers=1, unit_rows=unit_rows)
    # The phase stops early. Isolating all 1,000 rows would take at least 3 crashes each.
    assert counts["crashes"] <= 50


def test_a_retry_finishes_even_if_all_of_its_rows_crash(tmp_path, counts, operator):
    operator = replace(operator, bad=tuple(range(3, 40, 4)))
    # The first run fails every fourth row. The retry computes only these rows.
    for retry in (None, Retry()):
        check_rows(run(tmp_path / "ws", 40, operator, retry), operator.bad)


def test_an_operator_that_also_crashes_on_failed_rows_stops_the_phase(tmp_path, counts, operator):
    # Row 3 crashes the operator even after it has been marked as failed.
    with pytest.raises(WorkerError, match=r"die on 00003 .*skip rows that have an `error`"):
        run(tmp_path / "ws", 10, replace(operator, bad=(3,), skips_failed=False))
