"""The stage `index_sources`: one row for each sample, with its location but without its media.

The readers of all formats are in `pipelines.sources`.
"""

from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.index import index_phase, list_sources
from nextscale.pipelines.sources.joined_tables import index_and_join
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.downloads import download_phase


def index_sources(run: Run[Recipe]) -> tuple[TableRecord, ...]:
    """Index each source, download or generate its images if needed, and return a table for each."""
    recipe = run.recipe
    listings = run.listings or list_sources(recipe.sources)
    samples = []
    for source in recipe.sources:
        entries, archive_files = split_archives(source, listings[source.name])
        # Samples may refer to images inside archives, so the archives are indexed first.
        archive_index = None
        if archive_files:
            phase = index_phase(
                recipe.storage, source, archive_files, Tables.ARCHIVES.of(source.name)
            )
            archive_index = run.update(phase)

        table = recipe.index_kind.of(source.name)
        record = index_and_join(recipe.storage, source, entries, run.action, table, archive_index)
        if recipe.media_phase:
            record = run.update(download_phase(recipe, source, record))
        samples.append(record)
    return tuple(samples)
