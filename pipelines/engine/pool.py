"""How a phase runs: its pools of workers, which failed rows it retries, and what it costs."""

import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import REJECTIONS, REPEATED_KEY
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.infra.tables.accounting import USES, current_account

MIN_ROWS = 100  # before `FailureLimit` can stop a phase
SAVE_EVERY_S = 10.0  # the costs of a run, which may be killed at any time
SPENT = "spent"  # folder with the costs of unfinished runs (see `budget`)


@dataclass(frozen=True, kw_only=True)
class Pool:
    """The workers of a phase. Each worker is a process with its own copy of the models."""

    workers: int | None = None  # null: as many as fit; 1 for operators that send requests
    cpu_workers: int | None = None  # that decode for the workers with GPUs; null: as many as fit
    num_cpus: float = 1.0  # per worker without a GPU
    num_gpus: float | None = (
        None  # per worker; null: 1 if operators and the session have use for it
    )
    memory_gb: float | None = None  # per worker, to count how many fit; null: an estimate
    batch_rows: int = 64  # rows that an operator receives at once
    # The same on a GPU, from several units; null: `batch_rows`, or about 1,000 images to tokenize
    gpu_batch_rows: int | None = None
    unit_rows: int = 256  # rows that are committed together; an interrupted run repeats them
    max_failed: float = 1.0  # share of failed rows that stops the run, after the first 100 rows

    def __post_init__(self) -> None:
        check_range(self, ("workers", "cpu_workers"), 1)
        check_range(self, ("batch_rows", "gpu_batch_rows", "unit_rows"), 1)
        check_range(self, ("num_cpus", "num_gpus", "memory_gb"), 0)
        check_range(self, ("max_failed",), 0, 1)

    @property
    def device_rows(self) -> int:
        """The rows that the operators of the GPU stage receive at once."""
        return self.gpu_batch_rows or self.batch_rows


@dataclass(frozen=True)
class Retry:
    """Which failed rows to compute again: all, or those with the given stage or type of error."""

    stage: str | None = None
    type: str | None = None

    def __str__(self) -> str:
        return f"{self.stage or '*'}:{self.type or '*'}"

    def mask(self, errors: pa.ChunkedArray) -> pa.ChunkedArray:
        """Return which rows have such an error. Rejections and repeated keys are final."""
        types = pc.struct_field(errors, "type")
        is_final = pc.is_in(types, pa.array([*REJECTIONS, REPEATED_KEY]))
        matches = pc.and_(pc.is_valid(errors), pc.invert(is_final))
        if self.stage is not None:
            matches = pc.and_(matches, pc.equal(pc.struct_field(errors, "stage"), self.stage))
        if self.type is not None:
            matches = pc.and_(matches, pc.equal(types, self.type))
        return pc.fill_null(matches, False)


class FailureLimit:
    """Stops a phase when too many rows fail for a reason that is not in the rows."""

    def __init__(self, table: str, max_failed: float) -> None:
        self.table, self.max_failed = table, max_failed
        self.num_rows = 0
        self.reasons: Counter[str] = Counter()
        self.examples: dict[str, str] = {}

    def add(self, unit: dict[str, Any]) -> None:
        """Count the failures of a unit, given its summary. Raises ConfigError above the limit."""
        self.num_rows += sum(int(rows) for rows, _, _ in unit["batches"])
        for error in unit["errors"]:
            reason = f"{error['stage']}:{error['type']}"
            self.reasons[reason] += 1
            self.examples.setdefault(reason, error["message"])
        share = self.reasons.total() / max(self.num_rows, 1)
        if self.num_rows >= MIN_ROWS and share > self.max_failed:
            [(reason, count)] = self.reasons.most_common(1)
            raise ConfigError(
                f"{self.table}: {share:.0%} of {self.num_rows:,} rows have failed, more than "
                f"`max_failed` ({self.max_failed:.0%}). {count:,} have the reason {reason}, for "
                f"example: {self.examples[reason]}. Remove the cause, run the command again, and "
                "then `nextscale workspace retry`, which computes the failed rows again"
            )


AMOUNTS = (
    *("units", "rows_computed", "rows_retried", "rows_recovered"),
    *("load_s", "operators_s", "write_s", "device_s", "waited_s", *USES),
)


def unit_amounts(pool: Pool, unit: dict[str, Any]) -> dict[str, float]:
    """Return the `AMOUNTS` of a unit, given its summary."""
    load_s = sum(seconds for _, seconds, _ in unit["batches"])
    operators_s = sum(seconds for _, _, seconds in unit["batches"])
    busy_s = load_s + operators_s + unit["write_s"]
    # A GPU is also reserved while it waits.
    gpu_s = unit["device_s"] + unit["waited_s"] if unit["device_s"] else busy_s
    return unit["used"] | {
        "units": 1,
        "rows_computed": sum(int(rows) for rows, _, _ in unit["batches"]),
        "load_s": load_s,
        "operators_s": operators_s,
        **{name: unit[name] for name in ("write_s", "device_s", "waited_s")},
        "reserved_cpu_s": busy_s * pool.num_cpus,
        "gpu_s": gpu_s * (pool.num_gpus or 0),
    }


class RunCosts:
    """Adds up the costs of all units. ``watch`` receives the summary of each unit."""

    def __init__(self, watch: Callable[[dict[str, Any]], None] | None = None) -> None:
        self.watch = watch
        self.amounts: dict[str, float] = dict.fromkeys(AMOUNTS, 0)
        self.files: list[tuple[Storage, str]] = []  # contain them while the run is unfinished
        self._saved_s = time.monotonic()

    def add(self, pool: Pool, unit: dict[str, Any]) -> dict[str, float]:
        """Add the summary of a unit, as `UnitWorker` returns it, and return its amounts."""
        amounts = unit_amounts(pool, unit)
        self.add_amounts(amounts)
        if time.monotonic() - self._saved_s > SAVE_EVERY_S:
            self.save()
        if self.watch:
            self.watch(unit)
        return amounts

    def add_amounts(self, amounts: Mapping[str, float]) -> None:
        for name, amount in amounts.items():
            self.amounts[name] += amount

    def save(self) -> None:
        """Write the amounts for the run that will finish the table, and for the budget."""
        for storage, path in self.files:
            with suppress(*client_errors(storage.root)):  # the run must not end for this reason
                storage.write_json(path, self.amounts)
        self._saved_s = time.monotonic()

    def to_dict(self, retry: Retry | None) -> dict[str, Any]:
        """Return sums over all workers. GPU seconds are those that were reserved."""
        cost = current_account().prices.cost(self.amounts)
        return {**self.amounts, "cost": cost, "retry": str(retry) if retry else None}
