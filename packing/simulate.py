"""Simulate the cost of packs on many ranks, where each step waits for its slowest rank.

    packed = pack_lengths(lengths, Packing("fixed_length"), flop_coefficients(qwen2_5("7b")))
    simulate(packed, num_ranks=1024)

The simulation uses the cost model only, without kernels, communication and data loading.
"""

import math
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.plan import plan_windows
from nextscale.packing.strategies import (
    REASONS,
    CostRange,
    Float64,
    Int64,
    Packing,
    budget_range,
    choose_budget,
    padded_tokens,
    rejection_codes,
)
from nextscale.packing.summary import PlanSummary

Barrier = Literal["step", "micro_step"]


@dataclass(frozen=True, eq=False)
class Lengths:
    """The `infra.sequence.segments.Counts` of documents, with one value per document."""

    num_tokens: Int64
    num_loss: Int64
    num_pairs: Int64
    num_cells: Int64
    num_code_targets: Int64

    def __len__(self) -> int:
        return len(self.num_tokens)

    @property
    def counts(self) -> list[Int64]:
        """The five arrays, as `packing.cost.cost` takes them."""
        return list(vars(self).values())

    def take(self, rows: Int64) -> "Lengths":
        """Return the counts of the documents at the indices ``rows``."""
        return Lengths(*(values[rows] for values in self.counts))


@dataclass(frozen=True, eq=False)
class PackStatistics:
    """Statistics of a plan. Each array has one value per pack, in pack order."""

    packing: Packing
    lower_bound: int  # The number of packs that any algorithm needs at least.
    left_out: dict[str, int]  # Number of rejected documents, by reason.
    num_documents: Int64
    num_tokens: Int64  # Tokens without padding.
    padded_tokens: Int64  # Tokens with padding, which determine the memory.
    document_cost: Float64  # Total cost of the pack's documents, without padding.
    max_document_cost: Float64  # Cost of the pack's most expensive document.
    cost: Float64  # Cost of the pack, with padding.

    @property
    def num_packs(self) -> int:
        return len(self.cost)

    @property
    def imbalance(self) -> float:
        """The cost of the most expensive pack, divided by the mean cost."""
        return float(self.cost.max() / self.cost.mean())

    @property
    def fill(self) -> float:
        """The fraction of tokens that are not padding."""
        return int(self.num_tokens.sum()) / int(self.padded_tokens.sum())


@dataclass(frozen=True, eq=False)
class Simulation:
    """The simulated complete steps of a plan. Costs are in the unit of the cost model."""

    num_ranks: int
    rank_cost: Float64  # Work of each rank in each step, [steps, ranks].
    step_cost: Float64  # Duration of each step, until its last rank has finished.
    num_tokens: int  # Tokens in all steps, without padding.
    document_cost: float  # Total cost of all documents, without padding.
    max_document_cost: float  # Cost of the most expensive document.

    @property
    def throughput(self) -> float:
        """Tokens without padding per rank and unit of cost."""
        return self.num_tokens / (self.num_ranks * float(self.step_cost.sum()))

    @property
    def imbalance(self) -> float:
        """The total time, divided by the time with evenly loaded ranks. 1 is perfect."""
        return float(self.step_cost.sum() / self.rank_cost.mean(axis=1).sum())

    @property
    def efficiency(self) -> float:
        """A lower bound on the time of any schedule, divided by the total time. 1 is perfect."""
        bound = max(self.document_cost / self.num_ranks, self.max_document_cost)
        return bound / float(self.step_cost.sum())

    @property
    def time_fractions(self) -> tuple[float, float, float]:
        """The fractions of the ranks' time that go to documents, padding and waiting."""
        total = self.num_ranks * float(self.step_cost.sum())
        documents = self.document_cost / total
        busy = float(self.rank_cost.sum()) / total
        return documents, busy - documents, 1 - busy


def pack_lengths(
    lengths: Lengths,
    packing: Packing,
    coefficients: Coefficients,
    excluded: NDArray[np.bool_] | None = None,
) -> PackStatistics:
    """Pack documents as `packing.plan.plan_windows` does, and return the statistics of the packs.

    Args:
        lengths: The counts of the documents.
        packing: The strategy and its limits.
        coefficients: The cost model.
        excluded: A mask of documents to leave out. They still count for the cost budget of a pack.

    Raises:
        ValueError: No document fits into a pack.
    """
    pack, documents, summary = plan_lengths(lengths, packing, coefficients, excluded)
    packed = lengths.take(documents)
    return sum_packs(pack, packed, packing, coefficients, summary.lower_bound, summary.rejected)


def find_rejected(
    lengths: Lengths, packing: Packing, coefficients: Coefficients
) -> NDArray[np.bool_]:
    """Return a mask of the documents that are too long or too expensive for a pack."""
    tokens = lengths.num_tokens
    costs = cost(lengths.counts, coefficients)
    limits = _budget_range(tokens, costs, packing)
    return rejection_codes(tokens, costs, packing.token_cap, limits.highest) > 0


def _budget_range(tokens: Int64, costs: Float64, packing: Packing) -> CostRange:
    """Return the range of the budget, given all documents' tokens and costs in any order."""
    return budget_range(math.fsum(costs) / max(int(tokens.sum()), 1), packing)


def plan_lengths(
    lengths: Lengths,
    packing: Packing,
    coefficients: Coefficients,
    excluded: NDArray[np.bool_] | None = None,
) -> tuple[Int64, Int64, PlanSummary]:
    """Shuffle documents, of which only the counts are known, and assign them to packs.

    Args:
        lengths: The counts of the documents.
        packing: The strategy, its limits and the seed of the shuffle.
        coefficients: The cost model.
        excluded: A mask of documents to leave out. They still count for the cost budget of a pack.

    Returns:
        The pack of each packed document, its index in ``lengths``, and the summary of the plan.

    Raises:
        ValueError: No document fits into a pack.
    """
    order = np.random.default_rng(packing.seed).permutation(len(lengths))
    tokens = lengths.num_tokens[order]
    costs = cost(lengths.counts, coefficients)[order]
    limits = _budget_range(tokens, costs, packing)
    rows = pa.table(
        {
            "doc_id": order,
            "component": np.zeros(len(order), np.int16),
            "num_tokens": tokens,
            "cost": costs,
        }
    )

    # Each document gets an index into `REASONS`, or 0 if it fits into a pack.
    reason_codes = rejection_codes(tokens, costs, packing.token_cap, limits.highest)
    is_packed = reason_codes == 0
    if excluded is not None:
        is_packed &= ~excluded[order]

    budget = choose_budget(tokens[is_packed], costs[is_packed], packing, limits)
    summary = PlanSummary(packing, budget)
    reasons, counts = np.unique(reason_codes[reason_codes > 0], return_counts=True)
    summary.rejected = {
        REASONS[code]: int(count) for code, count in zip(reasons, counts, strict=True)
    }

    packs = []
    documents = []
    for table in plan_windows([rows.filter(pa.array(is_packed))], packing, budget):
        summary.add(table)
        packs.append(table["pack"].to_numpy())
        documents.append(table["doc_id"].to_numpy())
    if not packs:
        raise ValueError(
            f"no document fits into a pack of {packing.token_cap} tokens: raise tokens_per_pack"
        )
    return np.concatenate(packs), np.concatenate(documents), summary


def sum_packs(
    pack: Int64,
    lengths: Lengths,
    packing: Packing,
    coefficients: Coefficients,
    lower_bound: int,
    left_out: dict[str, int],
) -> PackStatistics:
    """Add up the counts and costs of documents by pack, including the cost of padding.

    With ``fixed_length``, padding passes through the linear layers. With ``batch_padding``, causal
    attention also covers the padded length of each document. The head only runs on targets.

    Args:
        pack: The pack of each document, numbered from 0.
        lengths: The counts of the same documents.
        packing: The strategy, which determines the padding.
        coefficients: The cost model.
        lower_bound: The lower bound on the number of packs, which is copied to the result.
        left_out: The number of rejected documents by reason, which is copied to the result.
    """

    def sum_by_pack(counts: Int64) -> Int64:
        return np.bincount(pack, weights=counts).astype(np.int64)  # Sums below 2^53 are exact.

    num_documents = np.bincount(pack)
    totals = Lengths(*map(sum_by_pack, lengths.counts))
    tokens = totals.num_tokens

    longest = np.zeros(len(num_documents), np.int64)
    np.maximum.at(longest, pack, lengths.num_tokens)
    padded = padded_tokens(packing, num_documents, tokens, longest)
    executed = replace(totals, num_tokens=padded)
    if packing.strategy == "batch_padding":
        executed = replace(executed, num_pairs=num_documents * (longest * (longest + 1) // 2))

    costs = cost(lengths.counts, coefficients)
    max_document_cost = np.zeros(len(num_documents))
    np.maximum.at(max_document_cost, pack, costs)
    return PackStatistics(
        packing=packing,
        lower_bound=lower_bound,
        left_out=left_out,
        num_documents=num_documents,
        num_tokens=tokens,
        padded_tokens=padded,
        document_cost=cost(totals.counts, coefficients),
        max_document_cost=max_document_cost,
        cost=cost(executed.counts, coefficients) + coefficients.per_pack,
    )


def simulate(
    packed: PackStatistics, *, num_ranks: int, micro_steps: int = 1, barrier: Barrier = "step"
) -> Simulation:
    """Simulate training steps, with packs distributed to the ranks as in `packing.reader`.

    Args:
        packed: The packs in their order.
        num_ranks: The number of data-parallel ranks.
        micro_steps: The number of packs per rank and step.
        barrier: When ranks wait for each other. With ZeRO-1 and 2, they wait once per "step". With
            ZeRO-3, every layer gathers its weights, so they wait in every "micro_step".

    Raises:
        ValueError: The packs do not fill a step.
    """
    by_step = split_into_steps(packed.cost, num_ranks, micro_steps)  # [steps, micro_steps, ranks]
    num_used = by_step.size
    rank_cost = by_step.sum(axis=1)
    step_cost = rank_cost.max(axis=1) if barrier == "step" else by_step.max(axis=2).sum(axis=1)
    return Simulation(
        num_ranks=num_ranks,
        rank_cost=rank_cost,
        step_cost=step_cost,
        num_tokens=int(packed.num_tokens[:num_used].sum()),
        document_cost=math.fsum(packed.document_cost[:num_used]),
        max_document_cost=float(packed.max_document_cost[:num_used].max()),
    )


def split_into_steps(values: NDArray, num_ranks: int, micro_steps: int) -> NDArray:
    """Reshape one value per pack to [steps, micro_steps, ranks], dropping an incomplete last step.

    Raises ValueError if the packs do not fill a step.
    """
    per_step = num_ranks * micro_steps
    if num_ranks < 1 or micro_steps < 1 or len(values) < per_step:
        raise ValueError(
            f"{len(values)} packs do not fill a step of {num_ranks} x {micro_steps}: use fewer"
        )
    num_used = len(values) // per_step * per_step
    return values[:num_used].reshape(-1, micro_steps, num_ranks)
