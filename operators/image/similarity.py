"""How well a caption fits its image."""

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import column
from nextscale.operators.models.image_features import ImageFeatures, features_of, require_encoder

MAX_CHARACTERS = 4_000  # of a caption that are scored, which are about 20 pieces


@dataclass(frozen=True)
class CaptionSimilarity:
    """Write ``caption_similarity`` or ``text_similarity``, the cosine of image and text features.

    The scale depends on the model. In rules, ``$caption_threshold`` is the measured threshold of
    the encoder. A caption that exceeds the model's context is scored in pieces, and the best one
    counts. Rows without a caption get null.
    """

    version: ClassVar[int] = 2
    needs_device: ClassVar[bool] = True

    encoder: ImageFeatures | None = None  # default: that of the recipe
    of: Literal["caption", "text"] = "caption"  # the given caption, or the generated one

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", self.of, "error")

    @property
    def writes(self) -> pa.Schema:
        meaning = {
            "caption": "cosine of image and given caption",
            "text": "cosine of image and text",
        }
        name = f"{self.of}_similarity"
        return pa.schema([column(name, pa.float32(), "-1..1", meaning[self.of])])

    def prepare(self) -> None:
        """Raise ConfigError unless there is an encoder for texts."""
        require_encoder(self.encoder).encode_prompts(["a photo"])

    def __call__(self, batch: pa.Table) -> pa.Table:
        encoder = require_encoder(self.encoder)
        images = features_of(batch, encoder)
        pieces = [
            (row, piece)
            for row, text in enumerate(batch.column(self.of).to_pylist())
            if text and images[row] is not None
            for piece in encoder.split_text(text[:MAX_CHARACTERS])
        ]
        scores: dict[int, float] = {}
        texts = encoder.encode_texts([piece for _, piece in pieces])
        for (row, _), features in zip(pieces, texts, strict=True):
            scores[row] = max(scores.get(row, -1.0), float(np.dot(images[row], features)))  # type: ignore[arg-type]
        values = pa.array(map(scores.get, range(len(batch))), pa.float32())
        return batch.append_column(self.writes.field(0), values)
