"""Stop a run when it has used the budget of its recipe.

Each computation of a table writes what it uses to ``spent/DATASET``. The folder is removed when all
tables are up to date. Interrupted attempts therefore count, and new data has the full budget.
"""

import time
from collections import defaultdict
from typing import Any

import pyarrow as pa
import ray

from nextscale.infra.config import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import USED, Prices, current_account
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import SPENT, Pool, RunCosts
from nextscale.pipelines.engine.workers import UnitWorker

MAX_TASK_S = 300.0  # a lost node repeats its tasks, and progress is reported when they end


def budget_left(storage: Storage) -> float:
    """Return what the run may still spend. Raises ConfigError if the budget is used."""
    account = current_account()
    prices, costs = account.prices, defaultdict[str, float](float)
    if prices.budget is None:
        return float("inf")
    for path, *_ in storage.find(f"{SPENT}/{account.dataset}"):
        if path.endswith(".json"):  # not the temporary file of a killed run
            table = "/".join(path.split("/")[2:-1])
            costs[table] += prices.cost(storage.read_json(path))
    costs["vLLM"] += prices.cost(USED)  # is not in a file before it has answered all questions
    total = sum(costs.values())
    if total < prices.budget:
        return prices.budget - total
    parts = ", ".join(f"{table}: {cost:,.2f}" for table, cost in costs.items() if cost >= 0.01)
    raise ConfigError(
        f"stopped at the budget: this run has cost {total:,.2f} of {prices.budget:,.2f} ({parts}). "
        "Everything that is finished is kept. To continue, increase `prices.budget` in "
        f"{account.recipe}, and run the same command again"
    )


class Meter:
    """An actor that adds up the costs of all workers of a phase while they run."""

    def __init__(self, prices: Prices, pool: Pool, budget: float) -> None:
        self.prices, self.pool, self.budget, self.costs = prices, pool, budget, RunCosts()

    def add(self, units: list[dict[str, Any]]) -> bool:
        """Add the summaries of finished units, and return whether another unit may start."""
        for unit in units:
            self.costs.add(self.pool, unit)
        return self.prices.cost(self.costs.amounts) < self.budget


def start_meter(storage: Storage, phase: PhaseSpec, costs: RunCosts) -> Any:
    """Return a `Meter` for the workers of a phase, or None if it is free or has no budget.

    Raises ConfigError if the budget is used.
    """
    prices, pool = current_account().prices, phase.pool
    is_paid = prices.cpu_hour * pool.num_cpus + prices.gpu_hour * pool.num_gpus > 0
    is_paid |= any(getattr(operator, "base_url", "") for operator in phase.operators)
    if prices.budget is None or not is_paid:
        return None
    costs.save()
    budget = budget_left(storage)
    return ray.remote(Meter).options(num_cpus=0).remote(prices, pool, budget)


def run_units(worker: UnitWorker, units: pa.Table, meter: Any) -> pa.Table:
    """Compute units until the time or budget is used, and return the finished ones' summaries."""
    summaries, num_done, end_s = list[pa.Table](), 0, time.monotonic() + MAX_TASK_S
    while num_done < len(units) and time.monotonic() < end_s:
        if meter is not None and not ray.get(meter.add.remote([])):
            break
        summaries.append(worker.run_unit(units.slice(num_done, 1)))
        num_done += len(summaries[-1])
        if meter is not None:
            meter.add.remote(summaries[-1].to_pylist())
    return pa.concat_tables(summaries) if summaries else pa.table({})
