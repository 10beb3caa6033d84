"""Whether the change between two images fits the instruction, with a CLIP or SigLIP model."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.models.image_features import ImageFeatures, features_of, require_encoder


@dataclass(frozen=True)
class EditSimilarity:
    """Score how similar an edit's input and output are, and how well it follows the instruction.

    ``edit_direction`` is the cosine of (output - input) and the instruction's features: the
    directional similarity of R. Gal et al., arXiv:2108.00946, with the instruction in place of two
    captions. The scale depends on the model, so look at the distribution before you choose a
    threshold. The direction is null if both images are equal.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("input_similarity", pa.float32(), "-1..1", "cosine of input and output image"),
        column("edit_direction", pa.float32(), "-1..1", "cosine of image change and instruction"),
    )
    version: ClassVar[int] = 1
    needs_device: ClassVar[bool] = True

    encoder: ImageFeatures | None = None  # Image-text encoder. Default: the recipe's `encoder`.

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "input_image", "caption", "error")

    def prepare(self) -> None:
        """Raise ConfigError unless there is an encoder for texts."""
        CaptionSimilarity(self.encoder).prepare()

    def __call__(self, batch: pa.Table) -> pa.Table:
        encoder = require_encoder(self.encoder)
        inputs = encoder(pa.table({"image": batch["input_image"], "error": batch["error"]}))
        input_features = features_of(inputs, encoder)
        output_features = features_of(batch, encoder)
        instructions = [
            text if text and image is not None else None
            for image, text in zip(output_features, batch["caption"].to_pylist(), strict=True)
        ]
        text_features = encoder.encode_texts(instructions)

        similarities: list[float | None] = [None] * len(batch)
        directions: list[float | None] = [None] * len(batch)
        features = zip(input_features, output_features, text_features, strict=True)
        for row, (before, after, text) in enumerate(features):
            if before is None or after is None:
                continue
            similarities[row] = float(before @ after)
            change = after - before
            change_norm = float(np.linalg.norm(change))
            if text is not None and change_norm > 0:
                directions[row] = float(change @ text) / change_norm

        for field, values in zip(self.writes, (similarities, directions), strict=True):
            batch = batch.append_column(field, pa.array(values, field.type))
        return batch
