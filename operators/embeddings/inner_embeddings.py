"""An embedding for each frame of a clip, or for each image of a document: for search."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, Pixels, decode, from_struct, to_struct
from nextscale.infra.schema import ERROR_TYPE, column, make_schema
from nextscale.operators.models.image_features import ImageFeatures, require_encoder, to_lists
from nextscale.operators.vectors import to_matrix

EMBEDDINGS, PLACES = "embeddings", "embedding_places"
_SHORT_SIDE = 512  # pixels, as in `Probe`


@dataclass(frozen=True)
class InnerEmbeddings:
    """Write ``embeddings``, and where their images are. Unreadable images are left out.

    Raises ConfigError (from ``prepare``) without a model.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column(EMBEDDINGS, pa.list_(pa.list_(pa.float16())), "", "of each frame or image"),
        column(PLACES, pa.list_(pa.float64()), "", "their seconds in the file, or their places"),
    )
    version: ClassVar[int] = 1
    needs_device: ClassVar[bool] = True
    packages: ClassVar[tuple[str, ...]] = ImageFeatures.packages

    model: ImageFeatures | None = None  # default: the recipe's `encoder`
    images: str = "frames"  # or page_images; set by the recipe

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.images, "error")

    @property
    def memory_gb(self) -> float:
        return require_encoder(self.model).memory_gb

    def prepare(self) -> None:
        require_encoder(self.model)

    def __call__(self, batch: pa.Table) -> pa.Table:
        model = require_encoder(self.model)
        vectors: list[Any] = []
        places: list[list[float]] = []
        for items, error in zip(batch[self.images], batch["error"], strict=True):
            images = [] if error.is_valid or not items.is_valid else list(self._read(items.values))
            places.append([place for place, _ in images])
            if images:  # sample by sample, because a page may have a hundred images
                pixels, errors = (
                    to_struct([rgb for _, rgb in images]),
                    pa.nulls(len(images), ERROR_TYPE),
                )
                encoded = model(pa.table({"image": pixels, "error": errors}))
                vectors += list(to_matrix(encoded[model.column])[0])
        offsets = pa.array(np.cumsum([0, *map(len, places)]), pa.int32())
        nested = pa.ListArray.from_arrays(offsets, to_lists(vectors, pa.float16()))
        batch = batch.append_column(self.writes.field(0), nested)
        return batch.append_column(
            self.writes.field(1), pa.array(places, self.writes.field(1).type)
        )

    def _read(self, items: pa.StructArray) -> Iterator[tuple[float, Pixels]]:
        if self.images == "frames":
            frames = zip(items.field("timestamp_s"), from_struct(items.field("image")), strict=True)
            yield from ((time.as_py(), rgb) for time, rgb in frames if rgb is not None)
            return
        for file in items:
            with suppress(DecodeError):
                yield file["place"].as_py(), decode(file["data"].as_py() or b"", _SHORT_SIDE).rgb
