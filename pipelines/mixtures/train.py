"""``nextscale train MIXTURE``: train the decoder on the packs of a mixture."""

from pathlib import Path

from nextscale.infra.config import Overrides
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.mixtures.recipe import Mixture, load_component_recipe, load_mixture
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.training import (
    ADD_TRAINING,
    train_config,
)
from nextscale.pipelines.train.train import load_packs, train_with_lease
from nextscale.tokenize_offline.extract_codes import ExtractCodes


def train_mixture(name: str, overrides: Overrides) -> str:
    """Train on the packs of a mixture, and return the folder of the run."""
    mixture, folder = load_mixture(name, overrides)
    config = train_config(mixture)
    if config is None:
        raise ConfigError(f"the mixture {name} does not have a `train` section: {ADD_TRAINING}")
    packs = load_packs(mixture, name)
    # Only samples need the tokenizers, so other runs work without the recipes of the datasets.
    has_prompts = config.prompts or config.text_prompts
    operator = _load_tokenizers(mixture, folder) if has_prompts else None
    return train_with_lease(mixture, packs, operator)


def _load_tokenizers(mixture: Mixture, folder: Path) -> ExtractCodes | None:
    """Return the operator that tokenizes a mixture's images, or None if it names no recipes."""
    recipes = [
        load_component_recipe(mixture, component, recipe_path(component.recipe, folder))
        for component in mixture.components
        if component.recipe
    ]
    # All recipes have the same vocabulary, but those of texts may name any visual tokenizer.
    leading = max(recipes, key=lambda recipe: recipe.has_images, default=None)
    return leading.tokenize.operator if leading and leading.tokenize else None
