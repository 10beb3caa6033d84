"""The three packing strategies (paper section 4, Table 3).

- ``fixed_compute``: packs of equal cost, up to a token cap that fits in memory;
- ``fixed_length``: packs of at most a fixed number of tokens, regardless of their cost;
- ``batch_padding``: a fixed number of consecutive documents, padded to the longest.
"""

import math
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.packing.best_fit import pack_window

Int64 = NDArray[np.int64]
Float64 = NDArray[np.float64]

MAX_PACK_TOKENS = (1 << 31) - 1  # so that the square of a pack's count is an exact integer
MAX_WINDOW = 1 << 22  # documents in memory, at about 100 bytes each
Strategy = Literal["fixed_compute", "fixed_length", "batch_padding"]

REASONS = ("", "over_token_cap", "over_budget")
"""Reasons for rejecting a document; index 0 means that it fits into a pack."""


@dataclass(frozen=True)
class Packing:
    """How documents are packed."""

    strategy: Strategy = "fixed_compute"
    tokens_per_pack: int = 20_480  # on average for fixed_compute, at most for the others
    token_slack: float = 1.25  # maximum over average tokens of a pack, for fixed_compute
    batch_size: int = 8  # maximum number of documents per pack, for batch_padding
    window: int = 32_768  # documents packed together; larger windows fill packs slightly better
    seed: int = 0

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
        slack = self.token_slack if self.strategy == "fixed_compute" else 1.0
        return self.tokens_per_pack * slack


def pack_budget(cost_per_token: float, max_cost: float, packing: Packing) -> float:
    """Return the maximum cost of a pack; inf for strategies without a cost limit.

    The budget is the cost of ``tokens_per_pack`` tokens at the mean ``cost_per_token``. It is
    raised to ``max_cost``, the highest cost of a document within the token cap, but at most by a
    factor of ``token_slack``.
    """
    if packing.strategy != "fixed_compute":
        return math.inf
    mean = packing.tokens_per_pack * cost_per_token
    return min(max(mean, max_cost), mean * packing.token_slack)


def default_budget(tokens: Int64, costs: Float64, packing: Packing) -> float:
    """Return the `pack_budget` for documents in memory, independent of their order."""
    if packing.strategy != "fixed_compute":
        return math.inf
    max_cost = float(costs[tokens <= packing.token_cap].max(initial=0.0))
    return pack_budget(math.fsum(costs) / max(int(tokens.sum()), 1), max_cost, packing)


def rejection_codes(
    tokens: Int64, costs: Float64, token_cap: int, budget: float
) -> NDArray[np.int8]:
    """Return for each document the index into `REASONS`; 0 if it fits into a pack."""
    codes = np.zeros(len(tokens), np.int8)
    codes[costs > budget] = REASONS.index("over_budget")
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

    Each document must fit into a pack by itself. ``num_carries`` counts how often a document has
    been moved. The cost of a pack may exceed the budget by one part in 10^8.
    """
    if packing.strategy == "batch_padding":
        packs = _assign_batches(tokens, packing)
        return packs if is_last else np.where(packs == packs.max(initial=-1), -1, packs)
    return pack_window(*scale_sizes(tokens, costs, packing, budget), num_carries, is_last)


def scale_sizes(
    tokens: Int64, costs: Float64, packing: Packing, budget: float
) -> tuple[Int64, Int64, int]:
    """Return costs and tokens as integers, and the capacity of a pack for both, about 2^40.

    Tokens are exact. Costs are rounded down to one part in 10^12 of the budget.
    """
    shift = max(0, 40 - packing.token_cap.bit_length())
    capacity = packing.token_cap << shift
    return np.floor(costs / budget * capacity).astype(np.int64), tokens << shift, capacity


def padded_tokens(packing: Packing, num_documents: Int64, tokens: Int64, longest: Int64) -> Int64:
    """Return the number of tokens of each pack, including padding.

    The arguments are the number of documents, the number of tokens and the longest document of each
    pack.
    """
    if packing.strategy == "fixed_length":
        return np.full(len(num_documents), packing.token_cap, np.int64)
    return num_documents * longest if packing.strategy == "batch_padding" else tokens


def _assign_batches(tokens: Int64, packing: Packing) -> Int64:
    """Start a new pack at ``batch_size`` documents, or if padding would exceed the token cap."""
    packs = np.zeros(len(tokens), np.int64)
    pack, num_documents, longest = 0, 0, 0
    for i, length in enumerate(tokens.tolist()):
        longest = max(longest, length)
        is_full = num_documents == packing.batch_size
        if is_full or (num_documents + 1) * longest > packing.token_cap:
            pack, num_documents, longest = pack + 1, 0, length
        num_documents += 1
        packs[i] = pack
    return packs
