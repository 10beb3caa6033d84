"""Find the tables or the packs that the recipe of a dataset or of a mixture stands for."""

from nextscale.infra import config
from nextscale.infra.sql.scope import Scope
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import TAG_MARK, Tables, parse_table
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.recipes.built_in import RECIPE_SUFFIXES, is_recipe, recipe_path, split_tag
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.locate import workspace_path
from nextscale.pipelines.recipes.tagged import list_component_files, read_recipe


def find_scope(name: str, overrides: config.Overrides = ()) -> Scope | None:
    """Return the datasets that a recipe stands for, or None if ``name`` is a workspace."""
    if not is_recipe(name):
        return None
    file, tag = split_tag(name)
    tree = read_recipe(name, overrides)
    is_mixture = tree.get("kind") == "mixture"
    files = list_component_files(tree, recipe_path(file).parent)
    trees = [read_recipe(f"{path}@{tag}" if tag else path) for path in files]
    trees = trees if is_mixture else [tree]
    datasets = [str(item.get("dataset")) for item in trees]
    sources = [str(source.get("name")) for item in trees for source in item.get("sources") or ()]

    # A component may name its tokens instead of a recipe, and a run may have had other sources.
    storage = Storage(workspace_path(name, overrides), tag)
    tables = [Tables.DECISIONS.of(dataset) for dataset in datasets]
    tables += [Tables.PACKS.of(str(tree.get("name")))] if is_mixture else []
    for record in filter(None, (load_record(storage, table) for table in tables)):
        inputs = list(map(parse_table, record.inputs))
        datasets += [table.name for table in inputs if table.kind == Tables.DECISIONS]
        sources += [table.name for table in inputs if table.kind == Tables.SAMPLES]
    mixture = str(tree.get("name")) if is_mixture else ""
    return Scope(tuple(dict.fromkeys(datasets)), tuple(dict.fromkeys(sources)), mixture)


def find_packs(name: str, workspace: str | None) -> tuple[str, str]:
    """Return the name of packs and their workspace.

    ``name`` may be the recipe that wrote them, whose own workspace is then the default. Its
    tag becomes that of the packs, as in ``photos-256@v1``.
    """
    file, tag = split_tag(name)
    if not file.endswith(RECIPE_SUFFIXES):
        return name, workspace_path(workspace or ".")
    kind = check_kind(name, "dataset", "mixture")
    tree = read_recipe(name, {"workspace": workspace_path(workspace)} if tag and workspace else ())
    location = workspace_path(workspace or name)
    suffix = f"{TAG_MARK}{tag}" if tag else ""
    if kind == "mixture":
        return f"{tree['name']}{suffix}", location

    # This import is deferred because it loads the operators.
    from nextscale.pipelines.recipes.load import build_recipe

    return build_recipe(tree).tokens_name + suffix, location
