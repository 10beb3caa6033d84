"""Write the page of ``nextscale packs simulate``, with timelines like Figure 13 of the paper."""

from typing import NamedTuple

from nextscale.packing.simulate import split_into_steps
from nextscale.tools.pages import html
from nextscale.tools.pages.charts import WIDTH, Axis
from nextscale.tools.pages.templates import TEMPLATES
from nextscale.tools.reports.simulate.scenario import (
    BASELINE,
    SimulationResult,
    StrategyOutcome,
)

MAX_RANKS = 12  # A timeline shows at most this many ranks, one per row.
MAX_STEPS = 200  # A timeline shows at most this many steps.
BASELINE_STEPS = 4  # The time axis is as long as this many mean steps of the baseline.
ROW_HEIGHT = 17.0  # All positions and sizes are in view box units.
_TERA = 1e12
_PETA = 1e15


class RankBar(NamedTuple):
    """A rank in one step: the time for its documents, then for padding."""

    x: float
    y: float
    documents: float  # Width of the time spent on documents.
    padding: float  # Width of the time spent on padding.
    title: str


class Timeline(NamedTuple):
    """The first steps of a strategy."""

    outcome: StrategyOutcome
    bars: list[RankBar]
    ends: list[float]  # The x positions at which steps end.
    width: float  # The x position at which the last step or the axis ends.


def write_simulation(result: SimulationResult, path: str) -> str:
    """Write the HTML page of a packing simulation, and return its path.

    The timelines show the smallest number of ranks for which the baseline fills a step.
    """
    scenario = result.scenario
    all_ranks = [ranks for ranks in sorted(scenario.ranks) if result.baseline(ranks)]

    timelines = []
    ticks = []
    baseline = result.baseline(all_ranks[0]) if all_ranks else None
    if baseline:
        axis = Axis(0.0, BASELINE_STEPS * float(baseline.step_cost.mean()), WIDTH)
        # The axis shows seconds if the speed of a rank is known, and PFLOP otherwise.
        flops_per_unit = scenario.tflops * _TERA if scenario.tflops else _PETA
        ticks = Axis(0.0, axis.high / flops_per_unit, WIDTH).ticks()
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
    """Lay out a bar per rank and training step, until the end of the time axis (in FLOPs).

    Each step starts when the slowest rank has finished the previous one. If the ranks synchronise
    in every micro-step, the bars show micro-steps instead.
    """
    scenario = result.scenario
    # Both arrays are [steps, micro-steps, ranks]. Only `cost` includes the padding.
    cost = split_into_steps(outcome.packs.cost, ranks, scenario.micro_steps)
    document_cost = split_into_steps(outcome.packs.document_cost, ranks, scenario.micro_steps)
    if scenario.barrier == "step":
        cost = cost.sum(axis=1, keepdims=True)
        document_cost = document_cost.sum(axis=1, keepdims=True)
    step_costs = cost.reshape(-1, ranks)[:MAX_STEPS]
    step_document_costs = document_cost.reshape(-1, ranks)[:MAX_STEPS]

    bars = []
    ends = []
    start = 0.0
    for rank_cost, rank_documents in zip(step_costs, step_document_costs, strict=True):
        x = axis.place(start)
        for rank in range(min(ranks, MAX_RANKS)):
            total = float(rank_cost[rank])
            documents = float(rank_documents[rank])
            documents_end = axis.place(min(start + documents, axis.high))
            end = axis.place(min(start + total, axis.high))
            title = f"rank {rank}: {total / _PETA:.3g} PFLOP, {1 - documents / total:.1%} padding"
            bars.append(
                RankBar(x, rank * ROW_HEIGHT, documents_end - x, end - documents_end, title)
            )

        start += float(rank_cost.max())
        if start >= axis.high:
            break
        ends.append(axis.place(start))
    return Timeline(outcome, bars, ends, axis.place(min(start, axis.high)))
