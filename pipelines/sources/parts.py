"""The parts of a dataset: those of its sources, in the recipe's order.

Tables with images divide each part into slices by the hash of the id, so that files stay small and
a row stays in its file whatever the rules keep.
"""

from dataclasses import dataclass

from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.sources.source import Source


@dataclass(frozen=True)
class DatasetPart:
    """A part of a dataset: slice ``slice`` of ``slices`` of part ``part`` of a source."""

    source: Source
    samples: TableRecord
    part: int  # of the source
    index: int  # of the dataset's unsliced part
    slice: int = 0
    slices: int = 1

    @property
    def origin(self) -> str:
        """The name of the part, which stays the same if the dataset's other sources change."""
        slice_ = f"/{self.slice + 1}of{self.slices}" if self.slices > 1 else ""
        part = self.samples.parts[self.part].origin or f"{self.source.name}/{self.part:05d}"
        return f"{part}{slice_}"


def slice_of(id_: str, num_slices: int) -> int:
    """Return the slice of a sample, given the id of its group, or else its own."""
    return int(id_[:8], 16) * num_slices >> 32


def dataset_parts(
    sources: tuple[Source, ...], samples: tuple[TableRecord, ...], slice_rows: int = 0
) -> tuple[DatasetPart, ...]:
    """Return the dataset's parts, in slices of about ``slice_rows`` samples (0: not sliced)."""
    parts: list[DatasetPart] = []
    index = 0
    for source, record in zip(sources, samples, strict=True):
        for number, part in enumerate(record.parts):
            slices = -(-max(part.num_rows, 1) // slice_rows) if slice_rows else 1
            parts += [DatasetPart(source, record, number, index, i, slices) for i in range(slices)]
            index += 1
    return tuple(parts)
