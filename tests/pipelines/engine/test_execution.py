"""Phases in a Ray session: the bytes do not depend on workers or units, and rows are reused."""

import hashlib
import os
import sys
from collections import Counter
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, ClassVar

import psutil
import pyarrow as pa
import pytest
import ray

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR, column
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import RowFilter
from nextscale.operators.operator import Operator
from nextscale.pipelines.engine import part_tasks
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.pool import Pool, RunCosts
from tests.pipelines.conftest import this_process

pytestmark = pytest.mark.usefixtures("ray_session")

ID = column("id", pa.string(), "", "")
SCHEMA = pa.schema([ID, column("square", pa.int64(), "", ""), ERROR])

# Workers cannot import a test module: its classes travel by value.
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])


@dataclass(frozen=True)
class Numbers:
    """The numbers 0 to n - 1 of each part. Their ids have another order."""

    per_part: tuple[int, ...]
    at_least: int = 0
    columns: ClassVar[tuple[str, ...]] = ("id", "number", "error")
    is_remote: ClassVar[bool] = False

    def part(self, number: int) -> InputPart:
        count = self.per_part[number]
        return InputPart(f"numbers/{number:05d}", (str(count),))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        numbers = [n for n in range(self.per_part[part]) if n >= self.at_least]
        ids = [hashlib.md5(f"{part}/{n}".encode()).hexdigest() for n in numbers]
        return pa.table({"id": pa.array(ids, pa.string()), "number": pa.array(numbers, pa.int64())})

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        return rows.append_column(ERROR, pa.nulls(len(rows), ERROR.type))


@dataclass(frozen=True)
class Square(Operator):
    """Square numbers, log the computed rows, and fail rows that are divisible by 7."""

    reads: ClassVar[tuple[str, ...]] = ("number",)
    writes: ClassVar[pa.Schema] = pa.schema([SCHEMA.field("square")])
    not_in_output: ClassVar[tuple[str, ...]] = ("log", "bug_at", "max_rows")
    log: str
    plus: int = 0
    bug_at: int = -1
    max_rows: int = 0  # Larger batches raise a MemoryError.
    loads: list[int] = field(default_factory=list, compare=False)

    def __call__(self, batch: pa.Table) -> pa.Table:
        if not self.loads:
            self.loads.append(os.getpid())
            self.note(f"load {os.getpid()} {type(self).__name__}\n")
        numbers = batch["number"].to_pylist()
        self.note("".join(f"row {id_}\n" for id_ in batch["id"].to_pylist()))
        if self.bug_at in numbers:
            raise ZeroDivisionError("a bug")
        if 0 < self.max_rows < len(batch):
            raise MemoryError
        bad = [n % 7 == 0 for n in numbers]
        squares = [None if b else n * n + self.plus for n, b in zip(numbers, bad, strict=True)]
        errors = [{"stage": "square", "type": "seven", "message": "m"} if b else None for b in bad]
        place = batch.column_names.index("error")
        batch = batch.set_column(place, "error", pa.array(errors, ERROR.type))
        return batch.append_column("square", pa.array(squares, pa.int64()))

    def note(self, text: str) -> None:
        with open(self.log, "a") as file:
            file.write(text)

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"loads": []}


# As a built-in operator, so that its errors keep their traceback.
Square.__module__ = "nextscale.operators.square"


@dataclass(frozen=True)
class Negate(Operator):
    reads: ClassVar[tuple[str, ...]] = ("square",)
    writes: ClassVar[pa.Schema] = pa.schema([column("negative", pa.int64(), "", "")])

    def __call__(self, batch: pa.Table) -> pa.Table:
        values = [None if v is None else -v for v in batch["square"].to_pylist()]
        return batch.append_column("negative", pa.array(values, pa.int64()))


def make_phase(operator: Square, **changes: Any) -> Phase:
    pool = {"workers": 1, "batch_rows": 4, "unit_rows": 4}
    pool |= {field.name: changes.pop(field.name) for field in fields(Pool) if field.name in changes}
    values: dict[str, Any] = {
        "table": "scores/numbers/square",
        "key": "id",
        "schema": SCHEMA,
        "input": Numbers((23, 0, 9)),
        "num_parts": 3,
        "operators": (operator,),
        "pool": Pool(**pool),
        "inputs": (),
    }
    return Phase(**(values | changes))


def computed(log: Path) -> Counter[str]:
    if not log.exists():
        return Counter()
    return Counter(line[4:] for line in log.read_text().splitlines() if line.startswith("row "))


def content(workspace: Path) -> dict[str, list[str]]:
    """Return the hash of every part of every table."""
    storage = Storage(str(workspace))
    return {
        record.table: [
            hashlib.sha256(storage.read(record.path(part))).hexdigest()
            for part in range(len(record.parts))
        ]
        for record in catalog.records(storage)
    }


def content_without_ray(workspace: Path, phase: Phase) -> dict[str, list[str]]:
    """Run a phase in this process, and return the `content` of its workspace as a reference."""
    with this_process():
        run_phase(Storage(str(workspace)), phase)
    return content(workspace)


@pytest.fixture
def log(tmp_path: Path) -> Path:
    return tmp_path / "log"


def test_small_and_empty_parts_are_counted_correctly(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """Workers find out how many rows they have."""
    storage = Storage(str(tmp_path))
    log = tmp_path / "log"
    numbers = Numbers((3, 4, 0, 9), at_least=3)  # No row of the first part remains.
    record = run_phase(storage, make_phase(Square(str(log)), input=numbers, num_parts=4))
    # The second part keeps the number 3, and the last keeps 3 to 8. These are 7 rows.
    assert [part.num_rows for part in record.parts] == [0, 1, 0, 6]
    assert len([line for line in log.read_text().splitlines() if line.startswith("row")]) == 7
    assert " 7 rows in " in capfd.readouterr().err


def test_all_rows_are_stored_in_order_of_their_ids(tmp_path: Path, log: Path) -> None:
    storage = Storage(str(tmp_path / "ws"))
    record = run_phase(storage, make_phase(Square(str(log))))
    # `Square` fails the multiples of 7: 0, 7, 14 and 21 in the first part, and 0 and 7 in the last.
    assert [(part.num_rows, part.num_failed) for part in record.parts] == [(23, 4), (0, 0), (9, 2)]

    # The id of a row is the MD5 hash of "<part>/<number>".
    table = storage.read_table(record.path(0))
    assert table.column_names == SCHEMA.names
    ids = table["id"].to_pylist()
    assert ids == sorted(hashlib.md5(f"0/{n}".encode()).hexdigest() for n in range(23))
    squares = dict(zip(ids, table["square"].to_pylist(), strict=True))
    assert squares[hashlib.md5(b"0/5").hexdigest()] == 25
    assert squares[hashlib.md5(b"0/14").hexdigest()] is None
    # Each row was computed once.
    assert set(computed(log).values()) == {1}

    # The units are removed.
    files = {part.file.removeprefix("_parts/") for part in record.parts}
    digest_files = {file.replace(".pq", ".rows") for file in files}
    assert {*storage.names(record.table)} == {"_table.json", "_units", "_parts"}
    assert {*storage.names(f"{record.table}/_parts")} == files | digest_files
    assert not storage.names(f"{record.table}/_units")

    # The run's record has its counts, times and resources.
    [run] = storage.names("runs")
    costs = storage.read_json(f"runs/{run}")
    assert (costs["rows_out"], costs["rows_failed"]) == (32, 6)
    # With 4 rows per unit, the parts of 23 and 9 rows have 6 and 3 units.
    assert (costs["units"], costs["rows_computed"], costs["retry"]) == (6 + 3, 32, None)
    seconds = costs["load_s"] + costs["operators_s"] + costs["write_s"]
    assert costs["reserved_cpu_s"] == pytest.approx(seconds)
    assert 0 < seconds < costs["duration_s"]
    assert costs["gpu_s"] == 0
    assert costs["pool"] == {"workers": 1, "cpu_workers": 0, "num_cpus": 1, "num_gpus": 0}
    assert costs["session"].startswith("1 node with 4 CPUs")


@pytest.mark.promise
def test_bytes_do_not_depend_on_workers_and_units(tmp_path: Path, log: Path) -> None:
    expected = content_without_ray(tmp_path / "a", make_phase(Square(str(log))))
    changes: tuple[dict[str, int], ...] = (
        {"workers": 2, "unit_rows": 16},
        {"workers": 3, "unit_rows": 1},
        {"batch_rows": 1},
        {"batch_rows": 100, "unit_rows": 100},
    )
    for number, change in enumerate(changes):
        run_phase(Storage(str(tmp_path / str(number))), make_phase(Square(str(log)), **change))
        assert content(tmp_path / str(number)) == expected


def test_a_second_run_computes_nothing(
    tmp_path: Path, log: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    storage = Storage(str(tmp_path / "ws"))
    part_hashes = content_without_ray(tmp_path / "ws", make_phase(Square(str(log))))
    record = records.load_record(storage, "scores/numbers/square")
    computed_rows = computed(log)
    assert record.table in capsys.readouterr().err  # Only a table that is computed gets a line.
    assert make_phase(Square(str(log)), unit_rows=16, workers=2).materialize(storage) == record
    assert computed(log) == computed_rows
    assert content(tmp_path / "ws") == part_hashes
    assert capsys.readouterr().err == ""


def test_a_bug_stops_the_run_with_its_traceback_and_keeps_finished_units(
    tmp_path: Path, log: Path
) -> None:
    storage = Storage(str(tmp_path / "ws"))
    # The operator raises an error at 22, the last number of part 0.
    phase = make_phase(Square(str(log), bug_at=22))
    with pytest.raises(Exception, match="a bug") as raised:
        run_phase(storage, phase)
    assert "ZeroDivisionError" in str(raised.value)
    assert "in __call__" in str(raised.value)
    assert records.load_record(storage, phase.table) is None

    # Without the bug, the run only computes the 32 rows minus the committed ones.
    unit_files = [path for path, *_ in storage.find(phase.table) if "/_units/" in path]
    committed = [path for path in unit_files if path.endswith(".pq")]
    num_committed = sum(storage.read_table(path).num_rows for path in committed)
    computed_before = computed(log)
    run_phase(storage, make_phase(Square(str(log))))
    computed_on_resume = computed(log) - computed_before
    # Units that were in progress may have ended after we counted.
    assert len(computed_on_resume) <= 32 - num_committed
    assert num_committed >= 20  # These are the first five units of part 0.
    # The failed unit had the numbers 20 to 22. An id is the hash of "<part>/<number>".
    assert {hashlib.md5(f"0/{n}".encode()).hexdigest() for n in (20, 21, 22)} <= set(
        computed_on_resume
    )

    # The result equals that of a run without the bug.
    expected = content_without_ray(tmp_path / "fresh", make_phase(Square(str(log))))
    assert content(tmp_path / "ws") == expected


def test_the_record_contains_the_costs_of_interrupted_runs(tmp_path: Path, log: Path) -> None:
    storage = Storage(str(tmp_path / "ws"))
    phase = make_phase(Square(str(log)))
    units: list[dict[str, Any]] = []

    def interrupt(unit: dict[str, Any]) -> None:
        units.append(unit)
        if len(units) in (1, 3):
            raise KeyboardInterrupt

    # The first run stops after one unit, the second after two more, and the third finishes.
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            run_phase(storage, phase, costs=RunCosts(interrupt))
    run_phase(storage, phase, costs=RunCosts(units.append))
    [run] = storage.names("runs")
    costs = storage.read_json(f"runs/{run}")
    assert costs["units"] == len(units)
    assert costs["write_s"] == pytest.approx(sum(unit["write_s"] for unit in units))
    assert not storage.names(f"{phase.table}/_units")


def test_a_wider_gate_computes_only_the_newly_admitted_rows(tmp_path: Path, log: Path) -> None:
    storage = Storage(str(tmp_path / "ws"))
    operator = Square(str(log))
    narrow_phase = make_phase(
        operator, input=Numbers((23, 0, 9), at_least=8), row_filter=RowFilter("n >= 8")
    )
    run_phase(storage, narrow_phase)
    # The gate admits the numbers 8 to 22 of the first part, and 8 of the last.
    assert computed(log).total() == 15 + 1
    wide_phase = make_phase(
        operator, input=Numbers((23, 0, 9), at_least=3), row_filter=RowFilter("n >= 3")
    )
    run_phase(storage, wide_phase)
    # The log now has the numbers 3 to 22 and 3 to 8, each once.
    assert computed(log).total() == 20 + 6
    # The narrow gate removes the others again.
    assert run_phase(storage, narrow_phase).num_rows == 16
    assert computed(log).total() == 26
    assert content(tmp_path / "ws") == content_without_ray(tmp_path / "fresh", narrow_phase)


def test_a_changed_parameter_recomputes_all_rows(tmp_path: Path, log: Path) -> None:
    storage = Storage(str(tmp_path / "ws"))
    with this_process():
        run_phase(storage, make_phase(Square(str(log))))
    record = run_phase(storage, make_phase(Square(str(log), plus=1)))
    # Each row has now been computed twice.
    assert set(computed(log).values()) == {2}
    # The number 5 now gives 5 * 5 + 1.
    assert storage.read_table(record.path(2))["square"].drop_null().to_pylist().count(26) == 1
    # The previous version is kept, and computes nothing if its parameters return.
    restored = make_phase(Square(str(log))).materialize(storage)
    assert set(computed(log).values()) == {2}
    assert storage.read_table(restored.path(2))["square"].drop_null().to_pylist().count(25) == 1


def test_a_model_loads_once_per_worker(tmp_path: Path, log: Path) -> None:
    phase = make_phase(Square(str(log)), workers=2, unit_rows=1)
    run_phase(Storage(str(tmp_path / "ws")), phase)
    # The operator logs "load <process id>" whenever it loads. No process appears twice.
    loads = [line for line in log.read_text().splitlines() if line.startswith("load")]
    assert len(loads) == len(set(loads)) <= 2


def test_too_few_cpus_fail_at_once(tmp_path: Path, log: Path) -> None:
    # The session has 4 CPUs.
    with pytest.raises(ConfigError, match=r"\b1 worker.* 9 CPUs.* 0 fit"):
        run_phase(Storage(str(tmp_path)), make_phase(Square(str(log)), num_cpus=9.0))
    assert not log.exists()

    # If a pool has too many workers, only the workers that fit are started.
    record = run_phase(Storage(str(tmp_path)), make_phase(Square(str(log)), workers=9))
    assert record.num_rows == 32

    # Too few GPUs also fail at once.
    with pytest.raises(ConfigError, match="64 GPUs"):
        run_phase(Storage(str(tmp_path / "other")), make_phase(Square(""), num_gpus=64.0))


def test_a_missing_column_fails_at_once(tmp_path: Path) -> None:
    phase = make_phase(Square(""), operators=(Negate(),))
    with pytest.raises(
        ConfigError, match="Negate reads `square`, which no earlier operator writes"
    ):
        run_phase(Storage(str(tmp_path)), phase)


def test_repeated_ids_stop_the_run(tmp_path: Path, log: Path) -> None:
    # This input has one part of 5 rows, and returns one of them twice.
    repeated_input = Twice((5,))
    with pytest.raises(Exception, match="is not unique"):
        run_phase(
            Storage(str(tmp_path)), make_phase(Square(str(log)), input=repeated_input, num_parts=1)
        )


@dataclass(frozen=True)
class Twice(Numbers):
    def rows(self, storage: Storage, part: int) -> pa.Table:
        rows = super().rows(storage, part)
        return pa.concat_tables([rows, rows.slice(2, 1)])


def test_compaction_can_be_run_again(tmp_path: Path, log: Path) -> None:
    """A worker may die between writing a part and removing its units; Ray runs the task again."""
    storage = Storage(str(tmp_path / "ws"))
    phase = make_phase(Square(str(log)))
    part_hashes = content_without_ray(tmp_path / "ws", phase)
    # Compact part 0 again. Its 23 rows were in units of 4.
    part_tasks.compact(Job(storage, phase, None), 0, list(range(0, 23, 4)))
    assert content(tmp_path / "ws") == part_hashes


def test_many_parts_do_not_start_many_processes(tmp_path: Path, log: Path) -> None:
    """Ray does not limit side tasks, because they do not reserve a CPU."""
    phase = make_phase(Square(str(log)), input=Numbers((2,) * 40), num_parts=40, unit_rows=2)
    record = run_phase(Storage(str(tmp_path)), phase)
    assert record.num_rows == 80
    # The limit allows for Ray's own processes, but not for one process for each of the 40 parts.
    assert len(psutil.Process().children(recursive=True)) < 30


def test_too_many_failures_stop_the_phase(tmp_path: Path, log: Path) -> None:
    storage = Storage(str(tmp_path))
    operator = Square(str(log))
    large_input = {"input": Numbers((600,)), "num_parts": 1, "unit_rows": 50}
    # `Square` fails every seventh row, which is more than 10%.
    limited_phase = make_phase(operator, max_failed=0.1, **large_input).with_max_failed(0.9)
    with pytest.raises(ConfigError, match="of 600 new rows have failed") as error:
        run_phase(storage, limited_phase)
    assert "raise its `pool.max_failed`" in str(error.value)
    assert len(computed(log)) < 600

    # Without the limit, the phase finishes.
    assert run_phase(storage, make_phase(operator, **large_input)).num_rows == 600


@dataclass(frozen=True)
class GreedySquare(Operator):
    """A custom operator, for which PyTorch's allocator really fails with more than two rows."""

    reads: ClassVar[tuple[str, ...]] = ("number",)
    writes: ClassVar[pa.Schema] = pa.schema([SCHEMA.field("square")])

    def __call__(self, batch: pa.Table) -> pa.Table:
        import torch

        if len(batch) > 2:
            torch.empty(2**60, dtype=torch.uint8)
        squares = [number**2 for number in batch["number"].to_pylist()]
        return batch.append_column("square", pa.array(squares, pa.int64()))


def test_a_failed_allocation_of_pytorch_halves_the_batch(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path / "workspace"))
    with this_process():  # A worker would need seconds to import PyTorch.
        run_phase(storage, make_phase(GreedySquare(), batch_rows=16, unit_rows=16))
    [run] = storage.names("runs")
    assert storage.read_json(f"runs/{run}")["smaller_batches"] > 0


def test_workers_that_run_out_of_memory_continue_with_smaller_batches(
    tmp_path: Path, log: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """With too many rows, an allocation fails. See test_crashes.py for killed processes."""
    expected = content_without_ray(tmp_path / "a", make_phase(Square(str(log))))
    storage = Storage(str(tmp_path / "b"))
    run_phase(storage, make_phase(Square(str(log), max_rows=2), batch_rows=16, unit_rows=16))
    assert capsys.readouterr().err.count("smaller batches") == 1
    assert content(tmp_path / "b") == expected
    [run] = storage.names("runs")
    assert storage.read_json(f"runs/{run}")["smaller_batches"] > 0
