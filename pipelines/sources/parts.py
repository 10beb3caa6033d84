"""Divide a dataset into parts by concatenating the parts of its sources in the recipe's order.

Tables that store images divide each part further into slices, by a hash. This keeps the files
small, and a row stays in its file when the rules change or the source grows.
"""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.schema import digest
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.sources.source import Source

# The images within this many bytes of a tar, or rows of a table, are in the same slice.
NEIGHBOUR_BYTES = 16 << 20
NEIGHBOUR_ROWS = 256


@dataclass(frozen=True)
class DatasetPart:
    """One part of a dataset: a part of a source's samples, or a slice of such a part."""

    source: Source
    samples: TableRecord  # The source's table of samples.
    part: int  # The part's number within the source.
    index: int  # The part's number within the dataset. All slices of a part have the same index.
    slice: int = 0  # The 0-based number of this slice.
    slices: int = 1  # The number of slices into which the part is divided.

    @property
    def origin(self) -> str:
        """The name of the part, which stays the same if the dataset's other sources change."""
        slice_ = f"/{self.slice + 1}of{self.slices}" if self.slices > 1 else ""
        part = self.samples.parts[self.part].origin or f"{self.source.name}/{self.part:05d}"
        return f"{part}{slice_}"


def slices_of(samples: pa.Table, num_slices: int) -> NDArray[np.int64]:
    """Map rows of `samples` by a hash to slice numbers from 0 to ``num_slices - 1``.

    Images that are neighbours in a file stay together, so that one request reads many of them. The
    samples of a group, such as the turns of an editing session, stay together too.
    """
    is_image = pc.equal(samples["media"], "image")
    is_inside_file = pc.and_(is_image, pc.greater(samples["offset"], 0)).fill_null(False)
    # The offset of a row without a length is its row number.
    span = pc.if_else(samples["length"].is_null(), NEIGHBOUR_ROWS, NEIGHBOUR_BYTES)
    window = pc.divide(samples["offset"], span).cast(pa.string())
    places = pc.binary_join_element_wise(samples["uri"], window, ":")
    own_names = pc.if_else(is_inside_file, places, samples["sample_id"])
    names = pc.coalesce(samples["group"], own_names).combine_chunks().dictionary_encode()

    # Ids are hexadecimal hashes already, and have no colon.
    hashes = [digest(name) if ":" in name else name for name in names.dictionary.to_pylist()]
    first_32_bits = np.array([int(hash_[:8], 16) for hash_ in hashes], np.int64)
    return np.asarray((first_32_bits * num_slices >> 32)[names.indices.to_numpy()])


def dataset_parts(
    sources: tuple[Source, ...], samples: tuple[TableRecord, ...], slice_rows: int = 0
) -> tuple[DatasetPart, ...]:
    """Return the parts of all sources as one sequence.

    Args:
        sources: The dataset's sources, in the recipe's order.
        samples: The table of samples for each source.
        slice_rows: Larger parts are divided into slices of about this many samples. 0 keeps all
            parts whole.
    """
    parts: list[DatasetPart] = []
    index_in_dataset = 0
    for source, record in zip(sources, samples, strict=True):
        for index_in_source, part in enumerate(record.parts):
            num_slices = ceil_div(max(part.num_rows, 1), slice_rows) if slice_rows else 1
            for slice_number in range(num_slices):
                parts.append(
                    DatasetPart(
                        source, record, index_in_source, index_in_dataset, slice_number, num_slices
                    )
                )
            index_in_dataset += 1
    return tuple(parts)


def sample_tables(parts: tuple[DatasetPart, ...]) -> tuple[TableRecord, ...]:
    """Return the distinct tables of samples from which a dataset's parts come, in order."""
    record_by_name = {part.samples.table: part.samples for part in parts}
    return tuple(record_by_name.values())
