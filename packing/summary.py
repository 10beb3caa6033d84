"""Summarise a plan while it streams: number of packs, lower bound, balance, fill and mixture."""

import math
from collections.abc import Sequence

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.arithmetic import ceil_div
from nextscale.packing.lower_bound import LowerBound
from nextscale.packing.strategies import Float64, Int64, Packing, padded_tokens

# The mixture is stored for this many runs of consecutive packs. When they are used up, neighbouring
# runs are merged.
MAX_RUNS = 4_096
DEVIATION_FRACTION = 0.01  # The mixture's deviation is measured over this fraction of all packs.
MIN_DEVIATION_PACKS = 100  # The deviation is measured over at least this many packs.


def count_packs_per_run(num_packs: int) -> int:
    """Return the smallest power of two with which `MAX_RUNS` runs cover all packs."""
    return 1 << max(ceil_div(num_packs, MAX_RUNS) - 1, 0).bit_length()


def measure_deviation(run_tokens: Int64, num_packs: int, target_fractions: Float64) -> Float64:
    """Return `PlanSummary.deviation`, given the tokens [`MAX_RUNS`, components] of each run."""
    num_components = len(target_fractions)
    if not num_packs:
        return np.zeros(num_components)

    # Tokens are only recorded per run of consecutive packs, so the window moves by whole runs.
    packs_per_run = count_packs_per_run(num_packs)
    num_runs = ceil_div(num_packs, packs_per_run)
    window_packs = max(math.ceil(DEVIATION_FRACTION * num_packs), MIN_DEVIATION_PACKS)
    window_runs = ceil_div(min(window_packs, num_packs), packs_per_run)

    zero = np.zeros((1, num_components), np.int64)
    prefix_sums = np.concatenate([zero, np.cumsum(run_tokens[:num_runs], axis=0)])
    window_tokens = prefix_sums[window_runs:] - prefix_sums[:-window_runs]
    window_tokens = window_tokens[window_tokens.any(axis=1)]  # A takedown may have emptied packs.
    fractions = window_tokens / window_tokens.sum(axis=1, keepdims=True)
    deviation: Float64 = np.abs(fractions - target_fractions).max(axis=0, initial=0)
    return deviation


class PlanSummary:
    """Statistics of the tables that `packing.plan.plan_windows` yields, in constant memory."""

    def __init__(self, packing: Packing, budget: float, weights: Sequence[float] = (1.0,)) -> None:
        """Start an empty summary for packs that cost at most ``budget``.

        ``weights`` are the relative weights that the mixture requests for its components.
        """
        self.packing = packing
        self.budget = budget
        self.target_fractions = np.array(weights) / math.fsum(weights)
        self.num_packs = 0
        self.num_padded_tokens = 0  # Tokens in all packs, with padding.
        self.tokens: Int64 = np.zeros(len(weights), np.int64)  # Packed tokens per component.
        self.num_documents = self.tokens.copy()  # Packed repeats and pieces per component.
        self.rejected: dict[str, int] = {}  # Number of rejected documents, by reason.
        self._max_cost = self._sum_cost = 0.0
        self._lower_bound = LowerBound(packing, budget)
        self._packs_per_run = 1
        self._run_tokens: Int64 = np.zeros((MAX_RUNS, len(weights)), np.int64)

    def add(self, rows: pa.Table) -> None:
        """Add the next table of the plan, with packed or rejected rows.

        Raises ValueError if packs are missing or repeated.
        """
        # A table has either only rejected rows, whose pack is null, or only rows sorted by pack.
        if rows["pack"].null_count:
            for count in rows["reason"].value_counts().to_pylist():
                reason = count["values"]
                number = count["counts"]
                self.rejected[reason] = self.rejected.get(reason, 0) + number
            return

        pack = rows["pack"].to_numpy()
        starts = np.flatnonzero(np.diff(pack, prepend=-1))
        if not np.array_equal(pack[starts], self.num_packs + np.arange(len(starts))):
            raise ValueError(
                f"packs {pack[0]} to {pack[-1]} follow {self.num_packs} packs: add each table of "
                "the pack order once, from first to last"
            )

        tokens = rows["num_tokens"].to_numpy()
        costs = rows["cost"].to_numpy()
        self._lower_bound.add(tokens, costs)
        pack_cost = np.add.reduceat(costs, starts)
        pack_tokens = np.add.reduceat(tokens, starts)
        longest = np.maximum.reduceat(tokens, starts)
        sizes = np.diff(starts, append=len(tokens))
        padded = padded_tokens(self.packing, sizes, pack_tokens, longest)

        self.num_packs += len(starts)
        self.num_padded_tokens += int(padded.sum())
        self._max_cost = max(self._max_cost, float(pack_cost.max()))
        self._sum_cost += math.fsum(pack_cost)
        component = rows["component"].to_numpy()
        self.num_documents += np.bincount(component, minlength=len(self.target_fractions))
        self._add_mixture(pack, tokens, component)

    @property
    def num_tokens(self) -> int:
        """Number of tokens of all packs, without padding."""
        return int(self.tokens.sum())

    @property
    def imbalance(self) -> float:
        """The cost of the most expensive pack divided by the mean cost, or 1.0 without packs."""
        return self._max_cost / (self._sum_cost / self.num_packs) if self.num_packs else 1.0

    @property
    def token_fill(self) -> float:
        """The fraction of tokens that are not padding, or 1.0 without packs."""
        return self.num_tokens / self.num_padded_tokens if self.num_packs else 1.0

    @property
    def lower_bound(self) -> int:
        """The number of packs that any algorithm needs at least, within the same limits."""
        return self._lower_bound.num_packs

    @property
    def mixture(self) -> Float64:
        """The fraction of all packed tokens that each component contributes."""
        return self.tokens / max(self.num_tokens, 1)

    @property
    def deviation(self) -> Float64:
        """How far each component's token fraction strays from its target, in the worst window.

        The window slides over consecutive packs. It covers `DEVIATION_FRACTION` of all packs, but
        at least `MIN_DEVIATION_PACKS`, or all packs if there are fewer.
        """
        return measure_deviation(self._run_tokens, self.num_packs, self.target_fractions)

    def _add_mixture(self, pack: Int64, tokens: Int64, component: NDArray[np.int16]) -> None:
        """Add the documents' tokens to a histogram by run of consecutive packs and component.

        The histogram has a fixed size, so the runs double in length whenever it is full.
        """
        while self._packs_per_run < count_packs_per_run(int(pack[-1]) + 1):
            merged = self._run_tokens[0::2] + self._run_tokens[1::2]
            self._run_tokens = np.concatenate([merged, np.zeros_like(merged)])
            self._packs_per_run *= 2

        num_runs, num_components = self._run_tokens.shape
        cell = pack // self._packs_per_run * num_components + component
        sums = np.bincount(cell, weights=tokens, minlength=self._run_tokens.size)
        counts = sums.astype(np.int64).reshape(num_runs, num_components)  # Exact up to 2^53.
        self._run_tokens += counts
        self.tokens += counts.sum(axis=0)
