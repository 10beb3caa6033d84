"""The stage `filter_and_resample`: SQL rules, then a quota for each topic (paper, 5.2 and 5.4).

`decisions.decide` applies the rules in DuckDB, and `decisions.balance` computes the quotas. Each
sample gets a number of repeats, or the reason for its rejection.
"""

from dataclasses import replace

from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions.decide import Decide, Decision
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.stages.context import Curated, Run, Scored


def filter_and_resample(run: Run[Recipe], scored: Scored) -> Curated:
    """Decide which samples are kept, and how often each of them is used."""
    recipe = run.recipe
    decision = Decision(recipe.dataset, scored.parts, recipe.decide, usable=_usable_sql(recipe))
    decisions = run.update(decision)
    return Curated(**vars(scored), decisions=decisions)


def _usable_sql(recipe: Recipe) -> str:
    """Return SQL for the samples that count for resampling, because they can reach the packs."""
    balance = recipe.decide.balance
    if balance is None or not balance.depends_on_counts:
        return "true"
    return " AND ".join(recipe.document_conditions) or "true"


def filter_captions(
    run: Run[Recipe], curated: Curated, captions: TableRecord
) -> TableRecord | None:
    """Apply the recipe's caption rules, and return their decisions, or None if it has none.

    The rules may use the columns of ``captions``, and all scores and duplicates.
    """
    recipe = run.recipe
    if not recipe.caption_rules:
        return None
    parts = tuple(replace(part, captions=captions) for part in curated.parts)
    rules = Decide(rules=recipe.caption_rules)
    return run.update(Decision(recipe.dataset, parts, rules, "caption_decisions"))
