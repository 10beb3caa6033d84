"""Count the documents with a strongly cropped image, whose text may describe what was cut off."""

import heapq
from typing import NamedTuple

import numpy as np
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord

STRONG_CROP = 0.1  # A fraction of the image. From level 256 up, usual shapes lose at most 7.4%.
MAX_EXAMPLES = 6


class Crop(NamedTuple):
    """The strongest crop in a document, and where the document is stored."""

    cropped: float  # The fraction of the image that was cut off.
    part: int
    row: int


class StrongCrops(NamedTuple):
    """The documents with an image of which more than `STRONG_CROP` is cropped away."""

    num_cropped: int
    num_checked: int  # The number of documents that were examined.
    strongest: list[Crop]


def strong_crops(storage: Storage, documents: TableRecord, max_parts: int = 0) -> StrongCrops:
    """Count the documents with a strongly cropped image, and find the worst examples.

    If ``max_parts`` is not 0, at most that many evenly spaced parts of the table are read.
    """
    num_cropped = 0
    num_checked = 0
    strongest: list[Crop] = []
    step = ceil_div(len(documents.parts), max_parts) if max_parts else 1
    for number in range(0, len(documents.parts), step or 1):
        with storage.open(documents.path(number)) as file:
            # Selecting one nested column avoids reading the images.
            segments = pq.ParquetFile(file).read(["segments.list.element.cropped"])["segments"]
        segments = segments.combine_chunks()

        # Find the largest cropped fraction among the images of each document.
        max_cropped = np.zeros(len(segments))
        cropped = pc.struct_field(segments.flatten(), "cropped").fill_null(0).to_numpy()
        np.maximum.at(max_cropped, pc.list_parent_indices(segments).to_numpy(), cropped)

        rows = np.flatnonzero(max_cropped > STRONG_CROP).tolist()
        crops = (Crop(float(max_cropped[row]), number, row) for row in rows)
        strongest = heapq.nlargest(MAX_EXAMPLES, [*strongest, *crops])
        num_cropped += len(rows)
        num_checked += len(segments) - documents.parts[number].num_failed
    return StrongCrops(num_cropped, num_checked, strongest)
