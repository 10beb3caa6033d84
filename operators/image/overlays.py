"""Detection of watermarks, collages and camera shake from an encoder's features.

The difference between the text features of "a watermarked image" and "a photo" is a direction in
the encoder's space that does not depend on the subject. An image's score is the sigmoid of its
features' projection onto this direction.

Paintings and screenshots also lie in this direction. A second watermark score therefore uses a
direction that was fitted to images of all types (see operators/weights/README.md).
"""

from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa
from safetensors.numpy import load_file

from nextscale.infra.networks.hub import hash_file
from nextscale.infra.networks.memory import drop_outdated
from nextscale.infra.schema import column, make_schema
from nextscale.operators.models.image_features import (
    LOGIT_SCALE,
    ImageFeatures,
    feature_matrix,
    require_encoder,
)
from nextscale.operators.models.model_files import TILED_WATERMARK
from nextscale.operators.models.thresholds import SIGLIP2, published_name
from nextscale.operators.operator import Operator
from nextscale.operators.vectors import Matrix, products, with_nulls

# Pairs of prompts with and without the property. They were chosen on some of the photographs in
# benchmarks/starter_labels.csv and benchmarks/quality/images.csv.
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
    "camera_shake": (
        ("a blurry photo with camera shake", "a sharp photo"),
        ("a motion blurred photo", "a photo"),
        ("a shaky, blurry photo", "a clear, crisp photo"),
    ),
}


class _Weights(NamedTuple):
    """The weights of the scores for one encoder."""

    directions: Matrix  # The mean difference between positive and negative prompts, [scores, d].
    regression: dict[str, Matrix] | None  # `weight` [1, d] and `bias` [1] of `tiled_watermark`.


@dataclass(frozen=True)
class Overlays(Operator):
    """Write ``watermark``, ``collage``, ``camera_shake`` and ``tiled_watermark``.

    The scores cost nothing if another operator uses the encoder. They are not probabilities. Small
    signatures and date stamps are invisible at the encoder's resolution, so use `signature` too.

    ``watermark`` and ``collage`` compare the image with prompts, and only suit photographs. Each
    encoder has its own scale. With SigLIP 2 base, a photograph probably has a watermark above 0.75,
    and is a collage above 0.3.

    ``camera_shake`` also uses prompts. It finds streaks, which `clarity` takes for detail. A
    photograph is probably shaken if this score exceeds its ``clarity`` by 0.18.

    ``tiled_watermark`` is above 0.45 if translucent text is repeated across an image of any type.
    Its bundled weights only fit SigLIP 2 base. With other encoders, it equals ``watermark``.

    Raises ConfigError (from ``prepare``) without an encoder for texts.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("watermark", pa.float32(), "0..1", "how much it looks like a watermarked image"),
        column("collage", pa.float32(), "0..1", "how much it looks like several images in one"),
        column("camera_shake", pa.float32(), "0..1", "how much it looks like a shaken photograph"),
        column("tiled_watermark", pa.float32(), "0..1", "repeated watermark, on any type of image"),
    )
    version: ClassVar[int] = 2
    is_detector: ClassVar[bool] = True

    encoder: ImageFeatures | None = None  # Image-text encoder. Default: the recipe's `encoder`.

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "error")

    @property
    def identity(self) -> str:
        """The hash of the bundled weights."""
        return hash_file(TILED_WATERMARK)

    def prepare(self) -> None:
        """Encode the prompts, so that workers do not load the text encoder."""
        drop_outdated(self, "_weights", require_encoder(self.encoder).identity)
        _ = self._weights

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Project each image's features onto each score's direction."""
        features, has_features = feature_matrix(batch, require_encoder(self.encoder))
        directions, regression = self._weights
        logits = LOGIT_SCALE * products(features, directions)
        watermark, collage, shake = 1 / (1 + np.exp(-logits.T))

        tiled = watermark
        if regression is not None:
            predictions = products(features, regression["weight"]) + regression["bias"]
            tiled = predictions[:, 0].clip(0, 1)

        for field, scores in zip(self.writes, (watermark, collage, shake, tiled), strict=True):
            batch = batch.append_column(field, with_nulls(scores, has_features, field.type))
        return batch

    @cached_property
    def _weights(self) -> _Weights:
        encoder = require_encoder(self.encoder)
        # Each pair has a prompt with the property, followed by a prompt without it.
        prompts = np.array(list(_PROMPTS.values()))  # [scores, pairs, 2]
        features = encoder.encode_prompts(prompts.ravel().tolist())
        means = features.reshape(*prompts.shape, -1).mean(axis=1)
        is_siglip2 = published_name(encoder.model) == SIGLIP2
        regression = load_file(TILED_WATERMARK) if is_siglip2 else None
        return _Weights(means[:, 0] - means[:, 1], regression)
