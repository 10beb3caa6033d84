"""Find out what a run of a mixture would do, and write nothing."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.engine.status import Comparison, DryRun
from nextscale.pipelines.mixtures.components import (
    Datasets,
    Documents,
    dataset_names,
    describe_packs,
    describe_selection,
    hold_out,
    list_selections,
    load_fractions,
    may_lack_documents,
    select_components,
    with_prefixes,
)
from nextscale.pipelines.mixtures.needed import select_needed
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.plan import losses
from nextscale.pipelines.plan.changes import Change
from nextscale.pipelines.plan.plan import Plan, count_samples
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import walk_dry
from nextscale.pipelines.sources.listing import Listings


def walk_dataset(
    mixture: Mixture, recipes: Mapping[str, Recipe], recipe: Recipe, listings: Listings
) -> DryRun:
    """Compare the tables that `curate_datasets` would update for a recipe with the stored ones."""
    is_selective = may_lack_documents(mixture, recipes, recipe)
    select = partial(select_needed, recipe, components=()) if is_selective else None
    selections = list_selections(mixture, recipes, recipe.dataset)
    return walk_dry(recipe, "tokenize", listings, selections, select)


def compare_packs(
    mixture: Mixture,
    recipes: Mapping[str, Recipe],
    later_recipes: Sequence[Recipe],
    documents: Documents,
) -> list[Comparison]:
    """Compare the tables after the datasets' tokens with the stored ones. The packs come last."""
    dry_run = DryRun()
    components = select_components(mixture, recipes, Datasets(documents, {}, {}), dry_run)
    components = hold_out(mixture, components, recipes, later_recipes, dry_run)
    if not any(comparison.is_outdated for comparison in dry_run.comparisons):
        components = with_prefixes(mixture, components, load_fractions(mixture))
        dry_run(mixture.storage, describe_packs(mixture, components, recipes))
    return dry_run.comparisons


def preview_packs(
    mixture: Mixture, recipes: Mapping[str, Recipe], plans: Mapping[str, Plan]
) -> Iterator[Change]:
    """Yield what the packs would lose, given the plan for each `Recipe.tokens_name`."""
    if mixture.num_tokens is not None:
        return
    storage = mixture.storage
    selected = []
    known = []
    for component in mixture.components:
        recipe = recipes.get(component.name)
        if recipe:
            selection = describe_selection(mixture, component, recipe)
            selected.append((plans[recipe.tokens_name], selection.name if selection else ""))
            continue
        dataset = dataset_names(mixture, recipes)[component.name]
        decisions = load_record(storage, Tables.DECISIONS.of(dataset))
        known.append(losses.judge(storage, decisions=[decisions] if decisions else ()))
    packs = losses.open_packs(storage, Tables.PACKS.of(mixture.name))
    yield from count_samples(packs, mixture.max_lost_of_packs, selected, known, is_exact=True)
