"""Compare packing strategies on the same documents: ``nextscale packs simulate SOURCE``.

    nextscale packs simulate photos.yaml --ranks 8,64
    nextscale packs simulate lengths.parquet --ranks 1024 --token-cap-ratio 1.0,1.25 --tflops 400

The simulation (`packing.simulate`) counts the FLOPs of a model. It does not include kernels,
communication and data loading.
"""

import os
from collections.abc import Iterator

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.tags import select_packs
from nextscale.tools.pages import html
from nextscale.tools.reports.simulate.lengths import TABLES, read_packs, read_table
from nextscale.tools.reports.simulate.page import write_simulation
from nextscale.tools.reports.simulate.scenario import (
    BASELINE,
    Scenario,
    SimulationResult,
    simulate_strategies,
)


def simulate_packing(
    source: str, workspace: str, scenario: Scenario, output: str | None = None
) -> tuple[SimulationResult, str]:
    """Compare packing strategies in a simulation, and return the result and the path of its page.

    Args:
        source: The name of existing packs, or a Parquet or CSV file with document lengths.
        workspace: The workspace that contains the packs.
        scenario: The simulation's settings.
        output: The page's path. By default, it is in the workspace or next to the file of lengths.

    Raises:
        ConfigError: If the source or the settings are invalid, or the page cannot be written.
    """
    if source.endswith(TABLES):
        documents = read_table(source)
        page = f"{os.path.splitext(source)[0]}-simulation.html"
    else:
        storage, table = select_packs(Storage(workspace), source)
        documents = read_packs(storage, Tables.PACKS.name_in(table))
        page = storage.path("simulation.html")

    html.check_page(output or page)
    result = simulate_strategies(documents, scenario)
    return result, write_simulation(result, output or page)


def format_result(result: SimulationResult) -> Iterator[str]:
    """Yield terminal lines: a table of pack statistics, and a throughput table per rank count."""
    documents = result.documents
    scenario = result.scenario
    num_tokens = documents.lengths.num_tokens
    yield documents.name
    yield f"documents: {len(num_tokens):,}, mean length: {num_tokens.mean():,.0f} tokens"
    if documents.assumption:
        yield documents.assumption
    if result.num_excluded:
        yield (
            f"excluded: {result.num_excluded:,} documents, which at least one strategy rejects. A "
            "higher --tokens-per-pack or --token-cap-ratio includes them"
        )
    yield f"Cost: training FLOPs of {scenario.preset}, ZeRO-{scenario.zero}"

    width = max(len(outcome.name) for outcome in result.outcomes)
    yield (
        f"\n{'packs':<{width}} {'number':>10} {'over bound':>11} {'fill':>7} {'max/mean':>9} "
        f"{'mean tokens':>12} {'max':>8}  rejected"
    )
    for outcome in result.outcomes:
        packs = outcome.packs
        rejected = ", ".join(f"{count:,} {reason}" for reason, count in packs.left_out.items())
        yield (
            f"{outcome.name:<{width}} {packs.num_packs:>10,} "
            f"{packs.num_packs / packs.lower_bound - 1:>11.2%} {packs.fill:>7.1%} "
            f"{packs.imbalance:>9.4f} {packs.padded_tokens.mean():>12,.0f} "
            f"{packs.padded_tokens.max():>8,}  {rejected or '-'}"
        )
    if documents.existing:
        yield "The bound of existing packs is for the cost model that balanced them."

    for ranks in scenario.ranks:
        speed = f" {'tokens/s per rank':>18}" if scenario.tflops else ""
        label = f"ranks: {ranks:,}"
        yield f"\n{label:<{width}} {'throughput':>11} {'max/mean':>9} {'efficiency':>11}{speed}"
        for outcome in result.outcomes:
            run = outcome.runs[ranks]
            relative = result.relative_throughput(outcome, ranks)
            if run is None:
                yield f"{outcome.name:<{width}} {'-':>11}  the packs do not fill a step"
                continue
            speed = f" {result.tokens_per_s(run):>18,.0f}" if scenario.tflops else ""
            throughput = "-" if relative is None else f"{relative:.3f}"
            yield (
                f"{outcome.name:<{width}} {throughput:>11} {run.imbalance:>9.4f} "
                f"{run.efficiency:>11.1%}{speed}"
            )
    yield f"\nThroughput is in tokens per rank and FLOP, relative to {BASELINE}."
