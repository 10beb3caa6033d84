"""Count the documents that lack a large part of an image, which their text may describe."""

import heapq
from typing import NamedTuple

import numpy as np
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord

STRONG_CROP = 0.1  # share of an image; usual shapes lose at most 7.4% from level 256
MAX_EXAMPLES = 6


class Crop(NamedTuple):
    """The image of a document that has lost most, and where the document is stored."""

    cropped: float  # share of the image
    part: int
    row: int


class StrongCrops(NamedTuple):
    """The documents with an image of which more than `STRONG_CROP` is cropped away."""

    num_cropped: int
    num_checked: int  # documents
    strongest: list[Crop]


def strong_crops(storage: Storage, documents: TableRecord, max_parts: int = 0) -> StrongCrops:
    """Check all parts of a table of documents, or at most ``max_parts`` evenly spaced ones."""
    num_cropped, num_checked, strongest = 0, 0, list[Crop]()
    step = -(-len(documents.parts) // max_parts) if max_parts else 1
    for number in range(0, len(documents.parts), step or 1):
        with storage.open(documents.path(number)) as file:  # without reading the images
            segments = pq.ParquetFile(file).read(["segments.list.element.cropped"])["segments"]
        segments = segments.combine_chunks()
        shares = np.zeros(len(segments))
        cropped = pc.struct_field(segments.flatten(), "cropped").fill_null(0).to_numpy()
        np.maximum.at(shares, pc.list_parent_indices(segments).to_numpy(), cropped)
        rows = np.flatnonzero(shares > STRONG_CROP).tolist()
        crops = (Crop(float(shares[row]), number, row) for row in rows)
        strongest = heapq.nlargest(MAX_EXAMPLES, [*strongest, *crops])
        num_cropped += len(rows)
        num_checked += len(segments) - documents.parts[number].num_failed
    return StrongCrops(num_cropped, num_checked, strongest)
