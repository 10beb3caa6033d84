"""A phase that hashes ids, logs each computed row, and can pause or crash.

Ray's workers import this module for its operators, so it must not import PyTorch.
"""

import hashlib
import os
import threading
import time
from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.schema import ERROR, column
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.operators.operator import Operator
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
        while os.path.exists(self.pause_file) and computed_rows(Path(self.log)).total() >= 5:
            time.sleep(0.05)
        is_poison = self.poison and hashlib.md5(b"0/5").hexdigest() in ids
        if is_poison and not batch["error"][0].is_valid:
            os._exit(1)
        with open(self.log, "a") as file:
            file.write("".join(f"{os.getpid()} {id_}\n" for id_ in ids))
        values = [hashlib.sha256(id_.encode()).hexdigest() for id_ in ids]
        return batch.append_column("h", pa.array(values, pa.string()))


@dataclass(frozen=True)
class HashWithModel(Hash):
    """Keeps a model that cannot be pickled, as sessions of ONNX Runtime."""

    @cached_property
    def model(self):
        return threading.Lock()

    def __call__(self, batch: pa.Table) -> pa.Table:
        with self.model:
            return super().__call__(batch)


@dataclass(frozen=True)
class WaitForProgress(Hash):
    """Only computes the second batch when the driver knows of the first."""

    def __call__(self, batch: pa.Table) -> pa.Table:
        deadline = time.monotonic() + 180
        while os.path.exists(self.log) and not os.path.exists(f"{self.log}.seen"):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        return super().__call__(batch)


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


def part_hashes(storage: Storage) -> list[str]:
    """Return the hash of every part of the table."""
    record = load_record(storage, "scores/numbers/hash")
    assert record is not None
    paths = [record.path(part) for part in range(len(record.parts))]
    return [hashlib.sha256(storage.read(path)).hexdigest() for path in paths]


def computed_rows(log: Path) -> Counter[str]:
    return Counter(line.split()[1] for line in log.read_text().splitlines())
