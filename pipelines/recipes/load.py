"""Read a recipe: a YAML file, or the name of one that comes with the project."""

from dataclasses import fields
from pathlib import Path

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.recipes.pairs import PairRecipe
from nextscale.pipelines.recipes.recipe import Recipe, with_media
from nextscale.pipelines.recipes.texts import TextRecipe
from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.recipes.web import ConversationRecipe, WebRecipe

RECIPES: dict[str, type[Recipe]] = {
    recipe.media: recipe
    for recipe in (ImageRecipe, VideoRecipe, TextRecipe, WebRecipe, ConversationRecipe, PairRecipe)
}


def load_recipe(name: str | Path, overrides: config.Overrides = ()) -> Recipe:
    """Return the recipe in a YAML file, or a built-in one such as ``demo``.

    ``overrides`` change it: ``{"documents.level": 512}``, or ``["documents.level=512"]`` as on the
    command line. The key ``media`` selects the recipe's class (default: image). Raises ConfigError.
    """
    return build_recipe(config.read(recipe_path(name), overrides))


def build_recipe(tree: dict[str, object]) -> Recipe:
    """Return the recipe of a parsed YAML file. Raises ConfigError."""
    if "components" in tree:
        raise ConfigError(
            f"{tree.get('name')} is a mixture, which this command does not take: name the recipe "
            "of one of its datasets"
        )
    media = str(tree.get("media", "image"))
    if media not in RECIPES:
        raise ConfigError(f"`media` is {media!r}: choose one of {', '.join(RECIPES)}")
    recipe = RECIPES[media]
    sections = {key: value for key, value in tree.items() if key != "media"}
    known = {field.name for field in fields(recipe)}
    for key in sections.keys() - known:
        others = [name for name in RECIPES if key in {f.name for f in fields(RECIPES[name])}]
        if others:
            raise ConfigError(
                f"`{key}` is a section of recipes with `media: {others[0]}`, this one has "
                f"`media: {media}`: remove the section, or change `media`"
            )
    if "sources" in sections:
        sections["sources"] = with_media(sections["sources"], media)
    return config.build(recipe, sections)
