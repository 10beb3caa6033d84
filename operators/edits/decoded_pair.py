"""Decode all images of a pair: its inputs and its output."""

from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import ALL_IMAGES
from nextscale.operators.columns import append_all_images
from nextscale.operators.operator import Operator


@dataclass(frozen=True)
class DecodedPair(Operator):
    """Decode a pair's input images, followed by its output image, into ``all_images``.

    Recipes add this operator automatically. A row fails with the stage ``probe`` if one of its
    images cannot be decoded.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "input_bytes", "error")
    writes: ClassVar[pa.Schema] = pa.schema([ALL_IMAGES])
    version: ClassVar[int] = 1

    short_side: int = 512  # Larger images are downscaled to this short side, in pixels.

    def __call__(self, batch: pa.Table) -> pa.Table:
        def files(row: int) -> list[bytes]:
            return [*batch["input_bytes"][row].as_py(), batch["bytes"][row].as_py()]

        return append_all_images(batch, files, self.short_side)
