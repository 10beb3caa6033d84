"""The stage `index_sources`: one row for each sample, with its location but without its media.

The readers of all formats are in `pipelines.sources`. Whatever people know about a sample enters
here, from `annotations` and `overrides`, so that later stages only read the table of samples.
"""

from collections.abc import Sequence
from dataclasses import replace

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.table import TableAction
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.index import index_phase, latest_index
from nextscale.pipelines.sources.join import list_joins
from nextscale.pipelines.sources.joined_tables import JoinedTable
from nextscale.pipelines.sources.listing import Listing, list_sources
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.downloads import download_phase
from nextscale.pipelines.stages.index_sources.overrides import apply_overrides
from nextscale.pipelines.stages.settings import IndexSettings


def index_sources(run: Run[IndexSettings]) -> tuple[TableRecord, ...]:
    """Index each source, download or generate its images if needed, and return a table for each."""
    recipe = run.recipe
    listings = run.listings or list_sources(recipe.sources)
    samples = tuple(_index_source(run, source, listings[source.name]) for source in recipe.sources)
    return apply_overrides(replace(run, listings=listings), samples)


def _index_source(run: Run[IndexSettings], source: Source, files: Listing) -> TableRecord:
    """Take the listed files of a source to its samples."""
    recipe = run.recipe
    entries, archive_files = split_archives(source, files)
    archives = None
    if archive_files:  # Samples may refer to the images in them, so they come first.
        table = Tables.ARCHIVES.of(source.name)
        archives = run.update(index_phase(recipe.storage, source, archive_files, table))

    table = recipe.index_kind(source).of(source.name)
    samples = index_and_join(
        recipe.storage, source, entries, run.action, table, archives, files.other_splits
    )
    if recipe.media_phase(source):
        samples = run.update(download_phase(recipe, source, samples))
    return samples


def index_and_join(
    storage: Storage,
    source: Source,
    entries: list[SourceEntry],
    run: TableAction,
    table: str,
    archives: TableRecord | None = None,
    other_splits: Sequence[SourceEntry] = (),
) -> TableRecord:
    """Index a source, join its annotations, and return the record of the result.

    Args:
        storage: The workspace.
        source: The source.
        entries: The source's files, from `list_source`.
        run: The action to apply to each table, normally `materialize`.
        table: The table that gets the result (see `index_phase`).
        archives: The index of the archived images to which the samples may refer.
        other_splits: The files that only get a rejected row, from `Listing.other_splits`.
    """
    previous = latest_index(storage, source, table)
    files = sorted([*entries, *other_splits])
    if not source.annotations:
        return run(storage, index_phase(storage, source, files, table, archives, previous))
    unjoined = Tables.UNJOINED.of(source.name)
    index = run(storage, index_phase(storage, source, files, unjoined, archives, previous))
    return run(storage, JoinedTable(table, source, list_joins(source, entries), index))
