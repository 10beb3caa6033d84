"""Arguments that several commands share."""

import argparse
import sys
from collections.abc import Callable

from nextscale.infra import config
from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.store.storage import Storage

RECIPE_SUFFIXES = (".yaml", ".yml")


def add_recipe(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("recipe", help="a YAML file, or the name of a built-in recipe (demo)")
    parser.add_argument(
        "overrides", nargs="*", metavar="key=value", help="changes, such as decide.rules=[]"
    )


def add_session(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--ray", metavar="ADDRESS", help="join a Ray cluster: auto or host:port")
    parser.add_argument("--num-cpus", type=int, help="CPUs of a session on this machine")


def add_allow_empty(parser: argparse.ArgumentParser) -> None:
    help_ = "exit with status 0 instead of 3 if no sample is kept"
    parser.add_argument("--allow-empty", action="store_true", help=help_)


def add_yes(parser: argparse.ArgumentParser, action: str) -> None:
    parser.add_argument("--yes", action="store_true", help=f"do not ask before {action}")


def run_confirmed(command: Callable[[bool], object], yes: bool) -> None:
    """Call ``command(yes)``, and again with True if it needs a confirmation that the user gives.

    Raises ConfigError if the user declines, or if the input is not a terminal.
    """
    try:
        command(yes)
    except ConfirmationError as error:
        if not sys.stdin.isatty():
            raise ConfigError(
                f"{error.problem}. Add --yes to do so, or {error.other_fix}"
            ) from None
        if input(f"{error.problem}. Continue? [y/N] ").strip().lower() not in ("y", "yes"):
            raise ConfigError("stopped: nothing was changed") from None
        command(True)


def add_workspace(parser: argparse.ArgumentParser) -> None:
    help_ = "a folder, an s3:// prefix, or your recipe (default: %(default)s)"
    parser.add_argument("-w", "--workspace", default="workspace/demo", help=help_)


def open_workspace(place: str) -> Storage:
    """Return the workspace in a folder or prefix, or that of a recipe. Raises ConfigError."""
    storage = Storage(workspace_path(place))
    if not storage.exists():
        raise ConfigError(
            f"workspace {storage.root} does not exist: name its folder or your recipe, such as "
            "`-w images.yaml`"
        )
    return storage


def find_packs(name: str, workspace: str) -> tuple[str, str]:
    """Return the name of packs and their workspace. ``name`` may be the recipe that wrote them."""
    if not name.endswith(RECIPE_SUFFIXES):
        return name, workspace_path(workspace)
    tree = config.read(name)
    if "components" in tree:  # a mixture
        return str(tree["name"]), str(tree["workspace"])
    from nextscale.pipelines.recipes.load import build_recipe  # imports operators

    recipe = build_recipe(tree)
    return recipe.tokens_name, recipe.workspace


def workspace_path(place: str) -> str:
    """Return the workspace of a recipe's file, or else ``place`` itself."""
    return str(config.read(place)["workspace"]) if place.endswith(RECIPE_SUFFIXES) else place
