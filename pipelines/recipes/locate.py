"""Find the workspace or the packs that a user names by a folder, a prefix or a recipe."""

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.recipes.built_in import RECIPE_SUFFIXES, is_recipe, recipe_path
from nextscale.pipelines.recipes.kinds import check_kind


def open_workspace(place: str) -> Storage:
    """Open the workspace named by a folder, S3 prefix or recipe. Raises ConfigError if missing."""
    storage = Storage(workspace_path(place))
    if not storage.exists():
        raise ConfigError(
            f"workspace {storage.root} does not exist: run `nextscale curate` first, or name "
            "another one with workspace=PATH"
        )
    return storage


def find_packs(name: str, workspace: str | None) -> tuple[str, str]:
    """Return the name of packs and their workspace.

    ``name`` may be the recipe that wrote them, whose own workspace is then the default.
    """
    if not name.endswith(RECIPE_SUFFIXES):
        return name, workspace_path(workspace or ".")
    kind = check_kind(name, "dataset", "mixture")
    tree = config.read(name)
    location = workspace_path(workspace or name)
    if kind == "mixture":
        return str(tree["name"]), location

    # This import is deferred because it loads the operators.
    from nextscale.pipelines.recipes.load import build_recipe

    return build_recipe(tree).tokens_name, location


def workspace_path(place: str, overrides: config.Overrides = ()) -> str:
    """Return the recipe's workspace if ``place`` names a recipe, and otherwise ``place`` itself."""
    if not is_recipe(place):
        return place
    check_kind(place, "dataset", "mixture")
    tree = config.read(recipe_path(place), overrides)
    return str(config.convert(tree.get("workspace"), FilePath, "workspace"))
