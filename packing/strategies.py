"""The three packing strategies (paper section 4, Table 3).

- ``fixed_compute``: packs of equal cost, up to a token cap that fits in memory;
- ``fixed_length``: packs of at most a fixed number of tokens, regardless of their cost;
- ``batch_padding``: a fixed number of consecutive documents, padded to the longest.
"""

import math
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.packing.best_fit import best_fit, pack_window

Int64 = NDArray[np.int64]
Float64 = NDArray[np.float64]

MAX_PACK_TOKENS = (1 << 31) - 1  # The square of this token count still fits into int64.
MAX_WINDOW = 1 << 22  # A window's documents are in memory, at about 100 bytes each.
_CAPACITY_BITS = 40  # Sizes are scaled to integers of about this many bits for bin packing.
Strategy = Literal["fixed_compute", "fixed_length", "batch_padding"]

TRIAL_DOCUMENTS = 32_768  # `choose_budget` packs this many documents with each candidate.
_NUM_CANDIDATES = 11
_MIN_TRIAL_PACKS = 128  # Fewer packs cannot show how well a budget balances them.
_TRIAL_RANKS = 64
_NEGLIGIBLE_WAITING = 0.002  # A higher budget must save more than this fraction of the time.

REASONS = ("", "over_token_cap", "over_budget")
"""Reasons for rejecting a document; index 0 means that it fits into a pack."""


@dataclass(frozen=True)
class Packing:
    """How documents are packed."""

    # How documents are combined into packs. "fixed_compute" gives all packs the same training cost,
    # "fixed_length" fills them up to a number of tokens, and "batch_padding" pads a batch of
    # documents to the longest one.
    strategy: Strategy = "fixed_compute"
    # Number of tokens in a pack. For fixed_compute, this is the average, which rises by up to
    # `token_slack` if large documents then combine more evenly. Otherwise, it is the maximum.
    tokens_per_pack: int = 20_480
    # With fixed_compute, the factor by which a pack may exceed `tokens_per_pack`.
    token_slack: float = 1.25
    batch_size: int = 8  # With batch_padding, the maximum number of documents in a pack.
    # Number of documents that are assigned to packs at a time. Larger windows fill the packs
    # slightly better.
    window: int = 32_768
    seed: int = 0  # Seed for shuffling the documents. With 0, a mixture derives it from its name.

    def __post_init__(self) -> None:
        if self.tokens_per_pack < 1 or self.batch_size < 1:
            raise ConfigError(
                f"tokens_per_pack is {self.tokens_per_pack} and batch_size is {self.batch_size}: "
                "use 1 or more"
            )
        if not 1 <= self.token_slack < math.inf:
            raise ConfigError(f"token_slack is {self.token_slack}: use a finite number from 1.0")
        # Compare tokens_per_pack first, because an integer above 10^308 does not fit into a float.
        if self.tokens_per_pack > MAX_PACK_TOKENS or self._max_tokens >= MAX_PACK_TOKENS + 1:
            raise ConfigError(
                f"tokens_per_pack is {self.tokens_per_pack} and token_slack is {self.token_slack}: "
                f"their product must not exceed {MAX_PACK_TOKENS}"
            )
        if not -(1 << 63) <= self.seed < 1 << 63:
            raise ConfigError(f"seed is {self.seed}: use a 64-bit integer")
        if not 1 <= self.window <= MAX_WINDOW:
            raise ConfigError(f"window is {self.window}: use 1 to {MAX_WINDOW}")

    @property
    def token_cap(self) -> int:
        """Maximum number of tokens in a pack, including padding."""
        return int(self._max_tokens)

    @property
    def _max_tokens(self) -> float:
        """The maximum number of tokens in a pack, before rounding down."""
        slack = self.token_slack if self.strategy == "fixed_compute" else 1.0
        return self.tokens_per_pack * slack


class CostRange(NamedTuple):
    """The range in which `choose_budget` looks for the budget of a pack."""

    lowest: float  # Documents that cost more are cut, if that is allowed and possible.
    highest: float  # Documents that still cost more are rejected.


def budget_range(cost_per_token: float, packing: Packing) -> CostRange:
    """Return the costs of an average and of a longest pack; inf for strategies without a budget."""
    if packing.strategy != "fixed_compute":
        return CostRange(math.inf, math.inf)
    mean = packing.tokens_per_pack * cost_per_token
    return CostRange(mean, mean * packing.token_slack)


def choose_budget(tokens: Int64, costs: Float64, packing: Packing, limits: CostRange) -> float:
    """Return the budget with which ranks wait least for each other, by packing a sample.

    A fixed rule fails if a pack holds only a few documents: a budget of 3.7 images leaves gaps that
    the short texts cannot fill. A budget that covers the most expensive document fails, too,
    because cheap packs reach the token cap first. A document above the budget gets its own pack,
    which only costs much time if such documents are frequent.

    Args:
        tokens: The token counts of documents in random order. Only `TRIAL_DOCUMENTS` are used.
        costs: The costs of the same documents.
        packing: The settings with the token cap, which no document may exceed.
        limits: The range of the result.
    """
    tokens = tokens[:TRIAL_DOCUMENTS]
    costs = costs[:TRIAL_DOCUMENTS]
    if math.fsum(costs) <= _MIN_TRIAL_PACKS * limits.lowest:
        return float(np.clip(costs.max(initial=0.0), limits.lowest, limits.highest))

    candidates = np.linspace(limits.lowest, limits.highest, _NUM_CANDIDATES).tolist()
    waiting = []
    for budget in candidates:
        packs = best_fit(*scale_sizes(tokens, costs, packing, budget))
        pack_costs = np.bincount(packs, weights=costs).astype(np.float64)
        waiting.append(expected_waiting(pack_costs, _TRIAL_RANKS))
    is_good = np.array(waiting) <= min(waiting) + _NEGLIGIBLE_WAITING
    return float(candidates[np.argmax(is_good)])


def expected_waiting(pack_costs: Float64, num_ranks: int) -> float:
    """Return the fraction by which the costliest of ``num_ranks`` random packs exceeds the mean."""
    ascending = np.sort(pack_costs)
    # All drawn packs are among the i cheapest of n with the probability (i / n) ** num_ranks.
    cumulative = np.linspace(0, 1, len(ascending) + 1) ** num_ranks
    expected_maximum = math.fsum(np.diff(cumulative) * ascending)
    return expected_maximum * len(ascending) / math.fsum(ascending) - 1


def rejection_codes(
    tokens: Int64, costs: Float64, token_cap: int, max_cost: float
) -> NDArray[np.int8]:
    """Return why each document does not fit into a pack, as an index into `REASONS` (0: it fits).

    Args:
        tokens: The token count of each document.
        costs: The cost of each document.
        token_cap: The maximum number of tokens in a pack. This reason takes precedence.
        max_cost: The maximum cost of a document.
    """
    codes = np.zeros(len(tokens), np.int8)
    codes[costs > max_cost] = REASONS.index("over_budget")
    codes[tokens > token_cap] = REASONS.index("over_token_cap")
    return codes


def assign_window(
    tokens: Int64,
    costs: Float64,
    packing: Packing,
    budget: float,
    num_carries: NDArray[np.int8],
    is_last: bool,
) -> Int64:
    """Return the pack of each document in a window, from 0, or -1 to move it to the next window.

    Args:
        tokens: The token count of each document, which must fit into a pack by itself.
        costs: The cost of each document.
        packing: The strategy and its limits.
        budget: The maximum cost of a pack with several documents. Rounding may exceed it by one
            part in 10^8.
        num_carries: How often each document has already moved to a later window.
        is_last: Whether this is the last window, in which all documents must be placed.
    """
    if packing.strategy == "batch_padding":
        packs = _assign_batches(tokens, packing)
        if is_last:
            return packs
        # The last batch may be incomplete, so it continues in the next window.
        return np.where(packs == packs.max(initial=-1), -1, packs)

    scaled_costs, scaled_tokens, capacity = scale_sizes(tokens, costs, packing, budget)
    return pack_window(scaled_costs, scaled_tokens, capacity, num_carries, is_last=is_last)


def scale_sizes(
    tokens: Int64, costs: Float64, packing: Packing, budget: float
) -> tuple[Int64, Int64, int]:
    """Scale costs and tokens to integers, so that a pack has the same capacity for both.

    Args:
        tokens: The token count of each document, which is scaled exactly.
        costs: The cost of each document, which is rounded down to one part in 10^12 of the budget.
        packing: The settings with the token cap.
        budget: The cost that fills a pack. A document that costs more also just fills it.

    Returns:
        The scaled costs, the scaled tokens, and the capacity, which is about 2^40.
    """
    shift = max(0, _CAPACITY_BITS - packing.token_cap.bit_length())
    capacity = packing.token_cap << shift
    scaled_costs = np.floor(np.minimum(costs / budget, 1) * capacity).astype(np.int64)
    return scaled_costs, tokens << shift, capacity


def padded_tokens(packing: Packing, num_documents: Int64, tokens: Int64, longest: Int64) -> Int64:
    """Return the number of tokens of each pack, including padding.

    Args:
        packing: The strategy, which determines the padding.
        num_documents: The number of documents in each pack.
        tokens: The number of tokens in each pack, without padding.
        longest: The length of the longest document in each pack.
    """
    if packing.strategy == "fixed_length":
        return np.full(len(num_documents), packing.token_cap, np.int64)
    if packing.strategy == "batch_padding":
        return num_documents * longest
    return tokens


def _assign_batches(tokens: Int64, packing: Packing) -> Int64:
    """Return the pack of each document for the strategy ``batch_padding``.

    A new pack starts after ``batch_size`` documents, or if padding would exceed the token cap.
    """
    packs = np.zeros(len(tokens), np.int64)
    pack = 0
    num_documents = 0
    longest = 0
    for i, length in enumerate(tokens.tolist()):
        longest = max(longest, length)
        is_full = num_documents == packing.batch_size
        if is_full or (num_documents + 1) * longest > packing.token_cap:
            pack += 1
            num_documents = 0
            longest = length
        num_documents += 1
        packs[i] = pack
    return packs
