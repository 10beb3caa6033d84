"""``nextscale stats RECIPE``: the funnel and the score distributions of a dataset."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from nextscale.infra.sql import catalog
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.pages.charts import number
from nextscale.pipelines.phases.summary.counts import frames_of
from nextscale.pipelines.phases.summary.funnel import (
    QUANTILES,
    STALE,
    distributions,
    funnel,
    funnel_lines,
    text_table,
    topics,
)
from nextscale.pipelines.phases.summary.motion_classes import class_counts
from nextscale.pipelines.phases.summary.subset import open_subset, spread
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.what_if import what_if_lines

MAX_FRAME_PARTS = 16  # of a large dataset


def dataset_stats(recipe: Recipe, what_if: Sequence[str] = (), exact: bool = False) -> str:
    """Return the funnel and the distributions of a curated dataset as tables of text.

    With ``what_if``, compare the funnel with that of other rules: "NAME: condition" replaces the
    rule NAME, "NAME:" removes it, and "clarity > 0.5" adds a rule. With ``exact``, all rows of a
    large dataset are read instead of a subset. Raises ConfigError.
    """
    lines = what_if_lines(recipe, what_if, exact) if what_if else stats_lines(recipe, exact)
    return "\n".join(lines)


def stats_lines(recipe: Recipe, exact: bool = False) -> Iterator[str]:
    """Yield the funnel, distributions, meaning of all scores, and topics. Raises ConfigError."""
    storage = recipe.storage
    decided = snapshot.decided(storage, recipe.dataset, recipe.sources, current=recipe.decide)
    yield f"dataset {recipe.dataset} in {storage.path()}"
    if decided.stale:
        yield STALE
    yield ""
    with (
        open_subset(storage, recipe.dataset, exact) as subset,
        catalog.connect(subset.storage, views=False) as con,
    ):
        yield from funnel_lines(funnel(storage, recipe.dataset, con))
        rows = subset.restrict(decided)
        scores, topic_counts = distributions(con, rows), topics(con, rows)
    yield ""
    if not subset.is_exact:
        yield f"Scores and topics are estimated from {subset}, also min and max. --exact reads all."
        yield ""

    def estimate(count: int) -> str:
        return subset.format(subset.estimate(count))

    yield from text_table(
        ("score", "min", *(f"~{q:.0%}" for q in QUANTILES), "max", "missing"),
        [
            (name, *map(number, (low, *(quantiles or (None,) * 5), high)), estimate(missing))
            for name, low, quantiles, high, missing in scores
        ],
    )
    groups = decided.parts[0].groups if decided.parts else ()
    columns = [column for group in groups for column in group.metadata.get("columns", ())]
    if columns:
        yield ""
        yield from text_table(("score", "type", "unit", "meaning"), columns, right=False)
    for record in frames_of(storage, recipe.dataset):
        yield ""
        if not subset.is_exact and len(record.parts) > MAX_FRAME_PARTS:
            parts = tuple(spread(record.parts, MAX_FRAME_PARTS))
            yield f"Counted in {len(parts)} of {len(record.parts):,} parts:"
            record = replace(record, parts=parts)
        yield from text_table(
            (record.table, "candidates", "kept", "share kept"),
            [
                (c.class_, f"{c.candidates:,}", f"{c.kept:,}", f"{c.kept / c.candidates:.1%}")
                for c in class_counts(storage, record)
            ],
        )
    if topic_counts:
        yield ""
        yield from text_table(
            ("topic", "passed the rules", "selected", "kept", "repeats"),
            [(topic, *map(estimate, counts)) for topic, *counts in topic_counts],
        )
