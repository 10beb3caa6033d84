"""The end of the stage `build_documents`, which all modalities share."""

from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, hide_table, load_record
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.table import TableAction
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.index import list_sources
from nextscale.pipelines.stages.context import Run, SourcesChangedError
from nextscale.pipelines.stages.pack.held_out import held_out_table
from nextscale.pipelines.stages.score.blocked import require_no_blocked_data


def write_documents(run: Run[Recipe], phase: Phase) -> TableRecord:
    """Update the documents and the validation split, and return the record of the documents.

    Raises:
        SourcesChangedError: The run watches its sources, and they have changed.
        ConfigError: The workspace still has data of samples that are on the blocklist now.
    """
    if "curate" not in run.steps:
        return run.update(phase)

    recipe = run.recipe
    previous_documents = load_record(recipe.storage, phase.table)
    documents = run.update(phase)
    if run.watches_sources and documents != previous_documents:
        listings = list_sources(recipe.sources)
        if listings != run.listings:
            raise SourcesChangedError(listings)
    require_no_blocked_data(recipe, run.name)
    update_held_out(recipe, documents, run.action)
    return documents


def update_held_out(recipe: Recipe, documents: TableRecord, run: TableAction) -> None:
    """Select the samples to hold out for validation. Call this whenever the documents change.

    ``run`` is applied to the table of held-out samples, and is normally `materialize`.
    """
    if not recipe.hold_out:
        # Mixtures would otherwise still apply the table of an earlier run.
        hide_table(recipe.storage, Tables.HELD_OUT.of(recipe.dataset))
    elif documents.num_rows:  # Samples without a document are also split, for exports.
        run(recipe.storage, held_out_table(recipe))
