"""The first argument of most commands: a recipe, by default the only one in the current folder."""

import mimetypes
import os
import re
import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from typer.core import TyperCommand

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.built_in import RECIPE_SUFFIXES, is_recipe, recipe_path

CHECKED_FILES = 200  # of a folder, to guess what it contains


def default_recipe(
    command: TyperCommand, name: str, given: Mapping[str, Any], words: Sequence[str]
) -> list[str]:
    """Return what to insert before the ``words`` of a command: its recipe, if it is left out.

    ``given`` contains the words by parameter. Raises ConfigError if the recipe is not obvious.
    """
    arguments = [p for p in command.params if p.param_type_name == "argument" and p.required]
    if not arguments or arguments[0].name != "recipe":
        return []
    first = given.get("recipe") or "="
    is_complete = all(given.get(str(argument.name)) is not None for argument in arguments)
    last = given.get(str(arguments[-1].name))
    if is_complete and str(last).endswith(RECIPE_SUFFIXES) and _is_misplaced(str(last), first):
        ordered = shlex.join([str(last), *(word for word in words if word != last)])
        raise ConfigError(f"the recipe must be the first argument: run `{name} {ordered}`")
    if first.endswith(RECIPE_SUFFIXES) or (is_complete and not re.match(r"[\w.-]*=", first)):
        return []
    return [given.get("workspace") or only_recipe(name, words)]


def _is_misplaced(recipe: str, first: str) -> bool:
    """Return whether ``recipe`` is a file, and the first argument is not a recipe or workspace."""
    is_place = is_recipe(first) or os.path.isdir(first) or "://" in first
    return os.path.isfile(recipe) and not is_place


def only_recipe(name: str, words: Sequence[str] = ()) -> str:
    """Return the only recipe with a workspace in the current folder. Raises ConfigError."""
    match _local_recipes():
        case [recipe]:
            return recipe
        case [first, *others]:
            fix = f"run `{name} {shlex.join([first, *words])}`, or name {' or '.join(others[:5])}"
        case _:
            fix = "name its file first, or write one with `nextscale init images FOLDER`"
    raise ConfigError(f"the recipe is missing: {fix}")


def _local_recipes() -> list[str]:
    files = (path for path in Path().iterdir() if path.suffix in RECIPE_SUFFIXES and path.is_file())
    key = re.compile(rb"""(?m)(^|[{,] ?)"?workspace"? *:""")
    return sorted(path.name for path in files if key.search(path.read_bytes()))


def find_packs(name: str, workspace: str | None) -> tuple[str, str]:
    """Return the name of packs and their workspace, which is that of the only recipe by default."""
    from nextscale.pipelines.recipes import locate

    if workspace is None and is_recipe(name):
        name = str(recipe_path(name))
    elif workspace is None and not os.path.exists(name) and "://" not in name:
        if len(recipes := _local_recipes()) != 1:
            raise ConfigError(f"{name} is not a recipe or a path: add -w with its workspace")
        [workspace] = recipes
    return locate.find_packs(name, workspace or ".")


def reject_folder(name: str, values: Mapping[str, Any]) -> None:
    """Raise ConfigError with the command that was meant, if a folder is given as a recipe."""
    folder = values.get("recipe")
    if not folder or not os.path.isdir(folder) or "workspace" in values:
        return
    others = list(values.get("overrides") or ())
    if others and recipe_path(folder).is_file():  # a built-in recipe, which has changes
        return
    path = Path(folder).resolve()
    recipe = f"{path.name}.yaml"
    if name == "export" and path.name.startswith("step-"):
        fix = ["model", "export", folder, *(others or ["model"])]
    elif os.path.exists(recipe):
        fix = [*name.split(), recipe, *others]
    elif (path / "catalog.sql").exists():
        raise ConfigError(f"{folder} is a workspace: name the recipe that has written it")
    else:
        fix = ["init", _guess_modality(path), folder, "-o", recipe]
    raise ConfigError(f"{folder} is a folder, not a recipe: run `nextscale {shlex.join(fix)}`")


def _guess_modality(folder: Path) -> str:
    """Return the argument of `init` for a folder. Texts next to other files are captions."""
    files = islice(folder.rglob("*.*"), CHECKED_FILES)
    types = ("text" if f.suffix == ".jsonl" else mimetypes.guess_type(f)[0] or "" for f in files)
    counts = Counter(name.partition("/")[0] for name in types)
    if counts["video"] > counts["image"]:
        return "videos"
    return "texts" if counts["text"] and counts["text"] == counts.total() else "images"
