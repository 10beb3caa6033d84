"""Killed workers: a run repeats no committed unit, and the bytes are equal.

`tests/clusters/test_fault_runs.py` kills nodes and the driver.
"""

import hashlib
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pyarrow as pa
import pytest

from nextscale.infra.schema import ERROR, column
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.operators.operator import Operator
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.pool import Pool

PER_PART = (13, 0, 9)
SCHEMA = pa.schema([column("id", pa.string(), "", ""), column("h", pa.string(), "", ""), ERROR])


@dataclass(frozen=True)
class Ids:
    columns: ClassVar[tuple[str, ...]] = ("id", "error")
    is_remote: ClassVar[bool] = False

    def part(self, number: int) -> InputPart:
        return InputPart(f"numbers/{number:05d}", ("1",))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        ids = [hashlib.md5(f"{part}/{n}".encode()).hexdigest() for n in range(PER_PART[part])]
        return pa.table({"id": pa.array(ids, pa.string())})

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        return rows.append_column(ERROR, pa.nulls(len(rows), ERROR.type))


@dataclass(frozen=True)
class Hash(Operator):
    """Logs each row with the id of the process."""

    reads: ClassVar[tuple[str, ...]] = ("id", "error")
    writes: ClassVar[pa.Schema] = pa.schema([SCHEMA.field("h")])
    not_in_output: ClassVar[tuple[str, ...]] = ("log", "pause_file", "poison")
    log: str
    # While this file exists, the operator pauses if the log has 5 rows or more.
    pause_file: str = ""
    poison: bool = False

    def __call__(self, batch: pa.Table) -> pa.Table:
        ids = batch["id"].to_pylist()
        while os.path.exists(self.pause_file) and computed(Path(self.log)).total() >= 5:
            time.sleep(0.05)
        is_poison = self.poison and hashlib.md5(b"0/5").hexdigest() in ids
        if is_poison and not batch["error"][0].is_valid:
            os._exit(1)
        with open(self.log, "a") as file:
            file.write("".join(f"{os.getpid()} {id_}\n" for id_ in ids))
        values = [hashlib.sha256(id_.encode()).hexdigest() for id_ in ids]
        return batch.append_column("h", pa.array(values, pa.string()))


def make_phase(
    log: Path, pause_file: str = "", poison: bool = False, unit_rows: int = 2, **pool: Any
) -> Phase:
    return Phase(
        table="scores/numbers/hash",
        key="id",
        schema=SCHEMA,
        input=Ids(),
        num_parts=3,
        operators=(Hash(str(log), pause_file, poison),),
        pool=Pool(batch_rows=1, unit_rows=unit_rows, **{"workers": 1} | pool),
        inputs=(),
    )


def wait_until(seen: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 180
    while not seen():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@contextmanager
def after(seen: Callable[[], bool], act: Callable[[], None]) -> Iterator[None]:
    """Call ``act`` when a condition comes true, which must happen while the block runs."""

    def wait_and_act() -> None:
        wait_until(seen)
        act()

    with ThreadPoolExecutor() as pool:
        acted = pool.submit(wait_and_act)
        yield
        assert acted.done(), "the phase has ended too early"
        acted.result()


def content(storage: Storage) -> list[str]:
    """Return the hash of every part of the table."""
    record = load_record(storage, "scores/numbers/hash")
    assert record is not None
    paths = [record.path(part) for part in range(len(record.parts))]
    return [hashlib.sha256(storage.read(path)).hexdigest() for path in paths]


def computed(log: Path) -> Counter[str]:
    return Counter(line.split()[1] for line in log.read_text().splitlines())


def processes(log: Path) -> set[str]:
    return {line.split()[0] for line in log.read_text().splitlines()}


def check_hashes(storage: Storage, tmp_path: Path) -> None:
    """Compare the table with that of an uninterrupted run, which has other units."""
    fresh = Storage(str(tmp_path / "fresh"))
    run_phase(fresh, make_phase(tmp_path / "fresh.log", unit_rows=5))
    assert content(storage) == content(fresh)


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
def test_a_killed_actor_repeats_at_most_one_unit(tmp_path: Path, monkeypatch) -> None:
    # As with units of the usual size, each fills a block. Smaller ones are repeated together.
    monkeypatch.setattr("nextscale.pipelines.engine.on_ray.BLOCK_ROWS", 2)
    log = tmp_path / "log"
    storage = Storage(str(tmp_path / "ws"))
    log.touch()
    pause_file = tmp_path / "pause"
    pause_file.touch()

    def kill() -> None:
        # Each line of the log starts with the id of the process that computed the row.
        os.kill(int(log.read_text().split()[0]), signal.SIGKILL)
        pause_file.unlink()

    # Kill a worker once 5 rows have been computed. The phase cannot end before that.
    with after(lambda: computed(log).total() >= 5, kill):
        run_phase(storage, make_phase(log, workers=2, num_gpus=1, pause_file=str(pause_file)))
    # The phase has 22 rows. Only the worker's current unit of 2 rows is repeated.
    assert computed(log).total() <= 22 + 2
    assert len(processes(log)) >= 2
    check_hashes(storage, tmp_path)
