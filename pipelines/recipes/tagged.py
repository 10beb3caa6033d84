"""Read the recipe that a name such as ``photos.yaml`` or ``photos.yaml@v1`` stands for."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from nextscale.infra import config
from nextscale.infra.cards import URL_SECRETS
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath, PathOrName, attach_folder
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.recipes.built_in import recipe_path, split_tag

# Today's file has these settings for a tag too. Only the blocklist concerns the data.
TODAY = "workspace blocklist train evaluate cluster prices max_lost max_failed".split()
_PROMPTS = ("prompt", "caption_prompt", "system")
_SECRET_KEY = re.compile(r"(?i)(.*_)?(api_?key|access_key|token|secret|password)")


def read_recipe(name: str | Path, overrides: config.Overrides = ()) -> dict[str, Any]:
    """Return the parsed YAML of a recipe or of a tag's copy of it. Raises ConfigError."""
    file, tag = split_tag(str(name))
    path = recipe_path(file)
    today = config.read(path, overrides)
    if tag is None:
        return today

    from nextscale.infra.tables.tags import load_tag  # `--help` must not import Arrow.

    storage = Storage(config.convert(today.get("workspace"), FilePath, "workspace"))
    recipes = load_tag(storage, tag).recipes
    if path.name not in recipes:
        raise ConfigError(f"the tag {tag} was made from {', '.join(recipes)}: name one of them")
    tree = attach_folder(recipes[path.name], path)
    tree |= {key: today[key] for key in TODAY if key in today}
    # The tag's samples have the overrides, and the file may have changed since.
    tree.pop("overrides", None)
    # Tags exist since 0.4.0, so their `min_change` already has the scale of `min_new_content`.
    if "min_change" in (frames := tree.get("frames") or {}):
        frames["min_new_content"] = frames.pop("min_change")
    return config.with_overrides(tree, overrides)


def list_component_files(tree: dict[str, Any], folder: Path) -> list[Path]:
    """Return the recipes of a mixture's components, or [] for a dataset's parsed YAML."""
    names = (component.get("recipe") for component in tree.get("components") or ())
    return list(dict.fromkeys(recipe_path(name, folder) for name in names if name))


def freeze_recipes(name: str | Path, overrides: config.Overrides = ()) -> dict[str, Any]:
    """Return a recipe and those of its components by file name, as a tag stores them.

    They have the texts of their prompts, and no credentials. Raises ConfigError.
    """
    file, tag = split_tag(str(name))
    path = recipe_path(file)
    trees = {path.name: read_recipe(name, overrides)}
    for other in list_component_files(trees[path.name], path.parent):
        if other.name in trees:
            raise ConfigError(f"{name} has two recipes named {other.name}: rename one for a tag")
        trees[other.name] = read_recipe(f"{other}@{tag}" if tag else other)
    return {file_name: _freeze(tree) for file_name, tree in trees.items()}


def _freeze(value: Any, key: str = "", *, is_users_code: bool = False) -> Any:
    """Copy parsed YAML. ``key`` is that of ``value``, which may be an option of a user's code."""
    if isinstance(value, dict):
        is_users_code = is_users_code or ":" in str(value.get("use", ""))
        items = value.items()
        return {name: _freeze(item, str(name), is_users_code=is_users_code) for name, item in items}
    if isinstance(value, list | tuple):
        return [_freeze(item, key, is_users_code=is_users_code) for item in value]
    if not isinstance(value, str):
        return value if isinstance(value, int | float | None) else str(value)
    if is_users_code and _SECRET_KEY.fullmatch(key):
        return ""
    if key in _PROMPTS and not is_users_code:
        from nextscale.operators.vlm.prompt import read_prompt

        with suppress(ConfigError):  # It is not the prompt of a vision-language model.
            return read_prompt(config.convert(value, PathOrName, key))
    return URL_SECRETS.sub("", value) if "://" in value else str(value)
