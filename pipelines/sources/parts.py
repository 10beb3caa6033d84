"""Divide a dataset into parts by concatenating the parts of its sources in the recipe's order.

Tables that store images divide each part further into slices, by the hash of the sample id. This
keeps the files small, and a row stays in its file when the rules change.
"""

from dataclasses import dataclass

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.sources.source import Source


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


def slice_of(id_: str, num_slices: int) -> int:
    """Map a hexadecimal id uniformly to a slice number from 0 to ``num_slices - 1``.

    For a sample that belongs to a group, pass the group's id, so that the group stays together.
    """
    first_32_bits = int(id_[:8], 16)
    return (first_32_bits * num_slices) >> 32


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
