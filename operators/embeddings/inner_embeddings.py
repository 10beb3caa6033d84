"""Embed each frame of a clip, or each image of a document, so that search can find it."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, Pixels, decode, from_struct, to_struct
from nextscale.infra.schema import ERROR_TYPE, column, make_schema
from nextscale.operators.models.image_features import ImageFeatures, require_encoder
from nextscale.operators.operator import Operator

EMBEDDINGS = "embeddings"
PLACES = "embedding_places"
_SHORT_SIDE = 512  # Pixels of a decoded image's short side, as in `Probe`.
_SAMPLES_AT_ONCE = 8  # A single page may have a hundred images.

_Images = tuple[list[float], list[Any]]  # The places of a sample's images, and their pixels.


@dataclass(frozen=True)
class InnerEmbeddings(Operator):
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

    def preprocess(self, batch: pa.Table) -> Iterator[_Images]:
        """Yield each sample's places and the encoder's inputs, decoding one sample at a time."""
        model = require_encoder(self.model)
        for items, error in zip(batch[self.images], batch["error"], strict=True):
            is_readable = items.is_valid and not error.is_valid
            images = list(self._read_images(items.values)) if is_readable else []
            pixels = to_struct([rgb for _, rgb in images])
            rows = pa.table({"image": pixels, "error": pa.nulls(len(images), ERROR_TYPE)})
            yield [place for place, _ in images], list(model.preprocess(rows))

    def infer(self, batch: pa.Table, inputs: Iterable[_Images | None]) -> pa.Table:
        """Append two parallel lists per sample: its images' embeddings, and their places.

        A place is a frame's timestamp in seconds, or an image's index in its page.
        """
        model = require_encoder(self.model)
        samples = (images or ([], []) for images in inputs)
        places = []
        chunks = []
        while some := list(islice(samples, _SAMPLES_AT_ONCE)):
            places += [sample_places for sample_places, _ in some]
            chunks.append(model.encode_groups([pixels for _, pixels in some], pa.float16()))
        embeddings = pa.chunked_array(chunks, self.writes.field(EMBEDDINGS).type)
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
