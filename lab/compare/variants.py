"""Read an experiment, and build the recipe of each of its variants."""

import copy
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import yaml

from nextscale.infra import config
from nextscale.infra.errors import ConfigError, WrongValueError, prefix_errors
from nextscale.lab.compare.experiment import Experiment
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.kinds import find_recipe
from nextscale.pipelines.recipes.load import build_recipe, load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.training import train_config

LOSSES = ("image_loss", "text_loss", "loss_rise_with_wrong_caption")
HOLD_OUT = 0.05  # The held-out fraction for a recipe without `hold_out`.
# Variants cannot change the sections that determine the samples, the held-out set or the measures.
_SHARED = (
    "dataset",
    "workspace",
    "media",
    "sources",
    "downloads",
    "generate",
    "encoder",
    "probe",
    "blocklist",
    "scores",
    "duplicates",
    "hold_out",
    "hold_out_by",
    "evaluate",
)
_SECTIONS = ("train", "tokenize", "pack", "documents", "captions")
_SET_BY_TOKENS = ("train.steps", "train.epochs", "pack.repeats")


@dataclass(frozen=True)
class Variant:
    """The experiment's base recipe with some changes applied."""

    name: str
    changes: dict[str, Any]
    recipe: Recipe
    unfiltered: dict[str, Any]  # The settings that determine its documents, without any rules.
    mixed: tuple[tuple[Recipe, float], ...] = ()  # Mixed-in datasets with their token fractions.
    sweep: str = ""  # The name of the sweep that it was expanded from, if any.

    @property
    def rules(self) -> tuple[object, ...]:
        """The settings that select the variant's samples: rules, balancing and caption rules."""
        return self.recipe.decide, self.recipe.caption_rules

    @property
    def label(self) -> str:
        """The variant's changes as one line of YAML, without the outer braces."""
        text = yaml.safe_dump(self.changes, default_flow_style=True, sort_keys=False, width=1e9)
        return text.strip()[1:-1]


def load_experiment(
    file: str | Path, overrides: config.Overrides = ()
) -> tuple[Experiment, list[Variant]]:
    """Read an experiment's YAML file, and return its settings and its variants.

    The baseline comes first. It is the variant named "baseline", or else the first in the file.

    Raises:
        ConfigError: If the experiment or the recipe of any variant is invalid.
    """
    path = find_recipe(file, "comparison")
    experiment = config.load(Experiment, path, overrides)
    experiment = replace(experiment, name=experiment.name or path.stem)

    variants: list[Variant] = []
    for name in sorted(experiment.variants, key=lambda name: name != "baseline"):
        with prefix_errors(f"variant `{name}`"):
            variants += _expand_sweep(experiment, path.parent, name)

    num_names = len({variant.name for variant in variants})
    if len(variants) < 2 or num_names < len(variants):
        names = ", ".join(variant.name for variant in variants)
        raise ConfigError(f"the variants are [{names}]: list at least two, with different names")
    for variant in variants:
        _check_losses(experiment, variants[0], variant)
    return experiment, variants


def _expand_sweep(experiment: Experiment, folder: Path, name: str) -> Iterator[Variant]:
    """Yield the variant ``name``, or one variant per value if it is a sweep.

    A sweep lists several values for a scalar setting, as in ``train.learning_rate: [0.1, 0.2]``.
    Some settings really are lists, so the variant is first built as written. If this fails because
    of a list, each item becomes a variant. Paths are relative to ``folder``.
    """
    changes = experiment.variants[name]
    try:
        yield _build_variant(experiment, folder, name, changes)
    except WrongValueError as error:
        # Find the setting whose value was rejected. It is a sweep if the value is a non-empty list.
        swept_key = next((key for key, value in changes.items() if value == error.value), None)
        if swept_key is None or not isinstance(error.value, list) or not error.value:
            raise _explain_list(error) from None

        for number, value in enumerate(changes[swept_key], start=1):
            item_changes = changes | {swept_key: value}
            try:
                yield _build_variant(
                    experiment, folder, f"{name}-{number}", item_changes, sweep=name
                )
            except WrongValueError as item_error:
                raise _explain_list(item_error) from None


def _explain_list(error: WrongValueError) -> ConfigError:
    """Add a hint on the limits of sweeps to an error that was caused by an unexpected list."""
    if not isinstance(error.value, list):
        return error
    return ConfigError(f"{error}. A variant sweeps one key, and not `mix`: add more variants")


def _build_variant(
    experiment: Experiment, folder: Path, name: str, changes: Mapping[str, Any], sweep: str = ""
) -> Variant:
    """Apply a variant's ``changes`` to the experiment's base recipe, and validate the result.

    Paths are relative to ``folder``. Raises ConfigError if a change is invalid, or touches a
    setting that must be equal in all variants. ``sweep`` names the parameter sweep that the variant
    belongs to, if any.
    """
    for key, value in changes.items():
        if key.partition(".")[0] in _SHARED:
            raise ConfigError(f"`{key}` must be equal in all variants: move it to `changes`")
        if key in _SET_BY_TOKENS:
            raise ConfigError(f"`{key}` follows from `tokens`, which all variants share: remove it")
        if key in _SECTIONS and isinstance(value, dict) and value:
            raise ConfigError(
                f"`{key}` would replace the recipe's whole section: write `{key}.{min(value)}`"
            )

    # `mix` is not a recipe setting. It maps other recipes to their fractions of the tokens.
    overrides = {key: value for key, value in changes.items() if key != "mix"}
    path = find_recipe(recipe_path(experiment.recipe, folder), "dataset")
    tree = config.read(path, {**experiment.changes, **overrides})
    if not isinstance(tree.get("train"), dict):
        raise ConfigError(f"recipe {experiment.recipe} has no `train` section: add the model there")

    # These placeholders let the section be validated. The real values are set for each training.
    tree["train"] |= {"steps": 1 << 40, "output": "later"}
    tree["hold_out"] = tree.get("hold_out") or HOLD_OUT
    for section in ("duplicates", "tokenize", "pack"):
        tree[section] = tree.get(section) or {}
    # Documents are repeated until `tokens` is reached, and use the noise variants in turn.
    tree["pack"] = tree["pack"] | {"repeats": tree["tokenize"].get("noise_variants", 1)}
    recipe = build_recipe(tree)
    train_config(recipe)  # Raises ConfigError if the `train` section is invalid.

    fractions = config.convert(changes.get("mix", {}), dict[str, float], "mix")
    if fractions and not (min(fractions.values()) > 0 and sum(fractions.values()) < 1):
        raise ConfigError(f"mix is {fractions}: use positive fractions whose sum is less than 1")
    mixed = tuple(
        (load_recipe(recipe_path(file, folder), {"workspace": recipe.workspace}), fraction)
        for file, fraction in fractions.items()
    )
    return Variant(name, dict(changes), recipe, _without_rules(tree), mixed, sweep)


def _without_rules(tree: dict[str, Any]) -> dict[str, Any]:
    """Copy a recipe's settings without its rules, and without the phases after the documents."""
    omitted = ("decide", "tokenize", "pack", "train")
    kept = copy.deepcopy({key: value for key, value in tree.items() if key not in omitted})
    for section in {"captions", "transitions"} & kept.keys():
        kept[section].pop("rules", None)
        if not kept[section]:
            del kept[section]
    return kept


def comparable_losses(baseline: Variant, variant: Variant) -> tuple[str, ...]:
    """Return the names of the held-out losses that are comparable between two variants.

    Losses are measured on the baseline's packs, so none is comparable if the tokenization differs.
    """
    recipes = baseline.recipe, variant.recipe
    tokenizations = [
        recipe.tokenize.operator.metadata if recipe.tokenize else None for recipe in recipes
    ]
    if tokenizations[0] != tokenizations[1]:
        return ()

    # A restricted vocabulary depends on the training data, and maps all other words to one token.
    if any((recipe.train or {}).get("restrict_text_vocabulary") for recipe in recipes):
        return tuple(name for name in LOSSES if name != "text_loss")
    return LOSSES


def _check_losses(experiment: Experiment, baseline: Variant, variant: Variant) -> None:
    """Raise ConfigError if the primary measure is a loss that the variants cannot compare."""
    losses = comparable_losses(baseline, variant)
    if experiment.measure in LOSSES and not losses:
        raise ConfigError(
            f"measure is {experiment.measure}, but variant `{variant.name}` has another tokenizer "
            f"or level than `{baseline.name}`: set `measure: mmd`, or a score of `evaluate`"
        )
    if experiment.measure in LOSSES and experiment.measure not in losses:
        raise ConfigError(
            f"measure is {experiment.measure}, but variant `{variant.name}` has only the words of "
            "its own data: set train.restrict_text_vocabulary to false"
        )
