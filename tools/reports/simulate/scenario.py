"""Pack the same documents with each strategy, and simulate training on various numbers of ranks."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from nextscale.infra.errors import ConfigError
from nextscale.packing.cost import PAPER_VOCABULARY, PRESETS, flop_coefficients, qwen2_5
from nextscale.packing.simulate import (
    Barrier,
    PackStatistics,
    Simulation,
    find_rejected,
    pack_lengths,
    simulate,
    sum_packs,
)
from nextscale.packing.strategies import Packing
from nextscale.tools.reports.simulate.lengths import Documents

# The paper's pack size, inferred from the memory savings that it reports for packing (section 4).
TOKENS_PER_PACK = 20_480
BASELINE = "fixed_length"


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """The settings of a simulation."""

    ranks: Sequence[int] = (8, 64, 256, 1024)  # The numbers of ranks to compare.
    micro_steps: int = 1  # Gradient accumulation steps per optimiser step.
    zero: int = 2  # The ZeRO stage. With 3, ranks wait for each other in every micro-step.
    token_cap_ratios: Sequence[float] = (1.0, 1.1, 1.25)  # Values of `Packing.token_slack` to try.
    tokens_per_pack: int | None = None  # None uses the existing packs' size, or `TOKENS_PER_PACK`.
    batch_size: int = 4  # The maximum number of documents per pack with `batch_padding`.
    preset: str = "qwen2.5-7b"  # The model whose training FLOPs are counted.
    checkpointing: bool = True  # Whether activations are recomputed in the backward pass.
    tflops: float = 0.0  # Sustained TFLOP/s per rank. Unless it is 0, tokens/s are reported.
    seed: int = 0  # The seed for shuffling the documents.

    def __post_init__(self) -> None:
        if not self.ranks or min(self.ranks) < 1 or self.micro_steps < 1:
            raise ConfigError(
                f"ranks are {list(self.ranks)} and micro-steps {self.micro_steps}: use 1 or more"
            )
        if self.preset not in PRESETS:
            raise ConfigError(f"preset is {self.preset}: choose one of {', '.join(PRESETS)}")
        if not 0 <= self.tflops < float("inf"):
            raise ConfigError(f"tflops is {self.tflops}: use 0 or more")

    @property
    def barrier(self) -> Barrier:
        """When ranks wait for each other. ZeRO-3 gathers the parameters in every micro-step."""
        return "micro_step" if self.zero == 3 else "step"


@dataclass(frozen=True, eq=False)
class StrategyOutcome:
    """The packs of one strategy, and their simulation for each number of ranks."""

    name: str
    packs: PackStatistics
    runs: dict[int, Simulation | None]  # By rank count. None means too few packs for one step.


@dataclass(frozen=True, eq=False)
class SimulationResult:
    """The outcomes of all strategies for the same documents."""

    documents: Documents
    scenario: Scenario
    tokens_per_pack: int
    outcomes: list[StrategyOutcome]
    num_excluded: int  # Documents that are left out everywhere, because one strategy rejects them.

    def baseline(self, ranks: int) -> Simulation | None:
        """Return the simulation of `BASELINE`, to which throughputs are relative."""
        return next(outcome.runs[ranks] for outcome in self.outcomes if outcome.name == BASELINE)

    def relative_throughput(self, outcome: StrategyOutcome, ranks: int) -> float | None:
        """Return a strategy's throughput divided by the baseline's, on this number of ranks.

        Returns None if either has too few packs for a step, or if their documents differ.
        """
        run = outcome.runs[ranks]
        baseline = self.baseline(ranks)
        num_documents = len(self.documents.lengths) - self.num_excluded
        if run is None or baseline is None or outcome.packs.num_documents.sum() != num_documents:
            return None
        return run.throughput / baseline.throughput

    def tokens_per_s(self, run: Simulation) -> float:
        """Return the tokens per second of one rank that computes at ``scenario.tflops``."""
        return run.throughput * self.scenario.tflops * 1e12


def simulate_strategies(documents: Documents, scenario: Scenario) -> SimulationResult:
    """Pack documents with each strategy, and simulate the packs on each number of ranks.

    For a fair comparison, a document that any strategy rejects is left out for all of them.

    Raises:
        ConfigError: If the settings are invalid, or no strategy has enough packs for one step.
    """
    existing = documents.existing  # The workspace's real packs of these documents, if any.
    vocabulary = existing.vocabulary if existing else PAPER_VOCABULARY
    model_shape = qwen2_5(PRESETS[scenario.preset], vocabulary)
    coefficients = flop_coefficients(model_shape, checkpointing=scenario.checkpointing)
    tokens = scenario.tokens_per_pack
    if tokens is None:
        tokens = existing.packing.tokens_per_pack if existing else TOKENS_PER_PACK

    packs: dict[str, PackStatistics] = {}
    excluded = np.zeros(len(documents.lengths), np.bool_)
    if existing:
        # Also simulate the workspace's real packs, in which a rejected document has pack -1.
        excluded |= existing.pack < 0
        packed = np.flatnonzero(~excluded)
        packs[f"{existing.table} as packed"] = sum_packs(
            existing.pack[packed],
            documents.lengths.take(packed),
            existing.packing,
            coefficients,
            existing.lower_bound,
            existing.rejected,
        )

    try:
        strategies = dict(_strategies(scenario, tokens))
        for packing in strategies.values():
            excluded |= find_rejected(documents.lengths, packing, coefficients)
        for name, packing in strategies.items():
            packs[name] = pack_lengths(documents.lengths, packing, coefficients, excluded)
    except ValueError as error:
        raise ConfigError(f"{documents.name}: {error}") from None

    max_packs = max(statistics.num_packs for statistics in packs.values())
    if max_packs < min(scenario.ranks) * scenario.micro_steps:
        raise ConfigError(
            f"{documents.name}: {max_packs} packs do not fill a step of {min(scenario.ranks)} "
            f"ranks and {scenario.micro_steps} micro-steps: use fewer ranks or more documents"
        )

    outcomes = []
    for name, statistics in packs.items():
        runs = {ranks: _simulate(statistics, ranks, scenario) for ranks in scenario.ranks}
        outcomes.append(StrategyOutcome(name, statistics, runs))
    return SimulationResult(documents, scenario, tokens, outcomes, int(excluded.sum()))


def _strategies(scenario: Scenario, tokens: int) -> Iterator[tuple[str, Packing]]:
    """Yield the name and settings of each packing strategy to compare, for ``tokens`` per pack."""
    batch_size = scenario.batch_size
    seed = scenario.seed
    yield "batch_padding", Packing("batch_padding", tokens, batch_size=batch_size, seed=seed)
    yield BASELINE, Packing("fixed_length", tokens, seed=seed)
    for ratio in scenario.token_cap_ratios:
        yield f"fixed_compute {ratio}", Packing("fixed_compute", tokens, ratio, seed=seed)


def _simulate(packs: PackStatistics, ranks: int, scenario: Scenario) -> Simulation | None:
    """Simulate training on the packs, or return None if there are too few for a single step."""
    if packs.num_packs < ranks * scenario.micro_steps:
        return None
    return simulate(
        packs, num_ranks=ranks, micro_steps=scenario.micro_steps, barrier=scenario.barrier
    )
