"""``nextscale export MIXTURE``: one export for each component, with the samples of its packs.

The plans of the packs decide the split and the repeats, so that another trainer gets the same data.
Each document has the repeats of one epoch.
"""

import logging
import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from nextscale.infra.errors import ConfigError, prefix_errors
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.migrations.upgrade import upgrade_workspace
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.pipelines.engine.table import load_existing, load_input
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.mixtures.checks import load_recipes
from nextscale.pipelines.mixtures.components import Documents, distinct_datasets, list_selections
from nextscale.pipelines.mixtures.dry_run import compare_packs, walk_dataset
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import open_session
from nextscale.pipelines.sources.listing import Listings, list_sources
from nextscale.tools.export.examples import USES_TYPE, VALIDATION_USES
from nextscale.tools.export.export import Export, Packed, export_dataset, list_exported_scores
from nextscale.tools.export.formats import FORMATS

logger = logging.getLogger(__name__)

Options = dict[str, Any]
"""Arguments of `export_dataset`, by their names."""


def export_mixture(
    mixture: Mixture, folder: Path, name: str, output: str | None = None, **options: Any
) -> list[Export]:
    """Export what the packs of a mixture, or of its tag, have of each component.

    Args:
        mixture: The mixture. Its packs must be up to date.
        folder: The folder of the mixture's file.
        name: The mixture's file, for the commands in error messages.
        output: The folder that gets a subfolder for each component. By default, the exports are
            below ``exports`` in the workspace.
        options: The other arguments of `export_dataset`. Each applies to the components that
            support it.

    Raises:
        The errors of `export_dataset`.
    """
    recipes, later_recipes = load_recipes(mixture, folder)
    exported = _select_exportable(mixture, recipes)
    options_by_component = _divide_options(exported, options)
    target = None if output is None else Storage(os.fspath(output))
    if target and (target.is_file() or set(target.names()) - exported.keys()):
        raise ConfigError(
            f"{target.root} contains more than the components {', '.join(exported)}: choose a new "
            "folder"
        )

    storage = mixture.storage
    today = Storage(storage.root)
    advice = f"run `nextscale pack {shlex.quote(name)}` first"
    load_existing(storage, mixture.packs_table, advice)
    upgrade_workspace(today, parallel_map)
    session = open_session(
        [*exported.values()], options.get("ray_address"), options.get("num_cpus")
    )
    with leases.use_workspace(today), session:
        listed = distinct_datasets(exported if mixture.as_of else recipes)
        listings = {recipe.tokens_name: list_sources(recipe.sources) for recipe in listed}
        if mixture.as_of:
            documents = _load_tagged_documents(mixture, exported)
        else:
            documents = _load_current_documents(mixture, recipes, later_recipes, listings, advice)

        packed = {}
        for component, recipe in exported.items():
            own_documents = documents[recipe.tokens_name]
            uses_sql = _select_uses(mixture, component)
            ids_sql = _select_samples(storage, own_documents, uses_sql)
            packed[component] = Packed(
                mixture=mixture.name,
                component=component,
                selections=list_selections(mixture, recipes, recipe.dataset),
                listings=listings[recipe.tokens_name],
                documents=own_documents,
                uses=_count_uses(storage, own_documents, uses_sql),
                ids_sql=ids_sql if mixture.num_tokens is None else "",
            )

        def export(component: str, *, dry_run: bool = False) -> Export:
            with prefix_errors(f"component {component}"):
                return export_dataset(
                    exported[component],
                    output=target.path(component) if target else None,
                    packed=packed[component],
                    dry_run=dry_run,
                    **options_by_component[component],
                )

        # A later component must refuse before the first one has changed its export.
        for component in list(exported)[1:]:
            export(component, dry_run=True)
        return [export(component) for component in exported]


def _select_exportable(mixture: Mixture, recipes: Mapping[str, Recipe]) -> dict[str, Recipe]:
    """Return the recipes of the components that can be exported, and name the others."""
    exportable = {}
    obstacles = []
    for component in mixture.components:
        recipe = recipes.get(component.name)
        if recipe is None:
            obstacles.append(f"component {component.name} names `tokens` instead of a `recipe`")
        elif not recipe.modality.example:
            obstacles.append(f"component {component.name} has {recipe.modality.plural}")
        else:
            exportable[component.name] = recipe
    if not exportable:
        raise ConfigError(
            f"{mixture.name} has no images or videos to export ({', '.join(obstacles)}): read its "
            "packs with nextscale.open_packs"
        )
    for obstacle in obstacles:
        logger.warning(f"  note: {obstacle}, so it is not exported")
    return exportable


def _divide_options(recipes: Mapping[str, Recipe], options: Options) -> dict[str, Options]:
    """Return the options that each component supports. Raises ConfigError if none supports one."""
    divided = {name: _select_options(recipe, options) for name, recipe in recipes.items()}
    for name in ("format", "images", "by_size", "one_caption"):
        if all(own.get(name) != options.get(name) for own in divided.values()):
            raise ConfigError(
                f"--{name.replace('_', '-')} suits none of the components {', '.join(recipes)}, or "
                "not the other options: remove it"
            )
    for score in options.get("scores", ()):
        if all(score not in own["scores"] for own in divided.values()):
            known = (name for recipe in recipes.values() for name in list_exported_scores(recipe))
            choices = ", ".join(dict.fromkeys(known))
            raise ConfigError(f"--scores has `{score}`: choose from {choices}")
    return divided


def _select_options(recipe: Recipe, options: Options) -> Options:
    """Return the options without those that the modality or the scores of a recipe rule out."""
    example = recipe.modality.example
    own = dict(options)
    if own.get("format") not in FORMATS[example]:
        own["format"] = None
    is_folder = (own["format"] or FORMATS[example][0]) == "folder"
    if example == "clip" and own.get("images") == "level":
        del own["images"]
    if own.get("by_size") and (is_folder or example != "image"):
        del own["by_size"]
    if own.get("one_caption") and not is_folder:
        del own["one_caption"]
    known = list_exported_scores(recipe)
    return own | {"scores": [score for score in options.get("scores", ()) if score in known]}


def _load_tagged_documents(mixture: Mixture, recipes: Mapping[str, Recipe]) -> Documents:
    """Return the documents from which the packs of a tag were written."""
    storage = mixture.storage
    packs = load_existing(storage, mixture.packs_table)
    documents = {}
    # Chats have their own tables of tokens.
    tokens_tables = {item["name"]: item["tables"][0] for item in packs.metadata["components"]}
    for name, recipe in recipes.items():
        tokens = load_input(storage, packs, tokens_tables[name])
        table = Tables.DOCUMENTS.of(recipe.dataset)
        documents[recipe.tokens_name] = load_input(storage, tokens, table)
    return documents


def _load_current_documents(
    mixture: Mixture,
    recipes: Mapping[str, Recipe],
    later_recipes: Sequence[Recipe],
    listings: Mapping[str, Listings],
    advice: str,
) -> Documents:
    """Return today's documents. Raises ConfigError with ``advice`` for outdated packs."""
    outdated = ConfigError(f"in {mixture.storage.root}, the mixture is not up to date: {advice}")
    documents = {}
    for recipe in distinct_datasets(recipes):
        dry_run = walk_dataset(mixture, recipes, recipe, listings[recipe.tokens_name])
        for comparison in dry_run.comparisons:
            if comparison.is_outdated or comparison.record is None:
                raise outdated
            if Tables.DOCUMENTS.includes(comparison.record.table):
                documents[recipe.tokens_name] = comparison.record
    if any(item.is_outdated for item in compare_packs(mixture, recipes, later_recipes, documents)):
        raise outdated
    return documents


def _select_uses(mixture: Mixture, component: str) -> str:
    """Return a query for the ``doc_id`` and the ``uses`` of a component's packed documents."""
    storage = mixture.storage
    # A later epoch repeats the documents of the first, and a document that is cut counts once.
    repeats = "greatest(count(*) FILTER (epoch = 0 AND piece = 0), 1)"
    splits = {mixture.name: repeats, mixture.validation_name: str(VALIDATION_USES)}
    selects = []
    for name, value in splits.items():
        packs = load_record(storage, Tables.PACKS.of(name))
        names = [item["name"] for item in packs.metadata["components"]] if packs else []
        if packs and component in names:
            plan = scan_files(storage, packs.metadata["plan"])
            selects.append(
                f"SELECT doc_id, {value} AS uses FROM {plan} "
                f"WHERE component = {names.index(component)} AND pack IS NOT NULL GROUP BY doc_id"
            )
    return " UNION ALL ".join(selects)


def _select_samples(storage: Storage, documents: TableRecord, uses_sql: str) -> str:
    """Return a query for the ``sample_id`` of the documents that `_select_uses` has selected."""
    files = scan_files(storage, list(map(without_media, documents.paths())))
    return (
        f"SELECT unnest(sample_ids) AS sample_id FROM {files} SEMI JOIN ({uses_sql}) USING (doc_id)"
    )


def _count_uses(storage: Storage, documents: TableRecord, uses_sql: str) -> list[bytes]:
    """Return the `ExportJob.uses` for each part of a component's documents."""
    starts = np.cumsum([0, *(part.num_rows for part in documents.parts)])
    uses = np.zeros(starts[-1], USES_TYPE)
    files = scan_files(storage, list(map(without_media, documents.paths())))
    with databases.borrow(storage, *databases.machine_limits()) as con:
        rows = con.sql(f"""
            SELECT part, row, least(uses, {np.iinfo(USES_TYPE).max}) AS uses
            FROM (SELECT file_index::INTEGER AS part, file_row_number AS row, doc_id FROM {files})
            JOIN ({uses_sql}) USING (doc_id)
        """)
        for batch in rows.to_arrow_reader():
            positions = starts[batch["part"].to_numpy()] + batch["row"].to_numpy()
            uses[positions] = batch["uses"].to_numpy()
    return [part.tobytes() for part in np.split(uses, starts[1:-1])]
