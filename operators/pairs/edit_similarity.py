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
    """Write the similarity of both images, and of their difference to the instruction.

    ``edit_direction`` is the cosine of (output - input) and the instruction's features: the
    directional similarity of R. Gal et al., arXiv:2108.00946, with the instruction in place of two
    captions. The scale depends on the model, so look at the distribution before you choose a
    threshold. It is null if both images are equal.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("input_similarity", pa.float32(), "-1..1", "cosine of input and output image"),
        column("edit_direction", pa.float32(), "-1..1", "cosine of the change and its text"),
    )
    version: ClassVar[int] = 1
    needs_device: ClassVar[bool] = True

    encoder: ImageFeatures | None = None  # default: that of the recipe

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "input_image", "caption", "error")

    def prepare(self) -> None:
        """Raise ConfigError unless there is an encoder for texts."""
        CaptionSimilarity(self.encoder).prepare()

    def __call__(self, batch: pa.Table) -> pa.Table:
        encoder = require_encoder(self.encoder)
        inputs = encoder(pa.table({"image": batch["input_image"], "error": batch["error"]}))
        before, after = features_of(inputs, encoder), features_of(batch, encoder)
        captions = [
            None if image is None else text or None
            for image, text in zip(after, batch["caption"].to_pylist(), strict=True)
        ]
        texts = encoder.encode_texts(captions)
        similarities: list[float | None] = [None] * len(batch)
        directions: list[float | None] = [None] * len(batch)
        for row, (first, second, text) in enumerate(zip(before, after, texts, strict=True)):
            if first is None or second is None:
                continue
            similarities[row] = float(first @ second)
            length = float(np.linalg.norm(second - first))
            if text is not None and length > 0:
                directions[row] = float((second - first) @ text) / length
        for field, values in zip(self.writes, (similarities, directions), strict=True):
            batch = batch.append_column(field, pa.array(values, field.type))
        return batch
