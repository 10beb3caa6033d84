"""Write the page of ``nextscale packs simulate``, with timelines like Figure 13 of the paper."""

from typing import NamedTuple

from nextscale.packing.simulate import split_into_steps
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.charts import WIDTH, Axis
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.reports.simulate.scenario import (
    BASELINE,
    SimulationResult,
    StrategyOutcome,
)

MAX_RANKS = 12  # rows of a timeline
MAX_STEPS = 200  # of a timeline
BASELINE_STEPS = 4  # length of the time axis, in steps of the baseline
ROW_HEIGHT = 17.0  # in units of the view box, like all positions and widths


class RankBar(NamedTuple):
    """A rank in one step: the time for its documents, then for padding."""

    x: float
    y: float
    documents: float  # width
    padding: float  # width
    title: str


class Timeline(NamedTuple):
    """The first steps of a strategy."""

    outcome: StrategyOutcome
    bars: list[RankBar]
    ends: list[float]  # positions at which steps end
    width: float  # end of the last step, or of the axis


def write_simulation(result: SimulationResult, path: str) -> str:
    """Write the page and return its path."""
    scenario = result.scenario
    all_ranks = [ranks for ranks in sorted(scenario.ranks) if result.baseline(ranks)]
    timelines, ticks = [], []
    if all_ranks and (baseline := result.baseline(all_ranks[0])):
        axis = Axis(0.0, BASELINE_STEPS * float(baseline.step_cost.mean()), WIDTH)
        unit = scenario.tflops * 1e12 or 1e15
        ticks = Axis(0.0, axis.high / unit, WIDTH).ticks()
        timelines = [
            _draw_timeline(result, outcome, all_ranks[0], axis)
            for outcome in result.outcomes
            if outcome.runs[all_ranks[0]]
        ]
    page = html.render(
        TEMPLATES,
        "simulate.html",
        result=result,
        scenario=scenario,
        baseline=BASELINE,
        all_ranks=all_ranks,
        max_ranks=MAX_RANKS,
        row_height=ROW_HEIGHT,
        timelines=timelines,
        ticks=ticks,
        time_unit="s" if scenario.tflops else "PFLOP",
    )
    return html.write_page(path, page)


def _draw_timeline(
    result: SimulationResult, outcome: StrategyOutcome, ranks: int, axis: Axis
) -> Timeline:
    """Draw the steps up to the end of the axis, or the micro-steps if ranks wait in each."""
    scenario, packs = result.scenario, outcome.packs
    cost, document_cost = (
        split_into_steps(values, ranks, scenario.micro_steps)
        for values in (packs.cost, packs.document_cost)
    )
    if scenario.barrier == "step":
        cost, document_cost = (
            values.sum(axis=1, keepdims=True) for values in (cost, document_cost)
        )
    bars, ends, start = [], [], 0.0
    steps = (values.reshape(-1, ranks)[:MAX_STEPS] for values in (cost, document_cost))
    for rank_cost, rank_documents in zip(*steps, strict=True):
        x = axis.place(start)
        for rank in range(min(ranks, MAX_RANKS)):
            total, documents = float(rank_cost[rank]), float(rank_documents[rank])
            documents_end, end = (
                axis.place(min(start + value, axis.high)) for value in (documents, total)
            )
            title = f"rank {rank}: {total / 1e15:.3g} PFLOP, {1 - documents / total:.1%} padding"
            bars.append(
                RankBar(x, rank * ROW_HEIGHT, documents_end - x, end - documents_end, title)
            )
        start += float(rank_cost.max())
        if start >= axis.high:
            break
        ends.append(axis.place(start))
    return Timeline(outcome, bars, ends, axis.place(min(start, axis.high)))
