"""The page of an experiment: verdicts, curves, samples, and the data in which variants differ."""

from collections.abc import Iterator, Sequence
from statistics import mean
from typing import NamedTuple

import duckdb

from nextscale.infra.image.pixels import decode
from nextscale.infra.sql import catalog
from nextscale.pipelines.experiments.compare.arms import Arm, select_table
from nextscale.pipelines.experiments.compare.results import ExperimentResults, format_verdict
from nextscale.pipelines.experiments.compare.trainings import NUM_SHOWN
from nextscale.pipelines.experiments.evaluate.images import read_documents, read_examples
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.charts import LineChart, line_chart
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.pages.thumbnails import thumbnail

NUM_EXAMPLES = 6  # of each kind of difference
_NUM_COMPARED = 48  # documents among which other texts are searched


class DocumentPreview(NamedTuple):
    """The texts and the last image of a document."""

    text: str
    image: str | None
    baseline_text: str = ""  # if it is different


def write_page(comparison: ExperimentResults) -> str:
    """Write ``comparison-<experiment>.html`` to the workspace, and return its path."""
    recipe, name = comparison.held_out.recipe, comparison.experiment.name
    limit = recipe.evaluate.num_images
    examples = read_examples(recipe, comparison.held_out.packs, limit, needs_prompt=True)
    page = html.render(
        TEMPLATES,
        "comparison.html",
        comparison=comparison,
        format_verdict=format_verdict,
        curves=line_chart((arm.name, _curve(comparison, arm)) for arm in comparison.arms),
        sweeps=dict(_sweeps(comparison)),
        held_out=[(e.prompt, thumbnail(e.image)) for _, e in zip(range(NUM_SHOWN), examples)],  # noqa: B905
        differences=_differences(comparison),
    )
    return html.write_page(recipe.storage.path(f"comparison-{name}.html"), page)


def _curve(comparison: ExperimentResults, arm: Arm) -> list[tuple[float, float]]:
    """Return the learning curve of an arm: the mean over its seeds."""
    curves = [result.curve for _, result in comparison.runs[arm.name] if result.curve]
    checkpoints = zip(*curves, strict=False)
    return [(mean(x for x, _ in seeds), mean(y for _, y in seeds)) for seeds in checkpoints]


def _sweeps(comparison: ExperimentResults) -> Iterator[tuple[str, LineChart]]:
    """Yield the primary measure by the percentage of the baseline's data, for each sweep."""
    baseline, arms = comparison.arms[0], {arm.name: arm for arm in comparison.arms}

    def points(names: Sequence[str]) -> list[tuple[float, float]]:
        return sorted(
            (100 * arms[name].num_documents / baseline.num_documents, mean(values))
            for name in {baseline.name, *names}
            if (values := comparison.values(name, comparison.experiment.measure))
        )

    for sweep in comparison.experiment.variants:
        swept = [a for a in arms.values() if a.selection.variant.sweep == sweep and not a.subsets]
        own = points([arm.name for arm in swept])
        random = points([name for arm in swept for name in arm.references])
        if chart := line_chart([(sweep, own), ("random subsets", random)]):
            yield sweep, chart


def _differences(comparison: ExperimentResults) -> dict[str, dict[str, list[DocumentPreview]]]:
    """Return examples by variant, and by how they differ from the baseline."""
    baseline, storage = comparison.arms[0], comparison.held_out.recipe.storage
    differences = {}
    with catalog.connect(storage, views=False) as con:
        theirs = select_table(con, storage, baseline.selection, 0)
        for number, arm in enumerate(comparison.arms):
            if not arm.references:
                continue
            own = select_table(con, storage, arm.selection, number)
            removed = _previews(con, baseline, f"{theirs} ANTI JOIN {own}", NUM_EXAMPLES)
            added = _previews(con, arm, f"{own} ANTI JOIN {theirs}", NUM_EXAMPLES)
            common = _previews(con, arm, f"{own} SEMI JOIN {theirs}", _NUM_COMPARED)
            before = _previews(con, baseline, f"{theirs} SEMI JOIN {own}", _NUM_COMPARED)
            changed = [
                preview._replace(baseline_text=before[sample].text)
                for sample, preview in common.items()
                if sample in before and preview.text != before[sample].text
            ]
            kinds = {"removed": [*removed.values()], "added": [*added.values()]}
            kinds["with another text"] = changed[:NUM_EXAMPLES]
            if any(kinds.values()):
                differences[arm.name] = kinds | {"in both": [*common.values()][:NUM_EXAMPLES]}
    return differences


def _previews(
    con: duckdb.DuckDBPyConnection, arm: Arm, join: str, limit: int
) -> dict[str, DocumentPreview]:
    """Return the previews of the first documents of a join, by their sample."""
    query = f"SELECT doc_id, sample_id FROM {join} USING (sample_id) ORDER BY 2, 1 LIMIT {limit}"
    samples, previews = dict(con.execute(query).fetchall()), {}
    storage = arm.selection.variant.recipe.storage
    for doc_id, segments in read_documents(storage, arm.selection.documents, list(samples)):
        text = " ".join(segment["text"] for segment in segments if segment["text"])
        files = [segment["image"] for segment in segments if segment["image"]]
        image = thumbnail(decode(files[-1]).rgb) if files else None
        previews[samples[doc_id]] = DocumentPreview(text, image)
    return previews
