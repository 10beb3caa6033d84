"""Find the workspace that a user names by a folder, a prefix or a recipe."""

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.tags import load_tag
from nextscale.pipelines.recipes.built_in import is_recipe, split_tag
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.tagged import read_recipe


def open_workspace(place: str, workspace: str | None = None) -> Storage:
    """Open the workspace named by a folder, URL or recipe, unless ``workspace`` names another.

    If a recipe has a tag, its tables are read. Raises ConfigError if either is missing.
    """
    tag = split_tag(place)[1] or split_tag(workspace or "")[1]
    storage = Storage(workspace_path(workspace or place), tag)
    if not storage.exists():
        raise ConfigError(
            f"workspace {storage.root} does not exist: run `nextscale curate` first, or name "
            "another one with workspace=PATH"
        )
    if tag:
        load_tag(storage, tag)
    return storage


def workspace_path(place: str, overrides: config.Overrides = ()) -> str:
    """Return the recipe's workspace if ``place`` names a recipe, and otherwise ``place`` itself."""
    if not is_recipe(place):
        return place
    check_kind(place, "dataset", "mixture")
    tree = read_recipe(place, overrides)
    return str(config.convert(tree.get("workspace"), FilePath, "workspace"))
