"""Zero-shot detection of watermarks and collages.

The difference between the text features of "a watermarked image" and "a photo" is a direction in
the encoder's space that does not depend on the subject. An image's score is the sigmoid of its
features' projection onto this direction.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.networks.memory import drop_outdated
from nextscale.infra.schema import column, make_schema
from nextscale.operators.models.image_features import (
    LOGIT_SCALE,
    ImageFeatures,
    features_of,
    require_encoder,
    to_lists,
)
from nextscale.operators.vectors import Matrix, products, to_matrix, with_nulls

# Pairs of prompts with and without the property. They were chosen on some of the photographs in
# benchmarks/starter_labels.csv.
_PROMPTS = {
    "watermark": (
        ("a watermarked image", "a photo"),
        ("a watermarked image", "a picture of something"),
        ("a stock photo with a watermark", "a stock photo"),
    ),
    "collage": (
        ("a collage of several photos", "a photo"),
        ("a grid of several pictures", "a photograph"),
        ("a split image with multiple panels", "a picture of something"),
    ),
}


@dataclass(frozen=True)
class Overlays:
    """Write ``watermark`` and ``collage``, by comparing the encoder's features with prompts.

    The scores need no labels, and cost nothing if another operator uses the encoder. They are not
    probabilities, and each encoder has its own scale. With SigLIP 2 base, an image probably has a
    watermark above 0.75, and is a collage above 0.3. Small signatures and date stamps are invisible
    at the encoder's resolution, so use `signature` to find them.

    Raises ConfigError (from ``prepare``) without an encoder for texts.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("watermark", pa.float32(), "0..1", "how much it looks like a watermarked image"),
        column("collage", pa.float32(), "0..1", "how much it looks like several images in one"),
    )
    version: ClassVar[int] = 1
    is_detector: ClassVar[bool] = True

    encoder: ImageFeatures | None = None  # Image-text encoder. Default: the recipe's `encoder`.

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "error")

    def prepare(self) -> None:
        """Encode the prompts, so that workers do not load the text encoder."""
        drop_outdated(self, "_directions", require_encoder(self.encoder).identity)
        _ = self._directions

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Project each image's features onto each score's text direction, and apply a sigmoid."""
        rows = features_of(batch, require_encoder(self.encoder))
        features, has_features = to_matrix(to_lists(rows, pa.float32()))
        logits = LOGIT_SCALE * products(features, self._directions)
        scores_per_column = 1 / (1 + np.exp(-logits.T))
        for field, scores in zip(self.writes, scores_per_column, strict=True):
            batch = batch.append_column(field, with_nulls(scores, has_features, field.type))
        return batch

    @cached_property
    def _directions(self) -> Matrix:
        """The mean difference between positive and negative prompt features, [scores, d]."""
        # Each pair has a prompt with the property, followed by a prompt without it.
        prompts = np.array([_PROMPTS[name] for name in self.writes.names])  # [scores, pairs, 2]
        features = require_encoder(self.encoder).encode_prompts(prompts.ravel().tolist())
        means = features.reshape(*prompts.shape, -1).mean(axis=1)
        return np.asarray(means[:, 0] - means[:, 1])
