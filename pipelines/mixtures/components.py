"""The stages of a mixture: from the DAGs of its datasets to packs with all of them."""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, hide_table, load_record, save_record
from nextscale.pipelines.decisions.decide import OWN_FINGERPRINT
from nextscale.pipelines.decisions.settings import Selection
from nextscale.pipelines.engine.status import DryRun
from nextscale.pipelines.engine.table import (
    TableAction,
    is_up_to_date,
    load_existing,
    materialize,
    reuse_stored,
    stored,
)
from nextscale.pipelines.mixtures.chat_tokens import chat_phases
from nextscale.pipelines.mixtures.needed import select_needed
from nextscale.pipelines.mixtures.recipe import Mixture, MixtureComponent, load_dataset_recipe
from nextscale.pipelines.mixtures.removals import count_removals
from nextscale.pipelines.mixtures.tables import (
    dataset_of,
    held_out_of,
    load_component,
    mixture_table,
    validation_table,
)
from nextscale.pipelines.plan.changes import approve
from nextscale.pipelines.plan.guard import plan_packs
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import (
    compare_recipe,
    log_kept_samples,
    run,
    select_steps,
    update_recipe,
)
from nextscale.pipelines.stages.extract_codes.calibrate_tokenizer import (
    calibrate_tokenizer,
    needs_calibration,
)
from nextscale.pipelines.stages.filter_and_resample import is_complete
from nextscale.pipelines.stages.pack.pack import finish_packs
from nextscale.pipelines.stages.pack.prefixes import ShortPrefixError, first_fraction
from nextscale.pipelines.stages.pack.spec import PackComponent, Prefix
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.pipelines.summary.rejections import count_documents, describe_skew, has_kept_samples
from nextscale.pipelines.summary.subset import save_summary

logger = logging.getLogger(__name__)

Documents = dict[str, TableRecord]
"""The documents from which each table of tokens is computed, by its `Recipe.tokens_name`."""


class MixResult(NamedTuple):
    """The packs of a mixture."""

    workspace: str
    table: PackTable
    packs: TableRecord
    validation: TableRecord | None  # This is None if no documents are held out.
    removals: dict[str, dict[str, int]]  # The result of `count_removals` for each component.


def curate_datasets(
    mixture: Mixture, recipes: Mapping[str, Recipe], later_recipes: Sequence[Recipe], *, yes: bool
) -> Documents:
    """Run the DAG of each component's dataset up to its tokens. ``yes`` is as for `run`.

    If a `where` or a budget may leave documents out, none are added yet. The ``later_recipes`` are
    not packed. They are only curated, to find their held-out samples.

    Raises:
        ConfigError: A component's dataset has no documents.
    """
    for recipe in later_recipes:
        run(recipe, "curate", yes=yes)
    datasets = distinct_datasets(recipes)
    _calibrate_on_all(datasets, yes=yes)
    documents: Documents = {}
    for recipe in datasets:
        is_selective = may_lack_documents(mixture, recipes, recipe)
        selections = list_selections(mixture, recipes, recipe.dataset)
        documents |= _tokenize(recipe, () if is_selective else None, selections, yes=yes)
        is_empty = not (has_kept_samples(recipe) if is_selective else count_documents(recipe))
        if is_empty or not is_selective:  # The others get their summary with their documents.
            log_kept_samples(recipe)
        if is_empty:
            raise ConfigError(
                f"dataset {recipe.dataset} has no documents: apply the fix above, or remove its "
                "component"
            )
    return documents


def select_components(
    mixture: Mixture,
    recipes: Mapping[str, Recipe],
    documents: Documents,
    action: TableAction = materialize,
) -> list[PackComponent]:
    """Return the tokens of each component, with the decisions that select its documents."""
    components = []
    for component in mixture.components:
        recipe = recipes.get(component.name)
        # Another component may have written the documents at another level since.
        if recipe and not isinstance(action, DryRun):
            save_record(mixture.storage, documents[recipe.tokens_name])
        components.append(_prepare_component(mixture, component, recipe, documents, action))
    return components


def tokenize_and_pack(
    mixture: Mixture,
    recipes: Mapping[str, Recipe],
    documents: Documents,
    select: Callable[[Documents], list[PackComponent]],
    *,
    yes: bool,
) -> MixResult:
    """Build and tokenize the documents that the components need, and write the packs.

    Args:
        mixture: The mixture.
        recipes: The recipe of each component that has one.
        documents: The result of `curate_datasets`.
        select: Returns the components, with the tokens that exist for these documents.
        yes: As for `run`.
    """
    components = select(documents)
    names = _selective_components(mixture, recipes)
    stored_fractions = load_fractions(mixture)
    if not names or (not stored_fractions and _has_packs(mixture, components, recipes)):
        return _pack(mixture, components, recipes, yes=yes)

    fractions = _first_fractions(mixture, components, names)
    if _has_packs(mixture, with_prefixes(mixture, components, stored_fractions), recipes):
        fractions = stored_fractions  # One pass shows whether these prefixes have new documents.
    selective = distinct_datasets({name: recipes[name] for name in names})
    while True:
        extended = {recipes[name].tokens_name: recipes[name] for name in names}
        for tokens_name, recipe in extended.items():
            needing = [
                component
                for component in with_prefixes(mixture, components, fractions)
                if component.prefix and recipes[component.name].tokens_name == tokens_name
            ]
            selections = list_selections(mixture, recipes, recipe.dataset)
            documents = documents | _tokenize(recipe, needing, selections, yes=yes)
        components = select(documents)
        try:
            result = _pack(mixture, with_prefixes(mixture, components, fractions), recipes, yes=yes)
        except ShortPrefixError as error:
            fractions |= error.fractions
            names = list(error.fractions)
        except ConfigError:
            _summarize(selective, documents)  # It may explain why documents are missing.
            raise
        else:
            _summarize(selective, documents)
            return result


def _summarize(recipes: Iterable[Recipe], documents: Documents) -> None:
    """Log what each dataset has kept and lost, with the documents of its level."""
    for recipe in recipes:
        save_record(recipe.storage, documents[recipe.tokens_name])
        log_kept_samples(recipe)


def _tokenize(
    recipe: Recipe,
    components: Sequence[PackComponent] | None,
    selections: Sequence[Selection],
    *,
    yes: bool,
) -> Documents:
    """Update a dataset up to its tokens, as far as the ``components`` need them, or else fully."""
    select = None if components is None else partial(select_needed, recipe, components=components)
    steps = select_steps(recipe, "tokenize")
    tables = update_recipe(recipe, steps, yes=yes, selections=selections, select_documents=select)
    return {recipe.tokens_name: tables[Tables.DOCUMENTS.of(recipe.dataset)]}


def describe_selection(
    mixture: Mixture, component: MixtureComponent, recipe: Recipe
) -> Selection | None:
    """Return what a component selects from its dataset, or None if it takes all kept samples."""
    if not component.rules and recipe.decide.balance is None:
        return None
    name = f"{mixture.name}-{component.name}"
    return Selection(name, recipe.level or 0, component.rules, recipe.image_sizes)


def list_selections(
    mixture: Mixture, recipes: Mapping[str, Recipe], dataset: str
) -> list[Selection]:
    """Return the selections of all components with one dataset, whatever their level."""
    selections = (
        describe_selection(mixture, component, recipes[component.name])
        for component in mixture.components
        if component.name in recipes and recipes[component.name].dataset == dataset
    )
    return list(filter(None, selections))


def may_lack_documents(mixture: Mixture, recipes: Mapping[str, Recipe], recipe: Recipe) -> bool:
    """Return whether the tokens of a recipe may lack some documents."""
    names = _selective_components(mixture, recipes)
    return any(recipes[name].tokens_name == recipe.tokens_name for name in names)


def _selective_components(mixture: Mixture, recipes: Mapping[str, Recipe]) -> list[str]:
    """Return the names of the components whose tokens may lack some documents."""
    with_recipe = [component for component in mixture.components if component.name in recipes]
    complete = {
        recipes[component.name].tokens_name
        for component in with_recipe
        if mixture.num_tokens is None
        and not describe_selection(mixture, component, recipes[component.name])
    }
    return [item.name for item in with_recipe if recipes[item.name].tokens_name not in complete]


def _first_fractions(
    mixture: Mixture, components: Sequence[PackComponent], names: Sequence[str]
) -> dict[str, float]:
    """Return the prefix with which each of the named components starts."""
    fractions = dict.fromkeys(names, 1.0)
    total_share = sum(component.share for component in components)
    for component in components:
        if mixture.num_tokens is not None and component.name in names:
            num_tokens = mixture.num_tokens * component.share / total_share
            num_samples = component.decisions[0].num_rows
            token_cap = mixture.packing.token_cap
            fractions[component.name] = first_fraction(num_tokens, num_samples, token_cap)
    return fractions


def load_fractions(mixture: Mixture) -> dict[str, float]:
    """Return the prefixes from which the mixture's existing packs were written."""
    packs = load_record(mixture.storage, Tables.PACKS.of(mixture.name))
    components = packs.metadata["components"] if packs else ()
    return {item["name"]: item["prefix"] for item in components if item.get("prefix")}


def with_prefixes(
    mixture: Mixture, components: Sequence[PackComponent], fractions: Mapping[str, float]
) -> list[PackComponent]:
    """Give each component that has a fraction its prefix."""
    return [
        replace(component, prefix=Prefix(fractions[component.name], number, mixture.packing.seed))
        if component.name in fractions
        else component
        for number, component in enumerate(components)
    ]


def _has_packs(
    mixture: Mixture, components: Sequence[PackComponent], recipes: Mapping[str, Recipe]
) -> bool:
    """Return whether the packs of these components are up to date."""
    table = describe_packs(mixture, components, recipes)
    return is_up_to_date(table, stored(mixture.storage, table))


def describe_packs(
    mixture: Mixture, components: Sequence[PackComponent], recipes: Mapping[str, Recipe]
) -> PackTable:
    # All recipes with images use the same tokenizer. Text recipes have no resolution (`level`).
    tokenizer = next((recipe.tokenizer for recipe in recipes.values() if recipe.has_images), None)
    return mixture_table(mixture, components, tokenizer)


def hold_out(
    mixture: Mixture,
    components: list[PackComponent],
    recipes: Mapping[str, Recipe],
    later_recipes: Sequence[Recipe],
    action: TableAction = materialize,
) -> list[PackComponent]:
    """Keep each sample that any dataset holds out from the training packs of all components."""
    datasets = list(dataset_names(mixture, recipes).values())
    datasets += [recipe.dataset for recipe in later_recipes]
    held_out = held_out_of(mixture, datasets)
    if not held_out:
        if not isinstance(action, DryRun):
            hide_table(mixture.storage, mixture.held_out_table)
        return components
    record = action(mixture.storage, held_out)
    return [replace(component, held_out=(record,)) for component in components]


def _pack(
    mixture: Mixture, components: list[PackComponent], recipes: Mapping[str, Recipe], *, yes: bool
) -> MixResult:
    """Write the training and the validation packs from tokens that are up to date."""
    storage = mixture.storage
    table = describe_packs(mixture, components, recipes)
    packs = reuse_stored(storage, table, retry=None)
    if packs is None:
        approve(plan_packs(storage, table, mixture.max_lost_of_packs, with_shares=True), yes=yes)
        packs = materialize(storage, table)

    held_out_packs = validation_table(storage, table)
    validation = materialize(storage, held_out_packs) if held_out_packs else None
    finish_packs(storage, table, held_out_packs)
    for component in components:
        recipe = recipes.get(component.name)
        if recipe and recipe.decide.balance:
            for warning in describe_skew(recipe.decide.balance, *component.where):
                logger.warning(warning)

    removals = {
        component.name: count_removals(storage, component, index, packs, table.exclude)
        for index, component in enumerate(table.components)
    }
    return MixResult(mixture.workspace, table, packs, validation, removals)


def distinct_datasets(recipes: Mapping[str, Recipe]) -> list[Recipe]:
    """Return a recipe for each dataset and level, because components may share their tokens."""
    return list({recipe.tokens_name: recipe for recipe in recipes.values()}.values())


def dataset_names(mixture: Mixture, recipes: Mapping[str, Recipe]) -> dict[str, str]:
    """Map the name of each mixture component to the name of its dataset."""
    names = {}
    for component in mixture.components:
        if component.tokens:
            names[component.name] = dataset_of(mixture.storage, component.tokens)
        else:
            names[component.name] = recipes[component.name].dataset
    return names


def _calibrate_on_all(datasets: Sequence[Recipe], *, yes: bool) -> None:
    """Calibrate the shared tokenizer on the images of all datasets, if it needs a calibration."""
    with_images = [recipe for recipe in datasets if recipe.has_images]
    # A dataset with several levels contributes the images of one level.
    by_dataset = {recipe.dataset: recipe for recipe in with_images if needs_calibration(recipe)}
    recipes = list(by_dataset.values())
    if not recipes:
        return
    for recipe in recipes:
        run(recipe, "curate", yes=yes)
    storage = recipes[0].storage
    with leases.use_workspace(storage):
        documents = [
            load_existing(storage, Tables.DOCUMENTS.of(recipe.dataset)) for recipe in recipes
        ]
        calibrate_tokenizer(recipes[0], *documents)


def _has_other_level(recipe: Recipe, others: Iterable[Recipe]) -> bool:
    """Return whether any of ``others`` writes the documents of this dataset at another level."""
    return any(other.dataset == recipe.dataset and other.level != recipe.level for other in others)


def _select_documents(recipe: Recipe) -> None:
    """Point ``documents/<dataset>`` to the recipe's level, if these documents are up to date."""
    # Without tokens, the documents are the last table of the pipeline.
    documents = compare_recipe(recipe, with_tokens=False)[-1]
    if documents.record is not None and not documents.is_outdated:
        save_record(recipe.storage, documents.record)


def _prepare_component(
    mixture: Mixture,
    component: MixtureComponent,
    recipe: Recipe | None,
    documents: Documents,
    action: TableAction,
) -> PackComponent:
    """Return the stored tables from which a mixture component is packed.

    The option ``chat`` needs additional tables, which get the ``action``. ``recipe`` is None if the
    component names existing tokens instead of a recipe.
    """
    storage = mixture.storage
    if recipe is None:
        assert component.tokens is not None
        dataset = dataset_of(storage, component.tokens)
        loaded = load_component(storage, component, component.tokens, dataset)
        return _with_own_selection(storage, loaded, component.tokens)
    own_documents = documents[recipe.tokens_name]
    loaded = load_component(storage, component, recipe.tokens_name, recipe.dataset, own_documents)
    if component.chat:
        phases = chat_phases(recipe, own_documents, loaded.tables)
        phases = [phase.with_max_failed(recipe.max_failed) for phase in phases]
        tokens, *noise_variants = [action(storage, phase) for phase in phases]
        loaded = replace(loaded, tokens=tokens, noise_variants=tuple(noise_variants))
    selection = describe_selection(mixture, component, recipe)
    if selection is not None:
        where = load_existing(storage, Tables.COMPONENT_DECISIONS.of(selection.name))
        loaded = replace(loaded, where=(where,), is_complete=is_complete(recipe, selection))
    return loaded


def _with_own_selection(storage: Storage, component: PackComponent, tokens: str) -> PackComponent:
    """Give existing tokens the selection of their recipe's packs, if it is as new as they are."""
    selection = load_record(storage, Tables.COMPONENT_DECISIONS.of(tokens))
    fingerprints = [record.metadata.get(OWN_FINGERPRINT) for record in component.decisions[:1]]
    if selection is None or fingerprints != [selection.metadata.get(OWN_FINGERPRINT, "")]:
        return component
    return replace(component, where=(selection,), is_complete=True)


def restore_default_documents(
    mixture: Mixture, folder: Path, recipes: Mapping[str, Recipe]
) -> None:
    """Point ``documents/<dataset>`` back to the documents of the dataset's own recipe.

    A mixture may have written fewer documents, or at another level, but views, reports and
    tokenizer training read the table by its name. Outdated documents are not restored.
    """
    for component in mixture.components:
        if component.recipe is None:
            continue
        original_recipe = load_dataset_recipe(mixture, recipe_path(component.recipe, folder))
        documents = load_existing(mixture.storage, Tables.DOCUMENTS.of(original_recipe.dataset))
        if documents.row_filter.only_needed or _has_other_level(original_recipe, recipes.values()):
            _select_documents(original_recipe)
            save_summary(mixture.storage, original_recipe.dataset)
