"""Read an experiment, and build the recipe of each of its variants."""

import copy
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import yaml

from nextscale.infra import config
from nextscale.infra.errors import ConfigError, WrongValueError
from nextscale.pipelines.phases.train.train import train_config
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.experiment import Experiment
from nextscale.pipelines.recipes.kinds import find_recipe
from nextscale.pipelines.recipes.load import build_recipe, load_recipe
from nextscale.pipelines.recipes.recipe import Recipe

LOSSES = ("image_loss", "text_loss", "loss_rise_with_wrong_caption")
HOLD_OUT = 0.05  # if the recipe has no `hold_out`
# Sections that determine the samples, the held-out set and the measures
_SHARED = (
    *("dataset", "workspace", "media", "sources", "downloads", "generate", "encoder", "probe"),
    *("blocklist", "scores", "duplicates", "hold_out", "hold_out_by", "evaluate"),
)
_SECTIONS = ("train", "tokenize", "pack", "documents", "captions")
_SET_BY_TOKENS = ("train.steps", "train.epochs", "pack.repeats")


@dataclass(frozen=True)
class Variant:
    """A recipe to train on."""

    name: str
    changes: dict[str, Any]
    recipe: Recipe
    unfiltered: dict[str, Any]  # the settings of its documents, without rules
    mixed: tuple[tuple[Recipe, float], ...] = ()  # other datasets, with their shares of the tokens
    sweep: str = ""  # the name in the file, if that has a list of values

    @property
    def rules(self) -> tuple[object, ...]:
        """What selects its samples."""
        return self.recipe.decide, self.recipe.caption_rules

    @property
    def label(self) -> str:
        """Its changes as in YAML."""
        text = yaml.safe_dump(self.changes, default_flow_style=True, sort_keys=False, width=1e9)
        return text.strip()[1:-1]


def load_experiment(
    file: str | Path, overrides: config.Overrides = ()
) -> tuple[Experiment, list[Variant]]:
    """Return the experiment in a file and its variants, the baseline first. Raises ConfigError."""
    path = find_recipe(file, "comparison")
    experiment = config.load(Experiment, path, overrides)
    experiment = replace(experiment, name=experiment.name or path.stem)
    variants: list[Variant] = []
    for name in sorted(experiment.variants, key=lambda name: name != "baseline"):
        try:
            variants += _expand(experiment, path.parent, name)
        except ConfigError as error:
            raise ConfigError(f"variant `{name}`: {error}") from None
    if len({variant.name for variant in variants}) < max(len(variants), 2):
        names = ", ".join(variant.name for variant in variants)
        raise ConfigError(f"the variants are [{names}]: list at least two, with different names")
    for variant in variants:
        _check_losses(experiment, variants[0], variant)
    return experiment, variants


def _expand(experiment: Experiment, folder: Path, name: str) -> Iterator[Variant]:
    """Yield a variant, or one for each value if a setting that is not a list has a list."""
    changes = experiment.variants[name]
    try:
        yield _build_variant(experiment, folder, name, changes)
    except WrongValueError as error:
        swept = next((key for key, value in changes.items() if value == error.value), None)
        if swept is None or not isinstance(error.value, list) or not error.value:
            raise _explain_list(error) from None
        for number, value in enumerate(changes[swept], start=1):
            single = changes | {swept: value}
            try:
                yield _build_variant(experiment, folder, f"{name}-{number}", single, name)
            except WrongValueError as other:
                raise _explain_list(other) from None


def _explain_list(error: WrongValueError) -> ConfigError:
    if not isinstance(error.value, list):
        return error
    return ConfigError(f"{error}. A variant sweeps one key, and not `mix`: add more variants")


def _build_variant(
    experiment: Experiment, folder: Path, name: str, changes: Mapping[str, Any], sweep: str = ""
) -> Variant:
    for key in changes:
        if key.partition(".")[0] in _SHARED:
            raise ConfigError(f"`{key}` must be equal in all variants: move it to `changes`")
        if key in _SET_BY_TOKENS:
            raise ConfigError(f"`{key}` follows from `tokens`, which all variants share: remove it")
        if key in _SECTIONS and isinstance(value := changes[key], dict) and value:
            raise ConfigError(
                f"`{key}` would replace the recipe's whole section: write `{key}.{min(value)}`"
            )
    own = {key: value for key, value in changes.items() if key != "mix"}
    path = find_recipe(recipe_path(experiment.recipe, folder), "dataset")
    tree = config.read(path, {**experiment.changes, **own})
    if not isinstance(tree.get("train"), dict):
        raise ConfigError(f"recipe {experiment.recipe} has no `train` section: add the model there")
    tree["train"] |= {"steps": 1 << 40, "output": "later"}  # so that the section can be checked
    for key, default in ("hold_out", HOLD_OUT), ("duplicates", {}), ("tokenize", {}), ("pack", {}):
        tree[key] = tree.get(key) or default
    # Documents are repeated until `tokens` is reached, and use the noise variants in turn.
    tree["pack"] = tree["pack"] | {"repeats": tree["tokenize"].get("noise_variants", 1)}
    recipe = build_recipe(tree)
    train_config(recipe)
    shares = config.convert(changes.get("mix", {}), dict[str, float], "mix")
    if shares and not (min(shares.values()) > 0 and sum(shares.values()) < 1):
        raise ConfigError(f"mix is {shares}: use positive shares whose sum is less than 1")
    mixed = tuple(
        (load_recipe(recipe_path(file, folder), {"workspace": recipe.workspace}), share)
        for file, share in shares.items()
    )
    return Variant(name, dict(changes), recipe, _without_rules(tree), mixed, sweep)


def _without_rules(tree: dict[str, Any]) -> dict[str, Any]:
    later = ("decide", "tokenize", "pack", "train")
    kept = copy.deepcopy({key: value for key, value in tree.items() if key not in later})
    for section in {"captions", "transitions"} & kept.keys():
        kept[section].pop("rules", None)
        if not kept[section]:
            del kept[section]
    return kept


def comparable_losses(baseline: Variant, variant: Variant) -> tuple[str, ...]:
    """Return the losses that a variant's model can have on the baseline's held-out packs."""
    recipes = baseline.recipe, variant.recipe
    first, second = (recipe.tokenize and recipe.tokenize.operator.metadata for recipe in recipes)
    if first != second:
        return ()
    # Such models have other sets of words, and all unknown words are one.
    if any((recipe.train or {}).get("restrict_text_vocabulary") for recipe in recipes):
        return tuple(name for name in LOSSES if name != "text_loss")
    return LOSSES


def _check_losses(experiment: Experiment, baseline: Variant, variant: Variant) -> None:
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
