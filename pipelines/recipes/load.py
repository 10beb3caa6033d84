"""Read a recipe: a YAML file, or the name of one that comes with the project."""

import os
import pkgutil
from dataclasses import fields

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.kinds import find_recipe
from nextscale.pipelines.recipes.recipe import Recipe, with_media
from nextscale.pipelines.sources.source import DEFAULT_MODALITY, MODALITIES, find_modality


def recipe_class(media: str) -> type[Recipe]:
    """Return the class of the recipes of a modality. Raises ConfigError."""
    class_: type[Recipe] = pkgutil.resolve_name(find_modality(media).recipe)
    return class_


def load_recipe(name: Recipe | str | os.PathLike[str], overrides: config.Overrides = ()) -> Recipe:
    """Return the recipe in a YAML file, a built-in one such as ``demo``, or the given Recipe.

    ``overrides`` change it: ``{"documents.level": 512}``, or ``["documents.level=512"]`` as on the
    command line. The key ``media`` selects the recipe's class (default: image). Raises ConfigError.
    """
    if isinstance(name, Recipe):
        if overrides:  # its sections already contain values that follow from others
            raise ConfigError("overrides change a file: for a Recipe, use dataclasses.replace")
        return name
    if not isinstance(name, str | os.PathLike):
        raise ConfigError(f"the recipe is a {type(name).__name__}: pass a file or a Recipe")
    return build_recipe(config.read(find_recipe(os.fspath(name), "dataset"), overrides))


def build_recipe(tree: dict[str, object]) -> Recipe:
    """Return the recipe of a parsed YAML file. Raises ConfigError."""
    media = str(tree.get("media", DEFAULT_MODALITY))
    recipe = recipe_class(media)
    sections = {key: value for key, value in tree.items() if key not in ("kind", "media")}
    known = {field.name for field in fields(recipe)}
    for key in sections.keys() - known:
        others = [
            name for name in MODALITIES if key in {f.name for f in fields(recipe_class(name))}
        ]
        if others:
            raise ConfigError(
                f"`{key}` is a section of recipes with `media: {others[0]}`, this one has "
                f"`media: {media}`: remove the section, or change `media`"
            )
    if "sources" in sections:
        sections["sources"] = with_media(sections["sources"], media)
    return config.build(recipe, sections)
