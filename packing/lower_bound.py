"""Compute a lower bound on the number of packs, to evaluate a plan.

For one size, this is the bound L2 of Martello and Toth (Knapsack Problems, 1990, section 8.3).
Items above half a pack need a pack each, and items that do not fit beside them need more packs. For
two sizes (tokens and cost), it is the maximum of both bounds and of a joint bound.
"""

import math

import numpy as np

from nextscale.infra.arithmetic import ceil_div
from nextscale.packing.strategies import Float64, Int64, Packing, scale_sizes

LEVELS = 1 << 16  # Sizes are rounded down to at most this many histogram levels.
RATIOS = 256  # Number of cost-to-token ratios that the joint bound tries.


class LowerBound:
    """A lower bound on the number of packs that any algorithm needs for the added documents.

    Every document must fit into a pack by itself. Memory does not grow with the documents.
    """

    def __init__(self, packing: Packing, budget: float) -> None:
        self._packing = packing
        self._budget = budget
        self._limits_cost = packing.strategy == "fixed_compute" and not math.isinf(budget)
        self._num_documents = self._num_tokens = self._scaled_cost = 0
        self._by_tokens: Int64 = np.zeros(LEVELS + 1, np.int64)  # Documents per size level.
        self._by_cost: Int64 = np.zeros(LEVELS + 1, np.int64)
        # The two terms of the joint bound (see `_add_jointly`), in packs, for each ratio.
        self._small_tokens: Float64 = np.zeros(RATIOS + 1)
        self._large_weights: Float64 = np.zeros(RATIOS + 1)

    def add(self, tokens: Int64, costs: Float64) -> None:
        """Add documents to the bound, given the token count and the cost of each.

        This updates the totals and the histograms of document sizes, which have up to `LEVELS`
        steps between an empty and a full pack.
        """
        cap = self._packing.token_cap
        self._num_documents += len(tokens)
        self._num_tokens += int(tokens.sum())
        self._by_tokens += np.bincount(tokens * min(cap, LEVELS) // cap, minlength=LEVELS + 1)

        if self._limits_cost:
            # Round as the planner does, so that the documents of a pack add up to at most 1.
            scaled_costs, scaled_tokens, capacity = scale_sizes(
                tokens, costs, self._packing, self._budget
            )
            self._scaled_cost += int(scaled_costs.sum())  # A window's sum is far below 2^63.
            cost = scaled_costs / capacity
            length = scaled_tokens / capacity
            self._by_cost += np.bincount((cost * LEVELS).astype(np.int64), minlength=LEVELS + 1)
            self._add_jointly(cost, length)

    def _add_jointly(self, cost: Float64, length: Float64) -> None:
        """Update the bound that considers cost and tokens together.

        ``cost`` and ``length`` are the documents' sizes as fractions of a pack. Each document gets
        a weight, such that the weights in any pack add up to at most 1. The total weight is then a
        lower bound on the number of packs.

        This is done for many ratios r of cost to tokens. A document is large if its cost c is above
        0.5, so a pack has at most one large document. The weights are:

        - A small document weighs its length if its ratio is at least r, and otherwise 0.
        - A large document weighs max(length, 1 - (1 - c) / r). It leaves the cost 1 - c for small
          documents, so they weigh at most (1 - c) / r together.
        """
        # Element i of both accumulators belongs to the ratio r = i / RATIOS.
        is_large = cost > 0.5
        ratio = np.minimum(cost[~is_large] / length[~is_large] * RATIOS, RATIOS).astype(np.int64)
        self._small_tokens += np.bincount(ratio, weights=length[~is_large], minlength=RATIOS + 1)

        room = 1 - cost[is_large]
        tokens = length[is_large]
        for step in range(1, RATIOS + 1):
            self._large_weights[step] += np.maximum(tokens, 1 - room * (RATIOS / step)).sum()

    @property
    def num_packs(self) -> int:
        """The number of packs that the documents need at least, or 0 without documents.

        This is the largest of the bounds that apply to the strategy: by tokens, by batch size, by
        cost, and by cost and tokens together (`_add_jointly`).
        """
        cap = self._packing.token_cap
        bound = max(
            ceil_div(self._num_tokens, cap), _martello_toth(self._by_tokens, min(cap, LEVELS))
        )
        if self._packing.strategy == "batch_padding":
            return max(bound, ceil_div(self._num_documents, self._packing.batch_size))
        if not self._limits_cost:
            return bound

        _, _, capacity = scale_sizes(
            np.zeros(0, np.int64), np.zeros(0), self._packing, self._budget
        )
        by_cost = max(ceil_div(self._scaled_cost, capacity), _martello_toth(self._by_cost, LEVELS))

        # Each positive cost-to-token ratio gives a bound, in packs. It adds the weights of the
        # documents above half the budget to the tokens of the others with at least this ratio.
        small_tokens = np.cumsum(self._small_tokens[::-1])[::-1]
        weight = float((small_tokens + self._large_weights)[1:].max())
        joint_bound = math.ceil(weight * (1 - 1e-9) - 1e-6)  # The margins cover rounding errors.
        return max(bound, by_cost, joint_bound)


def _martello_toth(number_by_size: Int64, capacity: int) -> int:
    """Return the bound L2 of Martello and Toth on the number of bins of size ``capacity``.

    ``number_by_size[s]`` is the number of items of size s.

    L2 is the maximum over all thresholds k up to half the capacity, where items above
    ``capacity - k`` are alone in their packs and items below k are ignored.
    """
    sizes = np.flatnonzero(number_by_size)
    counts = number_by_size[sizes]
    num_before = np.append(0, np.cumsum(counts))
    volume_before = np.append(0, np.cumsum(counts * sizes))
    first_large = np.searchsorted(sizes, capacity // 2, side="right")
    num_large = num_before[-1] - num_before[first_large]  # Each of them needs its own bin.

    # A higher k only increases the bound if it makes another large item count as alone. For the
    # size s, this happens at k = capacity + 1 - s.
    thresholds = np.append(0, capacity + 1 - sizes[first_large:])
    thresholds = thresholds[thresholds <= capacity // 2]
    first_counted = np.searchsorted(sizes, thresholds)
    first_alone = np.searchsorted(sizes, capacity - thresholds, side="right")

    # Small items fill the room beside the large items, and the overflow needs further bins.
    num_shared_bins = num_before[first_alone] - num_before[first_large]
    room = num_shared_bins * capacity - (volume_before[first_alone] - volume_before[first_large])
    small_volume = volume_before[first_large] - volume_before[first_counted]
    overflow = np.maximum(small_volume - room, 0)
    return int(num_large) + ceil_div(int(overflow.max()), capacity)
