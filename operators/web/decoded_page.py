"""Decode the images of a web page or conversation that its document will contain."""

from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import ALL_IMAGES
from nextscale.operators.columns import append_all_images
from nextscale.operators.operator import Operator
from nextscale.operators.web.web_document import read_file


@dataclass(frozen=True)
class DecodedPage(Operator):
    """Decode the images that `WebImages` has kept into ``all_images``.

    Recipes add this operator automatically. A row fails with the stage ``probe`` if one of its
    images is missing, or has changed since `WebImages` read it.
    """

    reads: ClassVar[tuple[str, ...]] = ("images", "page_images", "error")
    writes: ClassVar[pa.Schema] = pa.schema([ALL_IMAGES])
    version: ClassVar[int] = 1

    short_side: int = 512  # Larger images are downscaled to this short side, in pixels.

    def __call__(self, batch: pa.Table) -> pa.Table:
        def files(row: int) -> list[bytes]:
            """Return the encoded files of a page's kept images."""
            # `images` has the verdicts, and `page_images` the files. They are joined by `place`, an
            # image's index in its page.
            images = batch["images"][row].as_py() or ()
            kept = {image["place"]: image for image in images if image["kept"]}
            kept_files = []
            for file in batch["page_images"][row].values or ():
                place = file["place"].as_py()
                if place in kept:
                    kept_files.append(read_file(file, kept[place]))
            return kept_files

        return append_all_images(batch, files, self.short_side)
