"""The first argument of most commands: a recipe, by default the only one in the current folder."""

import json
import mimetypes
import os
import re
import shlex
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches
from itertools import islice
from pathlib import Path
from typing import Any

import yaml
from typer.core import TyperCommand

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.messages import Subject, lasting_overrides
from nextscale.pipelines.recipes.built_in import (
    RECIPE_SUFFIXES,
    built_in_recipes,
    is_recipe,
    recipe_path,
    split_tag,
)

CHECKED_FILES = 200  # This many files of a folder are examined to guess its modality.
_OVERRIDE = re.compile(r"[\w.-]*=")


def respell_workspace(parameters: Collection[str | None], words: Sequence[str]) -> list[str]:
    """Return a command line that names the workspace as the command with these parameters does.

    Users may write ``workspace=PATH``, ``--workspace PATH`` or ``-w PATH`` for any command.
    """
    if "workspace" in parameters:
        return [f"--{word}" if word.startswith("workspace=") else word for word in words]
    if "overrides" not in parameters:
        return list(words)

    others = []
    overrides = []  # They come last, because some commands have an argument before them.
    remaining = iter(words)
    for word in remaining:
        if word in ("--workspace", "-w"):
            path = next(remaining, None)
            if path is None:
                raise ConfigError(f"{word} has no value: add the workspace's folder or URL")
            overrides.append(_workspace_override(path))
        elif match := re.fullmatch(r"(?:--workspace=|workspace=|-w)(.*)", word):
            overrides.append(_workspace_override(match[1]))
        else:
            others.append(word)
    return others + overrides


def _workspace_override(path: str) -> str:
    """Return the override for a path, with quotes if YAML would read it as something else."""
    # A path in quotes is YAML already. The suggested commands contain these.
    with suppress(yaml.YAMLError):
        if path.startswith(('"', "'")) or yaml.safe_load(path) == path:
            return f"workspace={path}"
    return f"workspace={json.dumps(path)}"


def default_recipe(
    command: TyperCommand, name: str, given: Mapping[str, Any], words: Sequence[str]
) -> list[str]:
    """Return a list with the recipe to insert as the first argument, or [] if none is needed.

    Args:
        command: The command that is being called.
        name: Its full name, such as ``nextscale curate``, for error messages.
        given: The values from a first parse of the command line, by parameter name.
        words: The command line after the command's name.

    Raises:
        ConfigError: If the recipe is not the first argument, or is missing and has no clear
            default.
    """
    arguments = [
        parameter
        for parameter in command.params
        if parameter.param_type_name == "argument" and parameter.required
    ]
    if not arguments or arguments[0].name != "recipe":
        # `doctor` works without a recipe, but its overrides need one.
        return [only_recipe(name, words)] if _OVERRIDE.match(given.get("recipe") or "") else []

    # If the first argument is missing, "=" makes it count as a KEY=VALUE override below.
    first = given.get("recipe") or "="
    has_all_arguments = all(given.get(str(argument.name)) is not None for argument in arguments)
    last = given.get(str(arguments[-1].name))
    if (
        has_all_arguments
        and str(last).endswith(RECIPE_SUFFIXES)
        and _is_misplaced(str(last), first)
    ):
        ordered = shlex.join([str(last), *(word for word in words if word != last)])
        raise ConfigError(f"the recipe must be the first argument: run `{name} {ordered}`")

    # The user has named a recipe if the first argument is a YAML file, or if all required arguments
    # are present and the first is not KEY=VALUE.
    if split_tag(first)[0].endswith(RECIPE_SUFFIXES) or (
        has_all_arguments and not _OVERRIDE.match(first)
    ):
        if not name.startswith("nextscale packs "):  # These commands also take a table's name.
            _reject_other_name(first, name, words)
        return []
    if name.startswith("nextscale packs "):  # A workspace may have several tables of packs.
        return [only_recipe(name, words)]
    return [given.get("workspace") or only_recipe(name, words)]


def _is_misplaced(recipe: str, first: str) -> bool:
    """Return whether ``recipe`` is a file, and the first argument is not a recipe or workspace."""
    is_recipe_or_workspace = is_recipe(first) or os.path.isdir(first) or "://" in first
    return os.path.isfile(recipe) and not is_recipe_or_workspace


def _reject_other_name(given: str, name: str, words: Sequence[str]) -> None:
    """Raise ConfigError if ``given`` does not exist, but is the name of a recipe's data.

    Pages and tables show the name of a dataset or a mixture, which is not that of its file.
    """
    stem, at, tag = given.partition("@")
    if is_recipe(given) or os.path.exists(given) or "/" in stem:
        return
    files = {recipe: Path(recipe) for recipe in _local_recipes()} | built_in_recipes()
    matches = [
        recipe for recipe, path in files.items() if _read_key(path, "dataset", "name") == stem
    ]
    # Several recipes may write a dataset of this name. The user's own files come first.
    own = [recipe for recipe in matches if recipe.endswith(RECIPE_SUFFIXES)]
    matches = own or get_close_matches(stem, matches or list(files), n=1, cutoff=0.8) or matches
    if matches:
        fixed = [f"{matches[0]}{at}{tag}" if word == given else word for word in words]
        raise ConfigError(f"{given} is not a recipe: did you mean `{name} {shlex.join(fixed)}`?")


def _read_key(path: Path, *keys: str) -> object:
    """Return the value of the first of some top-level keys of a recipe, or None."""
    with suppress(ConfigError):
        tree = config.read(path)
        return next((tree[key] for key in keys if key in tree), None)
    return None


def find_subject(values: Mapping[str, Any]) -> Subject | None:
    """Return the dataset or mixture that a command's parameters name, for proposed commands.

    The result is None if these commands would find the same recipe and values by default.
    """
    name = str(values.get("recipe") or "")
    if not is_recipe(name):
        return None
    recipe, tag = split_tag(name)
    overrides = list(values.get("overrides") or ())
    if values.get("workspace"):
        overrides.append(_workspace_override(values["workspace"]))

    path = recipe_path(recipe)
    kind = _read_key(path, "kind") or "dataset"
    if kind == "mixture":
        return Subject(recipe, overrides, tag, _list_datasets(path))
    is_default = not (tag or lasting_overrides(overrides)) and _local_recipes() == [recipe]
    return Subject(recipe, overrides, tag) if kind == "dataset" and not is_default else None


def _list_datasets(mixture: Path) -> dict[str, str]:
    """Return the recipes of a mixture's components by dataset. The command reports any mistake."""
    built_in = {path: name for name, path in built_in_recipes().items()}
    components = _read_key(mixture, "components")
    recipes = {}
    for component in components if isinstance(components, list) else ():
        if isinstance(component, dict) and isinstance(component.get("recipe"), str):
            path = recipe_path(component["recipe"], mixture.parent)
            recipes[str(_read_key(path, "dataset"))] = built_in.get(path, str(path))
    return recipes


def only_recipe(name: str, words: Sequence[str] = ()) -> str:
    """Return the only recipe file in the current folder.

    If there are none or several, raises a ConfigError that suggests a fix for the command ``name``
    with its arguments ``words``.
    """
    match _local_recipes():
        case [recipe]:
            return recipe
        case [first, *others]:
            fix = f"run `{name} {shlex.join([first, *words])}`, or name {' or '.join(others[:5])}"
        case _:
            fix = "name its file first, or write one with `nextscale init images FOLDER`"
    raise ConfigError(f"the recipe is missing: {fix}")


def _local_recipes() -> list[str]:
    """Return the recipe files in the current folder, recognised by their ``workspace`` key."""
    files = (path for path in Path().iterdir() if path.suffix in RECIPE_SUFFIXES and path.is_file())
    key = re.compile(rb"""(?m)(^|[{,] ?)"?workspace"? *:""")
    return sorted(path.name for path in files if key.search(path.read_bytes()))


def find_packs(name: str, workspace: str | None) -> tuple[str, str]:
    """Resolve a recipe, path or table name to the name of a pack table and its workspace.

    A table name without ``workspace`` is looked up in the workspace of the only recipe in the
    current folder. Raises ConfigError if there is no such recipe.
    """
    from nextscale.tools import recipe_tables

    if workspace is None and is_recipe(name):
        name = str(recipe_path(name))
    elif workspace is None and not os.path.exists(name) and "://" not in name:
        recipes = _local_recipes()
        if len(recipes) != 1:
            raise ConfigError(f"{name} is not a recipe or a path: add -w with its workspace")
        [workspace] = recipes  # A recipe can stand for its workspace.
    return recipe_tables.find_packs(name, workspace)


def reject_folder(name: str, values: Mapping[str, Any]) -> None:
    """If the user has passed a folder as the recipe, raise ConfigError with the likely fix.

    ``name`` is the command, and ``values`` are its parameters. Commands that have a workspace
    option do accept folders.
    """
    folder = values.get("recipe")
    if not folder or not os.path.isdir(folder) or "workspace" in values:
        return
    other_arguments = list(values.get("overrides") or ())
    # A folder may be named like a built-in recipe. If overrides follow, the recipe is meant.
    if other_arguments and recipe_path(folder).is_file():
        return

    path = Path(folder).resolve()
    recipe = f"{path.name}.yaml"
    # The folder may be a checkpoint, data that already has a recipe, a workspace, or new data.
    if name == "export" and path.name.startswith("step-"):
        fix = ["model", "export", folder, *(other_arguments or ["model"])]
    elif os.path.exists(recipe):
        fix = [*name.split(), recipe, *other_arguments]
    elif (path / "catalog.sql").exists():
        raise ConfigError(f"{folder} is a workspace: name the recipe that has written it")
    else:
        fix = ["init", _guess_modality(path), folder, "-o", recipe]
    raise ConfigError(f"{folder} is a folder, not a recipe: run `nextscale {shlex.join(fix)}`")


def _guess_modality(folder: Path) -> str:
    """Guess from file types whether a folder contains "images", "videos" or "texts".

    Text files next to other files are assumed to be captions.
    """
    counts: Counter[str] = Counter()
    for file in islice(folder.rglob("*.*"), CHECKED_FILES):
        if file.suffix == ".jsonl":
            counts["text"] += 1
        else:
            mime_type = mimetypes.guess_type(file)[0] or ""
            counts[mime_type.partition("/")[0]] += 1

    if counts["video"] > counts["image"]:
        return "videos"
    return "texts" if counts["text"] and counts["text"] == counts.total() else "images"
