"""Summarise a plan while it streams: number of packs, lower bound, balance, fill and mixture."""

import math
from collections.abc import Sequence

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.packing.lower_bound import LowerBound
from nextscale.packing.strategies import Float64, Int64, Packing, padded_tokens

MAX_RUNS = 4_096  # runs of packs whose mixture is stored; more are merged in pairs
DEVIATION_FRACTION = 0.01  # share of all packs over which the deviation of the mixture is measured
MIN_DEVIATION_PACKS = 100  # minimum number of packs for this


class PlanSummary:
    """Summary of the tables of `packing.plan.plan_windows`. Its memory does not grow."""

    def __init__(self, packing: Packing, budget: float, shares: Sequence[float] = (1.0,)) -> None:
        """``shares`` are the quotas of the components, relative to each other."""
        self.packing, self.budget = packing, budget
        self.shares = np.array(shares) / math.fsum(shares)
        self.num_packs = 0
        self.num_padded_tokens = 0  # tokens of all packs, with padding
        self.tokens: Int64 = np.zeros(len(shares), np.int64)  # packed tokens of each component
        self.num_documents = self.tokens.copy()  # packed repeats and pieces of each component
        self.rejected: dict[str, int] = {}  # number of documents by reason
        self._max_cost = self._sum_cost = 0.0
        self._lower_bound = LowerBound(packing, budget)
        self._packs_per_run = 1
        self._run_tokens: Int64 = np.zeros((MAX_RUNS, len(shares)), np.int64)

    def add(self, rows: pa.Table) -> None:
        """Add the next table of the plan, with packed or rejected rows.

        Raises ValueError if packs are missing or repeated.
        """
        if rows["pack"].null_count:
            for count in rows["reason"].value_counts().to_pylist():
                reason, number = count["values"], count["counts"]
                self.rejected[reason] = self.rejected.get(reason, 0) + number
            return
        pack = rows["pack"].to_numpy()
        starts = np.flatnonzero(np.diff(pack, prepend=-1))
        if not np.array_equal(pack[starts], self.num_packs + np.arange(len(starts))):
            raise ValueError(
                f"packs {pack[0]} to {pack[-1]} follow {self.num_packs} packs: add each table of "
                "the plan once, in order"
            )
        tokens, costs = (rows[name].to_numpy() for name in ("num_tokens", "cost"))
        self._lower_bound.add(tokens, costs)
        pack_cost = np.add.reduceat(costs, starts)
        pack_tokens, longest = (f.reduceat(tokens, starts) for f in (np.add, np.maximum))
        sizes = np.diff(starts, append=len(tokens))
        padded = padded_tokens(self.packing, sizes, pack_tokens, longest)
        self.num_packs += len(starts)
        self.num_padded_tokens += int(padded.sum())
        self._max_cost = max(self._max_cost, float(pack_cost.max()))
        self._sum_cost += math.fsum(pack_cost)
        component = rows["component"].to_numpy()
        self.num_documents += np.bincount(component, minlength=len(self.shares))
        self._add_mixture(pack, tokens, component)

    @property
    def num_tokens(self) -> int:
        """Number of tokens of all packs, without padding."""
        return int(self.tokens.sum())

    @property
    def imbalance(self) -> float:
        """Maximum over mean cost of a pack; 1.0 without packs."""
        return self._max_cost / (self._sum_cost / self.num_packs) if self.num_packs else 1.0

    @property
    def token_fill(self) -> float:
        """Share of tokens that are not padding; 1.0 without packs."""
        return self.num_tokens / self.num_padded_tokens if self.num_packs else 1.0

    @property
    def lower_bound(self) -> int:
        """No packing of the same documents within the same limits has fewer packs."""
        return self._lower_bound.num_packs

    @property
    def mixture(self) -> Float64:
        """Share of each component in the tokens of all packs."""
        return self.tokens / max(self.num_tokens, 1)

    @property
    def deviation(self) -> Float64:
        """Maximum distance of each component's share from its quota, over any consecutive packs.

        The number of consecutive packs is `DEVIATION_FRACTION` of all packs, but at least
        `MIN_DEVIATION_PACKS`, or all packs if there are fewer.
        """
        if not self.num_packs:
            return np.zeros(len(self.shares))
        num_runs = -(-self.num_packs // self._packs_per_run)
        num_packs = max(math.ceil(DEVIATION_FRACTION * self.num_packs), MIN_DEVIATION_PACKS)
        length = -(-min(num_packs, self.num_packs) // self._packs_per_run)
        zero = np.zeros((1, len(self.shares)), np.int64)
        sums = np.concatenate([zero, np.cumsum(self._run_tokens[:num_runs], axis=0)])
        tokens = sums[length:] - sums[:-length]
        shares = tokens / tokens.sum(axis=1, keepdims=True)
        deviation: Float64 = np.abs(shares - self.shares).max(axis=0)
        return deviation

    def _add_mixture(self, pack: Int64, tokens: Int64, component: NDArray[np.int16]) -> None:
        while pack[-1] >= self._packs_per_run * MAX_RUNS:
            merged = self._run_tokens[0::2] + self._run_tokens[1::2]
            self._run_tokens = np.concatenate([merged, np.zeros_like(merged)])
            self._packs_per_run *= 2
        shape = self._run_tokens.shape
        cell = pack // self._packs_per_run * shape[1] + component
        counts = np.bincount(cell, tokens, self._run_tokens.size).astype(np.int64)  # exact to 2^53
        self._run_tokens += counts.reshape(shape)
        self.tokens += counts.reshape(shape).sum(axis=0)
