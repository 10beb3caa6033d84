"""Hash all images of a sample in any modality, by which `operators.same_image` finds copies."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import pyarrow as pa

from nextscale.infra.schema import IMAGE_HASHES, IMAGE_THUMBNAILS, column, hash_file, make_schema
from nextscale.operators.columns import append_rows
from nextscale.operators.operator import Operator
from nextscale.operators.same_image import hash_views

SHOWN_IMAGES = pa.field("shown_images", pa.list_(pa.large_binary()))
"""The input column with the result of `Modality.list_shown_images`."""
_HASH = pa.struct({"position": pa.int32(), "content_hash": pa.string(), "phash": pa.uint64()})


class HashedImage(NamedTuple):
    """An entry of `IMAGE_HASHES`, with its thumbnail."""

    position: int
    content_hash: str
    phash: int
    thumbnail: bytes


@dataclass(frozen=True)
class ImageHashes(Operator):
    """Write the hashes of each image of a sample. An image with bars has a second entry."""

    reads: ClassVar[tuple[str, ...]] = (SHOWN_IMAGES.name, "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column(IMAGE_HASHES, pa.list_(_HASH), "", "position, SHA-256 and `phash` of each image"),
        column(IMAGE_THUMBNAILS, pa.list_(pa.binary()), "", "the `tiny_thumbnail` of each entry"),
    )
    version: ClassVar[int] = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        rows = []
        for files in batch[SHOWN_IMAGES.name]:
            images = list(hash_images(files.as_py() or ()))
            rows.append(
                {
                    IMAGE_HASHES: [image[: _HASH.num_fields] for image in images],
                    IMAGE_THUMBNAILS: [image.thumbnail for image in images],
                }
            )
        return append_rows(batch, self.writes, rows)


def hash_images(files: Iterable[bytes | None]) -> Iterator[HashedImage]:
    """Yield each view of each readable file of a sample."""
    for position, data in enumerate(files):
        if data:
            yield from (HashedImage(position, hash_file(data), *view) for view in hash_views(data))
