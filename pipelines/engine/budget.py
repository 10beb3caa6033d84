"""Stop a run when it has used the budget of its recipe.

Each computation of a table writes what it uses to ``spent/DATASET``. The folder is removed when all
tables are up to date. Interrupted attempts therefore count, and new data has the full budget.
"""

import math
from collections import defaultdict
from collections.abc import Mapping

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import USED, current_account
from nextscale.operators.vlm.chat_completions import Endpoint
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import SPENT, RunCosts

GROWTH = 4  # a round has at most this many times the units of all earlier rounds


def budget_left(storage: Storage) -> float:
    """Return what the run may still spend. Raises ConfigError if the budget is used."""
    account = current_account()
    prices, costs = account.prices, defaultdict[str, float](float)
    if prices.budget is None:
        return math.inf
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


class Allowance:
    """Divides the units of a phase into rounds that the rest of the budget can pay for.

    Workers do not know the budget, and Ray Data starts their tasks in advance. A round is
    therefore only as large as the costs of earlier units allow.
    """

    def __init__(self, storage: Storage, phase: PhaseSpec, costs: RunCosts) -> None:
        self.storage, self.costs, self.prices = storage, costs, current_account().prices
        pool = phase.pool
        is_paid = bool(
            self.prices.cpu_hour * pool.num_cpus or (self.prices.gpu_hour and pool.num_gpus)
        )
        is_paid |= any(isinstance(op, Endpoint) and op.base_url for op in phase.operators)
        self.is_limited = is_paid and self.prices.budget is not None
        self.left, self.num_units, self.max_cost = math.inf, 0, 0.0

    def start_round(self, num_workers: int) -> int | None:
        """Return how many units to compute next (None: all). Raises ConfigError at the budget."""
        if not self.is_limited:
            return None
        self.costs.save()
        self.left = budget_left(self.storage)
        # Rounds grow slowly, because the first units may be cheaper than the others.
        count = GROWTH * self.num_units
        if self.max_cost:
            count = min(count, int(self.left / self.max_cost))
        return max(count, num_workers)

    def add(self, amounts: Mapping[str, float]) -> None:
        """Subtract the cost of a finished unit from what is left."""
        cost = self.prices.cost(amounts)
        self.left -= cost
        self.num_units, self.max_cost = self.num_units + 1, max(self.max_cost, cost)
