"""The results of an experiment: its verdicts, as tables of the workspace and as text."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from nextscale.infra.tables.model_schemas import COMPARISONS, TRAININGS
from nextscale.infra.tables.names import Tables
from nextscale.lab.compare.arms import Arm
from nextscale.lab.compare.experiment import Experiment
from nextscale.lab.compare.trainings import HeldOut, Training, TrainingResult
from nextscale.lab.compare.verdicts import MAX_SEEDS, Verdict, judge_difference
from nextscale.lab.results_table import write_results


class VerdictRow(NamedTuple):
    """The verdict on a variant against its reference, for one measure."""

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
    # The trainings of each arm by its name, in the order of the seeds.
    runs: Mapping[str, Sequence[tuple[Training, TrainingResult]]]

    def values(self, arm: str, measure: str) -> list[float]:
        """Return an arm's value of a measure for each seed, or [] if any seed lacks it."""
        results = [result for _, result in self.runs[arm]]
        if any(measure not in result.measures for result in results):
            return []
        return [result.measures[measure] for result in results]

    def divergences(self, arm: str) -> list[str]:
        """Return a message for each seed with which an arm's training diverged."""
        return [
            f"seed {training.seed}: {result.divergence}"
            for training, result in self.runs[arm]
            if result.divergence
        ]

    def epochs(self, arm: str) -> float:
        """Return how often a training reads each document of an arm."""
        # Use the first seed. The arm's own data comes before any mixed-in datasets.
        training, _ = self.runs[arm][0]
        main_component = training.packs.metadata["components"][0]
        return float(main_component["epochs"])

    @cached_property
    def rows(self) -> list[VerdictRow]:
        """The verdicts for every variant, reference and measure, with the primary measure first."""
        pairs = []
        for arm in self.arms:
            pairs += [(arm.name, reference) for reference in arm.references]
        measures: set[str] = set()
        for runs in self.runs.values():
            for _, result in runs:
                measures.update(result.measures)

        primary = self.experiment.measure
        rows = []
        for measure in (primary, *sorted(measures - {primary})):
            is_lower_better = self.experiment.is_lower_better(measure)
            for variant, reference in pairs:
                values = self.values(variant, measure)
                reference_values = self.values(reference, measure)
                if values and reference_values:
                    verdict = judge_difference(
                        values,
                        reference_values,
                        num_comparisons=len(pairs),
                        is_lower_better=is_lower_better,
                    )
                    rows.append(VerdictRow(variant, reference, measure, verdict))
                elif measure == primary:
                    # A seed has no value, and the remaining seeds would be a biased sample.
                    divergences = self.divergences(variant) + self.divergences(reference)
                    verdict = Verdict("diverged" if divergences else "undecided")
                    rows.append(VerdictRow(variant, reference, measure, verdict))
        return rows

    def write_tables(self, started_unix_s: float, work: Mapping[str, float]) -> None:
        """Write ``trainings/<experiment>`` and ``comparisons/<experiment>``.

        Args:
            started_unix_s: The start time of the experiment, for the run's record.
            work: The resources that the trainings used, such as ``cpu_s`` and ``cost``.
        """
        storage = self.held_out.recipe.storage
        trainings = []
        for arm in self.arms:
            for training, result in self.runs[arm.name]:
                components = training.packs.metadata["components"]
                model_path = None if result.divergence else storage.path(f"{training.folder}/model")
                row = (
                    f"{arm.name}/{training.seed}",
                    arm.name,
                    training.seed,
                    json.dumps(arm.selection.variant.changes),
                    arm.num_documents,
                    sum(component["num_tokens"] for component in components),
                    components[0]["epochs"],
                    model_path,
                    result.divergence,
                    list(result.measures.items()),
                )
                trainings.append(row)

        verdicts = []
        for variant, reference, measure, verdict in self.rows:
            row_id = f"{variant}/{reference}/{measure}"
            is_primary = measure == self.experiment.measure
            verdicts.append((row_id, variant, reference, measure, is_primary, *verdict))

        name = self.experiment.name
        spec = {"experiment": self.experiment}
        inputs = (self.held_out.packs,)
        write_results(
            storage,
            Tables.TRAININGS.of(name),
            TRAININGS,
            trainings,
            spec,
            inputs,
            started_unix_s,
            work,
        )
        write_results(
            storage,
            Tables.COMPARISONS.of(name),
            COMPARISONS,
            verdicts,
            spec,
            inputs,
            started_unix_s,
        )

    def lines(self) -> Iterator[str]:
        """Yield two text tables for the primary measure: each arm's mean, and the verdicts."""
        experiment = self.experiment
        measure = experiment.measure
        longest_name = max(len(arm.name) for arm in self.arms)
        width = max(longest_name, len("against")) + 2

        yield f"{'variant':<{width}} documents  epochs  {measure}"
        for arm in self.arms:
            values = self.values(arm.name, measure)
            mean = f"{sum(values) / len(values):.4g}" if values else ""
            notes = "; ".join(self.divergences(arm.name))
            if not notes and arm.selection.variant.sweep:
                notes = arm.selection.variant.label
            numbers = f"{arm.num_documents:>9,}  {self.epochs(arm.name):>6.1f}  {mean:<8}"
            yield f"{arm.name:<{width}} {numbers}  {notes}".rstrip()
        yield ""

        title = f"95% interval ({experiment.seeds} seeds)"
        yield f"{'variant':<{width}} {'against':<{width}} difference  {title:<24} verdict"
        for variant, reference, name, result in self.rows:
            if name == measure:
                difference, interval, verdict = format_verdict(result)
                names = f"{variant:<{width}} {reference:<{width}}"
                yield f"{names} {difference:>10}  {interval:<24} {verdict}"


def format_verdict(result: Verdict) -> tuple[str, str, str]:
    """Format the difference, its confidence interval and the verdict as three table cells.

    An undecided verdict also states how many seeds would probably decide it.
    """
    if result.difference is None:
        return "", "", result.verdict

    seeds = f"about {result.seeds_needed}" if result.seeds_needed else f"more than {MAX_SEEDS:,}"
    advice = f" ({seeds} seeds would decide)" if result.verdict == "undecided" else ""
    if result.low == result.high == 0:
        advice = " (equal results)"
    interval = f"{result.low:+.3g} to {result.high:+.3g}"
    return f"{result.difference:+.3g}", interval, result.verdict + advice
