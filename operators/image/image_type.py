"""The type of an image, so that a rule can apply only where its score is meaningful."""

from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.networks.memory import drop_outdated
from nextscale.infra.schema import column, make_schema
from nextscale.operators.models.image_features import (
    ImageFeatures,
    feature_matrix,
    require_encoder,
)
from nextscale.operators.operator import Operator
from nextscale.operators.vectors import Matrix, products, with_nulls

# The prompts of `photo` include its defects. Otherwise, a defect could change the type, and so
# exempt a photograph from the rule against this defect.
_PROMPTS = {
    "photo": (
        "a photo",
        "a photo of a person",
        "a photo of an animal",
        "a landscape photograph",
        "a photo of a street",
        "a photo of a room",
        "a close-up photo",
        "a blurry photo",
        "a stock photo with a watermark",
        "a collage of several photos",
        "a photo of an object on a table",
        "a photo of food",
        "a black and white photograph",
        "a photo of a vehicle",
        "a photo of a plant",
        "a photo with a border",
    ),
    "product": (
        "a product photo on a white background",
        "an object isolated on a plain background",
        "a catalogue photo of clothing on a plain background",
    ),
    "painting": (
        "a painting",
        "an oil painting",
        "a watercolor painting",
        "an abstract painting",
        "a pencil drawing",
        "an old engraving",
        "a woodblock print",
    ),
    "illustration": (
        "an illustration",
        "an anime drawing",
        "a cartoon",
        "vector art",
        "a 3d render",
        "digital art",
        "a comic",
        "an icon",
        "an anime screenshot",
    ),
    "pixel_art": ("pixel art", "a pixel art sprite", "a screenshot of an 8-bit video game"),
    "text": (
        "a screenshot of a website",
        "a screenshot of an app",
        "a chart",
        "a diagram",
        "a scanned document",
        "a page of text",
        "a poster with text",
        "a label with text",
        "a receipt",
        "a book cover",
        "a map",
        "a table of numbers",
        "a logo",
        "an infographic",
        "a presentation slide",
        "a movie poster",
        "an advertisement with text",
        "handwriting",
    ),
}
_TYPE_OF_PROMPT = {prompt: name for name, prompts in _PROMPTS.items() for prompt in prompts}


@dataclass(frozen=True)
class ImageType(Operator):
    """Write ``image_type``: photo, product, painting, illustration, pixel_art or text.

    A `product` is an object or a garment on a plain background. `painting` includes drawings and
    prints, `illustration` includes anime and renders, and `text` includes charts, screenshots and
    posters. Each type has several prompts, and the prompt nearest to the image's features decides.
    This costs nothing if another operator uses the encoder.

    Raises ConfigError (from ``prepare``) without an encoder for texts.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("image_type", pa.string(), "", f"one of {', '.join(_PROMPTS)}")
    )
    version: ClassVar[int] = 1

    encoder: ImageFeatures | None = None  # Image-text encoder. Default: the recipe's `encoder`.

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "error")

    def prepare(self) -> None:
        """Encode the prompts, so that workers do not load the text encoder."""
        drop_outdated(self, "_prompt_features", require_encoder(self.encoder).identity)
        _ = self._prompt_features

    def __call__(self, batch: pa.Table) -> pa.Table:
        features, has_features = feature_matrix(batch, require_encoder(self.encoder))
        nearest_prompts = products(features, self._prompt_features).argmax(axis=1)
        types = np.array(list(_TYPE_OF_PROMPT.values()), object)[nearest_prompts]
        field = self.writes.field("image_type")
        return batch.append_column(field, with_nulls(types, has_features, field.type))

    @cached_property
    def _prompt_features(self) -> Matrix:
        """The text features [prompts, d], in the order of `_TYPE_OF_PROMPT`."""
        return require_encoder(self.encoder).encode_prompts(list(_TYPE_OF_PROMPT))
