"""Download the images of a source that only has URLs, or generate them from its texts.

    links/<source>  ─► samples/<source>

The phase commits its rows in units, so that an interrupted run resumes, and a retry
requests only the images that have failed.
"""

from dataclasses import dataclass, replace

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import PREVIOUS, SAMPLES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.user_errors import require_packages
from nextscale.operators.vlm.generate_images import GenerateImages
from nextscale.operators.web.download_images import is_url
from nextscale.pipelines.asking.asking_phase import AskingPhase
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.first_samples import first_samples
from nextscale.pipelines.sources.listing import Listings
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.inputs import SampleInput, read_samples
from nextscale.pipelines.stages.settings import IndexSettings

CHECKED_ROWS = 20  # This many rows of each source are searched for URLs.


@dataclass(frozen=True)
class LinkInput(SampleInput):
    """A phase input with the samples whose images have not been downloaded yet."""

    @property
    def columns(self) -> tuple[str, ...]:
        # A row that has moved or has new metadata keeps its images.
        return (*super().columns, PREVIOUS)

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return a part's samples in the random order of their ids, to spread load over hosts."""
        return read_samples(storage, self.samples, part).sort_by("sample_id")

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Append the content from which images are found or generated, or else null ``bytes``."""
        if self.source.modality.reads_links(self.source):
            return read_media(self.source, rows)
        return rows.append_column("bytes", pa.nulls(len(rows), pa.large_binary()))


def download_phase(recipe: IndexSettings, source: Source, links: TableRecord) -> Phase:
    """Return the phase that downloads or generates the images for the table ``links``.

    It stores the images in the workspace, and their locations in ``samples/<source>``.
    """
    section = recipe.media_phase(source)
    assert section is not None
    operator = replace(section.operator, workspace=recipe.storage.path())
    if recipe.blocklist:
        operator = replace(operator, blocklist=recipe.blocklist)
    if isinstance(operator, GenerateImages):
        others = tuple(other.name for other in recipe.sources if other.name != source.name)
        operator = replace(operator, has_key_column=bool(source.key_column), other_sources=others)
    return AskingPhase(
        table=Tables.SAMPLES.of(source.name),
        key="sample_id",
        schema=pa.schema([*SAMPLES, *operator.writes]),
        input=LinkInput(source, links),
        num_parts=len(links.parts),
        operators=(operator,),
        # Each batch waits for its slowest server, so large batches are faster.
        pool=replace(section.pool, batch_rows=section.pool.max_unit_rows),
        inputs=(links,),
        metadata=links.metadata | {"downloads": True},
    )


def check_downloads(recipe: IndexSettings, listings: Listings) -> None:
    """Raise ConfigError if a source has image URLs, but the recipe does not enable downloads.

    If downloads are enabled, check that their optional packages are installed.
    """
    if recipe.downloads is not None:
        require_packages("aiohttp", "protego", "cachetools")

    for source in recipe.sources:
        can_name_images = source.modality.image_names_in is not None
        if source.lists_media or not can_name_images or recipe.media_phase(source):
            continue
        url = find_url(source, listings[source.name])
        if url:
            raise ConfigError(
                f"source `{source.name}`: the images are URLs, such as {url[:200]}: add "
                "`downloads: {}` to the recipe, which downloads them first"
            )


def find_url(source: Source, entries: list[SourceEntry]) -> str | None:
    """Return a URL of an image in the first rows of a source, or None."""
    entries, _ = split_archives(source, entries)
    rows = first_samples(source, entries, CHECKED_ROWS)
    names = source.modality.image_names(source, rows)
    return next((name for name in names if name and is_url(name)), None)
