"""Apply a recipe's `blocklist` as a score group that runs first and fails all listed samples.

    samples/<source>  ─►  scores/<source>/blocklist  ─►  the other score groups

No later phase reads a failed sample. A changed list recomputes only this table. Downloads and
previews use the same operator, so that a listed image is neither stored nor shown. Code that shows
samples must find them with `sources.look_up`, which gives listed samples their error.
"""

from dataclasses import dataclass
from functools import cached_property

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.image.blocklist import STAGE, Blocklist
from nextscale.pipelines.decisions.columns import describe_columns, score_schema
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.sources.image_files import read_image_files
from nextscale.pipelines.sources.named_images import image_places
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.inputs import SampleInput


@dataclass(frozen=True)
class ImageFilesInput(SampleInput):
    """Samples of a source with the files and URLs of all their images."""

    @property
    def columns(self) -> tuple[str, ...]:
        return (*super().columns, "image_files", "image_urls")

    @cached_property
    def _locations_version(self) -> str:
        """A string that changes whenever image paths may resolve to different files."""
        return super()._locations_version + image_places(self.source)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        return read_image_files(self.source, rows)


def blocklist_phase(blocklist: Blocklist, source: Source, samples: TableRecord) -> Phase:
    """Return the phase that checks all images of a source against the blocklist."""
    schema = score_schema([blocklist])
    return Phase(
        table=Tables.SCORES.of(source.name, STAGE),
        key="sample_id",
        schema=schema,
        input=ImageFilesInput(source, samples),
        num_parts=len(samples.parts),
        operators=(blocklist,),
        pool=Pool(batch_rows=16),  # Batches are small, because a web page may have many images.
        inputs=(samples,),
        metadata={"columns": describe_columns(schema)},
    )
