"""Embed each frame of a clip, or each image of a document, so that search can find it."""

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

EMBEDDINGS = "embeddings"
PLACES = "embedding_places"
_SHORT_SIDE = 512  # Pixels of a decoded image's short side, as in `Probe`.


@dataclass(frozen=True)
class InnerEmbeddings:
    """Write an embedding and a position for each readable image inside a clip or document.

    Raises ConfigError (from ``prepare``) without a model.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column(EMBEDDINGS, pa.list_(pa.list_(pa.float16())), "", "one vector per frame or image"),
        column(PLACES, pa.list_(pa.float64()), "", "seconds in the video, or index in the page"),
    )
    version: ClassVar[int] = 1
    needs_device: ClassVar[bool] = True
    packages: ClassVar[tuple[str, ...]] = ImageFeatures.packages

    model: ImageFeatures | None = None  # The image encoder. Default: the recipe's `encoder`.
    images: str = "frames"  # Column with the images: `frames` or `page_images`. Set automatically.

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.images, "error")

    @property
    def memory_gb(self) -> float:
        return require_encoder(self.model).memory_gb

    def prepare(self) -> None:
        require_encoder(self.model)

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Append two parallel lists per sample: its images' embeddings, and their places.

        A place is a frame's timestamp in seconds, or an image's index in its page.
        """
        model = require_encoder(self.model)
        vectors: list[Any] = []
        places: list[list[float]] = []
        # Encode one sample at a time, because a single page may have a hundred images.
        for items, error in zip(batch[self.images], batch["error"], strict=True):
            is_readable = items.is_valid and not error.is_valid
            images = list(self._read_images(items.values)) if is_readable else []
            places.append([place for place, _ in images])
            if images:
                pixels = to_struct([rgb for _, rgb in images])
                no_errors = pa.nulls(len(images), ERROR_TYPE)
                encoded = model(pa.table({"image": pixels, "error": no_errors}))
                features, _ = to_matrix(encoded[model.column])
                vectors.extend(features)

        # Group the flat list of vectors by sample.
        counts = [len(sample_places) for sample_places in places]
        offsets = pa.array(np.cumsum([0, *counts]), pa.int32())
        embeddings = pa.ListArray.from_arrays(offsets, to_lists(vectors, pa.float16()))
        batch = batch.append_column(self.writes.field(EMBEDDINGS), embeddings)
        places_field = self.writes.field(PLACES)
        return batch.append_column(places_field, pa.array(places, places_field.type))

    def _read_images(self, items: pa.StructArray) -> Iterator[tuple[float, Pixels]]:
        """Yield each readable image of a sample, with its timestamp or its index in the page."""
        if self.images == "frames":
            frames = from_struct(items.field("image"))
            for timestamp_s, rgb in zip(items.field("timestamp_s"), frames, strict=True):
                if rgb is not None:
                    yield timestamp_s.as_py(), rgb
            return

        for file in items:
            with suppress(DecodeError):
                decoded = decode(file["data"].as_py() or b"", _SHORT_SIDE)
                yield file["place"].as_py(), decoded.rgb
