"""How a phase runs: its pools of workers, which failed rows it retries, and what it costs."""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import LEFT_OUT, REJECTIONS, REPEATED_KEY
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.infra.tables.accounting import USES, current_account
from nextscale.pipelines.engine.operator_times import OperatorTimes
from nextscale.pipelines.engine.unit_types import Summary, count_computed

UNIT_ROWS = 256  # The default of `Pool.unit_rows`, which `sizing` adapts to the operators.
MIN_GPUS = 0.0001  # Ray has no smaller fractions.
SAVE_EVERY_S = 10.0  # Costs are saved regularly, because a run may be killed at any time.


@dataclass(frozen=True, kw_only=True)
class Pool:
    """The workers of a phase. Each worker is a process with its own copy of the models."""

    # Maximum number of workers. With null, as many run as fit, but only 1 downloads or generates
    # images, and 1 for each server sends the requests to a vision-language model.
    workers: int | None = None
    # Maximum number of CPU workers that decode inputs for the GPU workers. With null, as many run
    # as fit.
    cpu_workers: int | None = None
    num_cpus: float = 1.0  # CPU cores for each worker that has no GPU.
    # GPUs for each worker. With null, a worker gets 1 if an operator can use a GPU and the session
    # has GPUs, or can start some. With a fraction, workers share a GPU and all of its memory.
    num_gpus: float | None = None
    # Memory of each worker in GB, which determines how many workers fit. With null, it is
    # estimated.
    memory_gb: float | None = None
    batch_rows: int = 64  # Number of rows that an operator receives at once.
    # Number of rows that an operator on a GPU receives at once, possibly from several units. With
    # null, this is `batch_rows`, or about 1,000 images when tokenizing.
    gpu_batch_rows: int | None = None
    # Maximum number of rows in a unit, which is saved as a whole. An interrupted run recomputes
    # unfinished units. With null, it is 256, 64 for large models on CPUs, and up to 1,024 on GPUs.
    # Few rows get smaller units, and so do slow rows on CPUs unless `workers` is set.
    unit_rows: int | None = None
    max_failed: float | None = None  # It replaces the recipe's `max_failed` for these tables.

    def __post_init__(self) -> None:
        check_range(self, ("workers", "cpu_workers"), 1)
        check_range(self, ("batch_rows", "gpu_batch_rows", "unit_rows"), 1)
        check_range(self, ("num_cpus", "num_gpus", "memory_gb"), 0)
        check_range(self, ("max_failed",), 0, 1)
        if self.num_gpus and self.num_gpus % 1 and not MIN_GPUS <= self.num_gpus < 1:
            raise ConfigError(
                f"num_gpus is {self.num_gpus}: use a whole number, or one from {MIN_GPUS} to 1"
            )

    @property
    def max_unit_rows(self) -> int:
        return self.unit_rows or UNIT_ROWS

    @property
    def device_rows(self) -> int:
        """The number of rows that the operators of the GPU stage receive at once."""
        return self.gpu_batch_rows or self.batch_rows


@dataclass(frozen=True)
class Retry:
    """Selects the failed rows to recompute by their error's stage and type. None matches any."""

    stage: str | None = None
    type: str | None = None

    def __str__(self) -> str:
        return f"{self.stage or '*'}:{self.type or '*'}"

    def mask(self, errors: pa.ChunkedArray) -> pa.ChunkedArray:
        """Return a mask of the rows to retry. Rejections and repeated keys are never retried."""
        types = pc.struct_field(errors, "type")
        is_final = pc.is_in(types, pa.array([*REJECTIONS, REPEATED_KEY]))
        matches = pc.and_(pc.is_valid(errors), pc.invert(is_final))
        if self.stage is not None:
            matches = pc.and_(matches, pc.equal(pc.struct_field(errors, "stage"), self.stage))
        if self.type is not None:
            matches = pc.and_(matches, pc.equal(types, self.type))
        return pc.fill_null(matches, False)


HAS_PENDING = "has_pending_rows"
"""The key that the metadata of a table has while it contains `PhaseSpec.pending` rows."""


class UnreadVideos(Retry):
    """Selects the rows whose videos are missing or incomplete, which only decoders find out."""

    def mask(self, errors: pa.ChunkedArray) -> pa.ChunkedArray:
        types = pc.struct_field(errors, "type")
        is_incomplete = pc.is_in(types, pa.array(["missing", "empty", "truncated"]))
        return pc.or_(is_incomplete, Retry(stage="load").mask(errors))


# The quantities that `RunCosts` adds up. Names that end in `_s` are seconds.
AMOUNTS = (
    "units",
    "rows_computed",
    "rows_retried",
    "rows_recovered",
    "load_s",
    "operators_s",
    "write_s",
    "device_s",
    "waited_s",
    *USES,
)


def unit_amounts(pool: Pool, unit: Summary) -> dict[str, float]:
    """Return the rows, seconds and other resources that a unit has used, given its summary."""
    load_s = sum(batch["load_s"] for batch in unit["batches"])
    operators_s = sum(batch["operators_s"] for batch in unit["batches"])
    busy_s = load_s + operators_s + unit["write_s"]
    # A separate GPU stage reserves its GPU while it computes or waits. Without such a stage, the
    # worker holds its GPU for the whole unit.
    gpu_s = unit["device_s"] + unit["waited_s"] if unit["device_s"] else busy_s
    return unit["used"] | {
        "units": 1,
        "rows_computed": count_computed(unit),
        "load_s": load_s,
        "operators_s": operators_s,
        "write_s": unit["write_s"],
        "device_s": unit["device_s"],
        "waited_s": unit["waited_s"],
        "reserved_cpu_s": busy_s * pool.num_cpus,
        "gpu_s": gpu_s * (pool.num_gpus or 0),
    }


class RunCosts:
    """Adds up the costs of all units. ``watch`` receives the summary of each unit."""

    def __init__(self, watch: Callable[[Summary], None] | None = None) -> None:
        self.watch = watch
        self.amounts: dict[str, float] = dict.fromkeys(AMOUNTS, 0)
        self.times = OperatorTimes()
        self.file: tuple[Storage, str] | None = None  # Where `save` writes the amounts.
        self._saved_s = time.monotonic()

    def add(self, pool: Pool, unit: Summary) -> None:
        """Add a finished work unit's rows, seconds and other costs to the totals.

        ``unit`` is the summary from `UnitWorker`. The totals are saved at intervals.
        """
        self.add_amounts(unit_amounts(pool, unit))
        self.times.add_rows(unit["operator_times"])
        self.save_at_intervals()
        if self.watch:
            self.watch(unit)

    def add_amounts(self, amounts: Mapping[str, float]) -> None:
        for name, amount in amounts.items():
            self.amounts[name] += amount

    def add_saved(self, saved: Mapping[str, Any]) -> None:
        """Add the content of a file that `save` has written."""
        self.add_amounts({name: saved[name] for name in AMOUNTS if name in saved})
        self.times.add_rows(saved.get("operator_times", ()))

    def take_account(self, account: str) -> "RunCosts":
        """Remove and return the costs of the operators that have computed another table.

        They get the CPU time that they have used. Reserved CPUs and GPUs are divided by the time
        for which the operators kept them busy, so that idle GPUs are charged too.
        """
        busy_s = sum(
            self.amounts[name] for name in ("load_s", "operators_s", "write_s", "device_s")
        )
        device_s = self.times.total("device_s")
        taken = RunCosts()
        taken.times = self.times.take(account)
        busy_fraction = taken.times.total("busy_s") / (busy_s or 1)
        device_fraction = taken.times.total("device_s") / (device_s or 1)

        amounts = {
            "cpu_s": taken.times.total("cpu_s"),
            "reserved_cpu_s": self.amounts["reserved_cpu_s"] * min(1.0, busy_fraction),
            "gpu_s": self.amounts["gpu_s"] * min(1.0, device_fraction),
        }
        taken.add_amounts(amounts)
        self.add_amounts({name: -amount for name, amount in amounts.items()})
        return taken

    def to_saved(self) -> dict[str, Any]:
        """Return the JSON values that `add_saved` reads."""
        return {**self.amounts, "operator_times": self.times.to_rows()}

    def save_at_intervals(self) -> None:
        if time.monotonic() - self._saved_s > SAVE_EVERY_S:
            self.save()

    def save(self) -> None:
        """Save the totals, so that a resumed run can include them."""
        if self.file is not None:
            storage, path = self.file
            with suppress(*client_errors(storage.root)):  # A failed save must not end the run.
                storage.write_json(path, self.to_saved())
        self._saved_s = time.monotonic()

    def to_dict(self, retry: Retry | None) -> dict[str, Any]:
        """Return the totals and their price for the run's record. GPU seconds include idle time."""
        cost = current_account().prices.cost(self.amounts)
        gpu_s_per_device_s = self.amounts["gpu_s"] / (self.times.total("device_s") or 1)
        operator_times = [
            {name: row[name] for name in ("operator", "cpu_s", "busy_s")}
            | {"gpu_s": row["device_s"] * gpu_s_per_device_s}
            for row in self.times.to_rows()
        ]
        return {
            **self.amounts,
            "cost": cost,
            "retry": str(retry) if retry else None,
            "operator_times": operator_times,
        }


def is_left_out(rows: pa.Table) -> pa.ChunkedArray:
    """Return which rows are outside of their source's subset or training split."""
    return pc.is_in(pc.struct_field(rows["error"], "type"), pa.array(LEFT_OUT))


def count_failed(rows: pa.Table) -> int:
    """Return the number of rows with an error. Those outside of a subset have not failed."""
    if "error" not in rows.column_names:
        return 0
    errors = rows["error"].filter(pc.invert(is_left_out(rows)))
    return int(len(errors) - errors.null_count)
