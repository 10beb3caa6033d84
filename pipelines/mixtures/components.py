"""The stages of a mixture: from the DAGs of its datasets to packs with all of them."""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, hide_table, load_record, save_record
from nextscale.pipelines.decisions.decide import OWN_FINGERPRINT
from nextscale.pipelines.decisions.settings import Selection
from nextscale.pipelines.engine.phase import Phase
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
from nextscale.pipelines.mixtures.extents import Extent, start_extents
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
from nextscale.pipelines.stages.pack.prefixes import ShortPrefixError
from nextscale.pipelines.stages.pack.spec import PackComponent, Prefix
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.pipelines.summary.rejections import count_documents, describe_skew, has_kept_samples
from nextscale.pipelines.summary.subset import save_summary

logger = logging.getLogger(__name__)

Documents = dict[str, TableRecord]
"""The documents from which each table of tokens is computed, by its `Recipe.tokens_name`."""


class Datasets(NamedTuple):
    """The datasets of a mixture at their levels, by `Recipe.tokens_name`."""

    documents: Documents
    phases: dict[str, Phase]  # They would build all documents of the datasets that may lack some.
    # The tokens of these documents, by table. Another run may have extended the stored ones since.
    tokens: dict[str, TableRecord]


class MixResult(NamedTuple):
    """The packs of a mixture."""

    workspace: str
    table: PackTable
    packs: TableRecord
    validation: TableRecord | None  # This is None if no documents are held out.
    removals: dict[str, dict[str, int]]  # The result of `count_removals` for each component.


def curate_datasets(
    mixture: Mixture, recipes: Mapping[str, Recipe], later_recipes: Sequence[Recipe], *, yes: bool
) -> Datasets:
    """Run the DAG of each component's dataset up to its tokens. ``yes`` is as for `run`.

    If a `where` or the shares may leave documents out, none are added yet. The ``later_recipes``
    are not packed. They are only curated, to find their held-out samples.

    Raises:
        ConfigError: A component's dataset has no documents.
    """
    for recipe in later_recipes:
        run(recipe, "curate", yes=yes)
    datasets = distinct_datasets(recipes)
    _calibrate_on_all(datasets, yes=yes)
    curated = Datasets({}, {}, {})
    for recipe in datasets:
        is_selective = may_lack_documents(mixture, recipes, recipe)
        _tokenize(mixture, recipes, recipe, () if is_selective else None, curated, yes=yes)
        is_empty = not (has_kept_samples(recipe) if is_selective else count_documents(recipe))
        if is_empty or not is_selective:  # The others get their summary with their documents.
            log_kept_samples(recipe)
        if is_empty:
            raise ConfigError(
                f"dataset {recipe.dataset} has no documents: apply the fix above, or remove its "
                "component"
            )
    return curated


def select_components(
    mixture: Mixture,
    recipes: Mapping[str, Recipe],
    datasets: Datasets,
    action: TableAction = materialize,
) -> list[PackComponent]:
    """Return the tokens of each component, with the decisions that select its documents."""
    components = []
    for component in mixture.components:
        recipe = recipes.get(component.name)
        # Another component may have written the documents at another level since.
        if recipe and not isinstance(action, DryRun):
            save_record(mixture.storage, datasets.documents[recipe.tokens_name])
        components.append(_prepare_component(mixture, component, recipe, datasets, action))
    return components


def tokenize_and_pack(
    mixture: Mixture,
    recipes: Mapping[str, Recipe],
    datasets: Datasets,
    select: Callable[[], list[PackComponent]],
    *,
    yes: bool,
) -> MixResult:
    """Build and tokenize the documents that the components need, and write the packs.

    Args:
        mixture: The mixture.
        recipes: The recipe of each component that has one.
        datasets: The result of `curate_datasets`. It is updated in place.
        select: Returns the components, with the tokens that ``datasets`` has at that time.
        yes: As for `run`.
    """
    names = _selective_components(mixture, recipes)

    def tokenize(
        components: list[PackComponent], extended: Iterable[str], fractions: Mapping[str, float]
    ) -> list[PackComponent]:
        """Tokenize the prefixes of the ``extended`` components, and select all components again."""
        prefixed = [item for item in with_prefixes(mixture, components, fractions) if item.prefix]
        for recipe in distinct_datasets({name: recipes[name] for name in extended}):
            needing = [c for c in prefixed if recipes[c.name].tokens_name == recipe.tokens_name]
            _tokenize(mixture, recipes, recipe, needing, datasets, yes=yes)
        return select()

    def pack_prefixes(components: list[PackComponent]) -> MixResult:
        stored = {name: size for name, size in load_fractions(mixture).items() if name in names}
        if _has_packs(mixture, with_prefixes(mixture, components, stored), recipes):
            # One pass shows whether the stored prefixes have new documents.
            components = tokenize(components, stored, stored) if stored else components
            prefixed = with_prefixes(mixture, components, stored)
            if not stored or _has_packs(mixture, prefixed, recipes):
                return _pack(mixture, prefixed, recipes, yes=yes)

        phases = {name: datasets.phases[recipes[name].tokens_name] for name in names}
        texts = [name for name in names if not recipes[name].has_images]
        extents = start_extents(mixture, components, phases, texts)
        extended = names
        while True:
            fractions = {name: extent.fraction for name, extent in extents.items()}
            components = tokenize(components, extended, fractions)
            prefixed = _with_coverage(with_prefixes(mixture, components, fractions), extents)
            try:
                return _pack(mixture, prefixed, recipes, yes=yes)
            except ShortPrefixError as error:
                extended = list(error.factors)
                extents |= {name: extents[name].extend(error.factors[name]) for name in extended}

    components = select()
    if not names:
        return _pack(mixture, components, recipes, yes=yes)
    selective = distinct_datasets({name: recipes[name] for name in names})
    try:
        result = pack_prefixes(components)
    except ConfigError:
        _summarize(selective, datasets.documents)  # It may explain why documents are missing.
        raise
    _summarize(selective, datasets.documents)
    return result


def _with_coverage(
    components: Sequence[PackComponent], extents: Mapping[str, Extent]
) -> list[PackComponent]:
    return [
        replace(item, coverage=extents[item.name].coverage) if item.name in extents else item
        for item in components
    ]


def _summarize(recipes: Iterable[Recipe], documents: Documents) -> None:
    """Store and log what each dataset has kept and lost, with the documents of its level."""
    for recipe in recipes:
        save_record(recipe.storage, documents[recipe.tokens_name])
        save_summary(recipe.storage, recipe.dataset)
        log_kept_samples(recipe)


def _tokenize(
    mixture: Mixture,
    recipes: Mapping[str, Recipe],
    recipe: Recipe,
    components: Sequence[PackComponent] | None,
    datasets: Datasets,
    *,
    yes: bool,
) -> None:
    """Update a dataset up to its tokens, as far as the ``components`` need them, or else fully.

    ``recipe`` is one of the ``recipes``, and its entries in ``datasets`` are replaced.
    """

    def select(phase: Phase) -> Phase:
        if components is None:
            return phase
        datasets.phases[recipe.tokens_name] = phase
        return select_needed(recipe, phase, components)

    tables = update_recipe(
        recipe,
        select_steps(recipe, "tokenize"),
        yes=yes,
        selections=list_selections(mixture, recipes, recipe.dataset),
        select_documents=select,
        is_interim=bool(components),  # Their prefixes may have to grow.
    )
    datasets.documents[recipe.tokens_name] = tables[Tables.DOCUMENTS.of(recipe.dataset)]
    datasets.tokens.update({name: tables[name] for name in filter(Tables.TOKENS.includes, tables)})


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
    takes_all = len(mixture.components) == 1 and mixture.num_tokens is None
    return [
        component.name
        for component in mixture.components
        if component.name in recipes
        and (not takes_all or describe_selection(mixture, component, recipes[component.name]))
    ]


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
    datasets: Datasets,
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
    own_documents = datasets.documents[recipe.tokens_name]
    loaded = load_component(
        storage, component, recipe.tokens_name, recipe.dataset, own_documents, datasets.tokens
    )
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
