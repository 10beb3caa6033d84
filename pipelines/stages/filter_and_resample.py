"""The stage `filter_and_resample`: SQL rules, then a quota for each topic (paper, 5.2 and 5.4).

`decisions.decide` applies the rules in DuckDB, and `decisions.balance` computes the quotas. Each
sample gets a number of repeats, or the reason for its rejection.

Packs can only use the samples that reach their level and pass a mixture's rules, so each set of
packs has a *selection*, which is balanced over these samples. The dataset's decisions are balanced
over all samples, for exports. They also keep whatever a selection needs.
"""

from dataclasses import replace

from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.pipelines.decisions.decide import OWN_FINGERPRINT, Decision, load_held_cuts
from nextscale.pipelines.decisions.settings import Decide, Selection
from nextscale.pipelines.decisions.waivers import BALANCE_SPEC, Waivers, find_selections
from nextscale.pipelines.stages.context import Curated, Run, Scored
from nextscale.pipelines.stages.drops import follow_drops
from nextscale.pipelines.stages.settings import FilterSettings


def filter_and_resample(run: Run[FilterSettings], scored: Scored) -> Curated:
    """Decide which samples are kept, and how often each of them is used."""
    recipe = run.recipe
    decision = Decision(
        recipe.dataset,
        scored.parts,
        recipe.decide,
        usability=recipe.usability,
        dropped=follow_drops(run, scored),
    )

    for_packs = replace(
        decision, stage="component_decisions", held=load_held_cuts(recipe.storage, decision)
    )
    if recipe.has_selection:
        own = Selection(recipe.tokens_name, recipe.level or 0, sizes=recipe.image_sizes)
        run.update(replace(for_packs, selection=own, waivers=_waive_packed(recipe)))
    for selection in run.selections:
        if is_complete(recipe, selection):
            run.update(replace(for_packs, selection=selection))
        else:
            conditions = Selection(selection.name, rules=selection.rules)
            run.update(replace(for_packs, config=Decide(), selection=conditions, held=None))

    balance_spec = recipe.decide.balance_spec
    if balance_spec is not None:
        names = [selection.name for selection in run.selections]
        # The recipe's own selection needs no packs yet, unless a mixture's run has outdated it.
        own_name = (
            f"{recipe.dataset}-{recipe.own_level}" if recipe.own_level else recipe.tokens_name
        )
        own_record = load_record(recipe.storage, Tables.COMPONENT_DECISIONS.of(own_name))
        if own_record and own_record.metadata.get(OWN_FINGERPRINT) == decision.own_fingerprint:
            names.append(own_name)
        selections = find_selections(recipe.storage, recipe.dataset, balance_spec, names)
        decision = replace(decision, waivers=Waivers(selections))
    return Curated(**vars(scored), decisions=run.update(decision))


def is_complete(recipe: FilterSettings, selection: Selection) -> bool:
    """Return whether a selection ranks or counts samples, and so must apply the recipe's rules."""
    return recipe.decide.balance is not None or any(rule.top for rule in selection.rules)


def _waive_packed(recipe: FilterSettings) -> Waivers:
    """Keep the samples of the recipe's packs, so that growth and takedowns do not outdate them.

    New settings of resampling are the user's decision about the packs, like a stricter rule.
    """
    assert recipe.pack is not None
    packs = load_record(recipe.storage, Tables.PACKS.of(recipe.tokens_name))
    is_appending = recipe.pack.mode == "append" and recipe.pack.outdated in ("stop", "keep")
    if packs and is_appending and packs.metadata.get(BALANCE_SPEC) == recipe.decide.balance_spec:
        return Waivers(packs=packs)
    return Waivers()


def filter_captions(
    run: Run[FilterSettings], curated: Curated, captions: TableRecord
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
