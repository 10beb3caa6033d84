"""The score group `IMAGE_HASHES`, by which copies are found (see `gates.needs_image_hashes`)."""

from dataclasses import dataclass
from functools import cached_property

import pyarrow as pa

from nextscale.infra.schema import IMAGE_HASHES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import RowFilter, TableRecord
from nextscale.pipelines.decisions.columns import describe_columns, score_schema
from nextscale.pipelines.decisions.values import VERSION
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.sources.image_hashes import SHOWN_IMAGES, ImageHashes
from nextscale.pipelines.sources.named_images import image_places
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.inputs import SampleInput


@dataclass(frozen=True)
class ShownImagesInput(SampleInput):
    """Samples of a source with the files of all their images."""

    @property
    def columns(self) -> tuple[str, ...]:
        return (*super().columns, SHOWN_IMAGES.name)

    @cached_property
    def _locations_version(self) -> str:
        """A string that changes whenever image paths may resolve to different files."""
        return super()._locations_version + image_places(self.source)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        rows = read_media(self.source, rows)
        files = self.source.modality.list_shown_images(self.source, rows)
        return rows.append_column(SHOWN_IMAGES, pa.array(files, SHOWN_IMAGES.type))


def image_hashes_phase(
    source: Source, samples: TableRecord, earlier: tuple[TableRecord, ...], gate: str | None
) -> Phase:
    """Return the phase for the samples that meet a gate, and fail in no ``earlier`` table."""
    schema = score_schema([ImageHashes()])
    return Phase(
        table=Tables.SCORES.of(source.name, IMAGE_HASHES),
        key="sample_id",
        schema=schema,
        input=ShownImagesInput(source, samples, earlier, gate),
        num_parts=len(samples.parts),
        operators=(ImageHashes(),),
        pool=Pool(batch_rows=16),  # Batches are small, because a web page may have many images.
        inputs=(samples, *earlier),
        row_filter=RowFilter(f"{gate} {VERSION}" if gate else ""),
        metadata={"columns": describe_columns(schema)},
    )
