"""Read a recipe: a YAML file, or the name of one that comes with the project."""

import os
import pkgutil
from dataclasses import fields

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.built_in import split_tag
from nextscale.pipelines.recipes.derived import with_level, with_media
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.tagged import read_recipe
from nextscale.pipelines.sources.registry import DEFAULT_MODALITY, MODALITIES
from nextscale.pipelines.sources.source import find_modality


def recipe_class(media: str) -> type[Recipe]:
    """Import and return a modality's recipe class. Raises ConfigError for an unknown modality."""
    class_: type[Recipe] = pkgutil.resolve_name(find_modality(media).recipe)
    return class_


def load_recipe(name: Recipe | str | os.PathLike[str], overrides: config.Overrides = ()) -> Recipe:
    """Return the recipe in a YAML file, a built-in one such as ``demo``, or the given Recipe.

    Args:
        name: The file, name or Recipe. A file's key ``media`` selects the recipe's class, and
            defaults to images. ``photos.yaml@v1`` is the recipe of a tag, which reads its tables.
        overrides: Changes to the file's values, such as ``{"documents.level": 512}``, or
            ``["documents.level=512"]`` as on the command line.

    Raises:
        ConfigError: The recipe is missing or invalid, or a Recipe object is given with overrides.
    """
    if isinstance(name, Recipe):
        if overrides:  # Values that were derived from the overridden ones would not be updated.
            raise ConfigError("overrides change a file: for a Recipe, use dataclasses.replace")
        return name
    if not isinstance(name, str | os.PathLike):
        raise ConfigError(f"the recipe is a {type(name).__name__}: pass a file or a Recipe")
    check_kind(os.fspath(name), "dataset")
    _, tag = split_tag(os.fspath(name))
    return build_recipe(read_recipe(os.fspath(name), overrides), as_of=tag)


def build_recipe(
    tree: dict[str, object], *, as_of: str | None = None, own_level: int | None = None
) -> Recipe:
    """Build the recipe of a parsed YAML file. Raises ConfigError if it is invalid.

    ``as_of`` and ``own_level`` are fields of `Recipe` that a file cannot set.
    """
    media = str(tree.get("media", DEFAULT_MODALITY))
    class_ = recipe_class(media)
    sections = {key: value for key, value in tree.items() if key not in ("kind", "media")}

    # A section of another modality gets a more helpful message than an unknown key.
    known_keys = _section_names(class_)
    key = next((key for key in sections if key not in known_keys), None)
    if key is not None:
        modalities = [name for name in MODALITIES if key in _section_names(recipe_class(name))]
        if modalities:
            raise ConfigError(
                f"`{key}` is a section of recipes with `media: {modalities[0]}`, this one has "
                f"`media: {media}`: remove the section, or change `media`"
            )

    if "sources" in sections:
        sections["sources"] = with_media(sections["sources"], media)
    if "tokenize" in sections:
        sections["tokenize"] = with_level(sections["tokenize"], sections.get("documents"))
    return config.build(class_, sections, as_of=as_of, own_level=own_level)


def _section_names(class_: type[Recipe]) -> set[str]:
    return {section.name for section in fields(class_)}
