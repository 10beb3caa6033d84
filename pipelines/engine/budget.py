"""Stop a run when it has spent the money that its recipe allows (``prices.budget``).

Each phase writes the resources that it uses to ``spent/DATASET``. The folder is removed when all
tables are up to date. Interrupted attempts therefore count, and new data gets the full budget.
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

GROWTH = 4  # A round has at most this many times as many units as all earlier rounds together.


def budget_left(storage: Storage) -> float:
    """Return the money that the run may still spend. Raises ConfigError if none is left."""
    account = current_account()
    prices = account.prices
    if prices.budget is None:
        return math.inf

    costs: dict[str, float] = defaultdict(float)
    for path, *_ in storage.find(f"{SPENT}/{account.dataset}"):
        if path.endswith(".json"):  # A killed run may have left a temporary file.
            table = "/".join(path.split("/")[2:-1])  # The path is spent/DATASET/TABLE/FILE.
            costs[table] += prices.cost(storage.read_json(path))
    # vLLM's usage is only saved after its last answer. Until then, it is in the counter `USED`.
    costs["vLLM"] += prices.cost(USED)

    total = sum(costs.values())
    if total < prices.budget:
        return prices.budget - total
    breakdown = ", ".join(f"{table}: {cost:,.2f}" for table, cost in costs.items() if cost >= 0.01)
    raise ConfigError(
        f"stopped at the budget: this run has cost {total:,.2f} of {prices.budget:,.2f} "
        f"({breakdown}). Everything that is finished is kept. To continue, increase "
        f"`prices.budget` in {account.recipe}, and run the same command again"
    )


class Allowance:
    """Divides the units of a phase into rounds that the rest of the budget can pay for.

    Workers do not know the budget, and Ray Data starts their tasks in advance. A round is
    therefore only as large as the costs of earlier units allow.
    """

    def __init__(self, storage: Storage, phase: PhaseSpec, costs: RunCosts) -> None:
        self.storage = storage
        self.costs = costs
        self.prices = current_account().prices

        pays_for_cpus = bool(self.prices.cpu_hour * phase.pool.num_cpus)
        pays_for_gpus = bool(self.prices.gpu_hour and phase.pool.num_gpus)
        calls_endpoint = any(
            isinstance(operator, Endpoint) and operator.base_url for operator in phase.operators
        )
        is_paid = pays_for_cpus or pays_for_gpus or calls_endpoint
        self.is_limited = is_paid and self.prices.budget is not None

        self.left = math.inf  # The remaining budget.
        self.num_units = 0  # The number of finished units.
        self.max_unit_cost = 0.0

    def start_round(self, num_workers: int) -> int | None:
        """Return how many units the budget allows in the next round, or None if there is no limit.

        Each worker gets at least one unit. Raises ConfigError if the budget is spent.
        """
        if not self.is_limited:
            return None
        self.costs.save()  # `budget_left` reads the costs from the saved files.
        self.left = budget_left(self.storage)
        # Rounds grow slowly, because the first units may be cheaper than the others.
        max_units = GROWTH * self.num_units
        if self.max_unit_cost:
            max_units = min(max_units, int(self.left / self.max_unit_cost))
        return max(max_units, num_workers)

    def add(self, amounts: Mapping[str, float]) -> None:
        """Subtract the cost of a finished unit from the remaining budget."""
        cost = self.prices.cost(amounts)
        self.left -= cost
        self.num_units += 1
        self.max_unit_cost = max(self.max_unit_cost, cost)
