"""Update several datasets, and pack them into one mixture with given fractions of tokens.

    nextscale pack mixture_pretrain_512 num_tokens=10_000_000_000

The recipe is a `pipelines.recipes.mixture.Mixture`. The mixtures of the paper (Table 2) are in
recipes/built_in/mixture_*.yaml.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any, NamedTuple

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.sql.catalog_file import write_catalog
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.accounting import Account, charge_to
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, hide_table, save_record
from nextscale.infra.user_errors import explain_errors
from nextscale.pipelines.checks.expensive_results import protect_results
from nextscale.pipelines.decisions.decide import Decide, Decision
from nextscale.pipelines.decisions.rules import Rule, check_rule
from nextscale.pipelines.engine.table import load_existing, load_input, load_stored, materialize
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.kinds import find_recipe
from nextscale.pipelines.recipes.mixture import (
    Mixture,
    MixtureComponent,
    load_component_recipe,
    load_dataset_recipe,
)
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import check, compare_recipe, open_session, run
from nextscale.pipelines.stages.extract_codes.calibrate_tokenizer import (
    calibrate_tokenizer,
    needs_calibration,
)
from nextscale.pipelines.stages.extract_codes.extract_codes import (
    chat_phases,
    chat_recipe,
    note_demonstration_codes,
)
from nextscale.pipelines.stages.pack.mixture import (
    check_names,
    dataset_of,
    held_out_of,
    load_component,
    mixture_table,
    validation_table,
)
from nextscale.pipelines.stages.pack.noise_variants import IMAGE_METADATA, SHARED
from nextscale.pipelines.stages.pack.removals import count_removals, format_removals
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.pack.used_documents import resolve_exclusions
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.pipelines.stages.score.score import check_scores, score_and_decide
from nextscale.pipelines.summary.rejections import count_documents


class MixResult(NamedTuple):
    """The packs of a mixture."""

    workspace: str
    table: PackTable
    packs: TableRecord
    validation: TableRecord | None  # This is None if no documents are held out.
    removals: dict[str, dict[str, int]]  # The result of `count_removals` for each component.


def mix(
    name: str | Path,
    overrides: config.Overrides = (),
    ray_address: str | None = None,
    num_cpus: int | None = None,
    yes: bool = False,
) -> MixResult:
    """Update the datasets of a mixture up to their tokens, and write its packs.

    ``name`` is the mixture's YAML file or built-in name, and ``overrides`` changes its values. The
    other arguments and the errors are the same as for `run`. All recipes are checked before any
    work starts.
    """
    path = find_recipe(name, "mixture")
    mixture = config.load(Mixture, path, overrides)
    storage = mixture.storage
    with explain_errors():
        recipes, later_recipes = check_mixture(mixture, path.parent, yes)
        datasets = _distinct(recipes)

        # The runs get `yes=True`, because `check_mixture` has already required any confirmation.
        with open_session([*datasets, *later_recipes], ray_address, num_cpus):
            # These datasets are not packed. They are curated to find their held-out samples.
            for recipe in later_recipes:
                run(recipe, "curate", yes=True)
            _calibrate_on_all(datasets)
            for recipe in datasets:
                run(recipe, "tokenize", yes=True)
                if not count_documents(recipe):
                    raise ConfigError(
                        f"dataset {recipe.dataset} has no documents: apply the fix above, or "
                        "remove its component"
                    )
            with leases.use_workspace(storage), charge_to(Account(str(name), mixture.name)):
                forgotten.require_finished(storage)
                result = _write_packs(mixture, recipes, later_recipes)
                _restore_default_documents(mixture, path.parent, recipes)
                write_catalog(storage)
    note_demonstration_codes(datasets)
    return result


def _distinct(recipes: Mapping[str, Recipe]) -> list[Recipe]:
    """Return a recipe for each dataset and level, because components may share their tokens."""
    return list({recipe.tokens_name: recipe for recipe in recipes.values()}.values())


def _calibrate_on_all(datasets: Sequence[Recipe]) -> None:
    """Calibrate the shared tokenizer on the images of all datasets, if it needs a calibration."""
    with_images = [recipe for recipe in datasets if recipe.has_images]
    # A dataset with several levels contributes the images of one level.
    by_dataset = {recipe.dataset: recipe for recipe in with_images if needs_calibration(recipe)}
    recipes = list(by_dataset.values())
    if not recipes:
        return
    for recipe in recipes:
        run(recipe, "curate", yes=True)
    storage = recipes[0].storage
    with leases.use_workspace(storage):
        documents = [
            load_existing(storage, Tables.DOCUMENTS.of(recipe.dataset)) for recipe in recipes
        ]
        calibrate_tokenizer(recipes[0], *documents)


def check_mixture(
    mixture: Mixture, folder: Path, yes: bool
) -> tuple[dict[str, Recipe], list[Recipe]]:
    """Load and validate all recipes of a mixture before any work starts.

    Args:
        mixture: The mixture to check.
        folder: The folder of the mixture's file, against which recipe paths are resolved.
        yes: Whether expensive results may be recomputed without confirmation.

    Returns:
        The recipes by component name, and the mixture's ``later_recipes``, which are only curated
        so that their held-out samples stay out of the packs.

    Raises:
        ConfigError: If a recipe has a mistake, or the components cannot be packed together.
        ConfirmationError: If expensive results would be recomputed without ``yes``.
    """
    recipes: dict[str, Recipe] = {}
    for component in mixture.components:
        if component.recipe is not None:
            with _prefix_errors(f"component {component.name}"):
                path = recipe_path(component.recipe, folder)
                recipe = load_component_recipe(mixture, component, path)
                recipes[component.name] = recipe
                if component.where is not None:
                    check_rule(Rule(name="where", keep=component.where), check_scores(recipe))
                if component.chat:
                    chat_recipe(recipe)  # This raises if the vocabulary has no chat tokens.
    with _prefix_errors("later_recipes"):
        later_recipes = [
            load_dataset_recipe(mixture, recipe_path(name, folder))
            for name in mixture.later_recipes
        ]
    check_names(mixture, _tokens_names(mixture, recipes))
    _check_compatible(recipes)
    _check_shared_datasets(mixture, recipes)
    resolve_exclusions(mixture.storage, mixture.exclude)

    outdated = []
    for recipe in (*_distinct(recipes), *later_recipes):
        with _prefix_errors(f"dataset {recipe.dataset}"):
            outdated += check(recipe, with_tokens=recipe not in later_recipes).outdated
    if not yes:
        protect_results(mixture.storage, outdated)
    return recipes, later_recipes


@contextmanager
def _prefix_errors(prefix: str) -> Iterator[None]:
    """Put ``prefix`` before the message of a ConfigError that the block raises."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{prefix}: {error}") from None


def _check_compatible(recipes: Mapping[str, Recipe]) -> None:
    """Raise ConfigError if the tokens of these components cannot be packed together."""
    settings: dict[str, tuple[str, Any]] = {}  # The first component with a setting, and its value.
    for name, recipe in recipes.items():
        assert recipe.tokenize is not None
        metadata = recipe.tokenize.operator.metadata
        is_text_only = not recipe.has_images
        for key in SHARED:
            if key in IMAGE_METADATA and is_text_only:
                continue
            first, value = settings.setdefault(key, (name, metadata[key]))
            if value != metadata[key]:
                raise ConfigError(
                    f"component {name} has {key} {metadata[key]}, but {first} has {value}: give "
                    "all the same `tokenizer` and `tokenize.operator.vocabulary`"
                )


def _check_shared_datasets(mixture: Mixture, recipes: Mapping[str, Recipe]) -> None:
    """Raise ConfigError if two components would write one dataset with different settings."""
    for first, second in combinations(mixture.components, 2):
        if first.name not in recipes or second.name not in recipes:
            continue
        first_recipe = recipes[first.name]
        second_recipe = recipes[second.name]
        # One recipe may be used at several levels, each of which has its own tokens.
        is_other_level = first.recipe == second.recipe and first_recipe.level != second_recipe.level
        is_same_dataset = first_recipe.dataset == second_recipe.dataset
        if is_same_dataset and first_recipe != second_recipe and not is_other_level:
            raise ConfigError(
                f"components {first.name} and {second.name} both write the dataset "
                f"{first_recipe.dataset}: give them the same `recipe` and `noise_variants`, or "
                "rename one dataset"
            )


def _tokens_names(mixture: Mixture, recipes: Mapping[str, Recipe]) -> dict[str, str]:
    """Map the name of each mixture component to its dataset and level, as in ``photos-256``."""
    names = {name: recipe.tokens_name for name, recipe in recipes.items()}
    datasets = _dataset_names(mixture, recipes)
    for component in mixture.components:
        if component.tokens:
            tokens = load_existing(mixture.storage, Tables.TOKENS.of(component.tokens))
            names[component.name] = f"{datasets[component.name]}-{tokens.metadata['level']}"
    return names


def _dataset_names(mixture: Mixture, recipes: Mapping[str, Recipe]) -> dict[str, str]:
    """Map the name of each mixture component to the name of its dataset."""
    names = {}
    for component in mixture.components:
        if component.tokens:
            names[component.name] = dataset_of(mixture.storage, component.tokens)
        else:
            names[component.name] = recipes[component.name].dataset
    return names


def _write_packs(
    mixture: Mixture, recipes: Mapping[str, Recipe], later_recipes: Sequence[Recipe]
) -> MixResult:
    """Write the training and the validation packs from tokens that are up to date."""
    storage = mixture.storage
    components = []
    for component in mixture.components:
        recipe = recipes.get(component.name)
        if recipe and _has_other_level(recipe, recipes.values()):
            _select_documents(recipe)
        components.append(_prepare_component(mixture, component, recipe))

    # A sample that any dataset holds out must stay out of the training packs of all components.
    datasets = list(_dataset_names(mixture, recipes).values())
    datasets += [recipe.dataset for recipe in later_recipes]
    held_out = held_out_of(mixture, datasets)
    if held_out:
        record = materialize(storage, held_out)
        components = [replace(component, held_out=(record,)) for component in components]
    else:
        hide_table(storage, mixture.held_out_table)

    # All recipes with images use the same tokenizer. Text recipes have no resolution (`level`).
    tokenizer = next((recipe.tokenizer for recipe in recipes.values() if recipe.has_images), None)
    table = mixture_table(mixture, components, tokenizer)
    packs = materialize(storage, table)

    validation = None
    held_out_packs = validation_table(storage, table)
    if held_out_packs:
        validation = materialize(storage, held_out_packs)
    else:  # Earlier validation packs may contain documents that are now trained on.
        hide_table(storage, f"{table.table}-validation")

    removals = {
        component.name: count_removals(storage, component, index, packs, table.exclude)
        for index, component in enumerate(components)
    }
    return MixResult(mixture.workspace, table, packs, validation, removals)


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
    mixture: Mixture, component: MixtureComponent, recipe: Recipe | None
) -> PackComponent:
    """Return the stored tables from which a mixture component is packed.

    The options ``chat`` and ``where`` need additional tables, which are written here. ``recipe`` is
    None if the component names existing tokens instead of a recipe.
    """
    storage = mixture.storage
    if recipe is None:
        assert component.tokens is not None
        dataset = dataset_of(storage, component.tokens)
        return load_component(storage, component, component.tokens, dataset)
    loaded = load_component(storage, component, recipe.tokens_name, recipe.dataset)
    if component.chat:
        documents = load_existing(storage, Tables.DOCUMENTS.of(recipe.dataset))
        phases = chat_phases(recipe, documents, loaded.tables)
        tokens, *noise_variants = [materialize(storage, phase) for phase in phases]
        loaded = replace(loaded, tokens=tokens, noise_variants=tuple(noise_variants))
    if component.where is not None:
        # Apply `where` as a rule to the samples and scores from which the dataset was decided.
        decisions = loaded.decisions[0]  # Any further table has the decisions on captions.
        samples = (
            load_input(storage, decisions, Tables.SAMPLES.of(source.name))
            for source in recipe.sources
        )
        scored = score_and_decide(recipe, tuple(samples), load_stored).parts
        # A sample that a person keeps in the dataset does not belong to every component.
        scored = tuple(replace(part, overrides=None) for part in scored)
        rules = Decide(rules=(Rule(name="where", keep=component.where),))
        name = f"{mixture.name}-{component.name}"
        selection = Decision(name, scored, rules, "component_decisions")
        loaded = replace(loaded, where=(materialize(storage, selection),))
    return loaded


def _restore_default_documents(
    mixture: Mixture, folder: Path, recipes: Mapping[str, Recipe]
) -> None:
    """Point ``documents/<dataset>`` back to the level (image size) of the dataset's own recipe.

    A mixture may have written the documents at another level, but views, reports and tokenizer
    training read the table by its name. Outdated documents are not restored.
    """
    for component in mixture.components:
        if component.recipe is None:
            continue
        original_recipe = load_dataset_recipe(mixture, recipe_path(component.recipe, folder))
        if _has_other_level(original_recipe, recipes.values()):
            _select_documents(original_recipe)


def result_lines(result: MixResult) -> Iterator[str]:
    """Yield the summary of a mixture: token fractions, removed documents and the packs' paths."""
    metadata = result.packs.metadata
    yield from _format_fractions(metadata["components"])
    yield from format_removals(result.table.components, result.removals)
    yield f"{metadata['dropped_captions']:,} prompts dropped, {metadata['cut']:,} documents cut"
    for record in filter(None, (result.packs, result.validation)):
        yield f"{record.num_rows:,} packs in {result.workspace}/{record.table}"
    if result.validation is None:
        yield "no validation packs: set or raise `hold_out` in the recipes of the datasets"


def _format_fractions(components: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the lines of a table with each component's planned and packed fraction of tokens."""
    names = [component["name"] for component in components]
    width = max(len(name) for name in ["component", *names])
    yield (
        f"{'component':<{width}} {'tokens':>17} {'planned':>8} {'packed':>8} {'max. dev.':>9} "
        f"{'epochs':>8}"
    )
    for component in components:
        yield (
            f"{component['name']:<{width}} {component['num_tokens']:>17,} "
            f"{component['quota']:>8.2%} {component['share']:>8.2%} {component['deviation']:>9.2%} "
            f"{component['epochs']:>8.2f}"
        )
