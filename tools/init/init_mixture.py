"""``nextscale init mixture RECIPE...``: write a commented mixture of datasets' recipes."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from nextscale.infra.errors import ConfigError, prefix_errors
from nextscale.infra.recipe_paths import ResolvedPath
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.mixtures.checks import load_recipes
from nextscale.pipelines.mixtures.recipe import default_seed, load_mixture
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.sections import PackOptions
from nextscale.pipelines.summary.funnel import funnel
from nextscale.tools.init.init import NewRecipe, new_file
from nextscale.tools.init.init_sources import path_from, to_name
from nextscale.tools.init.yaml_text import to_yaml

# The rounded token shares of mixture_pretrain_512.yaml, which follows the paper's Table 2.
WEIGHTS = {"images": 70, "texts": 18, "pairs": 8}
OTHER_WEIGHT = 4  # The paper's share of interleaved documents.
TEMPLATE = """\
kind: mixture
name: {name}
workspace: {workspace}
components:  # The first that runs out limits the packs: lower its `share`, or raise `max_epochs`.
{components}
packing: {{tokens_per_pack: {tokens_per_pack}, seed: {seed}}}  # Another seed draws other documents.
split_at_images: {split_at_images:<17} # Whether to split clips and pages that exceed a pack.
"""


def create_mixture(files: Sequence[str], output: str | Path | None = None) -> NewRecipe:
    """Write a mixture with a component for each recipe. ``output`` defaults to mixture.yaml.

    Raises:
        ConfigError: If ``output`` exists, or the files are not recipes of different datasets in
            one workspace.
    """
    output = new_file(output or "mixture.yaml")
    recipes = _load_datasets(files)
    first, *_ = recipes.values()
    shares = _choose_shares(list(recipes.values()))
    components = [
        {
            "name": recipe.dataset,
            "recipe": path_from(output, file) if os.path.isfile(file) else file,
            "share": shares[recipe.dataset],
        }
        for file, recipe in recipes.items()
    ]
    packs = [recipe.pack or PackOptions() for recipe in recipes.values()]
    name = to_name(output.stem) or "mixture"
    workspace = str(first.workspace)
    if isinstance(first.workspace, ResolvedPath):  # The recipe has a relative path.
        workspace = os.path.relpath(workspace)
    text = TEMPLATE.format(
        name=to_yaml(name),
        workspace=to_yaml(path_from(output, workspace)),
        components="\n".join(f"  - {to_yaml(component)}" for component in components),
        tokens_per_pack=max(pack.packing.tokens_per_pack for pack in packs),
        seed=default_seed(name),
        split_at_images=to_yaml(any(pack.split_at_images for pack in packs)),
    )
    output.parent.mkdir(parents=True, exist_ok=True)
    output.write_text(text, encoding="utf-8")

    listed = ", ".join(f"{100 * share:.3g}% {dataset}" for dataset, share in shares.items())
    notes = [
        "the shares follow the paper's pre-training: change them to suit your model",
        f"{output}: a mixture with {listed}",
    ]
    try:
        load_recipes(*load_mixture(output))
        if load_record(first.storage, Tables.PACKS.of(name)):
            notes.append(
                f"{first.storage.root} already has packs `{name}`, which this mixture would "
                "replace. To keep both, choose another name with --output"
            )
    except ConfigError as error:
        notes.append(f"First, change {output}: {error}")
    return NewRecipe(output, notes)


def _load_datasets(files: Sequence[str]) -> Mapping[str, Recipe]:
    """Return the recipes by their file. Raises ConfigError if they cannot be mixed."""
    recipes: dict[str, Recipe] = {}
    for file in files:
        if os.path.isdir(file):
            raise ConfigError(
                f"{file} is a folder, but a mixture consists of recipes: first write one, as in "
                "`nextscale init images FOLDER`"
            )
        kind = check_kind(file)
        if kind != "dataset":
            raise ConfigError(f"{file} is a {kind} recipe: name only recipes of datasets")
        with prefix_errors(file):
            recipe = load_recipe(file)
        for other_file, other in recipes.items():
            if recipe.storage.root != other.storage.root:
                raise ConfigError(
                    f"{file} has the workspace {recipe.workspace}, but {other_file} has "
                    f"{other.workspace}: set `workspace: {path_from(Path(file), other.workspace)}` "
                    f"in {file}, which computes its tables there"
                )
            if recipe.dataset == other.dataset:
                raise ConfigError(
                    f"{other_file} and {file} both have the dataset `{recipe.dataset}`: name only "
                    "one, or change `dataset` in the other"
                )
        recipes[file] = recipe
    return recipes


def _choose_shares(recipes: Sequence[Recipe]) -> dict[str, float]:
    """Return each dataset's share. The datasets of a modality divide its weight among them.

    If all of them are curated, they divide it by their kept samples, so that a small dataset does
    not limit a large one.
    """
    sizes = {recipe.dataset: _count_kept(recipe) for recipe in recipes}
    weights = {}
    for recipe in recipes:
        media = recipe.modality.plural
        group = [sizes[other.dataset] for other in recipes if other.modality.plural == media]
        fraction = sizes[recipe.dataset] / sum(group) if all(group) else 1 / len(group)
        weights[recipe.dataset] = fraction * WEIGHTS.get(media, OTHER_WEIGHT)
    total = sum(weights.values())
    # Unlike `round`, significant digits never turn a small share into 0.
    return {dataset: float(f"{weight / total:.2g}") for dataset, weight in weights.items()}


def _count_kept(recipe: Recipe) -> int:
    """Return the number of kept samples, or 0 before the first run."""
    if load_record(recipe.storage, Tables.DECISIONS.of(recipe.dataset)) is None:
        return 0
    return dict(funnel(recipe.storage, recipe.dataset))["kept"]
