"""Find the workspace or the packs that a user names by a folder, a prefix or a recipe."""

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.store.storage import Storage

RECIPE_SUFFIXES = (".yaml", ".yml")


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
        return str(tree["name"]), workspace_path(name)
    from nextscale.pipelines.recipes.load import build_recipe  # imports operators

    recipe = build_recipe(tree)
    return recipe.tokens_name, recipe.workspace


def workspace_path(place: str) -> str:
    """Return the workspace of a recipe's file, or else ``place`` itself."""
    if not place.endswith(RECIPE_SUFFIXES):
        return place
    return str(config.convert(config.read(place).get("workspace"), FilePath, "workspace"))
