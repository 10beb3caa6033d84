"""``nextscale stats RECIPE``: the funnel and the score distributions of a dataset."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from nextscale.infra.sql import databases
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.engine.progress import format_duration
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.summary.counts import NOT_PACKED, frames_of
from nextscale.pipelines.summary.footage import Footage, sum_footage
from nextscale.pipelines.summary.funnel import (
    QUANTILES,
    STALE,
    count_funnel,
    distributions,
    funnel_lines,
    name_resampled_topics,
    step_label,
    text_table,
    topics,
)
from nextscale.pipelines.summary.motion_classes import class_counts
from nextscale.pipelines.summary.subset import open_subset, spread
from nextscale.tools.pages.charts import number
from nextscale.tools.reports.what_if import what_if_lines

MAX_FRAME_PARTS = 16  # In a large dataset, frames are counted in only this many parts.


def dataset_stats(recipe: Recipe, what_if: Sequence[str] = (), exact: bool = False) -> str:
    """Return text tables with the samples left after each step (the funnel), and score quantiles.

    Args:
        recipe: The recipe of a curated dataset.
        what_if: Rule changes whose funnel is compared with the current one instead.
            "NAME: condition" replaces a rule, "NAME:" removes it, and "clarity > 0.5" adds one.
        exact: Whether to read all rows of a large dataset instead of a random subset.

    Raises:
        ConfigError: If the dataset has not been curated, or a rule change is invalid.
    """
    if what_if:
        lines = what_if_lines(recipe, what_if, exact=exact)
    else:
        lines = stats_lines(recipe, exact=exact)
    return "\n".join(lines)


def stats_lines(recipe: Recipe, exact: bool = False) -> Iterator[str]:
    """Yield the output of ``nextscale stats``: the funnel, scores, motion classes and topics.

    Unless ``exact`` is set, a large dataset's scores and topics are estimated from a random subset.

    Raises:
        ConfigError: If the dataset has not been curated.
    """
    storage = recipe.storage
    decided = snapshot.decided(storage, recipe.dataset, recipe.sources, current=recipe.decide)
    yield f"dataset {recipe.dataset} in {storage.path()}"
    if decided.stale:
        yield STALE
    yield ""

    with (
        open_subset(storage, recipe.dataset, exact=exact) as subset,
        databases.borrow(subset.storage) as con,
    ):
        yield from _funnel_table(recipe, is_exact=subset.is_exact)
        footage = sum_footage(recipe, subset)
        if footage:
            yield ""
            yield from _footage_table(footage, is_exact=subset.is_exact)
        rows = subset.restrict(decided)
        scores = distributions(con, rows)
        topic_counts = topics(con, rows)
    yield ""
    if not subset.is_exact:
        yield f"Scores and topics are estimated from {subset}, also min and max. --exact reads all."
        yield ""

    def estimate(count: int) -> str:
        return subset.format(subset.estimate(count))

    score_rows = []
    for name, low, quantiles, high, missing in scores:
        values = quantiles or (None,) * len(QUANTILES)
        cells = [number(value) for value in (low, *values, high)]
        score_rows.append((name, *cells, estimate(missing)))
    quantile_headers = [f"~{quantile:.0%}" for quantile in QUANTILES]
    yield from text_table(("score", "min", *quantile_headers, "max", "missing"), score_rows)

    score_tables = decided.parts[0].groups if decided.parts else ()
    score_descriptions = []
    for score_table in score_tables:
        score_descriptions += score_table.metadata.get("columns", ())
    if score_descriptions:
        yield ""
        yield from text_table(("score", "type", "unit", "meaning"), score_descriptions, right=False)

    # For videos, show how many candidate frames of each motion class were kept.
    for record in frames_of(storage, recipe.dataset):
        yield ""
        if not subset.is_exact and len(record.parts) > MAX_FRAME_PARTS:
            parts = tuple(spread(record.parts, MAX_FRAME_PARTS))
            yield f"Counted in {len(parts)} of {len(record.parts):,} parts:"
            record = replace(record, parts=parts)
        class_rows = [
            (row.class_, f"{row.candidates:,}", f"{row.kept:,}", f"{row.kept / row.candidates:.1%}")
            for row in class_counts(storage, record)
        ]
        yield from text_table((record.table, "candidates", "kept", "fraction kept"), class_rows)

    if topic_counts:
        yield ""
        topic_rows = []
        for topic, *counts in topic_counts:
            estimates = [estimate(count) for count in counts]
            topic_rows.append((topic, *estimates))
        yield from text_table(
            ("topic", "passed the rules", "after resampling", "kept", "repeats"), topic_rows
        )


def _funnel_table(recipe: Recipe, *, is_exact: bool) -> list[str]:
    """Format the funnel. Only with ``is_exact``, the decisions are read for resampled topics."""
    counted = count_funnel(recipe.storage, recipe.dataset)
    if is_exact:
        counted = name_resampled_topics(counted, recipe.storage, recipe.dataset)
    lines = funnel_lines(counted.steps, counted.by_source)
    if any(step.startswith(NOT_PACKED) for step, _ in counted.steps):
        lines.append(f"In SQL, the reasons for `{NOT_PACKED}` are in `outcomes.no_tokens`.")
    return lines


def _footage_table(footage: Footage, *, is_exact: bool) -> list[str]:
    """Format the seconds of a video dataset as a text table."""
    rows = [
        (step_label(step), format_duration(duration_s), f"{duration_s / footage.total_s:.1%}")
        for step, duration_s in footage.steps
    ]
    return text_table(("footage", "duration" if is_exact else "estimate", "of seen"), rows)
