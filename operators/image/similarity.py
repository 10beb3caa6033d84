"""How well a caption fits its image."""

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import column
from nextscale.operators.models.image_features import ImageFeatures, features_of, require_encoder

MAX_CHARACTERS = 4_000  # Only this much of a caption is scored, which is about 20 pieces.


@dataclass(frozen=True)
class CaptionSimilarity:
    """Write ``caption_similarity`` or ``text_similarity``, the cosine of image and text features.

    The scale depends on the model. In rules, ``$caption_threshold`` is the measured threshold of
    the encoder. A caption that exceeds the model's context is scored in pieces, and the best one
    counts. Rows without a caption get null.
    """

    version: ClassVar[int] = 2
    needs_device: ClassVar[bool] = True

    encoder: ImageFeatures | None = None  # Image-text encoder. Default: the recipe's `encoder`.
    # Which text to score: the `caption` that came with the image, or the generated `text`.
    of: Literal["caption", "text"] = "caption"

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
        """Append the cosine between each image's features and its caption's features."""
        encoder = require_encoder(self.encoder)
        images = features_of(batch, encoder)

        # Split long captions into pieces that fit into the text encoder's context.
        pieces = []
        piece_rows = []
        for row, text in enumerate(batch.column(self.of).to_pylist()):
            if text and images[row] is not None:
                for piece in encoder.split_text(text[:MAX_CHARACTERS]):
                    pieces.append(piece)
                    piece_rows.append(row)

        # A long caption gets the score of its best piece.
        scores: dict[int, float] = {}
        for row, text_features in zip(piece_rows, encoder.encode_texts(pieces), strict=True):
            cosine = float(np.dot(images[row], text_features))  # type: ignore[arg-type]
            scores[row] = max(scores.get(row, -1.0), cosine)

        values = pa.array([scores.get(row) for row in range(len(batch))], pa.float32())
        return batch.append_column(self.writes.field(0), values)
