"""The results of an experiment: its verdicts, as tables of the workspace and as text."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from nextscale.infra.schema import COMPARISONS, TRAININGS
from nextscale.infra.tables.names import Tables
from nextscale.pipelines.engine.whole_table import write_results
from nextscale.pipelines.experiments.compare.arms import Arm
from nextscale.pipelines.experiments.compare.trainings import HeldOut, Training, TrainingResult
from nextscale.pipelines.experiments.compare.verdicts import MAX_SEEDS, Verdict, judge_difference
from nextscale.pipelines.recipes.experiment import Experiment


class VerdictRow(NamedTuple):
    """A verdict, and what it is about."""

    variant: str
    reference: str
    measure: str
    result: Verdict


@dataclass(frozen=True)
class ExperimentResults:
    """All trainings of an experiment with their results."""

    experiment: Experiment
    held_out: HeldOut
    arms: Sequence[Arm]
    runs: Mapping[
        str, Sequence[tuple[Training, TrainingResult]]
    ]  # by arm, in the order of the seeds

    def values(self, arm: str, measure: str) -> list[float]:
        """Return a measure for all seeds, or nothing if a seed does not have it."""
        measures = [result.measures for _, result in self.runs[arm]]
        return [m[measure] for m in measures] if all(measure in m for m in measures) else []

    def divergences(self, arm: str) -> list[str]:
        return [f"seed {t.seed}: {r.divergence}" for t, r in self.runs[arm] if r.divergence]

    def epochs(self, arm: str) -> float:
        """Return how often a training reads each document of an arm."""
        return float(self.runs[arm][0][0].packs.metadata["components"][0]["epochs"])

    @cached_property
    def rows(self) -> list[VerdictRow]:
        """The verdicts, those of the primary measure first."""
        pairs = [(arm.name, reference) for arm in self.arms for reference in arm.references]
        names = {name for runs in self.runs.values() for _, r in runs for name in r.measures}
        primary, rows = self.experiment.measure, []
        for measure in (primary, *sorted(names - {primary})):
            is_lower_better = self.experiment.is_lower_better(measure)
            for pair in pairs:
                values, reference = (self.values(arm, measure) for arm in pair)
                if values and reference:
                    verdict = judge_difference(values, reference, len(pairs), is_lower_better)
                    rows.append(VerdictRow(*pair, measure, verdict))
                elif measure == primary:
                    # The remaining seeds would be a biased sample.
                    is_diverged = any(map(self.divergences, pair))
                    verdict = Verdict("diverged" if is_diverged else "undecided")
                    rows.append(VerdictRow(*pair, measure, verdict))
        return rows

    def write_tables(self, started_unix_s: float, work: Mapping[str, float]) -> None:
        """Write ``trainings/<experiment>`` and ``comparisons/<experiment>``."""
        storage, name = self.held_out.recipe.storage, self.experiment.name
        trainings = [
            (
                *(f"{arm.name}/{training.seed}", arm.name, training.seed),
                json.dumps(arm.selection.variant.changes),
                arm.num_documents,
                sum(part["num_tokens"] for part in training.packs.metadata["components"]),
                training.packs.metadata["components"][0]["epochs"],
                None if result.divergence else storage.path(f"{training.folder}/model"),
                *(result.divergence, list(result.measures.items())),
            )
            for arm in self.arms
            for training, result in self.runs[arm.name]
        ]
        verdicts = [
            ("/".join(row[:3]), *row[:3], row.measure == self.experiment.measure, *row.result)
            for row in self.rows
        ]
        origin = {"experiment": self.experiment}, (self.held_out.packs,), started_unix_s
        write_results(storage, Tables.TRAININGS.of(name), TRAININGS, trainings, *origin, work)
        write_results(storage, Tables.COMPARISONS.of(name), COMPARISONS, verdicts, *origin)

    def lines(self) -> Iterator[str]:
        """Yield the arms and the verdicts of the primary measure as text."""
        experiment, width = self.experiment, max(len(arm.name) for arm in self.arms) + 2
        measure, width = experiment.measure, max(width, 11)
        yield f"{'variant':<{width}} documents  epochs  {measure}"
        for arm in self.arms:
            values = self.values(arm.name, measure)
            mean = f"{sum(values) / len(values):.4g}" if values else ""
            notes = "; ".join(self.divergences(arm.name))
            notes = notes or (arm.selection.variant.sweep and arm.selection.variant.label)
            numbers = f"{arm.num_documents:>9,}  {self.epochs(arm.name):>6.1f}  {mean:<8}"
            yield f"{arm.name:<{width}} {numbers}  {notes}".rstrip()
        yield ""
        title = f"95% interval ({experiment.seeds} seeds)"
        yield f"{'variant':<{width}} {'reference':<{width}} difference  {title:<24} verdict"
        for variant, reference, name, result in self.rows:
            if name == measure:
                difference, interval, verdict = format_verdict(result)
                names = f"{variant:<{width}} {reference:<{width}}"
                yield f"{names} {difference:>10}  {interval:<24} {verdict}"


def format_verdict(result: Verdict) -> tuple[str, str, str]:
    """Return the difference, its interval, and the verdict with the seeds that would decide."""
    if result.difference is None:
        return "", "", result.verdict
    seeds = f"about {result.seeds_needed}" if result.seeds_needed else f"more than {MAX_SEEDS:,}"
    advice = f" ({seeds} seeds would decide)" if result.verdict == "undecided" else ""
    if result.low == result.high == 0:
        advice = " (equal results)"
    interval = f"{result.low:+.3g} to {result.high:+.3g}"
    return f"{result.difference:+.3g}", interval, result.verdict + advice
