"""Load and check all recipes of a mixture, before any work starts."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Any

from nextscale.infra.errors import ConfigError, prefix_errors
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.checks.columns import check_scores
from nextscale.pipelines.decisions.rules import check_rule
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.mixtures.chat_tokens import chat_recipe
from nextscale.pipelines.mixtures.components import dataset_names, distinct_datasets
from nextscale.pipelines.mixtures.exclusions import resolve_exclusions
from nextscale.pipelines.mixtures.recipe import Mixture, load_component_recipe, load_dataset_recipe
from nextscale.pipelines.mixtures.tables import check_names, dataset_of
from nextscale.pipelines.plan.changes import approve
from nextscale.pipelines.plan.guard import plan_start
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.training import train_config
from nextscale.pipelines.run import check
from nextscale.pipelines.stages.pack.noise_variants import IMAGE_METADATA, SHARED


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
        ConfigError: If a recipe has a mistake, the components cannot be packed together, or a
            dataset would lose more than `max_lost`.
        ConfirmationError: If expensive results would be recomputed without ``yes``.
    """
    train_config(mixture)  # This reports mistakes in the `train` section.
    recipes, later_recipes = load_recipes(mixture, folder)
    changes = []
    for recipe in (*distinct_datasets(recipes), *later_recipes):
        with prefix_errors(f"dataset {recipe.dataset}"):
            listings, comparisons = check(recipe, with_tokens=recipe not in later_recipes)
        changes += plan_start(recipe, comparisons, listings, with_packs=False)
    approve(list(dict.fromkeys(changes)), yes=yes)
    return recipes, later_recipes


def load_recipes(mixture: Mixture, folder: Path) -> tuple[dict[str, Recipe], list[Recipe]]:
    """Return the result of `check_mixture`, without looking at the sources or the servers."""
    recipes: dict[str, Recipe] = {}
    for component in mixture.components:
        if component.recipe is not None:
            with prefix_errors(f"component {component.name}"):
                path = recipe_path(component.recipe, folder)
                recipe = load_component_recipe(mixture, component, path)
                recipes[component.name] = recipe
                for rule in component.rules:
                    check_rule(rule, check_scores(recipe))
                if component.chat:
                    chat_recipe(recipe)  # This raises if the vocabulary has no chat tokens.
    with prefix_errors("later_recipes"):
        later_recipes = [
            load_dataset_recipe(mixture, recipe_path(name, folder))
            for name in mixture.later_recipes
        ]
    check_names(mixture, _tokens_names(mixture, recipes))
    _check_compatible(recipes)
    _check_shared_datasets(mixture, recipes)
    if mixture.as_of is None:  # A tag has its packs, but not those that they exclude.
        resolve_exclusions(mixture.storage, mixture.exclude)
    ask = partial(_ask_for_copies, mixture, [*recipes.values(), *later_recipes])
    recipes = {name: ask(recipe) for name, recipe in recipes.items()}
    return recipes, list(map(ask, later_recipes))


def _ask_for_copies(mixture: Mixture, recipes: Sequence[Recipe], recipe: Recipe) -> Recipe:
    """Let one of the ``recipes`` score what the split or `exclude` needs to find copies.

    A sample that one dataset rejects may be trained on, or held out, by another one.
    """
    storage = mixture.storage
    finished = [dataset_of(storage, item.tokens) for item in mixture.components if item.tokens]
    has_split = any(other.hold_out for other in recipes)
    has_split |= any(load_record(storage, Tables.HELD_OUT.of(dataset)) for dataset in finished)
    return replace(recipe, is_compared=True) if has_split or mixture.exclude else recipe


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
    datasets = dataset_names(mixture, recipes)
    for component in mixture.components:
        if component.tokens:
            tokens = load_existing(mixture.storage, Tables.TOKENS.of(component.tokens))
            names[component.name] = f"{datasets[component.name]}-{tokens.metadata['level']}"
    return names
