"""``nextscale stats RECIPE``: the funnel and the score distributions of a dataset."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import takewhile

from nextscale.infra.sql import databases
from nextscale.infra.wording import count_of
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.columns import GROUP_COUNTS
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.engine.progress import format_duration
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.summary.counts import NOT_PACKED, frames_of
from nextscale.pipelines.summary.footage import Footage, sum_footage
from nextscale.pipelines.summary.funnel import (
    LOSSES,
    QUANTILES,
    STALE,
    Distribution,
    Funnel,
    count_funnel,
    distributions,
    funnel_lines,
    name_resampled_topics,
    step_label,
    text_table,
    topics,
)
from nextscale.pipelines.summary.motion_classes import class_counts
from nextscale.pipelines.summary.subset import Subset, open_subset, spread
from nextscale.tools.pages.charts import number
from nextscale.tools.reports.screen import MAX_LINES, Block, fit_blocks
from nextscale.tools.reports.what_if import what_if_lines

MAX_FRAME_PARTS = 16  # In a large dataset, frames are counted in only this many parts.
MAX_LOSSES = 10  # On a screen, the funnel names this many reasons.
_OUTPUT_LINES = 3  # At least this many lines after "kept" stay, such as documents and tokens.
_FOOTER = "--full shows all rules, scores and topics, and what each score means."


def dataset_stats(
    recipe: Recipe, what_if: Sequence[str] = (), exact: bool = False, *, full: bool = False
) -> str:
    """Return text tables with the samples left after each step (the funnel), and score quantiles.

    Args:
        recipe: The recipe of a curated dataset.
        what_if: Rule changes whose funnel is compared with the current one instead.
            "NAME: condition" replaces a rule, "NAME:" removes it, and "clarity > 0.5" adds one.
        exact: Whether to read all rows of a large dataset instead of a random subset.
        full: Whether to return all rules, scores and topics, instead of what fits on a screen.

    Raises:
        ConfigError: If the dataset has not been curated, or a rule change is invalid.
    """
    if what_if:
        lines = what_if_lines(recipe, what_if, exact=exact)
    else:
        lines = stats_lines(recipe, exact=exact, full=full)
    return "\n".join(lines)


def stats_lines(recipe: Recipe, exact: bool = False, *, full: bool = False) -> Iterator[str]:
    """Yield the output of ``nextscale stats``: the funnel, scores, motion classes and topics.

    Unless ``exact`` is set, a large dataset's scores and topics are estimated from a random subset.
    Unless ``full`` is set, the least important lines are left out to fit on a screen.

    Raises:
        ConfigError: If the dataset has not been curated.
    """
    storage = recipe.storage
    decided = snapshot.decided(storage, recipe.dataset, recipe.sources, current=recipe.decide)
    heading = [f"dataset {recipe.dataset} in {storage.path()}"]
    if decided.stale:
        heading.append(STALE)

    with (
        open_subset(storage, recipe.dataset, exact=exact) as subset,
        databases.borrow(subset.storage) as con,
    ):
        blocks = [Block(heading), *_funnel_blocks(recipe, is_exact=subset.is_exact, full=full)]
        footage = sum_footage(recipe, subset)
        rows = subset.restrict(decided)
        scores = distributions(con, rows)
        topic_counts = topics(con, rows)

    if footage:
        *losses, kept = _footage_table(footage, is_exact=subset.is_exact)
        blocks.append(Block(["", *losses], min_lines=4, last_lines=[kept]))
    if not subset.is_exact:
        note = (
            f"Scores and topics are estimated from {subset}, also min and max. --exact reads all."
        )
        blocks.append(Block(["", note]))
    blocks.append(_score_block(scores, decided, subset, full=full))
    if full:
        blocks += [_meaning_block(decided), *_frame_blocks(recipe, subset)]
    if topic_counts:
        topic_rows = [
            (topic, *(subset.format(subset.estimate(count)) for count in counts))
            for topic, *counts in topic_counts
        ]
        heads = ("topic", "passed the rules", "after resampling", "kept", "repeats")
        blocks.append(Block(["", *text_table(heads, topic_rows)], min_lines=3))
    if not full:
        blocks.append(Block(["", _FOOTER]))
    yield from fit_blocks(blocks, None if full else MAX_LINES)


def _funnel_blocks(recipe: Recipe, *, is_exact: bool, full: bool) -> list[Block]:
    """Format the funnel. Only with ``is_exact``, the decisions are read for resampled topics."""
    counted = count_funnel(recipe.storage, recipe.dataset)
    if is_exact:
        counted = name_resampled_topics(counted, recipe.storage, recipe.dataset)
    if not full:
        counted = _merge_small_losses(counted)
    lines = funnel_lines(counted.steps, counted.by_source)

    # Sources that do not fit into columns follow after an empty line.
    table = list(takewhile(bool, lines))
    last_kept = max(number for number, line in enumerate(table) if line.startswith("kept "))
    notes = []
    if any(step.startswith(NOT_PACKED) for step, _ in counted.steps):
        notes.append(f"In SQL, the reasons for `{NOT_PACKED}` are in `results.not_packed`.")
    return [
        Block(["", *table], min_lines=last_kept + 2 + _OUTPUT_LINES, last_lines=notes),
        Block(lines[len(table) :], min_lines=3),
    ]


def _merge_small_losses(counted: Funnel) -> Funnel:
    """Keep the `MAX_LOSSES` largest losses of a funnel, and sum up the others."""
    losses = Counter({step: count for step, count in counted.steps if step.startswith(LOSSES)})
    if len(losses) <= MAX_LOSSES + 1:
        return counted
    named = {step for step, count in losses.most_common(MAX_LOSSES) if count}

    # The merged steps precede the next total, which is "selected" or "kept".
    groups: dict[str, list[str]] = {}
    merged = []
    for step, count in counted.steps:
        if step in losses and step not in named:
            merged += [step] if count else []
            continue
        if step in ("selected", "kept") and merged:
            reasons = "other reasons" if step == "selected" else "later reasons"
            name = f"lost for {count_of(len(merged), reasons)}"
            groups[name if len(merged) > 1 else merged[0]] = merged
            merged = []
        groups[step] = [step]

    def add_up(counts: Mapping[str, int]) -> dict[str, int]:
        return {
            name: sum(counts[step] for step in steps)
            for name, steps in groups.items()
            if steps[0] in counts
        }

    by_source = {source: add_up(counts) for source, counts in counted.by_source.items()}
    return Funnel(list(add_up(dict(counted.steps)).items()), by_source)


def _footage_table(footage: Footage, *, is_exact: bool) -> list[str]:
    """Format the seconds of a video dataset as a text table."""
    rows = [
        (step_label(step), format_duration(duration_s), f"{duration_s / footage.total_s:.1%}")
        for step, duration_s in footage.steps
    ]
    return text_table(("footage", "duration" if is_exact else "estimate", "of seen"), rows)


def _score_block(
    scores: Sequence[Distribution], decided: Decided, subset: Subset, *, full: bool
) -> Block:
    """Format the quantiles of the scores. Unless ``full`` is set, the most useful come first."""
    if not full:
        in_rules = {name for rule in decided.config.rules for name in rule.columns}

        def rank(score: Distribution) -> tuple[bool, bool, bool]:
            is_detail = score.column.startswith("topic_") or score.column.endswith(GROUP_COUNTS)
            return score.column.lower() not in in_rules, is_detail, score.low == score.high

        scores = sorted(scores, key=rank)

    rows = []
    for name, low, quantiles, high, missing in scores:
        values = quantiles or (None,) * len(QUANTILES)
        cells = [number(value) for value in (low, *values, high)]
        rows.append((name, *cells, subset.format(subset.estimate(missing))))
    heads = ("score", "min", *(f"~{quantile:.0%}" for quantile in QUANTILES), "max", "missing")
    return Block(["", *text_table(heads, rows)] if rows else [], min_lines=5)


def _meaning_block(decided: Decided) -> Block:
    """Format the type, the unit and the meaning of each score."""
    score_tables = decided.parts[0].groups if decided.parts else ()
    rows = [row for table in score_tables for row in table.metadata.get("columns", ())]
    heads = ("score", "type", "unit", "meaning")
    return Block(["", *text_table(heads, rows, right=False)] if rows else [])


def _frame_blocks(recipe: Recipe, subset: Subset) -> Iterator[Block]:
    """For videos, format how many candidate frames of each motion class were kept."""
    for record in frames_of(recipe.storage, recipe.dataset):
        lines = [""]
        if not subset.is_exact and len(record.parts) > MAX_FRAME_PARTS:
            parts = tuple(spread(record.parts, MAX_FRAME_PARTS))
            lines.append(f"Counted in {len(parts)} of {len(record.parts):,} parts:")
            record = replace(record, parts=parts)
        rows = [
            (
                row.class_ or "no class",
                f"{row.candidates:,}",
                f"{row.kept:,}",
                f"{row.kept / row.candidates:.1%}",
            )
            for row in class_counts(recipe.storage, record)
        ]
        yield Block(lines + text_table((record.table, "candidates", "kept", "fraction kept"), rows))
