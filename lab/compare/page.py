"""The page of an experiment: verdicts, curves, samples, and the data in which variants differ."""

from collections.abc import Iterator, Sequence
from itertools import islice
from statistics import mean
from typing import NamedTuple

import duckdb

from nextscale.infra.image.pixels import decode
from nextscale.infra.sql import databases
from nextscale.lab.compare.arms import Arm, create_selection_table
from nextscale.lab.compare.results import ExperimentResults, format_verdict
from nextscale.lab.compare.trainings import NUM_SHOWN
from nextscale.lab.evaluate.images import read_documents, read_examples
from nextscale.lab.templates import TEMPLATES
from nextscale.tools.pages import html
from nextscale.tools.pages.charts import LineChart, line_chart
from nextscale.tools.pages.thumbnails import thumbnail

NUM_EXAMPLES = 6  # Number of documents shown for each kind of difference.
_NUM_COMPARED = 48  # Number of common documents that are searched for changed texts.


class DocumentPreview(NamedTuple):
    """The texts and the last image of a document."""

    text: str
    image: str | None
    baseline_text: str = ""  # The baseline's text for the same sample, if it differs.


def write_page(comparison: ExperimentResults) -> str:
    """Write ``comparison-<experiment>.html`` to the workspace, and return its path."""
    recipe = comparison.held_out.recipe
    name = comparison.experiment.name
    limit = recipe.evaluate.num_images
    examples = read_examples(recipe, comparison.held_out.packs, limit, needs_prompt=True)
    page = html.render(
        TEMPLATES,
        "comparison.html",
        comparison=comparison,
        format_verdict=format_verdict,
        curves=line_chart((arm.name, _mean_curve(comparison, arm)) for arm in comparison.arms),
        sweeps=dict(_sweep_charts(comparison)),
        held_out=[(prompt, thumbnail(image)) for prompt, image in islice(examples, NUM_SHOWN)],
        differences=_differences(comparison),
    )
    return html.write_page(recipe.storage.path(f"comparison-{name}.html"), page)


def _mean_curve(comparison: ExperimentResults, arm: Arm) -> list[tuple[float, float]]:
    """Return an arm's learning curve as (tokens, held-out loss), averaged over its seeds."""
    curves = [result.curve for _, result in comparison.runs[arm.name] if result.curve]
    points = []
    for checkpoint in zip(*curves, strict=False):
        mean_tokens = mean(tokens for tokens, _ in checkpoint)
        mean_loss = mean(loss for _, loss in checkpoint)
        points.append((mean_tokens, mean_loss))
    return points


def _sweep_charts(comparison: ExperimentResults) -> Iterator[tuple[str, LineChart]]:
    """Yield a chart for each parameter sweep: the primary measure against the data that is kept.

    One line shows the swept variants, and one shows their random controls.
    """
    baseline = comparison.arms[0]
    arms = {arm.name: arm for arm in comparison.arms}

    def line_through(names: Sequence[str]) -> list[tuple[float, float]]:
        """Return (percentage of documents, mean measure) for the named arms and the baseline."""
        points = []
        for name in {baseline.name, *names}:
            values = comparison.values(name, comparison.experiment.measure)
            if values:
                percentage = 100 * arms[name].num_documents / baseline.num_documents
                points.append((percentage, mean(values)))
        return sorted(points)

    for sweep in comparison.experiment.variants:
        swept = []
        controls: list[str] = []
        for arm in arms.values():
            is_random_control = bool(arm.subsets)
            if arm.selection.variant.sweep == sweep and not is_random_control:
                swept.append(arm.name)
                controls += arm.references

        chart = line_chart(
            [(sweep, line_through(swept)), ("random subsets", line_through(controls))]
        )
        if chart:
            yield sweep, chart


def _differences(comparison: ExperimentResults) -> dict[str, dict[str, list[DocumentPreview]]]:
    """Return example documents that each variant removes, adds or rewords, versus the baseline.

    The result has the form ``{variant: {"removed": previews, "added": previews, ...}}``.
    """
    baseline = comparison.arms[0]
    storage = comparison.held_out.recipe.storage
    differences = {}
    with databases.borrow(storage) as con:
        base_table = create_selection_table(con, storage, baseline.selection, 0)
        for number, arm in enumerate(comparison.arms):
            # Skip the baseline and the random controls, which have nothing to be compared with.
            if not arm.references:
                continue

            arm_table = create_selection_table(con, storage, arm.selection, number)
            removed = _previews(con, baseline, f"{base_table} ANTI JOIN {arm_table}", NUM_EXAMPLES)
            added = _previews(con, arm, f"{arm_table} ANTI JOIN {base_table}", NUM_EXAMPLES)
            common = _previews(con, arm, f"{arm_table} SEMI JOIN {base_table}", _NUM_COMPARED)
            before = _previews(con, baseline, f"{base_table} SEMI JOIN {arm_table}", _NUM_COMPARED)
            changed = [
                preview._replace(baseline_text=before[sample].text)
                for sample, preview in common.items()
                if sample in before and preview.text != before[sample].text
            ]

            examples = {
                "removed": list(removed.values()),
                "added": list(added.values()),
                "with another text": changed[:NUM_EXAMPLES],
            }
            if any(examples.values()):
                examples["in both"] = list(common.values())[:NUM_EXAMPLES]
                differences[arm.name] = examples
    return differences


def _previews(
    con: duckdb.DuckDBPyConnection, arm: Arm, join: str, limit: int
) -> dict[str, DocumentPreview]:
    """Return previews of an arm's documents by sample id, for the ``limit`` lowest ids.

    ``join`` selects the documents, as in "selected_1 ANTI JOIN selected_0". Its left table must
    belong to ``arm``, the variant whose texts and images are read.
    """
    query = f"SELECT doc_id, sample_id FROM {join} USING (sample_id) ORDER BY 2, 1 LIMIT {limit}"
    samples = dict(con.execute(query).fetchall())

    previews = {}
    storage = arm.selection.variant.recipe.storage
    for doc_id, segments in read_documents(storage, arm.selection.documents, list(samples)):
        text = " ".join(segment["text"] for segment in segments if segment["text"])
        files = [segment["image"] for segment in segments if segment["image"]]
        image = thumbnail(decode(files[-1]).rgb) if files else None
        previews[samples[doc_id]] = DocumentPreview(text, image)
    return previews
