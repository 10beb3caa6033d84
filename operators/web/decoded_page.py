"""Decode the images of a web page or conversation that its document will contain."""

from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import ALL_IMAGES
from nextscale.operators.columns import append_all_images
from nextscale.operators.web.web_document import read_file


@dataclass(frozen=True)
class DecodedPage:
    """Write the images that `WebImages` keeps as ``all_images``. A recipe adds this operator.

    A row fails with the stage ``probe`` if one of them is missing or has changed since.
    """

    reads: ClassVar[tuple[str, ...]] = ("images", "page_images", "error")
    writes: ClassVar[pa.Schema] = pa.schema([ALL_IMAGES])
    version: ClassVar[int] = 1

    short_side: int = 512  # pixels; larger images are reduced to it

    def __call__(self, batch: pa.Table) -> pa.Table:
        def files(row: int) -> list[bytes]:
            images = batch["images"][row].as_py() or ()
            kept = {image["place"]: image for image in images if image["kept"]}
            places = ((f["place"].as_py(), f) for f in batch["page_images"][row].values or ())
            return [read_file(file, kept[place]) for place, file in places if place in kept]

        return append_all_images(batch, files, self.short_side)
