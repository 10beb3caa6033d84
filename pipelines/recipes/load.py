"""Read a recipe: a YAML file, or the name of one that comes with the project."""

import importlib
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING

from nextscale.infra import config
from nextscale.infra.config import ConfigError

if TYPE_CHECKING:
    from nextscale.pipelines.recipes.dataset import Dataset
    from nextscale.pipelines.recipes.recipe import Recipe

# Only the class of the given recipe is imported, because its operators take time to import.
RECIPES = {
    "image": "images:ImageRecipe",
    "video": "videos:VideoRecipe",
    "text": "texts:TextRecipe",
    "web": "web:WebRecipe",
    "pair": "pairs:PairRecipe",
}


def recipe_class(media: str) -> "type[Recipe]":
    """Return the class of recipes for a kind of media."""
    module, _, name = RECIPES[media].partition(":")
    class_: type[Recipe] = getattr(
        importlib.import_module(f"nextscale.pipelines.recipes.{module}"), name
    )
    return class_


def load_dataset(name: str, overrides: Sequence[str] = ()) -> "Dataset":
    """Return the dataset of a recipe. Raises ConfigError.

    Operators are not imported, and the other sections of the recipe are not checked.
    """
    from nextscale.pipelines.recipes.dataset import Dataset  # imports DuckDB

    tree = config.read(recipe_path(name), overrides)
    return config.build(Dataset, {k: tree[k] for k in Dataset.__annotations__ if k in tree})


def load_recipe(name: str, overrides: Sequence[str] = ()) -> "Recipe":
    """Return the recipe at a path or with a name, changed by ``key=value`` pairs.

    The key ``media`` selects the recipe's class (default: image). Raises ConfigError.
    """
    return build_recipe(config.read(recipe_path(name), overrides))


def build_recipe(tree: dict[str, object]) -> "Recipe":
    """Return the recipe of a parsed YAML file. Raises ConfigError."""
    media = str(tree.get("media", "image"))
    if media not in RECIPES:
        raise ConfigError(f"`media` is {media!r}: choose one of {', '.join(RECIPES)}")
    recipe = recipe_class(media)
    sections = {key: value for key, value in tree.items() if key != "media"}
    known = {field.name for field in fields(recipe)}
    for key in sections.keys() - known:
        others = [name for name in RECIPES if key in {f.name for f in fields(recipe_class(name))}]
        if others:
            raise ConfigError(
                f"`{key}` is a section of recipes with `media: {others[0]}`, this one has "
                f"`media: {media}`: remove the section, or change `media`"
            )
    sources = sections.get("sources")
    if isinstance(sources, list):
        sections["sources"] = [
            {"media": media, **source} if isinstance(source, dict) else source for source in sources
        ]
    return config.build(recipe, sections)


def recipe_path(name: str) -> Path:
    """Return the path itself, or that of a built-in recipe: ``demo`` is built_in/demo.yaml."""
    path = Path(name)
    built_in = Path(__file__).parent / f"built_in/{name}.yaml"
    return built_in if not path.exists() and built_in.exists() else path
